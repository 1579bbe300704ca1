"""Tests the files that a job writes, on whichever peer its tasks run.

The files must end up where `python job.py` would leave them, and tasks must see the same files as
they would under `python job.py`.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import PROGRAM, Command, Peer, runs

SCRIPTS = {
    "of every kind": """
import os, subprocess, tempfile, zipfile
def work(i):
    os.makedirs("parts/deep", exist_ok=True)
    open(f"parts/deep/{i}.csv", "w").write(f"{i},{i * i}")
    open(f"{i}.sh", "w").write("#!/bin/sh")
    os.chmod(f"{i}.sh", 0o755)
    open(f"empty{i}", "w").close()
    os.makedirs(f"void/{i}")
    os.symlink(f"{i}.sh", f"latest{i}")
    open(b"caf\\xe9%d" % i, "w").write("no UTF-8")
    subprocess.run(["sh", "-c", f"seq {i} > lines{i}"], check=True)
    with tempfile.NamedTemporaryFile(dir=".") as file:
        file.write(b"gone")
    with zipfile.ZipFile(f"{i}.zip", "w") as archive:
        archive.writestr(zipfile.ZipInfo("a"), "text" * i)
    open(f"large{i}", "wb").write(bytes([i]) * 3_000_000)
    grid.output(f"{i}.txt").write_text(str(i))
    return os.listdir("parts/deep").count(f"{i}.csv")
print(list(grid.map(work, range(6))))
print(sorted(map(os.fsencode, os.listdir())))
""",
    "from stage to stage": """
import json, os
from pathlib import Path
HERE = Path(__file__).parent
def first(i):
    Path(f"first/{i}.json").write_text(json.dumps({"i": i, **json.loads(Path("config.json").read_text())}))
def second(i):
    found = json.loads((HERE / f"first/{i}.json").read_text())
    (HERE / f"second{i}.txt").write_text("x" * found["i"] * found["k"])
    return found
def read(name):
    return Path(name).read_text() if os.path.exists(name) else None
os.mkdir("first")
Path("config.json").write_text('{"k": 7}')
list(grid.map(first, range(6)))
print(list(grid.map(second, range(6))))
for n in range(4):
    Path("value").write_text(str(n))
    print(grid.submit(read, "value").result(), *grid.map(read, ["value"]))
os.rename("config.json", "settings.json")
print(list(grid.map(read, ["config.json", "settings.json"])))
os.truncate("settings.json", 3)
print(list(grid.map(read, ["settings.json"])))
""",
    "that stay open": """
import mmap, sqlite3
with open("map", "w+b") as file:
    file.truncate(100)
    shared = mmap.mmap(file.fileno(), 100)
base = sqlite3.connect("rows.db")
base.execute("create table t (i)")
base.commit()
def work(i):
    with sqlite3.connect("rows.db") as mine, open("map", "rb") as file:
        return mine.execute("select count(*), sum(i) from t").fetchone(), file.read()[:2]
for n in range(3):
    shared[0] = n
    shared.flush()
    base.execute("insert into t values (?)", (n,))
    base.commit()
    print(*grid.map(work, range(2)), grid.submit(work, 0).result())
base.close()
""",
    "with a write-ahead log": """
import contextlib, sqlite3
base = sqlite3.connect("rows.db", isolation_level=None)
base.executescript("pragma journal_mode=wal; create table t (i)")
def ask(query):
    with contextlib.closing(sqlite3.connect("rows.db", isolation_level=None)) as mine:
        return mine.execute(query).fetchall()
for n in range(3):
    base.execute("insert into t values (?)", (n,))
    print(*grid.map(ask, ["select sum(i) from t"] * 4))
grid.submit(ask, "insert into t values (10)").result()
print(base.execute("select sum(i) from t").fetchall())
base.close()
""",
    "that tasks leave open": """
import io
log = rows = None
def work(i):
    global log, rows
    log, rows = open(f"{i}.log", "w"), io.open(f"{i}.bin", "wb")
    print("a line", file=log)
    rows.write(b"bytes")
    if i == 3:
        raise ValueError(i)
    return i if i % 2 else [i]
for i in range(8):
    print(*map(repr, grid.map(work, [i], return_exceptions=True)))
""",
    "by paths in arguments and results": """
import os, shlex
from pathlib import Path
OUT = Path(__file__).resolve().parent / "out"
OUT.mkdir()
def work(path, command):
    assert os.path.dirname(path) == os.path.abspath("out") and os.path.abspath("out") in command
    Path(path).write_text("made")
    os.system(command)
    return {"path": Path(path), "text": os.path.abspath(path)}
names = [OUT / "a", OUT / "b", str(OUT / "c")]
for found in grid.map(work, names, [f"touch {shlex.quote(str(OUT))}/by{i}" for i in range(3)]):
    print(found["path"].read_text(), open(found["text"]).read(), found["path"].parent == OUT)
""",
    "in place of folders, and with times of their own": """
import glob, os, shutil
os.makedirs("new/deep")
open("new/deep/x", "w").close()
def work(i):
    shutil.rmtree("new")
    open("new", "w").write("a file now")
    for name in "cab":
        open(f"{name}.part", "w").close()
        os.utime(f"{name}.part", (2e9 + ord(name), 2e9 + ord(name)))
    shutil.copy2("job.py", "copy.py")
print(list(grid.map(work, range(1))), open("new").read())
time = os.path.getmtime
def look(i):
    return os.path.isfile("new"), max(glob.glob("*.part"), key=time), time("copy.py") == time("job.py")
print(look(0), *grid.map(look, range(2)))
""",
    "by threads that a task leaves running": """
import threading
from concurrent.futures import ThreadPoolExecutor
def late(name):
    ended.wait(0.1)
    open(name, "w").write("late")
def work(i):
    global ended
    ended = threading.Event()
    threading.Thread(target=late, args=(f"thread{i}",)).start()
    ThreadPoolExecutor(2).submit(late, f"pool{i}")
    return i
def keep(i):
    global pool
    pool = ThreadPoolExecutor(1)
    return pool.submit(abs, i).result()
print(*grid.map(work, range(3)), *grid.map(keep, range(3)))
""",
    "that log handlers write": """
import logging
now, later = logging.FileHandler("now.log", "w"), logging.FileHandler("later.log", "w", delay=True)
logging.basicConfig(level=logging.INFO, format="%(message)s", handlers=[now, later])
for i in range(3):
    list(grid.map(logging.info, [f"a task's line {i}"]))
    logging.info("the script's")
""",
    "with errors and nested calls": """
import os
def work(i):
    open(f"{i}.txt", "w").write("left")
    if i % 3 == 1:
        raise ValueError(i)
    return os.path.exists(f"{i - 1}.txt")
def outer(n):
    list(grid.map(work, [n, n + 2]))
    open(f"outer{n}", "w").write(str(os.path.exists(f"{n}.txt")))
print([repr(x) for x in grid.options(retries=1).map(work, [0, 4, 8], return_exceptions=True)], sorted(os.listdir()))
try:
    grid.submit(work, 10).result()
except ValueError:
    print(os.path.exists("10.txt"))
list(grid.map(outer, [30, 60]))
with grid.Executor() as pool:
    pool.map(work, [90, 92])
print(os.path.exists("90.txt"))
grid.map(work, [120])
""",
}
JOBS = [
    ("of every kind", "that stay open", "by threads that a task leaves running"),
    (
        "from stage to stage",
        "with a write-ahead log",
        "by paths in arguments and results",
        "that tasks leave open",
    ),
    (
        "in place of folders, and with times of their own",
        "that log handlers write",
        "with errors and nested calls",
    ),
]
"""The scripts that share a job. A script comes last if a later task could hide its fault, by
bringing home the files that the script's own tasks should have brought.
"""
assert sorted(name for names in JOBS for name in names) == sorted(SCRIPTS)


def outcome(
    command: list[str], peer: Peer, folder: Path, scripts: Sequence[str]
) -> dict[str | bytes, object]:
    """Run these scripts as one, in their own folder.

    Return each script's output by the script's name, and each file's mode, time and contents by the
    file's path.
    """
    folder.mkdir()
    text = "".join(f"print('<{name}>'){SCRIPTS[name]}" for name in scripts)
    (folder / "job.py").write_text(f"import grid\n{text}")
    process = Command([*command, "job.py"], peer.environment(), folder)
    try:
        done = process.finish()
    finally:
        process.kill()
    assert done.status == 0, done.err
    outs = re.split(f"<(?:{'|'.join(scripts)})>\n", done.out)
    found: dict[str | bytes, object] = dict(zip(("", *scripts), outs, strict=True))
    for root, folders, names in os.walk(os.fsencode(folder)):
        for name in (*folders, *names):
            path = os.path.join(root, name)
            holds: object = None
            if os.path.islink(path):
                holds = os.readlink(path)
            elif os.path.isfile(path):
                holds = Path(os.fsdecode(path)).read_bytes()
            state = os.lstat(path)
            was_set = state.st_mtime if state.st_mtime >= 2e9 else 0
            found[os.path.relpath(path, os.fsencode(folder))] = state.st_mode, was_set, holds
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    "scripts",
    [JOBS[0], *(pytest.param(scripts, marks=pytest.mark.slow) for scripts in JOBS[1:])],
    ids="; ".join,
)
def test_a_job_leaves_the_files_that_python_does(
    three: list[Peer], tmp_path: Path, scripts: Sequence[str]
) -> None:
    here = outcome([sys.executable], three[0], tmp_path / "python", scripts)
    assert outcome([*PROGRAM, "submit"], three[0], tmp_path / "submit", scripts) == here


@pytest.mark.smoke
def test_files_count_in_the_order_of_the_calls_and_are_there_in_time(three: list[Peer]) -> None:
    script = """
import os, time
import grid
def add(i):
    time.sleep(0.01 * (i % 3))
    with open("log.txt", "a") as file:
        print(i, file=file)
    with open("last.txt", "w") as file:
        file.write(str(i))
    open(f"own{i}.txt", "w").close()
    return i
for i in grid.map(add, range(10)):
    assert os.path.exists(f"own{i}.txt") and open("last.txt").read() == str(i)
list(grid.map_unordered(add, range(10, 20)))
for future in [grid.submit(add, i) for i in range(20, 30)]:
    future.result()
print(open("log.txt").read().split() == [str(i) for i in range(30)], open("last.txt").read())
half = grid.map(add, range(100, 1000))
next(half)
half.close()
print(sum(name.startswith("own") for name in os.listdir()))
"""
    done = three[1].job(script)
    assert (done.status, done.out) == (0, "True 29\n31\n"), done.err


APPENDS = """
import bz2, ctypes, gzip, io, multiprocessing, os, shutil, subprocess
from pathlib import Path
import grid

MODE = chr(97)
def in_c(name, line):
    libc = ctypes.PyDLL(None)  # Calls through PyDLL hold the GIL.
    libc.fopen.restype = ctypes.c_void_p
    stream = ctypes.c_void_p(libc.fopen(name.encode(), MODE.encode()))
    libc.fputs(line.encode(), stream), libc.fclose(stream)
def in_python(name, line, opener=open):
    with opener(name, MODE + "t") as file:
        file.write(line)
def in_a_child(name, line):
    child = multiprocessing.get_context("fork").Process(target=in_python, args=(name, line))
    child.start(), child.join()
def by_descriptor(name, line, **options):
    descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | getattr(os, "O_" + "APPEND"), **options)
    os.write(descriptor, line.encode()), os.close(descriptor)
def after_touch(name, line):
    Path(name).touch(), in_python(name, line)
def through_a_link(name, line):
    os.symlink(".", "here"), in_python(f"here/{name}", line), os.remove("here")

BY_PYTHON = {
    "open": in_python,
    "path": lambda name, line: in_python(Path(name), line, Path.open),
    "gzip": lambda name, line: in_python(name, line, gzip.open),
    "bz2": lambda name, line: in_python(name, line, bz2.open),
    "descriptor": by_descriptor,
    "touched": after_touch,
    "linked": through_a_link,
    "existing": lambda name, line: os.system(f"printf '{line}' >> {name}"),
}
BY_OTHERS = {
    "c": in_c,
    "child": in_a_child,
    "raw": lambda name, line: io.FileIO(name, MODE).write(line.encode()),
    "dir_fd": lambda name, line: by_descriptor(name, line, dir_fd=os.open(".", os.O_RDONLY)),
    "shell": lambda name, line: os.system(f"printf '{line}' >> {name}"),
    "new/tee": lambda name, line: subprocess.run("mkdir -p new; cd new; tee -a tee >/dev/null", shell=True, input=line.encode()),
}
OVERWRITING = {
    "written": lambda name, line: Path(name).write_text(line),
    "copied": lambda name, line: (Path("source").write_text(line), shutil.copy("source", name)),
    "redirected": lambda name, line: os.system(f"printf '{line}' > {name}"),
    "restarted": lambda name, line: os.system(f"printf ' ' > {name}; printf '{line}' >> {name}"),
    "replaced": lambda name, line: (os.remove(name), in_python(name, line)),
    "emptied": lambda name, line: os.system(f": > {name}; printf '{line}' >> {name}"),
}
WAYS = {**BY_PYTHON, **OVERWRITING, **(BY_OTHERS if os.environ["OTHERS"] else {})}
def work(i):
    for name, way in WAYS.items():
        way(name, f"{i} ")

for name in ("existing", "replaced", "emptied"):
    Path(name).write_text(" ")
list(grid.map(work, range(4)))
for name in WAYS:
    found = {"gzip": gzip.open, "bz2": bz2.open}.get(name, open)(name, "rt").read().split()
    if found != (["3"] if name in OVERWRITING else ["0", "1", "2", "3"]):
        print(name, found)
"""


@pytest.mark.slow
def test_appended_lines_are_kept_whoever_appends_them(three: list[Peer]) -> None:
    # Appends by C code and by other programs are detected only in a sandbox.
    is_reported = not probe().why
    runs(three[0].job(APPENDS, "--env", f"OTHERS={'yes' * is_reported}"), "")


@pytest.mark.slow
def test_a_large_file_is_fetched_for_who_reads_it(three: list[Peer]) -> None:
    script = """
import os
import grid
SIZE = 65 << 20
def make(name):
    with open(name, "wb") as file:
        file.truncate(SIZE)
        file.write(b"begins")
def read(name):
    with open("tries", "a") as file:
        file.write("once ")
    with open(name, "rb") as file:
        return file.read(6), os.path.getsize(name) == SIZE
grid.submit(make, "large").result()
print(*grid.map(read, ["large"] * 3), open("tries").read())
os.remove("large")
"""
    done = three[0].job(script)
    assert (done.status, done.out) == (
        0,
        f"{' '.join(['(b' + repr('begins') + ', True)'] * 3)} once once once \n",
    ), done.err


@pytest.mark.slow
def test_a_submitted_task_returns_large_files_on_a_machine_without_a_sandbox(grid) -> None:
    script = """
import os, grid
def make(n):
    open(f"large{n}", "wb").write(bytes([n]) * (2 << 20))
futures = [grid.submit(make, n) for n in range(3)]
list(grid.map(make, range(3, 6)))
print([future.result() for future in futures], [open(f"large{n}", "rb").read(1)[0] for n in range(6)])
"""
    peer = grid.home()
    done = peer("submit", "--local", "1", peer.script(script), GRID_SANDBOX="off")
    runs(done, "[None, None, None] [0, 1, 2, 3, 4, 5]\n")


IN_PLACE = """
import os, shelve, sqlite3, time
from pathlib import Path
import grid

def database(name, i):
    with sqlite3.connect(name) as base:
        base.execute(f"create table t{i} (i)")
def shelf(name, i):
    with shelve.open(name) as opened:
        opened[str(i)] = i
def truncated(name, i):
    f = open(name, "a+"); f.seek(0); n = int(f.read()); f.truncate(0); f.write(str(n + i)); f.close()
def counter(name, i):
    n = int(open(name).read()); open(name, "w").write(str(n + 1))
def created(name, i):
    n = int(open(name).read()) if os.path.exists(name) else 0; open(name, "w").write(str(n + i))
def header(name, i):
    new = not Path(name).exists(); open(name, "a").write("head,er" * new + str(i))
def total(name, i):
    n = int(open(name).read()); open(name, "w").write(str(n + i))

def side_by_side(change):
    def work(i):
        meeting = Path(os.environ["MEETINGS"], change.__name__)
        meeting.mkdir(exist_ok=True)
        (meeting / grid.context().peer).touch()
        while len(os.listdir(meeting)) < 2:
            time.sleep(0.02)
        change(change.__name__, i)
        grid.output(f"{change.__name__}{i}").touch()
    list(grid.map(work, range(1, 7)))

for name in "truncated", "counter", "total":
    open(name, "w").write("0")
for change in database, shelf, truncated, counter, created, header:
    try:
        side_by_side(change)
    except grid.GridError as error:
        print(error)
side_by_side(total)
"""
"""Each function changes the file that has its name, once its tasks run on two machines."""


@pytest.mark.slow
def test_tasks_that_change_one_file_in_place_side_by_side_are_told(
    three: list[Peer], tmp_path: Path
) -> None:
    job = three[2].detached(IN_PLACE, "--env", f"MEETINGS={tmp_path}")
    assert three[2]("wait", job).status == 1
    done = three[2]("logs", job)
    told = re.compile(r"changed '(\w+).*' in place")
    caught = ["database", "shelf", "truncated", "counter", "created", "header"]
    assert told.findall(done.out) == caught, done.err
    assert "total" in told.findall(done.err), done.err


@pytest.mark.slow
def test_a_job_that_is_ended_before_its_time_leaves_what_there_is(three: list[Peer]) -> None:
    script = """
import time
import grid
print(grid.submit(lambda: open("made", "w").write("before")).result(), flush=True)
time.sleep(600)
"""
    job = three[0].detached(script)
    three[0].begin("logs", "-f", job).lines_until("stdout", "6")
    assert three[0]("cancel", job).status == 0
    three[1]("result", job, "-o", "left")
    assert (three[1].folder / "left/made").read_text() == "before"


@pytest.mark.slow
def test_workers_share_the_inputs_for_whose_copies_a_machine_has_no_room(grid, monkeypatch):
    monkeypatch.setenv("GRID_SANDBOX", "off")
    peer = grid.home().start("--scratch", "100M", slots=4)
    for name, size in (("small", 2 << 20), ("large", 20 << 20)):
        (peer.folder / name).write_bytes(bytes(size))
    script = """
import grid, os
print(*grid.map(lambda name: os.stat(name).st_nlink > 1, ["small", "large"]))
"""
    runs(peer.job(script, "--file", "small", "--file", "large"), "False True\n")
