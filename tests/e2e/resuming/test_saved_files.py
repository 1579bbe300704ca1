"""`grid result` fetches the snapshot of a program that is not running."""

import json

import pytest

from tests.e2e.grids import until
from tests.e2e.lab.labs import lab
from tests.e2e.resuming.interruptions import said
from tests.e2e.resuming.test_resuming import Story, desks, is_safe

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

SAVES = """
    os.mkdir("runs")
    save("runs/last.pt", "0123456789" * 1_000_000), save("log", "one"), save("empty", "")
    note("saved"), wait_for("never")
"""
SAVED = {"runs/last.pt": "0123456789" * 1_000_000, "log": "one", "empty": ""}


@pytest.fixture
def story(tmp_path):
    return Story(tmp_path)


def files_in(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_text() for path in files}


def pause(peer):
    assert peer("pause").status == 0
    until(lambda: not any("train.py" in each.arguments for each in peer.processes()), "it rests")


@pytest.mark.parametrize("event", ["pause", "loss"])
def test_waiting_job_gives_its_snapshot_before_and_after_its_cancellation(grid, story, event):
    laptop, first, _ = desks(grid)
    job = story.begin(laptop, [SAVES])
    story.reaches("saved")
    is_safe(laptop, job)
    if event == "pause":
        pause(first)
    else:
        first.kill()
    done = laptop("result", job, "--now", "-o", "early")
    assert (done.status, files_in(laptop.folder / "early") == SAVED) == (0, True), said(done)
    assert "No file has changed" in said(laptop("result", job, "--now", "-o", "early"))
    assert laptop("cancel", job).status == 0
    retry = laptop("retry", "-d", job, *story.options).out.strip()
    assert laptop("cancel", retry).status == 0
    for each in job, retry:
        folder = f"grid-{each[:8]}/unfinished/"
        done = laptop("result", each, "--json")
        names = {file["name"] for file in json.loads(done.out)["files"]}
        assert names == {folder + name for name in SAVED}, said(done)
        assert "no files" not in said(laptop("result", each, "-o", "got"))
        assert files_in(laptop.folder / "got" / folder) == SAVED


def test_waiting_item_adds_its_snapshot_to_the_files_of_a_finished_one(grid, story):
    desk = grid.home().start(slots=2)
    saves = 'save(sys.argv[1], "x"), note("saved"), sys.argv[1] == "1" or wait_for("never")'
    job = story.begin(desk, [saves], "--array", "1-2", "--", "python", "train.py", "{}")
    story.reaches("saved", 2)
    until(lambda: desk.show(job)["stages"][0]["done"] == 1, "the first item has finished")
    pause(desk)
    until(lambda: not desk.status()["peers"][0]["slots"]["busy"], "the last snapshot is taken")
    assert desk("cancel", job).status == 0
    desk("result", job, "-o", "got")
    assert files_in(desk.folder / "got") == {"1": "x", f"grid-{job[:8]}/unfinished/2": "x"}


def test_retry_explains_the_earlier_error_before_it_prints_it(grid, story):
    (desk,) = lab(grid, 1)
    job = story.begin(desk, ['save("model", "1"); sys.exit("old error")', "pass"])
    assert desk("wait", job).status == 1
    desk("result", job, "-o", "got")
    assert files_in(desk.folder / "got") == {"model": "1"}
    text = said(desk("retry", job, *story.options))
    assert text.index("earlier job's output") < text.index("old error")
