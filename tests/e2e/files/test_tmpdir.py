"""Tests that the results in `$TMPDIR` come home if the job prints their paths, and nothing else."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Done, Grid, Peer, until

pytestmark = pytest.mark.slow

SAVE = """
import grid, logging, os, pathlib, subprocess, sys, tempfile

def save(name, size=0):
    path = pathlib.Path(tempfile.mkdtemp(prefix="my run-"), name)
    path.write_text(name)
    if size:
        os.truncate(path, size)
    return path

def far(function):
    return grid.options(tags=["far"]).submit(function)
"""


@pytest.fixture(scope="module", params=["sandbox", "no sandbox"])
def pair(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Peer]:
    """The first of two peers, which have different temporary folders."""
    if request.param == "sandbox" and probe().why:
        pytest.skip("needs the sandbox")
    with Grid(tmp_path_factory.mktemp("grid"), shared=True) as grid:
        near, far = grid.home("near"), grid.home("far")
        for peer in near, far:
            (temporary := grid.root / f"{peer.home.name}-tmp").mkdir()
            peer.wrapper = ["env", f"TMPDIR={temporary}"]
            if request.param != "sandbox":
                peer.wrapper.append("GRID_SANDBOX=off")
                peer.trusts_all = True
        near.start("--tag", "near")
        far.start("--tag", "far", near.invite)
        until(lambda: len(near.status()["peers"]) == 2, "the peers see each other")
        yield near


@pytest.fixture
def peer(pair: Peer, tmp_path: Path) -> Peer:
    pair.folder = tmp_path
    return pair


def returned(peer: Peer, done: Done, status: int = 0) -> list[str]:
    """Return the names of the files that have come home, each of which holds its own name."""
    assert done.status == status, done.err
    files = [path for path in peer.folder.glob("grid-outside/**/*") if path.is_file()]
    assert all(path.read_text().strip() == path.name for path in files)
    return sorted(path.name for path in files)


def test_script_returns_what_it_or_its_programs_print(peer: Peer) -> None:
    script = """
print(f"saved in {save('out')}.")
logging.warning("see %r", save("logged").parent)
print(save("resolved").resolve(), end="")
subprocess.run(["sh", "-c", 'd=$(mktemp -d); echo child > $d/child; echo "in $d" >&2'])
unclosed = open(save("unclosed"), "w")
unclosed.write("unclosed")
print(unclosed.name)
save("scratch")
removed_at_exit = tempfile.TemporaryDirectory()
pathlib.Path(removed_at_exit.name, "gone").touch()
print(removed_at_exit.name, tempfile.gettempdir())
"""
    done = peer.job(SAVE + script)
    assert returned(peer, done) == ["child", "logged", "out", "resolved", "unclosed"]
    assert "what the job left in $TMPDIR is in grid-outside/grid-tmp/" in done.err


@pytest.mark.parametrize(("end", "status"), [("os._exit(0)", 0), ("raise ValueError", 1)])
def test_script_returns_its_results_however_it_ends(peer: Peer, end: str, status: int) -> None:
    assert returned(peer, peer.job(f"{SAVE}print(save('out'))\n{end}"), status) == ["out"]


def test_tasks_on_another_machine_return_what_the_job_prints(peer: Peer) -> None:
    script = """
def fails():
    print(save("failed"))
    raise ValueError

def nests():
    return far(lambda: save("nested")).result()

far(lambda: print(save("out"))).result()
far(lambda: logging.warning(save("logged"))).result()
print(far(lambda: {"model": save("returned")}).result())
print(far(nests).result())
far(fails).exception()
far(lambda: save("unprinted")).result()
"""
    done = peer.job(SAVE + script)
    assert returned(peer, done) == ["failed", "logged", "nested", "out", "returned"]


@pytest.mark.parametrize("options", [["--tag", "near"], ["--tag", "far"], ["--resumable"]])
def test_command_returns_what_it_prints(peer: Peer, options: list[str]) -> None:
    code = "d=$(mktemp -d); echo out > $d/out; echo $d; echo scratch > $(mktemp)"
    assert returned(peer, peer("submit", *options, "--", "sh", "-c", code)) == ["out"]


def test_scratch_leaves_no_folder(peer: Peer) -> None:
    script = "#!/bin/sh\n#SBATCH -o log\necho out > $TMPDIR/out; echo $TMPDIR/out\n"
    for done in peer("submit", peer.script(script, "job.sh")), peer.job(SAVE + "save('out')"):
        assert (done.status, "TMPDIR" in done.err) == (0, False), done.err
    assert not (peer.folder / "grid-outside").exists()


def test_files_that_are_too_large_or_secret_are_named_and_fail_nothing(peer: Peer) -> None:
    script = """
print(save("huge", 2 << 30), save("token.json"))
far(lambda: print(save("large", 200 << 20), save("small"))).result()
"""
    done = peer.job(SAVE + script)
    assert returned(peer, done) == ["small"]
    (line,) = (line for line in done.err.splitlines() if "not returned from $TMPDIR" in line)
    assert all(f"/{name}" in line for name in ("huge", "large", "token.json"))


@pytest.mark.parametrize("machine", ["near", "far"])
@pytest.mark.parametrize("is_named", [False, True])
def test_other_programs_files_stay_although_the_job_prints_their_paths(
    peer: Peer, machine: str, is_named: bool
) -> None:
    if "GRID_SANDBOX=off" not in peer.wrapper:
        pytest.skip("a sandbox shows no file of another program")
    shared = peer.home.parent / f"{machine}-tmp"
    # The command stands in for another program, which writes a file while the job is running.
    code = f"echo diary > {shared}/diary; ls {shared}/diary"
    options = ["--env", f"TMPDIR={shared}"] if is_named else []
    done = peer("submit", "--tag", machine, *options, "--", "sh", "-c", code)
    assert (returned(peer, done), done.out) == ([], f"{shared}/diary\n")
