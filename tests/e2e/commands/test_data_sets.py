"""A job's only command gets a data set of small files, which no earlier run can spoil."""

import os

import pytest

from tests.e2e.grids import runs

pytestmark = pytest.mark.slow

LISTS = "cat data/*/* .hidden | wc -c; stat -c '%a %Y %h' data/a/0; ls data"


@pytest.mark.parametrize("sandbox", ["", "off"])
def test_changes_to_a_data_set_are_output_and_reach_no_other_run(grid, monkeypatch, sandbox):
    if sandbox:
        monkeypatch.setenv("GRID_SANDBOX", sandbox)
    peer = grid.home().start(slots=64)
    for number in range(600):
        path = peer.folder / f"data/{'ab'[number % 2]}/{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("x")
    (peer.folder / ".hidden").write_bytes(bytes(2_000_000))
    (peer.folder / "data/a/0").chmod(0o550)
    os.utime(peer.folder / "data/a/0", (1e9, 1e9))
    listing = "2000600\n550 1000000000 1\na\nb\n"

    def submit(line, *options):
        words = "--file", "data", "--file", ".hidden", *options
        return peer("submit", *words, "--", "sh", "-c", line)

    for number, options in enumerate([[], ["--resumable"]]):
        changes = "printf y > data/b/1; touch data/a/new; rm data/a/2"
        runs(submit(f"{LISTS}; {changes}", "--output", f"../out{number}", *options), listing)
        out = peer.folder.parent / f"out{number}"
        returned = {str(each.relative_to(out)) for each in out.rglob("*") if each.is_file()}
        assert returned == {"data/b/1", "data/a/new"}
        runs(submit(LISTS, "--output", "../unchanged", *options), listing)
        assert not any((peer.folder.parent / "unchanged").glob("*"))

    # A later job doesn't get what an earlier one has removed.
    assert submit("rm -r data/b", "--name", "first", "--output", "../first").status == 0
    runs(submit("cat data/*/* | wc -c", "--after", "first"), "300\n")

    # The second attempt sees the files as they were submitted.
    done = submit(f"{LISTS}; rm -rf data/b; false", "--retries", "1", "--output", "../failed")
    assert (done.status, done.out) == (1, listing)
