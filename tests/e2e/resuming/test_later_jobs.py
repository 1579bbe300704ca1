"""A job with `afterany` gets the checkpoints of a training that has not run to its end."""

import hashlib

import pytest

from tests.e2e.grids import runs, until
from tests.e2e.lab.labs import queue
from tests.e2e.resuming.interruptions import said
from tests.e2e.resuming.test_resuming import Story, desks, is_safe

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

SAVES = 'save("last.pt", "new"), note("saved"), wait_for("never")'
EVALUATES = "print(open('last.pt').read())"


@pytest.fixture
def story(tmp_path):
    return Story(tmp_path)


@pytest.fixture
def peer(one, tmp_path):
    one.folder = tmp_path / "project"
    one.folder.mkdir()
    one.script("old", "last.pt")
    return one


def after(job):
    return "--dependency", f"afterany:{job}"


def test_chain_gets_every_kind_of_change_that_was_saved_at_the_cancellation(peer, story):
    peer.script("stale", "gone.pt")
    saves = """
        def stop(*_):
            os.remove("gone.pt")
            os.makedirs("runs/empty")
            save("runs/2.pt", "0123456789" * 2_000_000)
            os.utime("runs/2.pt", (5, 5))
            os.symlink(os.path.abspath("runs/2.pt"), "best.pt")
            save("last.pt", "new"), save("../above.pt", "above"), save("z\\udcff", "odd")
            sys.exit(0)
        signal.signal(signal.SIGTERM, stop)
        note("ready"), wait_for("never")
    """
    (peer.folder.parent / "above.pt").touch()
    files = "--file", "gone.pt", "--file", "../above.pt"
    training = story.begin(peer, [saves], *files, "train.py")
    script = (
        "import hashlib, os\n"
        "print(open('last.pt').read(), open('../above.pt').read(), os.path.exists('gone.pt'))\n"
        "print(os.listdir('runs/empty'), os.stat('runs/2.pt').st_mtime)\n"
        "print(hashlib.md5(open('best.pt', 'rb').read()).hexdigest())"
    )
    first = queue(peer, *after(training), peer.script(script, "evaluate.py"))
    second = queue(peer, "--after", first, "evaluate.py")
    story.reaches("ready")
    assert peer("cancel", training).status == 0
    digest = hashlib.md5(b"0123456789" * 2_000_000).hexdigest()
    for job in (first, second):
        runs(peer("result", job), f"new above False\n[] 5.0\n{digest}\n")
        warning = said(peer("logs", job))
        assert f"train.py ({training[:8]}) has not run to its end" in warning
        assert "reached: ../above.pt, best.pt, last.pt, runs/2.pt" in warning


@pytest.mark.parametrize(
    ("program", "words"),
    [
        (SAVES, ["--timeout", "10s"]),
        (SAVES, ["--task-timeout", "5s"]),
        ('save("last.pt", "new"), sys.exit(3)', []),
    ],
    ids=["timeout", "task-timeout", "failure"],
)
def test_training_that_has_failed_passes_its_checkpoint_on(peer, story, program, words):
    training = story.begin(peer, [program], *words, "train.py")
    done = peer.job(EVALUATES, *after(training))
    # On a very slow machine, the time may be up before the program has saved.
    if not words or story.events:
        runs(done, "new\n")
    assert "unfinished" in done.err


def test_training_without_a_checkpoint_is_named(peer, story):
    training = story.begin(peer, ['note("began"), wait_for("never")'])
    story.reaches("began")
    assert peer("cancel", training).status == 0
    done = peer.job(EVALUATES, *after(training))
    runs(done, "old\n")
    assert "has left no checkpoint" in said(done)


def test_training_that_has_succeeded_causes_no_warning(peer, story):
    done = peer.job(EVALUATES, *after(story.begin(peer, ['save("last.pt", "new")'])))
    runs(done, "new\n")
    assert "unfinished" not in done.err


@pytest.mark.parametrize(
    ("words", "seen", "warning"),
    [
        (["--", "python", "train.py"], "old\n", "unfinished files are left out: last.pt."),
        (["train.py"], "new\n", "may be unfinished"),
    ],
    ids=["command", "script"],
)
def test_job_is_told_of_other_stopped_programs(peer, words, seen, warning):
    peer.script("import signal\nopen('last.pt', 'w').write('new')\nsignal.pause()", "train.py")
    training = queue(peer, *words)
    saved = peer.folder / "now/last.pt"

    def has_saved():
        peer("result", training, "--now", "-o", "now")
        return saved.exists() and saved.read_text() == "new"

    until(has_saved, "the program has saved")
    assert peer("cancel", training).status == 0
    done = peer.job(EVALUATES, *after(training))
    runs(done, seen)
    assert warning in said(done)


def test_each_item_of_a_sweep_passes_its_files_on(grid, story):
    peer = grid.home().start(slots=3)
    saves = """
        item = sys.argv[1]
        save(f"{item}.pt", item), save("rows", item), note("saved")
        if item != "1":
            save("shared", item), note("waits"), wait_for("never")
    """
    training = story.begin(peer, [saves], "--array", "1-3", "--", "python", "train.py", "{}")
    story.reaches("waits", 2)
    until(lambda: peer.show(training)["stages"][0]["done"] == 1, "the first item has finished")
    assert peer("cancel", training).status == 0
    done = peer("submit", *after(training), "--", "sh", "-c", "cat *.pt rows; test -e shared")
    runs(done, "1231")
    assert "wrote rows, shared, and this job gets the version of only one" in said(done)


@pytest.mark.parametrize(("event", "sandbox"), [("rest", "on"), ("loss", "off")])
def test_training_that_is_queued_again_passes_its_checkpoint_on(grid, story, event, sandbox):
    grid.wrapper = ["env", f"GRID_SANDBOX={sandbox}"]
    laptop, first, second = desks(grid, "--trust", "all")
    laptop.script("old", "last.pt")
    training = story.begin(laptop, [SAVES])
    story.reaches("saved")
    is_safe(laptop, training)
    if event == "rest":
        assert first("pause").status == 0
        until(lambda: not any("train.py" in each.arguments for each in first.processes()), "rest")
    else:
        first.kill()
    assert laptop("cancel", training).status == 0
    retry = laptop("retry", "-d", training, *story.options).out.strip()
    assert laptop("cancel", retry).status == 0
    assert second("resume").status == 0
    for job in (training, retry):
        runs(laptop("submit", *after(job), "--", "cat", "last.pt"), "new")
    # This job's leader belongs to another owner than the training.
    runs(second.job(EVALUATES, *after(training)), "new\n")


def test_training_that_has_failed_with_each_snapshot_passes_on_the_newest(grid, story):
    laptop, first, second = desks(grid, "--trust", "all")
    saves = f'save("last.pt", "early"), note("began"), wait_for("next"), {SAVES}'
    fails = 'note(load("last.pt") if os.path.exists("last.pt") else "none"), sys.exit(3)'
    training = story.begin(laptop, [saves, *[fails] * 8])
    story.reaches("began")
    is_safe(laptop, training)
    story.allow("next")
    story.reaches("saved")
    assert first("pause").status == second("resume").status == 0
    assert laptop("wait", training).status == 3
    assert story.events[-1] != "new"
    runs(laptop("submit", *after(training), "--", "cat", "last.pt"), "new")
