"""Real peers without a package index get their packages from other members."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from grid.worker.processes.environment import base_python
from grid.worker.sandbox.probe import probe
from tests.doubles import packages
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, runs, until
from tests.program import PROGRAM

pytestmark = pytest.mark.slow


@pytest.fixture
def closed() -> Iterator[str]:
    """The URL of an index that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}/simple"


@pytest.fixture
def hanging() -> Iterator[str]:
    """The URL of an index that never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/simple"


def machine(grid: Grid, name: str, index: str, **variables: str) -> Peer:
    """Return a peer, not yet started, that has its own index and its own cache."""
    peer = grid.home(name)
    cache = str(grid.root / f"{name}-cache")
    variables |= {"UV_DEFAULT_INDEX": index, "UV_CACHE_DIR": cache, "XDG_CACHE_HOME": cache}
    peer.environment = partial(peer.environment, **variables)  # type: ignore[method-assign]
    return peer


@pytest.mark.clocks("failures")
def test_machines_without_an_index_run_a_job_and_pass_its_wheels_on(
    grid: Grid, tmp_path: Path, closed: str, hanging: str
) -> None:
    gate = Gate(tmp_path / "gate")
    script = GATE + (
        "import grid, pure\n"
        "def on(tag):\n"
        "    return grid.options(tags=[tag]).submit(lambda: pure.VALUE).result()\n"
        "print(on('refused'), on('silent'), flush=True)\n"
        "gate()\n"
        "print(on('late'))\n"
    )
    with packages.serve(tmp_path / "index") as index:
        wheel = packages.wheel(index.folder, "pure", "VALUE = 7")
        laptop = machine(grid, "laptop", index.url).start("--no-work")
        refused = machine(grid, "refused", closed).start("--tag", "refused", laptop.invite)
        silent = machine(grid, "silent", hanging, UV_HTTP_TIMEOUT="1")
        silent.start("--tag", "silent", laptop.invite)
        job = laptop.detached(script, "--with", "pure", *gate.options)
        until(lambda: gate.seen(laptop.id), "both machines have run a task")
    # Now there is no index anywhere, and the machine that had one leaves.
    laptop.stop()
    late = machine(grid, "late", closed).start("--tag", "late", refused.invite)
    gate.open()
    runs(refused("logs", "-f", job), "7 7\n7\n")
    for peer in (refused, silent, late):
        assert wheel.name.encode() in (peer.home / "envs/wheels/shelf").read_bytes()


@pytest.mark.skipif(bool(probe().why), reason="a copy from a member is used only in a sandbox")
def test_job_without_packages_needs_no_index_under_another_python(grid: Grid, closed: str) -> None:
    laptop = machine(grid, "laptop", closed).start("--no-work")
    path = os.path.dirname(base_python()) + os.pathsep + os.environ["PATH"]
    other = machine(grid, "other", closed, PATH=path)
    lines = (
        "import sys, cli.main, grid.worker.processes.environment as environment",
        "environment.python_minor = lambda: '3.99'",
        f"sys.exit(cli.main.main(sys.argv[{1 + len(PROGRAM)}:]))",
    )
    other.wrapper = [sys.executable, "-P", "-c", "\n".join(lines)]
    other.start(laptop.invite)
    task = "lambda: print(__import__('msgspec._core')._core.__file__)"
    done = laptop.job(f"import grid\ngrid.submit({task}).result()")
    assert done.status == 0, done.err
    assert Path(done.out).is_relative_to(other.home / "workspaces")
    assert not list(other.home.glob("envs/*/lib/*/site-packages/msgspec"))
