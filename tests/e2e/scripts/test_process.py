"""Tests the state of the process in which a task runs.

The task must see the settings that its script had made at the time of the call, regardless of which
tasks ran in that process before.
"""

from __future__ import annotations

import pytest

from tests.e2e.cases import case
from tests.e2e.grids import NO_PACKAGES, Done, Peer, Run, runs

pytestmark = pytest.mark.slow

LOOK = """
import colorsys, csv, decimal, gc, locale, logging, os, signal, socket, sys, threading, time, warnings
import grid

def look(_=0):
    umask = os.umask(0o77)
    os.umask(umask)
    return {
        "variables": {name: os.environ.get(name) for name in ("SET", "EMPTY", "HOME", "LANG", "PATH", "TZ")},
        "folder": os.path.relpath(os.getcwd(), HERE),
        "zone": (time.localtime(0).tm_hour, time.tzname),
        "umask": umask,
        "path": [entry for entry in sys.path if entry.startswith("added")],
        "recursion": sys.getrecursionlimit(),
        "digits": sys.get_int_max_str_digits(),
        "collector": (gc.isenabled(), gc.get_threshold()),
        "stack": threading.stack_size(),
        "third": str(decimal.Decimal(1) / 3),
        "locale": locale.setlocale(locale.LC_ALL),
        "timeout": socket.getdefaulttimeout(),
        "field": csv.field_size_limit(),
        "dialects": [csv.get_dialect(name).delimiter for name in sorted(csv.list_dialects())],
        "warnings": [(action, category) for action, _, category, _, _ in warnings.filters[:2]],
        "levels": (logging.getLogger().level, logging.getLogger("own").level, logging.getLogger("own").isEnabledFor(10)),
        "alarm": signal.getsignal(signal.SIGALRM) is not signal.SIG_DFL,
        "closed": sys.stdout.closed,
        "attribute": colorsys.ONE_THIRD,
    }

HERE = os.getcwd()
"""

SET_UP = (
    LOOK
    + """
def differences(where, seen):
    here = look()
    print(where, {name: (value, here[name]) for name, value in seen.items() if value != here[name]})

differences("at first", grid.submit(look).result())
os.makedirs("below", exist_ok=True)
os.chdir("below")
os.environ.update(SET="yes", EMPTY="", TZ="Asia/Tokyo", PATH="/opt/tool/bin" + os.pathsep + os.environ["PATH"])
time.tzset()
os.umask(0o027)
sys.path.append("added")
sys.setrecursionlimit(9000)
sys.set_int_max_str_digits(9000)
gc.disable()
threading.stack_size(1 << 20)
decimal.getcontext().prec = 50
locale.setlocale(locale.LC_ALL, "C")
socket.setdefaulttimeout(7)
csv.field_size_limit(1 << 20)
csv.register_dialect("own", delimiter=";")
warnings.simplefilter("error", UserWarning)
logging.getLogger("own").setLevel(10)
signal.signal(signal.SIGALRM, lambda *_: None)
colorsys.ONE_THIRD = None
differences("set", grid.submit(look).result())
differences("mapped", *grid.map(look, [1]))
del os.environ["SET"], os.environ["LANG"]
decimal.getcontext().rounding = decimal.ROUND_UP
os.chdir("..")
colorsys.ONE_THIRD = 2
differences("set again", grid.submit(look).result())
os.environ.clear()
differences("cleared", grid.submit(look).result())
"""
)


def test_tasks_run_in_a_process_as_the_script_has_set_up_its_own_by_then(run: Run) -> None:
    runs(run(SET_UP), "at first {}\nset {}\nmapped {}\nset again {}\ncleared {}\n")


ONE_AT_A_TIME = (
    LOOK
    + """
def logs(): return logging.getLevelName(25), logging.getLogRecordFactory().__name__, warnings.showwarning.__module__
def both(): return look(), logs()
class Record(logging.LogRecord): pass
def in_a_function():
    import calendar as dates
    dates.MONDAY = 7

for change in (
    "sys.set_int_max_str_digits(9000)",
    "gc.set_threshold(9)",
    "socket.setdefaulttimeout(7)",
    "csv.field_size_limit(99)",
    "csv.register_dialect('own', delimiter=';')",
    "csv.register_dialect('own', delimiter='|')",
    "logging.addLevelName(25, 'NOTICE')",
    "logging.setLogRecordFactory(Record)",
    "logging.captureWarnings(True)",
    "os.environ['TZ'] = 'Asia/Tokyo'; time.tzset()",
    "os.makedirs('below', exist_ok=True); chdir('below')",
):
    grid.submit(both).result()
    exec(change)
    assert grid.submit(both).result() == both(), change

def attributes():
    import calendar, colorsys, wave
    return calendar.MONDAY, colorsys.ONE_SIXTH, colorsys.TWO_THIRD, colorsys.ONE_THIRD, wave.WAVE_FORMAT_PCM

grid.submit(attributes).result()
in_a_function()
if True: colorsys.ONE_SIXTH, colorsys.TWO_THIRD = 1, 2
setattr(colorsys, "ONE_THIRD", 3)
for name, value in {"WAVE_FORMAT_PCM": 4}.items():
    setattr(wave, name, value)
print(*grid.submit(attributes).result())
"""
)


@pytest.mark.parametrize("run", ["python"], indirect=True)
def test_each_setting_reaches_the_next_call_however_it_is_spelled(run: Run) -> None:
    runs(run("import wave\nfrom os import chdir" + ONE_AT_A_TIME), "7 1 2 3 4\n")


ASSIGNED = """
import colorsys, datetime, decimal, fractions, pathlib, re, signal, types, warnings
import grid
warnings.simplefilter("error")

@grid.setup
def prepare():
    colorsys.TWO_THIRD = types.SimpleNamespace()

def seen():
    return colorsys.ONE_THIRD

colorsys.ONE_SIXTH = types.SimpleNamespace()
for value in (
    {1}, frozenset("a"), range(3), decimal.Decimal("0.1"), fractions.Fraction(1, 7), True,
    signal.SIGINT, pathlib.Path("a/b"), re.compile("a+"), datetime.datetime(2024, 1, 31),
    datetime.time(9), datetime.timedelta(2),
):
    colorsys.ONE_THIRD = value
    assert grid.submit(seen).result() == value, value

def main():
    colorsys.rgb_to_yiq = types.SimpleNamespace()
    list(grid.map(abs, [1]))

main()
"""


@case(ASSIGNED)
def test_value_assigned_to_a_library_reaches_tasks_or_is_reported(done: Done) -> None:
    runs(done, "")
    assert done.err.count("tasks don't see") == 2
    assert "the SimpleNamespace that the script assigns to colorsys.rgb_to_yiq" in done.err
    assert "the SimpleNamespace that the script assigns to colorsys.ONE_SIXTH" in done.err


MESS = (
    LOOK
    + """
def change(i):
    before = grid.context().peer, look()
    if i % 4 == 1:
        os.environ.clear()
        os.chdir("/")
        os.umask(0)
        sys.path.append("added")
        sys.setrecursionlimit(300)
        decimal.getcontext().prec = 2
        warnings.simplefilter("error")
        logging.basicConfig(level=10)
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
        signal.alarm(1)
    if i % 4 == 2:
        sys.stdout.close()
        os.close(1)
    if i % 4 == 3:
        sys.stdout = sys.stderr = None
    return before

# Each machine has its own PATH, because a helper's sandbox leaves out its owner's personal folders.
paths = {grid.context().peer: os.environ["PATH"]}

def is_fresh(peer, seen):
    expected = look()
    expected["variables"]["PATH"] = paths.setdefault(peer, seen["variables"]["PATH"] or "lost")
    return seen == expected

print([i for i, before in enumerate(grid.map(change, range(12))) if not is_fresh(*before)])
"""
)


@case(MESS)
def test_what_a_task_does_to_its_process_does_not_reach_the_next(done: Done) -> None:
    runs(done, "[]\n")


SHORT_TASKS = """
import decimal, os, socket, sys, warnings
import grid

CHANGES = (
    lambda: setattr(decimal.getcontext(), "prec", 2),
    lambda: sys.set_int_max_str_digits(700),
    lambda: socket.setdefaulttimeout(1),
    lambda: sys.setrecursionlimit(500),
    lambda: warnings.simplefilter("error"),
    lambda: os.environ.update(LEAKED="1"),
)
def task(i):
    found = hash((len(str(decimal.Decimal(1) / 3)), sys.get_int_max_str_digits(), socket.getdefaulttimeout() or 0))
    found += len(warnings.filters) + sys.getrecursionlimit() + ("LEAKED" in os.environ)
    if i % 1000 == 999:
        CHANGES[i // 1000]()
    return found

print(len(set(grid.map(task, range(6000)))))
"""


@case(SHORT_TASKS, ways=["python"])
def test_a_change_by_one_of_many_short_tasks_does_not_reach_the_next(done: Done) -> None:
    runs(done, "1\n")


LOGS = """
import logging, sys, warnings
import grid

class Mine(logging.Formatter):
    def format(self, record):
        return f"<{record.levelname} {record.getMessage()}>"

handler = logging.StreamHandler()
handler.setFormatter(Mine())
logging.basicConfig(level=logging.INFO, handlers=[handler])
logging.addLevelName(25, "NOTICE")

def task(i):
    logging.info("told by %d", i)
    logging.log(25, "noticed %d", i)
    logging.debug("not told")
    warnings.warn(f"warned by {i}")

# A second copy of a late task would log its lines again.
list(grid.options(pure=False).map(task, range(2)))
"""


def test_a_tasks_log_lines_and_warnings_come_out_as_the_script_has_set_them_up(run: Run) -> None:
    done = run(LOGS)
    assert done.status == 0, done.err
    for i in range(2):
        assert done.err.count(f"<INFO told by {i}>") == 1, done.err
        assert done.err.count(f"<NOTICE noticed {i}>") == 1, done.err
        assert done.err.count(f"UserWarning: warned by {i}") == 1, done.err
    assert "not told" not in done.err


def test_a_submitted_job_has_what_programs_need(three: list[Peer]) -> None:
    script = """
import os, subprocess, time
import grid
def look(_=0):
    names = [os.environ.get(name) for name in ("LANG", "TZ", "LC_TIME")]
    return subprocess.check_output("echo $0", shell=True), os.path.isdir(os.environ["HOME"]), time.localtime(0).tm_hour, *names
print(look() == grid.submit(look).result(), *look()[1:])
"""
    peer = three[0]
    done = peer("submit", peer.script(script), LANG="POSIX", TZ="Asia/Tokyo", LC_TIME="C")
    runs(done, "True True 9 POSIX Asia/Tokyo C\n")


THREADS = """
import os, subprocess
import grid
def threads(_=0):
    return subprocess.check_output("echo $OMP_NUM_THREADS $OPENBLAS_NUM_THREADS", shell=True, text=True).split()
cores = str(len(os.sched_getaffinity(0)))
print(grid.submit(threads).result() == [cores], "OMP_NUM_THREADS" in os.environ)
def own_limit():
    return subprocess.getoutput("OMP_NUM_THREADS=7 sh -c 'echo ${MKL_NUM_THREADS:-$OMP_NUM_THREADS}'")
print(grid.submit(own_limit).result())
os.environ["OMP_NUM_THREADS"] = "3"
print(grid.submit(threads).result())
"""


@case(THREADS)
def test_numerical_libraries_get_a_slots_share_of_the_cores(done: Done) -> None:
    runs(done, "True False\n7\n['3']\n")


@pytest.mark.parametrize("run", ["python"], indirect=True)
def test_a_connected_process_takes_what_it_has_set_along(run: Run) -> None:
    script = """
import decimal, os
import grid
def look(_=0): return os.environ.get("MINE"), os.environ.get("GRID_SLOTS"), str(decimal.Decimal(1) / 3), "PATH" in os.environ
os.environ["MINE"] = "before"
decimal.getcontext().prec = 7
with grid.connect():
    print(*grid.submit(look).result())
    os.environ["MINE"] = "since"
    print(*grid.submit(look).result())
"""
    runs(run(NO_PACKAGES + script), "before None 0.3333333 True\nsince None 0.3333333 True\n")
