r"""Tests a peer that has been given a cgroup v2 in which to limit its jobs.

Few test machines delegate a cgroup, so some tests use a plain folder in its place. To run the tests
against the real kernel:

    systemd-run --user --scope -p Delegate=yes \
        .venv/bin/pytest tests/security/isolation/test_cgroups.py
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.worker.sandbox import kernel, usage
from tests.e2e.grids import runs, until
from tests.security.isolation.test_escapes import ENDS, NOBODY, Victim, started

pytestmark = pytest.mark.slow


def test_delegated_cgroup_gets_one_below_it_for_each_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "listxattr", lambda _: ["user.delegate"])
    (tmp_path / "cgroup.controllers").write_text("io memory pids\n")
    (tmp_path / "cgroup.procs").write_text(f"1\n{os.getpid()}\n")
    assert kernel.take_cgroup(tmp_path) is None  # Another process shares the cgroup.
    (tmp_path / "cgroup.procs").write_text(f"{os.getpid()}\n")
    assert kernel.take_cgroup(tmp_path) == tmp_path
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+memory +pids"
    kernel.Cgroup(tmp_path, 1000, 50).add([7])
    (job,) = tmp_path.glob("job-*")
    written = {file.name: file.read_text() for file in job.iterdir()}
    assert written == {
        "cpu.weight": "10",
        "memory.high": "1000",
        "memory.max": "1250",
        "memory.swap.max": "0",
        "pids.max": "50",
        "cgroup.procs": "7",
    }


@pytest.fixture(scope="module")
def delegated() -> Path:
    return kernel.take_cgroup(kernel.own_cgroup()) or pytest.skip(
        "no cgroup v2 is delegated to this process alone"
    )


@pytest.fixture(scope="module", params=["root", "ordinary user"])
def served(delegated: Path, request: pytest.FixtureRequest) -> Iterator[tuple[Victim, Path]]:
    """A peer in a cgroup that is delegated to it in the way that systemd delegates one."""
    if request.param == "root" and os.getuid():
        pytest.skip("these tests do not run as root")
    user = 0 if request.param == "root" else os.getuid() or NOBODY
    (folder := delegated / f"user-{user}").mkdir()
    if not user:
        os.setxattr(folder, "user.delegate", b"1")
    for name in ("", "cgroup.procs", "cgroup.subtree_control"):
        os.chown(folder / name, user, -1)
    with started(
        user, ["/bin/sh", "-c", 'echo $$ > "$0" && exec "$@"', str(folder / "cgroup.procs")]
    ) as peer:
        assert (folder / "peer").exists()
        yield peer, folder


@pytest.mark.parametrize("what", ["shortened mappings", "socket buffers", "forks"])
def test_flood_in_a_cgroup_ends_in_an_error_and_the_cgroup_goes(
    served: tuple[Victim, Path], what: str
) -> None:
    peer, folder = served
    done = peer.attack("as task", what)
    assert done.status != 0
    assert ENDS[what] in done.err
    peer.check_unharmed()
    until(lambda: not list(folder.glob("job-*")), "the job's cgroup is gone")


def test_kernel_holds_a_job_down_while_the_peer_does_not_look(served: tuple[Victim, Path]) -> None:
    peer, folder = served
    text = """
import contextlib, mmap, os, signal, time
open("gate", "w").close()
while os.path.exists("gate"):
    time.sleep(0.05)
with contextlib.suppress(BlockingIOError):
    [os.posix_spawn("/bin/sleep", ["sleep", "300"], {}) for _ in range(200)]
kept = mmap.mmap(-1, 600 << 20, mmap.MAP_SHARED | mmap.MAP_POPULATE)
signal.pause()
"""
    command = peer.begin("submit", peer.script(text))
    (gate,) = until(
        lambda: list(peer.home.glob("workspaces/*/work/driver-*/**/gate")), "the script waits"
    )
    (job,), own = folder.glob("job-*"), peer.processes()[0]
    own.send(signal.SIGSTOP)
    try:
        gate.unlink()
        until(lambda: usage.total(job / "memory.events", b"high"), "the kernel slows the job")
        assert 64 < int(usage.read(job / "pids.current")) <= 80
        assert int(usage.read(job / "memory.current")) <= 510 << 20
        assert int(usage.read(job / "cpu.weight")) < int(usage.read(folder / "peer/cpu.weight"))
    finally:
        own.send(signal.SIGCONT)
    assert "more than" in command.finish().error
    peer.check_unharmed()


def test_files_that_the_kernel_caches_are_not_the_jobs_memory(served: tuple[Victim, Path]) -> None:
    text = """
import tempfile, time
files = [tempfile.TemporaryFile() for _ in range(2)]
for file in files:
    file.truncate(300 << 20)
    while file.read(1 << 20):
        pass
time.sleep(1)  # Give the peer time to measure the job's memory.
"""
    runs(served[0].job(text), "")
