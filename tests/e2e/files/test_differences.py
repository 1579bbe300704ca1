"""Tests that a job whose files would differ from those at home fails, and that no other does."""

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Peer, runs

pytestmark = pytest.mark.slow

HEAD = """
import glob, os, grid
def read(name="factor.txt"):
    return open(name).read() if os.path.exists(name) else None
def append():
    with open("last", "a") as file:
        file.write("more")
def link():
    with open("last", "w") as file:
        file.write("old")
    os.link("last", "best")
"""
WITHHELD = {
    "overwritten after the function's first call": """
grid.submit(read).result()
with open("factor.txt", "w") as file:
    print(5, file=file, flush=True)
    grid.submit(read).result()
""",
    "appended to, and closed before the result is read": """
with open("factor.txt", "a") as file:
    list(grid.map(read, ["factor.txt"]))
    print(5, file=file, flush=True)
    results = grid.map(read, ["factor.txt"])
list(grid.map(abs, [1]))
list(results)
""",
    "new, with the error caught": """
with open("factor.new", "w") as file:
    try:
        list(grid.map(glob.glob, ["factor.n*"]))
    except grid.GridError:
        pass
""",
}


@pytest.fixture
def peer(one: Peer, tmp_path, monkeypatch) -> Peer:
    monkeypatch.setattr(one, "folder", tmp_path)
    return one


@pytest.mark.parametrize("case", WITHHELD)
def test_task_that_uses_a_file_which_the_script_has_open_fails_the_job(peer: Peer, case):
    (peer.folder / "factor.txt").write_text("1")
    done = peer.job(HEAD + WITHHELD[case])
    assert done.status != 0
    assert "a task used 'factor." in done.err


def test_open_file_that_is_unread_unchanged_or_closed_in_time_is_no_fault(peer: Peer):
    (peer.folder / "factor.txt").write_text("1")
    script = """
with open("log", "w") as log, open("factor.txt", "a") as file:
    print("begun", file=log, flush=True)
    print(grid.submit(read).result(), *grid.map(lambda _: bool(os.listdir()), [1]))
    file.write("5")
print(*grid.map(read, ["factor.txt"]), grid.submit(read).result())
"""
    runs(peer.job(HEAD + script), "1 True\n15 15\n")


@pytest.mark.parametrize(
    ("script", "is_lost"),
    [
        ("grid.submit(link).result(); append()", True),
        ("link(); grid.submit(append).result()", True),
        ("link(); grid.submit(read).result(); append()", False),
        ("grid.submit(link).result(); os.remove('best'); append()", False),
    ],
)
def test_write_that_misses_a_hard_link_fails_the_job(peer: Peer, script, is_lost):
    done = peer.job(HEAD + script)
    assert (done.status != 0, "did not reach its hard link" in done.err) == (is_lost, is_lost)


def test_dropped_files_of_a_failed_task_fail_a_script_that_catches_its_error(peer: Peer):
    script = """
def write():
    for number in range(40):
        with open(f"part{number}", "wb") as file:
            file.write(bytes(20_000))
    raise KeyError
grid.submit(write).exception()
"""
    done = peer.job(HEAD + script)
    assert done.status != 0
    assert "the files that a failed task wrote are lost" in done.err


@pytest.mark.skipif(bool(probe().why), reason="there is no sandbox")
def test_abrupt_exit_returns_the_files_in_tmp(peer: Peer):
    runs(peer.job("import os\nprint(1, file=open('/tmp/a', 'w'), flush=True)\nos._exit(0)"), "")
    assert (peer.folder / "grid-outside/tmp/a").read_text() == "1\n"


def test_abrupt_exit_hides_no_failure(peer: Peer):
    done = peer.job(HEAD + "link(); grid.submit(append).result(); os._exit(0)")
    assert (done.status, "hard link in all" in done.err) == (1, True)


def test_script_may_rename_a_file_over_one_of_the_users_links(peer: Peer):
    (peer.folder / "target").write_text("old")
    (peer.folder / "current").symlink_to("target")
    runs(peer.job(HEAD + "append(); os.replace('last', 'current')", "--file", "current"), "")
    assert [(peer.folder / name).read_text() for name in ("current", "target")] == ["more", "old"]
