"""`grid retry`, and `--reuse` in a pipeline."""

import os
import random
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.grids import Grid, Peer, runs, until

pytestmark = pytest.mark.slow


WORK = """\
[ ! -e {faults}/$1 ] || exit 7
echo "$(cat base.txt) $1 $MODE" > out$1.txt
head -c 8 /dev/urandom | od -An -tx8
"""


def own_machines(grid: Grid) -> list[Peer]:
    """Start three peers of one owner, whose commands run in one folder."""
    first = grid.found()
    invite = first("invite", "--same-owner", "--uses", "2").out.split()[-1]
    peers = [first, grid.home().start(invite), grid.home().start(invite)]
    for peer in peers:
        peer.folder = first.folder
        until(lambda peer=peer: alive(peer) == 3, "the peers see each other")
    return peers


def queue(peer: Peer, *words: str) -> str:
    """Submit a job with -d, and return its id, even if its step has failed already."""
    done = peer("submit", "-d", *words)
    assert done.out, done.err
    return done.out.strip()


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Peer]]:
    with Grid(tmp_path_factory.getbasetemp() / "own", shared=True) as grid:
        grid.root.mkdir()
        yield own_machines(grid)
        assert not [peer for peer in grid.peers if "Traceback" in peer.log.read_text()]


@pytest.fixture
def peer(three: list[Peer], tmp_path: Path) -> Peer:
    three[0].folder = tmp_path / "project"
    three[0].folder.mkdir()
    return three[0]


@pytest.fixture
def fault(peer: Peer, tmp_path: Path) -> Path:
    """A file that makes item 2 of work.sh fail for as long as it exists."""
    (tmp_path / "faults").mkdir()
    (tmp_path / "faults/2").touch()
    peer.script(WORK.format(faults=tmp_path / "faults"), "work.sh")
    return tmp_path / "faults/2"


def pipeline(peer: Peer, *options: str) -> tuple[str, str]:
    """Submit three steps, wait until the last has failed, and return the ids of the last two."""
    prep = queue(peer, "--", "sh", "-c", "echo 10 > base.txt")
    work = queue(peer, "--name", "work", "--after", prep, *options, "--array", "1-3", "work.sh")
    merge = queue(peer, "--name", "merge", "--after", work, "--", "sh", "-c", "cat out*.txt")
    assert peer("wait", merge).status == 125
    return work, merge


def test_another_machine_repairs_a_pipeline_with_the_offered_line(
    peer: Peer, fault: Path, three: list[Peer]
) -> None:
    work, merge = pipeline(peer)
    report = queue(peer, "--dependency", f"afterany:{work}", "--", "true")
    last = queue(peer, "--name", "final", "--after", merge, "--", "echo", "the end")
    before = peer("logs", work)
    assert f"grid retry {work[:8]}\n" in before.err
    assert f"Type: grid retry {work[:8]}" in peer("retry", merge).error
    assert [peer("wait", job).status for job in (report, last)] == [0, 125]

    assert three[1]("retry", work).status == 1
    fault.unlink()
    done = three[2]("retry", work)
    assert done.status == 0, done.err
    assert ("reused 2 of 3" in done.err, "your newer" in done.err) == (True, False)
    assert f"({report[:8]}) has only the files of the unsuccessful work" in done.err
    assert peer("logs", "work").out.splitlines()[::2] == before.out.splitlines()
    runs(peer("result", "merge"), "10 1 \n10 2 \n10 3 \n")
    runs(peer("result", "final"), "the end\n")
    assert "was already retried as work" in peer("retry", work).error
    assert "no job has failed because of it" in peer("retry", "work").error


@pytest.mark.parametrize("folder", ["", "results"])
def test_retry_ends_as_the_submission_would_have(peer: Peer, fault: Path, folder: str) -> None:
    peer.script(f"[ ! -e {fault.parent}/$1 ] || exit 7; echo $1 | tee out$1.txt\n", "work.sh")
    options = ["--output", folder] if folder else []
    assert peer("submit", *options, "--array", "1-3", "work.sh").status == 1
    assert peer("retry").status == 1
    fault.unlink()
    done = peer("retry")
    runs(done, "1\n2\n3\n")
    assert "this machine" not in done.err
    assert (peer.folder / folder / "out2.txt").read_text() == "2\n"


def test_later_jobs_that_can_not_follow_are_named(peer: Peer, fault: Path) -> None:
    work, _ = pipeline(peer)
    other = queue(peer, "--", "true")
    both = queue(peer, "--after", other, "--after", work, "--", "true")
    assert [peer("wait", job).status for job in (other, both)] == [0, 125]
    assert peer("forget", other).status == 0
    fault.unlink()
    done = peer("retry", work)
    assert (done.status, f"({both[:8]}) is not repeated" in done.err) == (0, True), done.err


def test_variables_are_asked_for_and_a_new_value_repeats_all(peer: Peer, fault: Path) -> None:
    work, _ = pipeline(peer, "--env", "TOKEN=a-long-secret")
    assert "Add: --env TOKEN=VALUE" in peer("retry", work).error
    assert peer("retry", work, TOKEN="a-long-secret").error.endswith("Add: --env TOKEN")
    files = [path for path in peer.home.rglob("*") if path.is_file()]
    assert not [path for path in files if b"a-long-secret" in read(path)]
    assert "reused 2 of 3" in peer("retry", "--env", "TOKEN=a-long-secret", work).err
    assert "reused 2 of 3" in peer("retry", "--env", "TOKEN=b", "--keep-finished", work).err
    fault.unlink()
    assert "reused 0 of 3" in peer("retry", "--env", "TOKEN=b", "--env", "MODE=c", work).err
    runs(peer("result", "merge"), "10 1 c\n10 2 c\n10 3 c\n")


def read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def test_mended_script_is_sent_with_reuse_and_retry_goes_on_from_it(
    peer: Peer, fault: Path
) -> None:
    work, _ = pipeline(peer)
    peer.script("echo mended > out$1.txt\n", "work.sh")
    done = peer("retry", work)
    assert (done.status, "and not with your newer work.sh" in done.err) == (1, True)
    assert "Then grid retry repeats the later jobs" in done.err
    line = peer("wait", work).err.splitlines()[-1].partition(": grid ")[2]
    assert peer(*shlex.split(line)).status == 0
    assert peer("retry", "work").status == 0
    runs(peer("result", "merge"), "10 1 \nmended\n10 3 \n")


def test_job_whose_retries_have_failed_offers_the_commands_of_the_newest(peer, fault):
    work, _ = pipeline(peer)
    for _ in range(2):
        newest = peer("retry", work).err.partition("job ")[2][:8]
    said = peer("wait", work).err
    assert f"It was retried as {newest}, without success" in said
    assert f"grid retry {newest}" in said
    assert f"--reuse {work[:8]}" not in said


def test_in_place_only_the_missing_and_the_changed_items_run(peer: Peer, tmp_path: Path) -> None:
    for name, text in {"a": "good", "b": "bad", "c": "good"}.items():
        peer.script(text, f"{name}.in")
    peer.script("grep -q good $1 && echo ran >> $1.log\n", "check.sh")
    job = queue(peer, "--in-place", "--each", "*.in", "check.sh")
    after = queue(peer, "--in-place", "--name", "count", "--after", job, "--", "sh", "-c", "cat *g")
    assert peer("wait", after).status == 125
    for name in ("b.in", "c.in", "settings"):
        peer.script("good again", name)
    assert "may have read what has changed since: settings" in peer("retry", job).error
    (peer.folder / "settings").unlink()
    done = peer("retry", job)
    assert done.status == 0, done.err
    assert "while the job was still running" in done.err
    assert [(peer.folder / f"{name}.in.log").read_text().count("ran") for name in "abc"] == [
        1,
        1,
        2,
    ]
    runs(peer("result", "count"), "ran\n" * 4)


def test_edited_slurm_script_in_place_is_not_run_in_its_old_form(peer: Peer) -> None:
    job = queue(peer, "--in-place", peer.script("#SBATCH --array=1-2\nexit 3\n", "job.sh"))
    assert peer("wait", job).status == 1
    assert peer("retry", job).status == 1
    peer.script("#SBATCH --array=1-2\n", "job.sh")
    assert "but you have edited it" in peer("retry", "--keep-finished", job).error


def test_cancelled_python_job_keeps_its_results(peer: Peer, tmp_path: Path) -> None:
    script = (
        "import grid, os, time, uuid\n"
        "print(grid.submit(uuid.uuid4).result(), flush=True)\n"
        f"while not os.path.exists({str(tmp_path / 'go')!r}): time.sleep(0.05)\n"
    )
    job = peer.detached(script)
    first = until(lambda: peer("logs", job).out, "the call has ended")
    assert peer("cancel", job).status == 0
    (tmp_path / "go").touch()
    done = peer("retry", "-d", job)
    assert done.status == 0, done.err
    runs(peer("result", done.out.strip()), first)


def test_results_are_not_reused_after_another_run_of_a_step(peer: Peer) -> None:
    script = "import grid\nprint(grid.submit(lambda: __import__('made').VALUE).result())"
    for value in "12":
        step = queue(peer, "--", "sh", "-c", f"echo VALUE = {value} > made.py")
        again = ["--reuse", "job.py"] if value == "2" else []
        runs(peer.job(script, "--after", step, *again), f"{value}\n")


PLAN = 'mkdir -p parts; for item in $(cat wanted.txt); do echo $item; done > todo.txt; echo "$1" > base\n'
PART = '[ ! -e {faults}/$1 ] || exit 7\necho "$(cat base) $1 {version}" > parts/$1\n'
JOIN = "for item in $(cat todo.txt); do cat parts/$item; done\n"


def serial(folder: Path, run: int) -> str:
    """Return what the pipeline prints in a copy of `folder`, without the grid."""
    steps = f"bash plan.sh {run}; for i in $(cat todo.txt); do bash part.sh $i; done; bash join.sh"
    script = f"cp -r {folder} {folder}-{run} && cd {folder}-{run} && {steps}"
    return subprocess.run(
        ["bash", "-ec", script], capture_output=True, text=True, check=True
    ).stdout


@pytest.mark.clocks("failures")
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 9))]
)
def test_random_pipelines_end_as_a_serial_run_does(grid: Grid, tmp_path: Path, seed: int) -> None:
    rng, peers, faults = random.Random(seed), own_machines(grid), tmp_path / "faults"
    folder, ended = peers[0].folder, []
    faults.mkdir()
    peers[0].script(PLAN, "plan.sh")
    peers[0].script(JOIN, "join.sh")
    for run in range(3):
        off = rng.choice([None, *peers])
        running = [peer for peer in peers if peer is not off]
        if off is not None:
            off.stop()
        items = rng.sample("abcdef", rng.randint(2, 5))
        (folder / "wanted.txt").write_text(" ".join(items))
        peers[0].script(PART.format(faults=faults, version=run), "part.sh")
        broken = rng.sample(items, rng.randint(0, 2))
        for item in broken:
            (faults / item).touch()

        submitter, part = rng.choice(running), ["--each-line", "todo.txt", "part.sh"]
        jobs = [queue(submitter, "plan.sh", str(run))]
        jobs.append(queue(rng.choice(running), "--after", "plan.sh", *part))
        jobs.append(queue(rng.choice(running), "--after", "part.sh", "join.sh"))
        assert submitter("wait", "join.sh").status == (125 if broken else 0)
        if off is not None:
            off.start()
            until(lambda off=off: alive(off) == 3, "the machine is back")
        while broken:
            (faults / broken.pop()).unlink()
            if rng.random() < 0.3:
                peers[0].script(
                    PART.format(faults=faults, version=f"{run}e{len(broken)}"), "part.sh"
                )
                queue(rng.choice(peers), "--reuse", "part.sh", "--after", "plan.sh", *part)
            done = rng.choice(peers)("retry", "part.sh")
            assert (done.status != 0) == bool(broken), done.err
        runs((off or submitter)("result", "join.sh"), serial(folder, run))

        # The next run finds this one's files in the folder, and some of its jobs on the grid.
        for name in rng.sample(["plan.sh", "part.sh"], rng.randint(0, 2)):
            assert submitter("result", name, "-o", os.curdir).status == 0
        ended += jobs
        assert submitter("forget", ended.pop(rng.randrange(len(ended)))).status == 0


def alive(peer: Peer) -> int:
    return sum(each["state"] == "alive" for each in peer.status()["peers"])
