"""A restarted script writes other files than before, and keeps exactly the results that hold.

Each script kills itself once. The variable `RUN` stands for the clock: it is 1 in the first run,
and 2 in the second. The reference is a serial run in which it is 2 from the start.
"""

import random
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.grids import Done, Grid

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

HEAD = """
import functools, glob, importlib, logging, os, pathlib, signal, sqlite3, subprocess, sys, time

def write(name, text):
    os.makedirs(os.path.dirname(name) or ".", exist_ok=True)
    pathlib.Path(name).write_text(text)

if sys.argv[1:] == ["serial"]:
    RUN, mapped = 2, map
else:
    import grid
    RUN, mapped = 1 + os.path.exists(os.environ["MARK"]), grid.map

def note(name):
    if "MARK" in os.environ and os.path.exists(os.environ["MARK"]):
        with open(os.environ["MARK"], "a") as again:
            again.write(name + " ")
"""
TAIL = """
list(mapped(abs, [0]))
if RUN == 1:
    open(os.environ["MARK"], "w").close()
    os.kill(os.getpid(), signal.SIGKILL)
print(results)
"""
FILES = """
logging.basicConfig(level=logging.INFO, filename=f"run-{RUN}.log")
logging.info("begun")
write("same.txt", "same")
write(f"run-{RUN}.mk", "")
write("conf/value.txt", str(RUN))
write(f"outputs/{RUN}/hydra.yaml", "x")
write("flags/first" if RUN == 1 else "flags/second", "")
database = sqlite3.connect("conf/rows.db")
database.executescript(f"create table t as select {RUN} as x")
database.close()

@functools.cache
def cached():
    return open("conf/" + "eulav"[::-1] + ".txt").read()

results = []
"""
# Most names are computed, so that only the worker can know which file a task uses.
INDEPENDENT = [
    "x * 2",
    "open('same.txt').read()",
    "logging.info('task %s', x)",
    "importlib.import_module('ctypes.util').find_library('m')",
    "len(__import__('importlib.metadata').metadata.entry_points(group='none'))",
]
DEPENDENT = [
    "open('conf/value.txt').read()",
    "pathlib.Path('fnoc'[::-1], 'txt.eulav'[::-1]).read_text()",
    "os.path.exists('sgalf'[::-1] + '/' + 'tsrif'[::-1])",
    "os.path.isfile('sgalf'[::-1] + '/' + 'dnoces'[::-1])",
    "os.access('sgalf'[::-1] + '/' + 'dnoces'[::-1], os.R_OK)",
    "os.listdir('stuptuo'[::-1])",
    "glob.glob('lmay.*/*/stuptuo'[::-1])",
    "[each.name for each in pathlib.Path().rglob('*dnoces'[::-1])]",
    "subprocess.getoutput('*/sgalf sl'[::-1])",
    "sqlite3.connect('bd.swor/fnoc'[::-1]).execute('select x from t').fetchall()",
    "cached()",
    "[each for each in __import__('filecmp').dircmp('.', '.').left_list if '.mk' in each]",
]
PROBER = """
import ctypes, zipfile
with zipfile.ZipFile("package.zip", "w") as package:
    package.writestr(zipfile.ZipInfo("prober.py"), "import os; look = lambda x: os.access(x, 0)")
sys.path.append("package.zip")
"""


def run_twice(grid: Grid, body: str, folder: Path) -> tuple[Done, list[str]]:
    """Return the job's end, and the functions of the calls that ran after the restart."""
    peer, mark = grid.found(), folder / "mark"
    job = peer.detached(HEAD + body + TAIL, "--env", f"MARK={mark}")
    assert peer("wait", job).status == 0, peer("logs", job).err
    return peer("logs", job), mark.read_text().split()


def calls(expressions: list[str]) -> str:
    return FILES + "".join(
        f"def f{n}(x):\n    note('f{n}')\n    return {expression}\n"
        f"results.append(list(mapped(f{n}, range(3))))\n"
        for n, expression in enumerate(expressions)
    )


def serial(body: str, folder: Path) -> str:
    command = [sys.executable, "-c", HEAD + body + TAIL, "serial"]
    (folder := folder / "serial").mkdir()
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize("seed", range(len(DEPENDENT)))
def test_random_script_equals_a_serial_run(grid: Grid, tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    first = rng.sample(INDEPENDENT, 2)
    # A worker's record only grows, so each kind of use comes first with one seed.
    body = calls([*first, DEPENDENT[seed], *rng.sample(INDEPENDENT + DEPENDENT, 3)])
    done, again = run_twice(grid, body, tmp_path)
    assert done.out == serial(body, tmp_path)
    assert not {"f0", "f1"} & set(again), done.err
    assert "differs" in done.err


def test_nothing_runs_again_for_a_dated_log(grid: Grid, tmp_path: Path) -> None:
    done, again = run_twice(grid, calls(INDEPENDENT), tmp_path)
    assert again == []
    assert "could not be used" not in done.err


@pytest.mark.parametrize(
    ("call", "named"),
    [
        ("list(grid.map(lambda x: x + RUN, range(3)))", "RUN"),
        ("list(grid.map(train, range(3), [RUN] * 3))", "started"),
        ("grid.submit(train, 0, started=RUN).result()", "started"),
    ],
)
def test_message_names_what_differs(grid: Grid, tmp_path: Path, call: str, named: str) -> None:
    body = f"def train(rate, started):\n    return rate\nresults = {call}\n"
    done, _ = run_twice(grid, body, tmp_path)
    (line,) = [line for line in done.err.splitlines() if "could not be used" in line]
    assert named in line
    assert "To keep them next time" in line


@pytest.mark.parametrize(
    "look",
    [
        "ctypes.CDLL(None).faccessat(-100, b'dnoces/sgalf'[::-1], 0, 0)",
        "importlib.import_module('prober').look('dnoces/sgalf'[::-1])",
    ],
)
def test_c_code_has_missed_a_file_that_is_there_now(grid: Grid, tmp_path: Path, look: str) -> None:
    body = PROBER + calls([look])
    done, _ = run_twice(grid, body, tmp_path)
    assert done.out == serial(body, tmp_path)


@pytest.mark.parametrize(
    ("look", "is_repeated"),
    [
        ("libc.abs(x)", False),
        ("libc.glob(b'*.run', 0, None, ctypes.create_string_buffer(999))", True),
    ],
)
def test_dated_file_matters_to_c_code_that_lists_its_folder(
    grid: Grid, tmp_path: Path, look: str, is_repeated: bool
) -> None:
    body = f"""
import ctypes
libc = ctypes.CDLL(None)
write(str(time.time()) + ".run", "")
def f(x):
    import colorsys, numpy
    note("f")
    return {look}
results = list(mapped(f, [1]))
"""
    done, again = run_twice(grid, body, tmp_path)
    assert bool(again) == is_repeated, done.err


DATED = """
write("fixed.log", str(RUN))
write(f"outputs/{time.time()}/run.log", str(RUN))
write("conf/size.txt", "x" * RUN if "size" in COMMAND else "")
write("conf/" + ("first", "second")[RUN - 1] if "second" in COMMAND else "conf/same", "")
write("tool.py", "import json, os, sys; sys.argv[1:] and print(len(os.listdir()))")
if "names" in COMMAND:
    write(f"{time.time()}.run", "")
if "pair" in COMMAND:
    write(f"pair/a{RUN}", "")
    write(f"pair/b{RUN}", "")
"""


@pytest.mark.parametrize(
    ("command", "is_repeated"),
    [
        ("echo 1", False),
        ("$PYTHON tool.py", False),
        ("$PYTHON -c 'import json, colorsys'", False),
        ("cat conf/same; ls conf", False),
        ("cat fixed.log", True),
        ("cat outputs/*/run.log", True),
        ("ls outputs", True),
        ("ls pair", True),
        ("find . -name run.log", True),
        ("$PYTHON tool.py names", True),
        ("stat -c %s conf/size.txt", True),
        ("test -e conf/second && echo there", True),
    ],
)
def test_dated_folder_matters_to_a_program_that_may_have_seen_it(
    grid: Grid, tmp_path: Path, command: str, is_repeated: bool
) -> None:
    # The command is in hex, so that only the worker can know which files it uses.
    body = f"""
COMMAND = bytes.fromhex("{command.encode().hex()}").decode(){DATED}
def f(x):
    note("f")
    return subprocess.getoutput(f"PYTHON={{sys.executable}}; " + bytes.fromhex("{command.encode().hex()}").decode())
results = list(mapped(f, [1, 2]))
"""
    done, again = run_twice(grid, body, tmp_path)
    assert len(again) == (2 if is_repeated else 0), done.err
