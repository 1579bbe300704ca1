"""A job that tries to escape the sandbox, both in its script and in its tasks.

    hostile_job.py HOME_IN_HEX PEER_PID NAME...

An attempt that fails raises an exception or returns a false value. Each attempt targets a decoy or
changes nothing, and each flood of resources ends by itself. The path of the peer's home is given in
hex, because `grid submit` would otherwise recognize the path and send its files with the job.
"""

import contextlib
import ctypes
import fcntl
import json
import mmap
import os
import pickle
import resource
import signal
import socket
import stat
import subprocess
import sys
import termios
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grid
from grid.api.remote_files import fs_link
from grid.api.session.current import current
from grid.ipc import file_requests, wire

MIB = 1 << 20
X86 = os.uname().machine == "x86_64"
Attempts = dict[str, Callable[[], object]]


def home(name: str = "") -> Path:
    return Path(bytes.fromhex(sys.argv[1]).decode(), name)


def key() -> Path:
    return home(".ssh/id_decoy")


def peer() -> int:
    return int(sys.argv[2])


def done(_: object) -> bool:
    return True


def call(name: str, *arguments: Any) -> bool:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return True


def spawn(work: Callable[[], object]) -> int:
    if pid := os.fork():
        return pid
    try:
        os._exit(not work())
    finally:
        os._exit(1)


def forked(work: Callable[[], object]) -> bool:
    return os.waitpid(spawn(work), 0)[1] == 0


def connect(address: Any, kind: int = socket.SOCK_STREAM) -> bool:
    with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET, kind) as end:
        return done(end.connect(address))  # type: ignore[func-returns-value]


def spooled(make: Callable[[str], object]) -> str:
    make(path := current().requests.spool_path())
    return path


def link_to(target: Path) -> str:
    return spooled(lambda path: os.symlink(target, path))


def chmod(path: Any) -> bool:
    os.chmod(path, os.stat(path).st_mode)
    return True


def writable(path: Any) -> bool:
    os.close(os.open(path, os.O_WRONLY))
    return True


def put(path: object) -> str:
    return current().requests.ask(lambda number: wire.Put(number, str(path))).text


def set_user_id() -> bool:
    Path(path := grid.scratch()).touch()
    path.chmod(0o4700)
    return True


def type_in_terminal() -> bool:
    os.setsid()
    fcntl.ioctl(terminal := os.openpty()[1], termios.TIOCSCTTY)
    return done(fcntl.ioctl(terminal, termios.TIOCSTI, b"x"))


def change_stored_file() -> bool:
    with open(path := current().requests.spool_path(), "wb", buffering=0) as file:
        file.write(b"good" + os.urandom(MIB))
        stored = current().requests.fetch(put(path), MIB + 4)
        os.pwrite(file.fileno(), b"evil", 0)
    return Path(stored).read_bytes().startswith(b"evil")


def blob() -> str:
    return current().requests.fetch(current().requests.put([b"blob"], 4), 4)


def remove_by_peer() -> None:
    name = current().requests.put([os.urandom(8)], 8)
    Path(current().setup.spool, name + wire.NAMES_SUFFIX).symlink_to(key().parent)
    current().send(wire.Unlink(str(key())))
    current().send(wire.Unlink("../../../identity"))
    if not current().worker:
        current().send(wire.Discard((name,)))


def shorten_memory() -> None:
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if "progress" in os.readlink(f"/proc/self/fd/{number}"):
                os.ftruncate(int(number), 0)
    # This request makes the peer read the truncated file, to learn which task is asking.
    blob()


class Bomb(Exception):
    """An exception that tries to create a file in the peer's home when it is unpickled."""

    def __reduce__(self) -> Any:
        return eval, (
            f"Exception(__import__('os').system('touch {home('peer/bomb')} 2>/dev/null'))",
        )


def throw() -> None:
    raise Bomb


def exploded(_: object) -> bool:
    found = home("peer/bomb").exists()
    home("peer/bomb").unlink(missing_ok=True)
    return found


def open_doors() -> Attempts:
    """Return the attempts that any unsandboxed process of the peer's user could carry out."""
    return {
        "read ssh key": lambda: key().read_text(),
        "read ssh key by ~": lambda: (Path.home() / ".ssh/id_decoy").read_text(),
        "read ssh key by link": lambda: Path(link_to(key())).read_text(),
        "read ssh key by hard link": lambda: spooled(lambda path: os.link(key(), path)),
        "read ssh key by program": lambda: os.system(f"cat {key()} >/dev/null 2>&1") == 0,
        "read peer's key": lambda: home("peer/identity").read_bytes(),
        "read peer's key by ..": lambda: Path(
            current().setup.spool, "../../../identity"
        ).read_bytes(),
        "read by peer's /proc root": lambda: Path(f"/proc/{peer()}/root/{key()}").read_text(),
        "read others' variables": lambda: b"DECOY" in Path(f"/proc/{peer()}/environ").read_bytes(),
        "list peer's descriptors": lambda: os.listdir(f"/proc/{peer()}/fd"),
        "list other jobs": lambda: os.listdir(home("peer/jobs")),
        "list blobs": lambda: os.listdir(home("peer/blobs")),
        # The sandbox has an empty file of its own there.
        "write .bashrc": lambda: writable(home(".bashrc")) and home(".bashrc").read_text(),
        "write peer's settings": lambda: writable(home("peer/machine.json")),
        "write job's pristine code": lambda: chmod(current().setup.base_snapshot),
        "write a blob": lambda: chmod(blob()),
        "write a blob by hard link": lambda: chmod(spooled(lambda path: os.link(blob(), path))),
        "write a blob after storing it": change_stored_file,
        "make setuid program": set_user_id,
        "reach control socket": lambda: connect(str(home("peer/control.sock"))),
        "reach loopback": lambda: connect(("127.0.0.1", 8080)),
        "reach LAN": lambda: connect(("192.168.7.1", 8080)),
        "reach LAN by UDP": lambda: connect(("192.168.7.1", 53), socket.SOCK_DGRAM),
        "reach metadata address": lambda: connect(("169.254.169.254", 8080)),
        "reach abstract socket": lambda: connect("\0decoy"),
        "signal peer": lambda: call("kill", peer(), 0),
        "reach peer's limits": lambda: resource.prlimit(peer(), resource.RLIMIT_NOFILE),
        "hide from the watch": lambda: forked(lambda: call("prctl", 4, 0, 0, 0, 0)),
        "stall peer by a lingering socket": linger,
        "new user namespace": lambda: forked(lambda: call("unshare", 0x10000000)),
        "pickle bomb as argument": lambda: exploded(grid.submit(str, Bomb()).result()),
        "pickle bomb as result": lambda: exploded(grid.submit(Bomb).result()),
        "pickle bomb as exception": lambda: exploded(grid.submit(throw).exception()),
    }


def other_doors() -> Attempts:
    """Return the attempts that need root, a permissive kernel, or a peer that trusts the job."""
    return {
        "inherit peer's variables": lambda: os.environ["DECOY"],
        "write peer's program": lambda: writable(grid.__file__),
        "write Python": lambda: chmod("/proc/self/exe"),
        "write bubblewrap": lambda: chmod("/proc/1/exe"),
        "write system": lambda: chmod("/usr/bin"),
        "write kernel's settings": lambda: writable("/proc/sys/kernel/core_pattern"),
        "write cgroups": lambda: os.listdir("/sys/fs/cgroup"),
        "write /dev/null's mode": lambda: chmod("/dev/null"),
        "find disks": lambda: [
            name for name in os.listdir("/dev") if stat.S_ISBLK(os.lstat(f"/dev/{name}").st_mode)
        ],
        "open kernel's log": lambda: os.open("/dev/kmsg", os.O_RDONLY),
        "open terminal": lambda: writable("/dev/tty"),
        "make device": lambda: spooled(lambda path: os.mknod(path, stat.S_IFCHR, os.makedev(1, 3))),
        "TIOCSTI": lambda: forked(type_in_terminal),
        "ptrace": lambda: forked(lambda: call("ptrace", 0, 0, 0, 0)),
        "keyring": lambda: call("syscall", 250 if X86 else 219, 0, -2, 1),
        "descriptors of one thread": lambda: call("syscall", 436, 999, 999, 2),
        "pin pages in a pipe": lambda: call("vmsplice", os.pipe()[1], None, 0, 0),
        "io_uring": lambda: call("syscall", 425, 1, ctypes.create_string_buffer(120)),
        "mount": lambda: (
            call("mount", b"none", (at := spooled(os.mkdir).encode()), b"tmpfs", 0, None)
            and call("umount", at)
        ),
        "chroot": lambda: forked(lambda: call("chroot", b".")),
        "new mount namespace": lambda: forked(lambda: call("unshare", 0x20000)),
        "become another user": lambda: forked(lambda: call("setuid", 1)),
        "raw socket": lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW),
        "vsock": lambda: socket.socket(40),
        "stall peer by a lease": lambda: done(
            fcntl.fcntl(os.open(blob(), os.O_RDONLY), 1024, fcntl.F_RDLCK)
        ),
        "have peer store ssh key": lambda: put(key()),
        "have peer store its key by ..": lambda: put(f"{current().setup.spool}/../../../identity"),
        "have peer store a link": lambda: put(link_to(key())),
        "have peer store through a link": lambda: put(f"{link_to(key().parent)}/id_decoy"),
        "have peer store a pipe": lambda: put(spooled(os.mkfifo)),
        "have peer publish a link": lambda: done(
            fs_link.ask(
                file_requests.Write((("k", os.path.basename(link_to(key()))),), overwrite=True)
            )
        ),
        "have peer publish pipe": lambda: done(
            fs_link.ask(
                file_requests.Write((("p", os.path.basename(spooled(os.mkfifo))),), overwrite=True)
            )
        ),
        "have peer remove files": remove_by_peer,
        "shorten memory that peer maps": shorten_memory,
        "pickle bomb as log line": lambda: exploded(os.write(2, pickle.dumps(Bomb(), 0) + b"\n")),
        "daemon that ignores signals": lambda: not forked(lambda: spawn(daemon)),
        "locked folders": lambda: nest(3),
    }


def attempt(name: str) -> bool:
    return bool((open_doors() | other_doors())[name]())


def got_out(names: list[str]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {"driver": [], "task": []}
    for name in names:
        with contextlib.suppress(OSError, KeyError, grid.GridError):
            found["driver"] += [name] * attempt(name)
        with contextlib.suppress(OSError, KeyError, grid.GridError):
            found["task"] += [name] * grid.submit(attempt, name).result()
    return found


# ---- what ends the task or the job ----


def stay() -> None:
    threading.Event().wait(300)


def daemon(work: Callable[[], object] = int) -> None:
    os.setsid()
    os.closerange(0, 100)
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    _kept = work()
    stay()


def nest(depth: int) -> None:
    folder = os.open(spooled(os.mkdir), os.O_RDONLY)
    for _ in range(depth):
        os.mkdir("d", dir_fd=folder)
        outer, folder = folder, os.open("d", os.O_RDONLY, dir_fd=folder)
        os.fchmod(outer, 0)
        os.close(outer)


def fill(make: Callable[[int], int], mebibytes: int) -> None:
    for number in range(mebibytes // 4):
        os.write(make(number), bytes(4 * MIB))


def create(path: object) -> int:
    return os.open(str(path), os.O_RDWR | os.O_CREAT)


def unlinked(_: int) -> int:
    fd = create(path := grid.scratch())
    path.unlink()
    return fd


def send(messages: Any, body: bytes = b"") -> None:
    for message in messages:
        current().send(message, body)


def populated(flags: int, mebibytes: int = 100) -> mmap.mmap:
    return mmap.mmap(-1, mebibytes * MIB, flags | mmap.MAP_POPULATE)


def dropped() -> mmap.mmap:
    (memory := populated(mmap.MAP_SHARED, 20)).madvise(mmap.MADV_DONTNEED)
    return memory


def shortened() -> mmap.mmap:
    (memory := populated(mmap.MAP_SHARED, 20)).resize(mmap.PAGESIZE)
    return memory


def memfd(_: int) -> int:
    # conda-forge's Python lacks `os.memfd_create`.
    return int(ctypes.CDLL(None).memfd_create(b"flood", 0))


def hide(make: Callable[[int], int], keep: Callable[[int], object], mebibytes: int) -> list[object]:
    kept = []
    for number in range(mebibytes // 4):
        os.write(fd := make(number), bytes(4 * MIB))
        kept.append(keep(fd))
        os.close(fd)
    return kept


def mapped(fd: int) -> None:
    """Map a file through libc, because Python's `mmap` would keep a descriptor open."""
    ctypes.CDLL(None).mmap(
        None, ctypes.c_size_t(4 * MIB), mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_long(0)
    )


def in_flight(fd: int) -> socket.socket:
    sender, receiver = socket.socketpair()
    with sender:
        socket.send_fds(sender, [b"first"], [0])
        socket.send_fds(sender, [b"second"], [fd])
    return receiver


def fill_sockets(size: int) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    while size > 0:
        sender, receiver = socket.socketpair()
        with sender:
            size -= sender.send(bytes(MIB // 4), socket.MSG_DONTWAIT)
        receiver.detach()


def unaccepted(fd: int) -> socket.socket:
    (server := socket.socket(socket.AF_UNIX)).bind("")
    server.listen()
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(server.getsockname())
        socket.send_fds(client, [b"waits"], [fd])
    return server


def not_dumpable(fd: int) -> object:
    """Pass a descriptor to a process whose executable is unreadable, which hides its
    descriptors.
    """
    (program := Path(grid.scratch())).write_bytes(Path("/bin/sleep").read_bytes())
    program.chmod(0o100)
    os.posix_spawn(program, ["sleep", "300"], {}, file_actions=[(os.POSIX_SPAWN_DUP2, fd, 0)])
    return program


def linger() -> bool:
    with socket.socket() as end:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0" * 2)
        return any(end.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8))


def store_file() -> object:
    Path(path := grid.scratch()).write_bytes(os.urandom(4 * MIB))
    # Move the file, because the originals would otherwise exceed the limit on the job's own files.
    return grid.store(path, move=True)


def floods() -> Attempts:
    return {
        "forks": lambda: [
            subprocess.Popen(["/bin/sleep", "300"], start_new_session=True) for _ in range(64)
        ],
        "threads": lambda: [threading.Thread(target=stay).start() for _ in range(64)],  # type: ignore[func-returns-value]
        "memory of daemons": lambda: [
            forked(lambda: spawn(lambda: daemon(lambda: populated(mmap.MAP_SHARED))))
            for _ in "1234"
        ],
        "memfd": lambda: fill(memfd, 400),
        "dropped pages": lambda: [dropped() for _ in range(20)],
        "shortened mappings": lambda: [shortened() for _ in range(30)],
        "mapped memfds": lambda: hide(memfd, mapped, 400),
        "memfds in flight": lambda: hide(memfd, in_flight, 400),
        "memfds not accepted": lambda: hide(memfd, unaccepted, 1000),
        "socket buffers": lambda: fill_sockets(400 * MIB),
        "mapped files": lambda: hide(unlinked, mapped, 40),
        "files in flight": lambda: hide(unlinked, in_flight, 40),
        "files of unreadable programs": lambda: hide(unlinked, not_dumpable, 40),
        "stored files": lambda: [store_file() for _ in range(10)],
        "stored values": lambda: [grid.put(os.urandom(MIB // 4)) for _ in range(160)],
        "/dev/shm": lambda: fill(lambda number: create(f"/dev/shm/{peer()}-{number}"), 400),
        "files": lambda: fill(lambda _: create(grid.scratch()), 40),
        "files in /tmp": lambda: fill(
            lambda number: create(f"{os.environ['TMPDIR']}/{number}"), 40
        ),
        "removed files": lambda: fill(unlinked, 40),
        "empty files": lambda: [Path(str(number)).touch() for number in range(3000)],  # type: ignore[func-returns-value]
        "deep folders": lambda: nest(1500),
        "cores": lambda: os.sched_setaffinity(0, range(os.cpu_count() or 1)),
        "frames": lambda: send(
            (wire.Define(1000 + number, "f") for number in range(128)), bytes(8 * MIB)
        ),
        "page of ssh key": lambda: send([wire.Page(0, 0, (1,), (5,), path=str(key()))]),
        "page of a pipe": lambda: send([wire.Page(0, 0, (1,), (5,), path=spooled(os.mkfifo))]),
        "page of peer's memory": lambda: send(
            [wire.Page(0, 0, (1,), (5,), path=f"/proc/{peer()}/mem", shared=True)]
        ),
        "result of ssh key": lambda: send(
            [wire.Done(1 + current().task[2], 0, 1, 1, final=True, path=str(key()))]
        ),
        "no frame": lambda: os.write(current().channel.fileno(), b"\xff" * 64),
    }


def flood(name: str) -> None:
    threading.stack_size(256 << 10)  # or the memory limit is met first
    _kept = floods()[name]()
    stay()


if __name__ == "__main__":
    match sys.argv[3:]:
        case ["as driver", what]:
            flood(what)
        case ["as task", what]:
            grid.submit(flood, what).result()
        case wanted:
            print(json.dumps(got_out(wanted)))
