"""Tests what other programs do to files on a machine without inotify or a seccomp filter."""

import os

import pytest

from tests.e2e.files.oracle import setups, thresholds
from tests.e2e.grids import runs

pytestmark = pytest.mark.slow
EDIT = "touch -r big stamp; printf X | dd of=big conv=notrunc status=none; touch -r stamp big"


@pytest.fixture(scope="module", params=["listener", "fallbacks"])
def two(request, tmp_path_factory):
    setup, folder = setups.SETUPS[request.param], tmp_path_factory.mktemp("weakest")
    if why := setup.why_unavailable():
        pytest.skip(why)
    thresholds.install(folder / "product")
    with setups.started(setup, folder / "product", folder / "homes") as near:
        yield near


@pytest.fixture
def peer(two, tmp_path):
    two.folder = tmp_path
    return two


def test_an_edit_of_a_shared_file_that_restores_its_time_fails_the_task(peer):
    # The edit writes an X, which must differ from the first byte.
    (peer.folder / "big").write_bytes(content := b"-" + os.urandom(4 * thresholds.BUDGET_BYTES))
    done = peer.job(f"import grid, os\ngrid.submit(os.system, {EDIT!r}).result()", "--file", "big")
    assert done.status == 1, done.err
    assert "changed the large file 'big' in place" in done.err, done.err
    # The script gets the edit too if it shares the file with the task.
    assert (peer.folder / "big").read_bytes() in (content, b"X" + content[1:])


def test_tasks_may_rename_and_remove_a_shared_file(peer):
    (peer.folder / "big").write_bytes(bytes(4 * thresholds.BUDGET_BYTES))
    script = "import grid, os\nprint(*grid.map(os.system, ['mv big b; rm b'] * 6))"
    runs(peer.job(script, "--file", "big"), "0 0 0 0 0 0\n")


@pytest.mark.parametrize("caller", ["os.system(line)", "grid.submit(os.system, line).result()"])
def test_a_programs_write_through_a_hard_link_that_is_removed_again_is_kept(peer, caller):
    (peer.folder / "notes").write_text("old\n")
    script = f"""
import grid, os
grid.submit(int).result()
line = "ln notes link; echo new >> link; rm link"
{caller}
print(grid.submit(lambda: open("notes").read()).result(), end="")
"""
    runs(peer.job(script), "old\nnew\n")
    assert (peer.folder / "notes").read_text() == "old\nnew\n"
