"""Tests that symbolic links on the way to the user's home and the project change nothing."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.files.oracle.setups import link_to_new_folder
from tests.e2e.grids import Done, Grid, Peer, runs

pytestmark = pytest.mark.slow
sandboxed = pytest.mark.skipif(bool(probe().why), reason="needs the sandbox")

PROLOGUE = "import grid, os, pathlib\nhome = pathlib.Path.home()\n"


@pytest.fixture(scope="module")
def linked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    """A peer in the home of a user, as with `/home -> /export/home`."""
    (home := link_to_new_folder(tmp_path_factory.mktemp("links") / "home") / "ada").mkdir()
    (home / "rc.cfg").write_text("old\n")
    with Grid(home, shared=True) as grid:
        # The sandbox would otherwise show the home, like all folders of the tests.
        grid.wrapper = ["env", f"HOME={home}", "GRID_SHARE="]
        yield grid.found()


@pytest.fixture
def peer(linked: Peer, tmp_path: Path) -> Peer:
    linked.folder = linked.home.parent / tmp_path.name
    linked.folder.mkdir()
    (linked.folder / "in.txt").write_text("old\n")
    return linked


def submit(peer: Peer, *words: str) -> Done:
    return peer("submit", *words, HOME=str(peer.home.parent))


def job(peer: Peer, text: str, *options: str) -> Done:
    return submit(peer, *options, peer.script(PROLOGUE + text))


def test_unsent_file_does_not_look_absent(peer: Peer) -> None:
    done = job(peer, "try:\n    open('txt.ni'[::-1])\nexcept OSError:\n    pass")
    assert (done.status, "add --file in.txt" in done.err) == (1, True)


def test_typed_paths_mean_the_projects_files(peer: Peer) -> None:
    path = str(peer.folder / "in.txt")
    runs(job(peer, "print(open('txt.ni'[::-1]).read(), end='')", "--file", path), "old\n")
    runs(job(peer, "print(os.path.exists('txt.ni'[::-1]))", "--without", path), "False\n")
    runs(submit(peer, "--each", f"{peer.folder}/*.txt", "--", "echo"), "in.txt\n")
    peer.script("#!/bin/sh\necho $0\n", "run.sh")
    runs(submit(peer, str(peer.folder / "run.sh")), "./run.sh\n")


@sandboxed
def test_home_has_the_same_files_by_both_of_its_paths(peer: Peer) -> None:
    test = "path = home / 'rc.cfg'\nprint(path.exists(), path.resolve().exists())"
    runs(job(peer, test), "True True\n")
    runs(job(peer, test, "--without", "../rc.cfg"), "False False\n")
    assert job(peer, "os.listdir(home)").status == 1


@sandboxed
def test_hidden_folder_that_a_task_names_in_the_home_is_returned(peer: Peer) -> None:
    task = "os.makedirs(os.path.expanduser('~/.mine')), open(f'{home}/.mine/a', 'w').close()"
    done = job(peer, f"grid.submit(lambda: ({task})).result()")
    runs(done, "")
    assert any(peer.folder.glob("grid-outside/**/_.mine/a")), done.err
