"""`python victim.py USER_ID [--services] COMMAND...` runs a command as the given user.

With --services, the command gets its own network namespace. Dummy services listen there on
loopback, on a LAN address, at the cloud metadata address and on an abstract socket. A successful
escape from the sandbox therefore can't reach a real service.
"""

import ctypes
import fcntl
import os
import socket
import struct
import sys
from pathlib import Path

MS_RECURSIVE_BIND, MS_RECURSIVE_PRIVATE = 0x5000, 0x44000
CLONE_NEWNS, CLONE_NEWUSER, CLONE_NEWNET = 0x20000, 0x10000000, 0x40000000
SIOCSIFFLAGS, SIOCSIFADDR = 0x8914, 0x8916


def serve() -> None:
    """Open the dummy services' sockets. The command inherits them, which keeps them listening."""
    user, group = os.getuid(), os.getgid()
    if ctypes.CDLL(None).unshare(CLONE_NEWNET | (CLONE_NEWUSER if user else 0)):
        sys.exit("no network namespace can be made")
    if user:
        for name, text in (
            ("setgroups", "deny"),
            ("uid_map", f"{user} {user} 1"),
            ("gid_map", f"{group} {group} 1"),
        ):
            Path("/proc/self", name).write_text(text)
    tcp, abstract = socket.socket(), socket.socket(socket.AF_UNIX)
    fcntl.ioctl(tcp, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", 1))
    for alias, host in ((b"lo:1", "192.168.7.1"), (b"lo:2", "169.254.169.254")):
        fcntl.ioctl(
            tcp,
            SIOCSIFADDR,
            struct.pack("16sH2x4s16x", alias, socket.AF_INET, socket.inet_aton(host)),
        )
    tcp.bind(("", 8080))
    abstract.bind("\0decoy")
    for listener in (tcp, abstract):
        listener.listen()
        os.set_inheritable(listener.detach(), True)


def uncover(paths: list[Path]) -> None:
    """Make `paths` accessible to this process, because Python and this project may be in root's
    home.

    The rest of that home stays hidden, and other processes are not affected.
    """
    libc = ctypes.CDLL(None)

    def mount(source: str, target: Path, flags: int) -> None:
        if libc.mount(source.encode(), bytes(target), b"tmpfs", ctypes.c_ulong(flags), None):
            sys.exit(f"can't mount {target}")

    if libc.unshare(CLONE_NEWNS):
        sys.exit("no mount namespace can be made")
    mount("none", Path("/"), MS_RECURSIVE_PRIVATE)
    handles = {path: os.open(path, os.O_PATH) for path in paths}
    for closed in sorted(
        {folder for path in paths for folder in path.parents if not folder.stat().st_mode & 1}
    ):
        closed.mkdir(parents=True, exist_ok=True)
        mount("none", closed, 0)
    for path, handle in handles.items():
        path.mkdir(parents=True, exist_ok=True)
        mount(f"/proc/self/fd/{handle}", path, MS_RECURSIVE_BIND)


if __name__ == "__main__":
    wanted, command = int(sys.argv[1]), sys.argv[2:]
    if command[0] == "--services":
        serve()
        del command[0]
    if wanted != os.getuid():
        uncover([Path(__file__).resolve().parents[3], Path(sys.base_prefix)])
        os.setgroups([])
        os.setgid(wanted)
        os.setuid(wanted)
    os.execv(command[0], command)
