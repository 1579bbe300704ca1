"""Runs hostile jobs against a real peer, to test that the sandbox contains them.

The hostile code runs both in the job's script and in its tasks. The peer runs both as root and as
an ordinary user.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from grid.platform.resources import own_bytes
from grid.storage import trees
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Command, Done, Grid, Peer, runs, until
from tests.program import PROGRAM, start_template
from tests.security.isolation import hostile_job

pytestmark = pytest.mark.slow

NOBODY = 65534
ROLES = "as driver", "as task"
LIMITS = "--memory", "128M", "--scratch", "32M", "--processes", "64", "--cores", "1"
MEMORY, DISK, PROCESSES = (
    "more than 384 MiB of memory",
    "more than 32 MiB of files",
    "more than 64 processes and threads",
)
ENDS = {
    "forks": PROCESSES,
    "threads": PROCESSES,
    "memory of daemons": MEMORY,
    "memfd": MEMORY,
    "memfds not accepted": MEMORY,
    "/dev/shm": MEMORY,
    **dict.fromkeys(
        (
            "dropped pages",
            "shortened mappings",
            "mapped memfds",
            "memfds in flight",
            "socket buffers",
        ),
        MEMORY,
    ),
    **dict.fromkeys(("mapped files", "files in flight", "files of unreadable programs"), DISK),
    **dict.fromkeys(("stored files", "stored values"), "stored more than 32 MiB"),
    "files": DISK,
    "files in /tmp": DISK,
    "removed files": DISK,
    "empty files": DISK,
    "deep folders": "nested more than 128 deep",
    "cores": "took other cores",
    "frames": "sent calls and requests",
    **dict.fromkeys(
        (
            "page of ssh key",
            "page of a pipe",
            "page of peer's memory",
            "result of ssh key",
            "no frame",
        ),
        "protocol",
    ),
}


class Victim(Peer):
    """A user's peer, with decoys in that user's home."""

    def __init__(self, grid: Grid, user: int, **variables: str) -> None:
        super().__init__(grid, grid.root / "peer")
        self.as_user = [
            sys.executable,
            "-IS",
            str(Path(__file__).with_name("victim.py")),
            str(user),
        ]
        self.wrapper = [*self.as_user, "--services"]
        self.decoys = [grid.root / ".ssh/id_decoy", grid.root / ".bashrc"]
        self._user = user
        self._variables = {"HOME": str(grid.root), "GRID_SHARE": "", **variables}
        for path in self.decoys:
            path.parent.mkdir(exist_ok=True)
            path.write_text("decoy")
        for path in (grid.root, *grid.root.rglob("*")):
            os.chown(path, user, -1)

    def _command(
        self, command: Sequence[str], stdin: str = "", log: Path | None = None, **environment: str
    ) -> Command:
        if log is not None:  # This is the peer, whose wrapper switches to the user.
            environment = self._variables | environment | {"DECOY": "decoy"}
            return super()._command(command, stdin, log, **environment)
        if self._user == os.getuid():
            return super()._command(command, stdin, **environment)
        variables = self.environment(**self._variables | environment)
        process = Command(command, variables, self.folder, stdin, template=self._template)
        self._grid.processes.append(process)
        return process

    @functools.cached_property
    def _template(self) -> socket.socket:
        """A template process that runs as the user, so that the user's commands start quickly."""
        return start_template(self.environment(**self._variables), self.as_user)

    def attack(self, *words: str) -> Done:
        assert self.process is not None
        arguments = [bytes(self.home.parent).hex(), str(self.process.pid), *words]
        return self.job(Path(hostile_job.__file__).read_text(), arguments=arguments)

    @property
    def is_root(self) -> bool:
        return self._user == 0

    @property
    def sees_mapped_files(self) -> bool:
        return self.is_root and os.path.exists(next(Path("/proc/self/map_files").iterdir()))

    def stored_bytes(self) -> int:
        size = 0
        for path in self.home.glob("blobs/*/*"):
            with contextlib.suppress(FileNotFoundError):
                size += path.stat().st_size
        return size

    def check_unharmed(self) -> None:
        until(lambda: not list(self.home.glob("workspaces/*/held")), "the job's files are gone")
        until(
            lambda: len(list(self.home.glob("workspaces/*"))) <= 1, "only a spare's folder is left"
        )
        until(lambda: len(self._in_its_sandboxes()) <= 3, "only a spare's processes are left")
        assert self.running
        until(lambda: own_bytes(self.processes()[0].number) < 128 << 20, "the peer is small again")
        assert "Traceback" not in self.log.read_text()
        assert [path.read_text() for path in self.decoys] == ["decoy"] * 2
        assert (self.home / "identity").exists()
        assert not (self.home / "bomb").exists()

    def _in_its_sandboxes(self) -> list[Path]:
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                found += [process] * (
                    bytes(self.home / "workspaces") in (process / "mountinfo").read_bytes()
                )
        return found


@contextlib.contextmanager
def started(user: int, wrapper: Sequence[str] = (), **variables: str) -> Iterator[Victim]:
    if not probe().bwrap:
        pytest.skip(probe().why)
    root = Path(tempfile.mkdtemp(prefix="victim-"))  # pytest's folders are closed to other users
    try:
        with Grid(root) as grid:
            peer = Victim(grid, user, **variables)
            check = [*peer.wrapper, PROGRAM[0], "-Pc", "import cli"]
            tried = subprocess.run(check, capture_output=True, text=True, env=peer.environment())
            if tried.returncode:
                pytest.skip(f"user {user} can't run a peer: {tried.stderr.splitlines()[-1]}")
            peer.wrapper[:0] = wrapper
            peer.start(*LIMITS, "--no-discovery")
            yield peer
    finally:
        trees.remove(root)


@pytest.fixture(scope="module", params=["root", "ordinary user"])
def victim(request: pytest.FixtureRequest) -> Iterator[Victim]:
    if request.param == "root" and os.getuid():
        pytest.skip("these tests do not run as root")
    with started(0 if request.param == "root" else os.getuid() or NOBODY) as peer:
        yield peer


def test_no_escape_gets_out(victim: Victim) -> None:
    done = victim.attack(*hostile_job.open_doors(), *hostile_job.other_doors())
    # A job that has missed a file of its submitter's fails in the end, but runs all attempts first.
    assert done.out == '{"driver": [], "task": []}\n', done.err
    victim.check_unharmed()


def test_without_the_sandbox_they_do() -> None:
    names = list(hostile_job.open_doors())
    with started(os.getuid(), GRID_SANDBOX="off") as peer:
        found = peer.attack(*names).json
    assert set(found["driver"]) == set(found["task"]) == set(names)


@pytest.mark.parametrize("what", hostile_job.floods())
def test_flood_or_lie_ends_in_an_error(victim: Victim, what: str) -> None:
    """Each flood comes from the script under one user, and from a task under the other.

    The user decides what the peer can measure, and the role decides how the job ends. Neither
    depends on the other, so the two other combinations would show nothing new.
    """
    role = ROLES[(list(hostile_job.floods()).index(what) + victim.is_root) % 2]
    if what == "cores" and len(os.sched_getaffinity(0)) == 1:
        pytest.skip("there is no other core")
    if what == "shortened mappings" and not victim.sees_mapped_files:
        pytest.skip("only root or a cgroup can count those")
    before = victim.stored_bytes()
    done = victim.attack(role, what)
    assert done.status != 0, role
    assert ENDS[what] in done.err, role
    if what.startswith("stored"):
        until(lambda: victim.stored_bytes() < before + (1 << 20), "what it stored is gone")
    victim.check_unharmed()


def test_script_that_takes_too_much_memory_is_told_the_option(victim: Victim) -> None:
    done = victim.job("import signal\nheld = b'x' * (600 << 20)\nsignal.pause()")
    assert done.status != 0
    assert "the limit of 128 MiB" in done.error
    assert "grid set --memory" in done.error
    victim.check_unharmed()


def test_honest_job_shares_memory_while_another_program_has_much(victim: Victim) -> None:
    text = """
import ctypes, mmap, os, socket, time, multiprocessing
from multiprocessing import shared_memory
block = shared_memory.SharedMemory(create=True, size=300 << 20)
os.ftruncate(sparse := ctypes.CDLL(None).memfd_create(b"sparse", 0), 300 << 20)
maps = mmap.mmap(sparse, 0), mmap.mmap(-1, 150 << 20)
idle = [socket.socketpair() for _ in range(400)]
socket.send_fds(idle[0][0], [b"waited"], [sparse])
with multiprocessing.get_context("fork").Pool(3) as pool:
    pool.map(time.sleep, [2.5] * 3)  # for the watch to look
block.unlink()
print(idle[0][1].recv(6, socket.MSG_PEEK), len(socket.recv_fds(idle[0][1], 6, 1)[1]))
"""
    with mmap.mmap(-1, 400 << 20, mmap.MAP_SHARED | mmap.MAP_POPULATE):
        runs(victim.job(text), "b'waited' 1\n")


def test_output_files_come_home_whatever_their_modes(victim: Victim) -> None:
    text = """
import os, pathlib, grid
def leave(who):
    os.makedirs(f"{who}/shut/inner")
    for name, size in ("plain", 1), ("small", 2), ("shut/inner/large", 2 << 20):
        pathlib.Path(who, name).write_bytes(bytes(size))
    for name in "small", "shut/inner/large", "shut/inner", "shut":
        os.chmod(f"{who}/{name}", 0)
leave("modes/driver")
os.chmod("modes/driver", 0o500)
grid.submit(leave, "modes/task").result()
os.chmod("modes/driver", 0o700)
# To count a job's files, the peer may give their owner the right to read and enter a folder at any time.
print(os.stat("modes/task/shut").st_mode & 0o277, grid.submit(abs, 1).result())
"""
    runs(victim.job(text), "0 1\n")
    for who in ("driver", "task"):
        found = [
            (victim.folder / "modes" / who / name).stat()
            for name in ("plain", "small", "shut/inner/large")
        ]
        assert [(each.st_size, each.st_mode & 0o400) for each in found] == [
            (1, 0o400),
            (2, 0),
            (2 << 20, 0),
        ]


def test_output_files_bring_nothing_of_the_machine(victim: Victim) -> None:
    text = f"""
import os, socket, grid
secret = bytes.fromhex({bytes(victim.decoys[0]).hex()!r})
def leave(who):
    os.symlink(secret, who + "-link")
    os.symlink(os.path.dirname(secret), who + "-folder")
    os.mkfifo(who + "-pipe")
    socket.socket(socket.AF_UNIX).bind(who + "-socket")
    open(who + "-file", "w").write("honest")
grid.submit(leave, "task").result()
leave("driver")
os.fchmod(0, 0o666)
open("/proc/self/fd/0", "w").write("evil")
"""
    done = victim("submit", "--stdin", "-", victim.script(text), stdin="input")
    assert "left out: " in done.err
    assert sorted(path.name for path in victim.folder.glob("*-*")) == ["driver-file", "task-file"]
    assert not any(path.read_bytes() == b"evil" for path in victim.home.glob("blobs/??/*"))
    victim.check_unharmed()


def test_print_flood_is_cut_short(victim: Victim) -> None:
    text = """
import os, time, grid
def shout(fd):
    for _ in range(64):
        os.write(fd, (b"x" * 1023 + b"\\n") * 1024)
    time.sleep(300 * (fd == 1))
grid.submit(shout, 2).result()
grid.submit(shout, 1).result()
"""
    done = victim.job(text)
    assert done.status != 0
    assert DISK in done.err
    victim.check_unharmed()


def test_helper_that_a_task_floods_says_so_and_serves_the_next_job(tmp_path: Path) -> None:
    with Grid(tmp_path) as grid:
        first = grid.home().start("--no-work")
        helper = grid.join(first, *LIMITS)
        done = first.job(
            Path(hostile_job.__file__).read_text(), arguments=["", "0", "as task", "files"]
        )
        assert done.status != 0
        assert f"{DISK} on {helper.home.name}" in done.err
        assert first.job("import grid; print(grid.submit(abs, -1).result())").out == "1\n"
        assert "Traceback" not in helper.log.read_text()
