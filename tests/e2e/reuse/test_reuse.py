"""Tests `grid submit --reuse` and `--keep-results-of` on real peers."""

from __future__ import annotations

import shlex
from pathlib import Path
from random import Random

import pytest

from tests.api.reuse import projects
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, runs
from tests.e2e.reuse.conftest import job_of, summary
from tests.program import until

pytestmark = pytest.mark.slow

AGAIN = "--reuse", "last"

TYPO = """
import argparse, dataclasses, logging, os, pathlib, random, grid
logging.basicConfig(level="INFO")
@dataclasses.dataclass
class Item:
    x: int
    def path(self):
        return pathlib.Path(__file__).parent / f"out/{self.x}.txt"
def work(item):
    print("task", vars(item))
    try:
        item.path().write_text(os.urandom(8).hex())
    except ValueError:
        logging.exception("failed")
    return item, random.random()
def size(x):
    return len(open(f"out/{x}.txt").read())
def main():
    os.makedirs("out", exist_ok=True)
    values = list(grid.map(work, map(Item, range(20))))
    print(values, sum(grid.map(size, range(20))), open("out/7.txt").read())
    print(len(list(grid.map(str, range(5000)))), flush=True)
    prnt("done")
main()
"""


@pytest.mark.smoke
def test_after_a_typo_the_offered_command_runs_no_task_again(peer: Peer) -> None:
    job = peer.detached(TYPO, "--env", "MODE=fast")
    commands = ["wait"], ["logs", "-f"], ["status"]
    offers = {peer(*words, job).err.splitlines()[-1] for words in commands}
    failed = peer("result", job, "-o", ".")
    typed = f"grid submit --reuse {job[:8]} -d --script-on here --env MODE=fast job.py"
    assert (
        offers == {failed.err.splitlines()[-1]} == {f"To resume with your current files: {typed}"}
    )
    peer.script("import csv\nNEW = 1\ndef new(): pass\n" + TYPO.replace("prnt", "print"))
    done = peer("logs", "-f", peer(*shlex.split(typed)[1:]).out.strip())
    runs(done, failed.out + "done\n")
    assert summary(done) == "5,040 of 5,040"


@pytest.mark.parametrize(
    "folder", ["tempfile.gettempdir()", "'/dev/shm'", "os.path.expanduser('~/.cache')", "'/tmp'"]
)
def test_calls_that_could_have_read_a_temporary_file_run_again(peer: Peer, folder: str) -> None:
    script = (
        f"import grid, os, tempfile\npath = os.path.join({folder}, 'k')\n"
        "os.makedirs(os.path.dirname(path), exist_ok=True)\n"
        "WRITE\nprint(grid.submit(os.path.exists, path).result())"
    )
    runs(peer.job(script.replace("WRITE", "open(path, 'w').close()")), "True\n")
    runs(peer.job(script.replace("WRITE", ""), *AGAIN), "False\n")
    assert summary(peer.job(script.replace("WRITE", ""), *AGAIN)) == "1 of 1"


def test_a_typo_before_the_first_call_loses_no_results(peer: Peer) -> None:
    script = "import grid, uuid\nprint(grid.submit(uuid.uuid4).result())"
    first = peer.job(script)
    assert peer.job("prnt()\n" + script, *AGAIN).status == 1
    runs(peer.job(script, *AGAIN), first.out)


RAISES = """
import grid, uuid
def work(x):
    if x == 5:
        raise ValueError(x)
    return uuid.uuid4().hex
futures = [grid.submit(work, x) for x in range(8)]
print([future.exception() or future.result() for future in futures][:5])
futures[5].result()
"""


def test_the_finished_results_of_a_fixed_function_are_kept_on_request(peer: Peer) -> None:
    secret = "--env", "TOKEN=a-long-secret"
    failed = peer.job(RAISES, *secret)
    assert failed.err.endswith(f"--reuse {job_of(failed)[:8]} --env TOKEN job.py\n")
    assert "secret" not in failed.err + (peer.home / "offers.json").read_text()
    earlier, fixed = ("--reuse", job_of(failed)), RAISES.replace("x == 5", "x == 50")
    done = peer.job(fixed, *earlier, "--keep-results-of", "work")
    runs(done, failed.out)
    assert summary(done) == "7 of 8; not reused: 1 failed or never ran"
    assert summary(peer.job(fixed, *earlier)) == "0 of 8; not reused: 8 changed function"
    assert "made no calls of wrok" in peer.job(fixed, *earlier, "--keep-results-of", "wrok").error


def test_only_the_commands_that_failed_or_are_new_run_again(peer: Peer) -> None:
    command = "--", "sh", "-c", "echo {} old; test {} != 3"
    failed = peer("submit", "--array", "1-4", *command)
    assert f"--reuse {job_of(failed)[:8]} --keep-results-of sh --array 1-4 -- sh" in failed.err
    kept = *AGAIN, "--keep-results-of", "sh"
    done = peer("submit", *kept, "--array", "0-4", "--", "sh", "-c", "echo {} new")
    runs(done, "0 new\n1 old\n2 old\n3 new\n4 old\n")
    assert summary(done).startswith("3 of 5")
    done = peer("submit", *AGAIN, "--array", "1", "--", "sh", "-c", "echo {} newer")
    assert (done.out, done.status) == ("1 newer\n", 0)
    assert "To keep the finished ones, add: --keep-results-of sh" in done.err


@pytest.mark.parametrize(
    "examples", [pytest.param(3, marks=pytest.mark.slow), pytest.param(100, marks=pytest.mark.full)]
)
def test_reuse_prints_what_a_fresh_run_prints_after_random_edits(peer: Peer, examples: int) -> None:
    random, knobs = Random(1), dict.fromkeys(projects.KNOBS, 1)
    projects.write(peer.folder, knobs)
    earlier = job_of(peer("submit", "job.py"))
    for _ in range(examples):
        before, knobs = knobs, projects.edited(knobs, random)
        projects.write(peer.folder, knobs)
        (peer.folder / "written.txt").unlink()
        fresh = peer("submit", "job.py")
        (peer.folder / "written.txt").unlink()
        done = peer("submit", "--reuse", earlier, "job.py")
        runs(done, fresh.out)
        assert summary(done).startswith(f"{sum(projects.reusable(before, knobs))} of 8"), knobs
        earlier = job_of(done)


DEPENDENCIES = """
import decimal, os, random, sys, time, grid
def prepare():
    os.environ["PREPARED"] = "p1"
def inner(x):
    return x + 1000
def passed(x):
    return x + 2000
def show(name, function, *items, **options):
    print(name, list(grid.options(**options).map(function, items or [1])))
show("nested", lambda x: sum(grid.map(inner, [x, x])))
show("seeded", lambda x: random.random())
show("passed", lambda function: function(1), passed)
show("stored", lambda table: table[0], grid.put([3000]))
show("storing", lambda x: time.sleep(0.01) or grid.put("s" * 9).size)
show("argv", lambda x: sys.argv[1:])
show("impure", abs, pure=False)
decimal.getcontext().prec = 5
show("setting", lambda x: str(decimal.Decimal(1) / 3))
grid.setup(prepare)
show("set-up", lambda x: os.environ["PREPARED"])
"""


def test_a_change_that_the_pickle_does_not_show_is_noticed(peer: Peer) -> None:
    first = peer.job(DEPENDENCIES, "--seed", "7")
    earlier = "--reuse", job_of(first)
    same = peer.job("# A remark.\n" + DEPENDENCIES, *earlier)
    runs(same, first.out)
    assert summary(same) == "8 of 9; not reused: 1 marked impure"
    changed = DEPENDENCIES.replace("000", "001").replace("p1", "p2").replace("= 5", "= 6")
    fresh = peer.job(changed, "--seed", "7", arguments=["a"])
    runs(peer.job(changed, *earlier, arguments=["a"]), fresh.out)
    assert "8 changed seed" in summary(peer.job(DEPENDENCIES, *earlier, "--seed", "8"))


def test_other_variables_and_stricter_verification_prevent_reuse(peer: Peer) -> None:
    script = "import os, grid\nprint(grid.submit(lambda: os.environ['TOKEN'][-1]).result())"
    earlier = "--reuse", job_of(peer.job(script, "--env", "TOKEN=secret-1"))
    assert summary(peer.job(script, *earlier, "--env", "TOKEN=secret-1")) == "1 of 1"
    done = peer.job(script, *earlier, "--env", "TOKEN=secret-2")
    runs(done, "2\n")
    assert summary(done) == "0 of 1; not reused: 1 changed environment variables"
    assert "less strict than --verify" in peer.job(script, *earlier, "--verify", "quorum:2").error
    assert peer("forget", earlier[1]).status == 0
    assert "was removed" in peer.job(script, *earlier).error


def test_calls_that_could_have_seen_the_outside_run_again(peer: Peer, one: Peer) -> None:
    script = (
        "import grid, sys\n"
        "print(list(grid.map(lambda x: x + 1, [1, 2])))\n"
        "print(grid.submit(lambda path: grid.File(path).read_text(), sys.argv[1]).result())"
    )
    if peer.trusts_all:
        pytest.skip("there is no sandbox")
    path = peer.folder / "shared.txt"
    path.write_text("old")
    reading = script.replace("grid.File(path).read_text()", f"open({str(path)!r}[:]).read()")
    runs(one.job(reading, arguments=["-"]), "[2, 3]\nold\n")
    assert peer("put", "shared.txt", "grid://shared.txt").status == 0
    script = script.replace("grid.File(path)", "grid.files(path)[0]")
    runs(peer.job(script, arguments=["grid://shared.txt"]), "[2, 3]\nold\n")
    path.write_text("new")
    assert peer("put", "shared.txt", "grid://shared.txt").status == 0
    for done, seen in (
        (one.job(reading, *AGAIN, arguments=["-"]), "a shared folder"),
        (peer.job(script, *AGAIN, arguments=["grid://shared.txt"]), "grid://"),
    ):
        runs(done, "[2, 3]\nnew\n")
        assert summary(done) == f"2 of 3; not reused: 1 could have seen {seen}"


READS = """
import grid, os
print(grid.submit(abs, -1).result(), grid.submit(os.path.getsize, "/dev/null").result())
"""


def test_only_calls_that_compute_are_reused_with_the_network_or_without_a_sandbox(
    peer: Peer, grid: Grid, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer.job(READS)
    # The first job gains the network, and the second one loses it again.
    for options in (["--network"], []):
        done = peer.job(READS, *AGAIN, *options)
        assert summary(done) == "1 of 2; not reused: 1 could have seen the network"
    monkeypatch.setenv("GRID_SANDBOX", "off")
    (bare := grid.found()).job(READS)
    assert summary(bare.job(READS, *AGAIN)) == "1 of 2; not reused: 1 ran without a sandbox"


def test_a_cancelled_job_can_be_reused(peer: Peer, tmp_path: Path) -> None:
    script = f"{GATE}print(grid.submit(abs, -1).result(), flush=True)\ngate()\n"
    gate = Gate(tmp_path / "gate")
    options = gate.options
    job = peer.detached("import grid\n" + script, *options)
    until(lambda: peer("logs", job).out, "the call has ended")
    assert peer("cancel", job).status == 0
    assert f"--reuse {job[:8]}" in peer("wait", job).err
    done = peer.job("import grid\n" + script.removesuffix("gate()\n"), "--reuse", job, *options)
    runs(done, "1\n")
    assert summary(done) == "1 of 1"


ACTOR = """
import uuid, grid
class Counter:
    count = 0
    def add(self):
        self.count += 1
        return self.count
print(grid.submit(str.upper, grid.submit(lambda: uuid.uuid4().hex)).result())
counter = grid.actor(Counter)
def add(x):
    return counter.add().result()
print(sorted(grid.map(add, range(4))), counter.add().result())
"""


def test_callers_of_actors_run_again_and_dependent_calls_do_not(peer: Peer) -> None:
    first = peer.job(ACTOR)
    done = peer.job(ACTOR, *AGAIN, "--keep-results-of", "add")
    runs(done, first.out)
    assert summary(done) == "2 of 6; not reused: 4 could have called an actor"


NESTED = """
import random, grid
def outer(x):
    return sum(grid.map(abs, [x]))
print(list(grid.map(outer, range(COUNT))), grid.submit(random.random).result())
"""


def test_reused_nested_calls_leave_later_calls_their_seeds(peer: Peer) -> None:
    two, three = (NESTED.replace("COUNT", count) for count in "23")
    fresh = peer.job(three, "--seed", "7")
    peer.job(two, "--seed", "7")
    for reused in (
        "2 of 4; not reused: 1 new calls, 1 changed position and so their seed",
        "4 of 4",
    ):
        done = peer.job(three, *AGAIN)
        runs(done, fresh.out)
        assert summary(done) == reused


TAKEOVER = (
    GATE
    + """
import time, uuid, zlib, grid
def large():
    time.sleep(0.5)
    return uuid.uuid4().hex * 200
def small():
    return uuid.uuid4().hex
def show(function):
    print(zlib.crc32(grid.submit(function).result().encode()), flush=True)
"""
)
"""The large result is a blob with two copies, so it survives the loss of only one machine. The
earlier job makes it last, and the new job takes it before the second machine is lost.
"""


@pytest.mark.clocks("failures")
def test_reuse_survives_the_loss_of_the_earlier_leader_and_of_its_own(
    grid: Grid, tmp_path: Path
) -> None:
    first = grid.found()
    own = [
        grid.home().start(first("invite", "--json", "--same-owner").json["invite"])
        for _ in range(2)
    ]
    stranger = grid.join(first)
    until(lambda: len(first.status()["peers"]) == 4, "all machines have met")
    checked = "import grid\nprint(grid.submit(abs, -1).result())", "--verify", "quorum:2"
    first.job(*checked)
    assert summary(first.job(*checked, *AGAIN)) == "1 of 1"
    gate = Gate(tmp_path / "gate")
    script = TAKEOVER + "show(small); gate(); show(large); raise SystemExit(3)"
    earlier = first.detached(script, *gate.options)
    assert "is still running" in first.job(script, "--reuse", earlier).error
    gate.open()
    failed = first("result", earlier)
    first.kill()
    # The other replicas may learn of the end only from the next leader.
    assert own[0]("wait", earlier).status == 3
    assert "another owner" in stranger.job(script, "--reuse", earlier).error
    gate = Gate(tmp_path / "gate")
    script = TAKEOVER + "show(large); gate(); show(small)"
    job = own[0].detached(script, "--reuse", earlier, *gate.options)
    until(lambda: own[0]("logs", job).out, "the large result is reused")
    until(lambda: not own[0].show(job).get("uncopied_bytes"), "it has a second copy again")
    own[0].stop()
    gate.open()
    done = own[1]("logs", "-f", job)
    assert (done.out.split(), summary(done)) == (failed.out.split()[::-1], "2 of 2")
    assert own[1].show(job)["epoch"] > 1


def test_sweep_of_a_module_that_holds_its_own_path_is_reused(grid: Grid) -> None:
    home = grid.found()
    home.script("OPTIONS = {'file': __file__}\ndef read(): return OPTIONS['n']", "config.py")
    script = """
import grid, config
for config.OPTIONS["n"] in (2, 3):
    print(grid.submit(config.read).result())
"""
    home.job(script)
    done = home.job(script, *AGAIN)
    assert (done.out, summary(done)) == ("2\n3\n", "2 of 2")


@pytest.mark.parametrize(
    "change",
    ["config.rate = {}", "config.OPTIONS['n'] = {}", "config.ROWS[-1].n = {}"],
    ids=["rebound", "small", "large"],
)
def test_another_change_to_a_module_is_not_reused(grid: Grid, change: str) -> None:
    home = grid.found()
    module = """
class Row:
    n = 0
rate, OPTIONS, ROWS = 0, {"n": 0}, [Row() for _ in range(2_000)]
def read(): return rate + OPTIONS["n"] + ROWS[-1].n
"""
    home.script(module, "config.py")
    # The number comes from an argument, so that the code is the same in each job.
    script = f"""
import sys, grid, config
{change.format("int(sys.argv[1])")}
print(grid.submit(config.read).result())
"""
    runs(home.job(script, arguments=["2"]), "2\n")
    same = home.job(script, *AGAIN, arguments=["2"])
    assert (same.out, summary(same)) == ("2\n", "1 of 1")
    runs(home.job(script, *AGAIN, arguments=["3"]), "3\n")
