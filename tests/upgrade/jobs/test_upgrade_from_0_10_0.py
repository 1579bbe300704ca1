"""Waiting steps, jobs in place, pools and tasks' files work across 0.10.0 and today's code.

Peers of an earlier release run with all their clocks, so an election may happen at any moment.
"""

import pytest

from tests.e2e.grids import runs
from tests.e2e.lab.labs import queue
from tests.e2e.survival.jobs import NOTE, can_come_back, see_each_other
from tests.program import until
from tests.upgrade.jobs.machines import WAIT, has_printed, peers_of, start, upgrade
from tests.upgrade.releases import V0_10_0

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]


@pytest.fixture
def old(release):
    """The Python of 0.10.0."""
    return release(V0_10_0)


@pytest.fixture(params=[1, 3], ids=["alone", "rolling"])
def machines(request, grid, old):
    """A grid of one or three machines, all of which run 0.10.0."""
    started = start(grid, *[old] * request.param)
    if len(started) > 1:
        can_come_back(started)
    return started


def upgrade_each(machines):
    for machine in machines:
        upgrade(machine)
        see_each_other(machines)


def files_in(folder):
    """Return the text of each file below the folder, by its relative path."""
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_text() for path in paths}


def open_when_all_run(machines, gate, diary, task, number):
    """Open a gate as soon as a task with this name waits at it on each of the machines."""
    wanted = {machine.id for machine in machines}
    until(lambda: set(peers_of(diary, task)) >= wanted, f"each machine runs a task of {task}")
    gate.open(number)


# ---- steps ----

SPLIT = 'mkdir parts; for n in 1 2 3; do echo "part $n" > parts/$n; done; echo left > scratch'
ALIGN = f'echo align >> "$DIARY"; {WAIT}; rm scratch; cat parts/* | tr a-z A-Z > aligned'
MERGE = """
import os, pathlib, grid

def read(name):
    return pathlib.Path(name).read_text()

merged = "".join(grid.map(read, ["sent.txt", "parts/2", "aligned"]))
pathlib.Path("merged").write_text(merged)
print(os.path.exists("scratch"), os.environ["WORD"])
"""
MERGED = "sent\npart 2\nPART 1\nPART 2\nPART 3\n"


def test_retry_and_a_late_list_work_beside_the_last_release(grid, old, tmp_path):
    new, other = start(grid, None, old, same_owner=True)
    fault = tmp_path / "fault"
    fault.touch()
    plan = queue(other, "--", "sh", "-c", "seq 3 > list")
    command = "--", "sh", "-c", f"test {{}} != 2 -o ! -e {fault} && echo {{}}"
    jobs = [
        queue(new, "--after", plan, "--array", "1-3", *command),
        queue(new, "--after", plan, "--each-line", "list", *command),
    ]
    assert [other("wait", job).status for job in jobs] == [1, 1]
    fault.unlink()
    for job in jobs:
        runs(other("result", new("retry", "-d", job).out.strip()), "1\n2\n3\n")


def test_waiting_steps_start_after_the_upgrade_with_the_files_of_earlier_ones(
    machines, gate, diary
):
    submitter = machines[0]
    split = queue(submitter, "--name", "split", "--", "sh", "-ec", SPLIT)
    options = "--name", "align", "--after", "split", *gate.options, *diary.options
    align = queue(submitter, *options, "--", "sh", "-ec", ALIGN)
    submitter.script("sent\n", "sent.txt")
    merge = submitter.detached(MERGE, "--name", "merge", "--after", align, "--env", "WORD=kept")
    report = queue(submitter, "--after", merge, "--", "cat", "merged")
    (submitter.folder / "sent.txt").unlink()
    until(diary.path.exists, "the second step runs")
    waiting = {merge: [f"align ({align[:8]})"]}
    waiting[report] = [f"merge ({merge[:8]})", *waiting[merge]]

    def check_waiting():
        for job, earlier in waiting.items():
            until(
                lambda job=job, earlier=earlier: submitter.show(job).get("waits_for") == earlier,
                f"a step waits for {earlier}",
            )
            shown = submitter.show(job)
            assert shown["state"] == "pending"
            assert "after" in shown["needs"]

    check_waiting()
    upgrade_each(machines)
    check_waiting()
    gate.open()

    for machine in machines:
        runs(machine("result", report), MERGED)
        runs(machine("result", merge, "-o", "out"), "False kept\n")
        assert files_in(machine.folder / "out") == {"merged": MERGED}

    # Only 0.10.0 has noted the folder from which the first step was submitted.
    submitter.folder /= "later"
    submitter.folder.mkdir()
    runs(submitter("submit", "--after", split, "--", "cat", "../parts/3"), "part 3\n")


def test_failure_after_the_upgrade_ends_only_the_steps_that_needed_success(grid, old, gate):
    (machine,) = start(grid, old)
    script = f"{WAIT}; echo half > half.txt; exit 3"
    first = queue(machine, "--name", "first", *gate.options, "--", "sh", "-c", script)
    strict = queue(machine, "--after", first, "--", "true")
    lenient = queue(machine, "--dependency", f"afterany:{first}", "--", "cat", "half.txt")
    upgrade(machine)
    gate.open()

    done = machine("wait", strict)
    assert done.status == 125
    assert f"the job did not start, because first ({first[:8]}) has failed" in done.error
    runs(machine("result", lenient), "half\n")


# ---- jobs in place ----

ARRAY_IN_PLACE = f"""#!/bin/bash
#SBATCH --array=1-6%1 --output=logs/%a.out
index=$SLURM_ARRAY_TASK_ID
echo "$index" >> "$DIARY"
if [ "$index" -gt 3 ]; then {WAIT}; fi
cat "in/$index"
pwd > "folder$index"
"""
SCRIPT_IN_PLACE = f"""{NOTE}
from pathlib import Path

def double(number):
    note("+", "double")
    gate()
    Path(f"doubled{{number}}").write_text(Path("input").read_text() * number)
    return os.getcwd()

print(*set(grid.map(double, range(6))))
"""


def ends_in_place(machine, job, out, files):
    """Check that the job leaves exactly these files in the machine's folder, and stores none."""
    runs(machine("result", job), out)
    shown = machine.show(job)
    assert shown["in_place"]
    assert shown["files"] == 0
    until(lambda: not list(machine.folder.glob(".grid-*")), "the marker is removed")
    assert files_in(machine.folder) == files


def test_array_in_place_goes_on_without_repeating_its_finished_tasks(machines, gate, diary):
    submitter = machines[0]
    folder, texts = submitter.folder, {index: f"input {index}\n" for index in range(1, 7)}
    (folder / "in").mkdir()
    for index, text in texts.items():
        submitter.script(text, f"in/{index}")
    options = "--in-place", *gate.options, *diary.options
    job = queue(submitter, *options, submitter.script(ARRAY_IN_PLACE, "job.sh"))
    has_printed(submitter, job, "input 3")
    until(lambda: "4" in diary.path.read_text().split(), "the fourth task waits")
    upgrade_each(machines)
    # A job that worked in a copy would not see this edit.
    texts[6] = "edited\n"
    submitter.script(texts[6], "in/6")
    gate.open()

    files = {"job.sh": ARRAY_IN_PLACE}
    for index, text in texts.items():
        files[f"in/{index}"] = files[f"logs/{index}.out"] = text
        files[f"folder{index}"] = f"{folder}\n"
    ends_in_place(submitter, job, "".join(texts.values()), files)
    began = diary.path.read_text().split()
    assert [began.count(index) for index in "123"] == [1, 1, 1], "a finished index ran again"


def test_script_in_place_runs_on_both_releases_and_survives_the_upgrade(pair, gate, diary):
    leader, _ = pair
    can_come_back(pair)
    leader.script("old\n", "input")
    job = leader.detached(SCRIPT_IN_PLACE, "--in-place", *gate.options, *diary.options)
    until(lambda: gate.seen(*(each.id for each in pair)), "both machines work in the folder")
    upgrade(next(machine for machine in pair if machine.python))
    see_each_other(pair)
    leader.script("new\n", "input")
    gate.open()

    files = {"job.py": SCRIPT_IN_PLACE, "input": "new\n"}
    files |= {f"doubled{number}": "new\n" * number for number in range(6)}
    ends_in_place(leader, job, f"{leader.folder}\n", files)


# ---- pools ----

POOL = f"""{NOTE}
OFFSET = 1

def load(number):
    global factor
    factor = number

def scale(number):
    return factor * number + OFFSET

def noted(number):
    note("+", "map")
    return scale(number)

def held(number, more):
    note("+", "starmap")
    gate()
    return scale(number + more)

def refuse(number):
    raise ValueError(factor * number)

if __name__ == "__main__":
    OFFSET = 100
    with grid.Pool(initializer=load, initargs=(3,)) as pool:
        print("map", pool.map(noted, range(8)), flush=True)
        print("starmap", pool.starmap(held, [(n, 1) for n in range(8)], 1), flush=True)
        print("imap", list(pool.imap(scale, range(4))), sorted(pool.imap_unordered(scale, [2, 1])))
        try:
            pool.apply_async(refuse, (5,)).get()
        except ValueError as error:
            print(repr(error))
    with grid.Pool(2, load, (7,)) as pool:
        print("limited", pool.map_async(scale, range(4)).get(), pool.apply(scale, (9,)))
"""
POOL_OUT = """\
map [100, 103, 106, 109, 112, 115, 118, 121]
starmap [103, 106, 109, 112, 115, 118, 121, 124]
imap [100, 103, 106, 109] [103, 106]
ValueError(15)
limited [100, 107, 114, 121] 163
"""


def test_pool_keeps_its_initializer_and_finished_calls_through_the_upgrade(machines, gate, diary):
    submitter = machines[0]
    job = submitter.detached(POOL, *gate.options, *diary.options)
    has_printed(submitter, job, "map")
    until(lambda: peers_of(diary, "starmap"), "a call of starmap waits")
    began = len(peers_of(diary, "map"))
    upgrade_each(machines)
    gate.open()
    runs(submitter("result", job), POOL_OUT)
    assert len(peers_of(diary, "map")) == began, "a call of the finished map ran again"


def test_both_releases_run_the_calls_of_one_pool(pair, gate, diary):
    leader, _ = pair
    submit = leader.begin("submit", *gate.options, *diary.options, leader.script(POOL))
    open_when_all_run(pair, gate, diary, "starmap", 1)
    runs(submit.finish(), POOL_OUT)


# ---- the files of tasks ----

TASKS = 6
WRITERS = f"""{NOTE}
import subprocess
from pathlib import Path

def from_python(number):
    note("+", "python")
    gate(1)
    Path(f"python/{{number}}.txt").write_text(f"own {{number}}\\n")
    for name in ("sent.log", "script.log", "python.log"):
        with open(name, "a") as file:
            file.write(f"python {{number}}\\n")
    is_new = not os.path.exists("python.csv")
    with open("python.csv", "a") as file:
        file.write("n,square\\n" * is_new + f"{{number}},{{number * number}}\\n")

def from_shell(number):
    note("+", "shell")
    gate(2)
    subprocess.run(["sh", "-e", "write.sh", str(number)], check=True)

note("+", "script")
os.makedirs("python")
Path("script.log").write_text("script\\n")
list(grid.map(from_python, range({TASKS})))
with open("script.log", "a") as file:
    file.write("between\\n")
list(grid.map(from_shell, range({TASKS})))
print(grid.submit(Path("script.log").read_text).result(), end="")
"""
WRITE = """\
mkdir -p shell
echo "own $1" > "shell/$1.txt"
echo again >> "shell/$1.txt"
echo "shell $1" >> sent.log
echo "shell $1" >> script.log
echo "shell $1" >> shell.log
printf 'begin %s\\nend %s\\n' "$1" "$1" >> pairs.log
[ -f shell.csv ] || echo n,square > shell.csv
echo "$1,$(($1 * $1))" >> shell.csv
"""
TABLE = "n,square\n" + "".join(f"{number},{number * number}\n" for number in range(TASKS))


def rows(word):
    return "".join(f"{word} {number}\n" for number in range(TASKS))


SHELL_FILES = {
    "shell.log": rows("shell"),
    "pairs.log": "".join(f"begin {number}\nend {number}\n" for number in range(TASKS)),
    "shell.csv": TABLE,
    **{f"shell/{number}.txt": f"own {number}\nagain\n" for number in range(TASKS)},
}


@pytest.fixture(params=["both-work", "helper-works"])
def workers(request, pair):
    """The machines of `pair` that run tasks.

    If both do, one file gets changes from both releases. But a second copy of a task may then win
    on the leader, so only a leader without slots proves that the helper's changes arrive.
    """
    leader, helper = pair
    if request.param == "both-work":
        return pair
    done = leader("set", "--slots", "0")
    assert done.status == 0, done.err
    return [helper]


def test_tasks_of_a_script_write_and_append_from_python_and_a_shell(pair, workers, gate, diary):
    leader, _ = pair
    leader.script("sent\n", "sent.log")
    leader.script(WRITE, "write.sh")
    submit = leader.begin("submit", *gate.options, *diary.options, leader.script(WRITERS))
    open_when_all_run(workers, gate, diary, "python", 1)
    open_when_all_run(workers, gate, diary, "shell", 2)

    script_log = f"script\n{rows('python')}between\n{rows('shell')}"
    runs(submit.finish(), script_log)
    assert peers_of(diary, "script")[0] == leader.id
    assert files_in(leader.folder) == {
        "job.py": WRITERS,
        "write.sh": WRITE,
        "sent.log": f"sent\n{rows('python')}{rows('shell')}",
        "script.log": script_log,
        "python.log": rows("python"),
        "python.csv": TABLE,
        **{f"python/{number}.txt": f"own {number}\n" for number in range(TASKS)},
        **SHELL_FILES,
    }


def test_commands_write_and_append_in_the_order_of_their_items(pair, workers, gate, diary):
    leader, _ = pair
    for name in ("sent.log", "script.log"):
        leader.script("sent\n", name)
    script = f'pwd >> "$DIARY"\n{WAIT}\n{WRITE}'
    words = "--array", f"0-{TASKS - 1}", "--", "sh", "-e", leader.script(script, "write.sh"), "{}"
    submit = leader.begin("submit", *gate.options, *diary.options, *words)
    diary.path.touch()
    until(
        lambda: all(f"{each.home}/" in diary.path.read_text() for each in workers),
        "each machine runs a command in its own home",
    )
    gate.open()

    runs(submit.finish(), "")
    appended = dict.fromkeys(("sent.log", "script.log"), f"sent\n{rows('shell')}")
    assert files_in(leader.folder) == {"write.sh": script, **appended, **SHELL_FILES}
