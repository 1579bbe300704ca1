"""Times everyday work through each interface, beside the tool that people would otherwise use.

A laptop without work and a workstation with two slots run on loopback. Each row is the time of a
whole command line, as the median of alternating rounds after one that warms the caches. The two
sides must print the same. Each row runs at a small size and at ten times that, so the table also
shows how the time grows, and the largest memory that a peer has had so far.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

GROWTH = 10
"""The large size of each row is this many times its small one."""
Lines = tuple[str, str]
"""The command lines of the other tool and of the grid."""


class Row(NamedTuple):
    """`prepare` fills a folder for a size, and returns the command lines to run there."""

    other_tool: str
    small_size: int
    prepare: Callable[[Path, int], Lines]


MAPS = {
    "pool": "import multiprocessing\nwith multiprocessing.Pool(2) as pool:\n"
    "    results = pool.map(work, items)\n    pool.close()\n    pool.join()",
    "map": "import grid\nresults = list(grid.map(work, items))",
    "connect": "import grid\ngrid.connect()\nresults = list(grid.map(work, items))",
    "executor": "import grid\nresults = list(grid.Executor().map(work, items))",
}
"""The ways to compute `results` from `work` and `items`."""
SQUARES = "def work(n): return n * n", "range(SIZE)"
RECORDS = (
    "def work(user): return {'id': user['id'], 'domain': user['mail'].partition('@')[2]}",
    "[{'id': n, 'mail': f'user{n}@host{n % 9}.org'} for n in range(SIZE)]",
)
PRINTS = "def work(n): print('-' * 50)", "range(SIZE)"
WRITES = (
    "import pathlib\ndef work(n): return pathlib.Path(f'made-{n}.out').write_text(f'{n}\\n' * 99)",
    "range(SIZE)",
)
READS = (
    "import glob, pathlib\ndef work(name): return len(pathlib.Path(name).read_text().split())",
    "sorted(glob.glob('texts/*/*.txt'))",
)
MILLISECOND = "def work(n): return sum(k * k for k in range(20_000)) + n", "range(SIZE)"
FRAMES = (
    "import numpy, pandas\ndef work(frame): return frame.assign(twice=frame.once * 2)",
    "[pandas.DataFrame({'once': numpy.arange(125_000) + n}) for n in range(SIZE)]",
)
ARRAYS = "import numpy\ndef work(n): return numpy.full(2_500_000, float(n))", "range(SIZE)"
SHORT_MAPS = """
def work(x): return x / 2 + sum(k * k for k in range(20_000)) % 7
if __name__ == '__main__':
    {}
    points = [1, 2, 3, 4]
    for _ in range({}): points = list(pool.map(work, points))
    print(points)
"""
SEARCH = """
from sklearn import datasets, ensemble, model_selection
X, y = datasets.make_classification(2000, 30, random_state=0)
trees = ensemble.RandomForestClassifier(40, random_state=0)
leaves = dict(min_samples_leaf=range(1, {} + 1))
print(model_selection.GridSearchCV(trees, leaves, n_jobs=2).fit(X, y).best_params_)
"""
WINDOWS = """
import grid
def parse(line):
    time, key, value = line.split()
    return float(time), key, int(value)
print(sum(each.value for each in grid.windows("events.log", parse, size=60, follow=False)))
"""
WINDOWS_BY_HAND = """
import collections
sums = collections.Counter()
for line in open("events.log"):
    time, key, value = line.split()
    sums[float(time) // 60, key] += int(value)
print(sum(sums.values()))
"""
QUERY = "SELECT city, sum(guests) AS guests FROM '{}' GROUP BY city ORDER BY city"


def write_texts(folder: Path, size: int) -> None:
    """Write small text files into a tree of folders."""
    draw = random.Random(size)
    for number in range(size):
        path = folder / "texts" / f"{number // 100}" / f"{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(" ".join(str(draw.random()) for _ in range(draw.randint(5, 150))))


def write_bookings(path: Path, size: int) -> None:
    """Write a table as CSV or as JSON Lines, by the path's suffix."""
    draw = random.Random(size)
    with path.open("w") as file:
        if path.suffix == ".csv":
            print("booking,night,city,guests,code", file=file)
        for number in range(size):
            booking = {
                "booking": number,
                "night": f"2024-03-{draw.randint(1, 31):02}",
                "city": f"city{draw.randrange(25):02}",
                "guests": draw.randint(1, 6),
                "code": f"R{draw.getrandbits(80):x}",
            }
            is_csv = path.suffix == ".csv"
            print(*booking.values() if is_csv else [json.dumps(booking)], sep=",", file=file)


def mapped(work: tuple[str, str], way: str, start: str, folder: Path, size: int) -> Lines:
    """Prepare a map, which the grid runs in one of `MAPS` with the command `start`."""
    definition, items = work
    if work is READS:
        write_texts(folder, size)
    for name, lines in ("other", MAPS["pool"]), ("ours", MAPS[way]):
        main = [f"items = {items.replace('SIZE', str(size))}", *lines.splitlines()]
        main.append("print(len(results), results[-1])")
        body = "".join(f"    {line}\n" for line in main)
        (folder / f"{name}.py").write_text(f"{definition}\nif __name__ == '__main__':\n{body}")
    # A pool's workers may tear each other's lines apart, so only the bytes are counted.
    around = "find . -name '*.out' -delete; {} | wc -c; find . -name '*.out' | wc -l"
    return around.format("python other.py"), around.format(f"{start} ours.py")


def short_maps(folder: Path, size: int) -> Lines:
    """Prepare an optimiser's loop, in which each map needs the results of the previous one."""
    pool = "import multiprocessing; pool = multiprocessing.Pool(2)"
    (folder / "other.py").write_text(SHORT_MAPS.format(pool, size))
    (folder / "ours.py").write_text(SHORT_MAPS.format("import grid as pool", size))
    return "python other.py", "grid submit ours.py"


def search(folder: Path, size: int) -> Lines:
    """Prepare an unedited search of scikit-learn."""
    (folder / "ours.py").write_text(SEARCH.format(size))
    return "python ours.py", "grid submit --as-is ours.py"


def printing_script(folder: Path, size: int) -> Lines:
    """Prepare a script that only prints."""
    (folder / "ours.py").write_text(f"for n in range({size}): print('epoch', n, n ** 0.5)\n")
    return "python ours.py | md5sum", "grid submit ours.py | md5sum"


def commands(option: str, folder: Path, size: int) -> Lines:
    """Prepare one small command for each file, which `--each` or `--each-row` lists."""
    write_texts(folder, size)
    other = "ls texts/*/*.txt | xargs -P2 -n1 wc -w | sort"
    if option == "--each":
        return other, "grid submit --each 'texts/*/*.txt' -- wc -w {} | sort"
    names = sorted(str(path.relative_to(folder)) for path in folder.glob("texts/*/*"))
    (folder / "sheet.csv").write_text("\n".join(["path", *names]))
    return other, "grid submit --each-row sheet.csv -- wc -w {path} | sort"


def one_command(start: str, folder: Path, size: int) -> Lines:
    """Prepare a single command in a project with some files."""
    write_texts(folder, size)
    return "md5sum texts/0/0.txt", f"{start} -- md5sum texts/0/0.txt"


def pipeline(folder: Path, size: int) -> Lines:
    """Prepare two commands, of which the second reads the first one's file."""
    first, second = f"sh -c 'seq {size} > numbers'", "wc -l numbers"
    ours = f"grid submit --after $(grid submit -d -- {first}) -- {second}"
    return f"{first}; {second}; rm numbers", f"{ours}; rm -f numbers"


def round_trip(folder: Path, size: int) -> Lines:
    """Prepare a tree of small files that is stored and fetched again."""
    write_texts(folder, size)
    check = "diff -r texts again; rm -rf stored again"
    ours = "grid put texts grid://$$/texts >&2; grid get grid://$$/texts again >&2"
    return f"rsync -a texts/ stored; rsync -a stored/ again; {check}", f"{ours}; {check}"


def duckdb(folder: Path, statement: str) -> str:
    """Return a command line that prints the rows of a statement in DuckDB."""
    (folder / "other.py").write_text(
        f"import duckdb\nfor row in duckdb.execute({statement!r}).fetchall(): print(*row, sep=',')"
    )
    return "python other.py"


def query(name: str, folder: Path, size: int) -> Lines:
    """Prepare an aggregation of one file."""
    write_bookings(folder / name, size)
    text = QUERY.format(name)
    return duckdb(folder, text), f'grid sql "{text}" | tail -n +2'


def append(folder: Path, size: int) -> Lines:
    """Prepare an append to a partitioned table."""
    write_bookings(folder / "new.csv", size)
    other = duckdb(folder, "COPY 'new.csv' TO 'a' (FORMAT parquet, PARTITION_BY night, APPEND)")
    ours = "grid sql \"FROM 'new.csv'\" -o b/ --partition-by night --append"
    return f"{other} >&2; ls a", f"{ours} >&2; ls b | grep ="


def windows(folder: Path, size: int) -> Lines:
    """Prepare sums over the windows of a finished log."""
    lines = (f"{number / 100} page{number % 7} {number % 1000}\n" for number in range(size))
    (folder / "events.log").write_text("".join(lines))
    (folder / "other.py").write_text(WINDOWS_BY_HAND)
    (folder / "ours.py").write_text(WINDOWS)
    return "python other.py", "grid submit ours.py"


ROWS = {
    "python job.py: a few calls": Row("Pool", 10, partial(mapped, SQUARES, "map", "python")),
    "python job.py: records": Row("Pool", 40_000, partial(mapped, RECORDS, "map", "python")),
    "submit: records": Row("Pool", 40_000, partial(mapped, RECORDS, "map", "grid submit")),
    "submit: an executor": Row("Pool", 40_000, partial(mapped, RECORDS, "executor", "grid submit")),
    "connect: records": Row("Pool", 40_000, partial(mapped, RECORDS, "connect", "python")),
    "shell: records": Row("Pool", 40_000, partial(mapped, RECORDS, "map", "grid shell -- python")),
    "submit: integers": Row("Pool", 200_000, partial(mapped, SQUARES, "map", "grid submit")),
    "submit: tasks of 1 ms": Row("Pool", 1_000, partial(mapped, MILLISECOND, "map", "grid submit")),
    "submit: short maps": Row("Pool", 100, short_maps),
    "submit: frames of 1 MB": Row("Pool", 20, partial(mapped, FRAMES, "map", "grid submit")),
    "submit: results of 20 MB": Row("Pool", 4, partial(mapped, ARRAYS, "map", "grid submit")),
    "submit --as-is: a search": Row("joblib", 1, search),
    "submit: tasks that print": Row("Pool", 10_000, partial(mapped, PRINTS, "map", "grid submit")),
    "submit: tasks that write": Row("Pool", 500, partial(mapped, WRITES, "map", "grid submit")),
    "submit: tasks that read": Row("Pool", 500, partial(mapped, READS, "map", "grid submit")),
    "submit: a script that prints": Row("Python", 100_000, printing_script),
    "submit: windows of a log": Row("Python", 100_000, windows),
    "submit: one command": Row("sh", 10, partial(one_command, "grid submit")),
    "shell: one command": Row("sh", 10, partial(one_command, "grid shell")),
    "submit --each: commands": Row("xargs", 200, partial(commands, "--each")),
    "submit --each-row: commands": Row("xargs", 200, partial(commands, "--each-row")),
    "submit --after: two steps": Row("sh", 100_000, pipeline),
    "put and get: small files": Row("rsync", 1_000, round_trip),
    "sql: a small CSV file": Row("DuckDB", 100, partial(query, "bookings.csv")),
    "sql: a large CSV file": Row("DuckDB", 300_000, partial(query, "bookings.csv")),
    "sql: JSON Lines": Row("DuckDB", 100_000, partial(query, "bookings.jsonl")),
    "sql: an append": Row("DuckDB", 30_000, append),
}


def run(line: str, folder: Path, home: Path) -> tuple[float, str]:
    """Return the seconds that a command line takes, and its stdout. Exits if it fails."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"GRID_HOME": str(home), "XDG_CACHE_HOME": f"{home}-cache", "PATH": path}
    # An activated environment would send all of this one's packages with each shell.
    env["VIRTUAL_ENV"] = ""
    for name in "PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE":
        env.pop(name, None)
    began_s = time.perf_counter()
    done = subprocess.run(
        ["bash", "-e", "-o", "pipefail", "-c", line],
        cwd=folder,
        env=env,
        input="",
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise SystemExit(f"{line} has failed: {done.stderr}")
    return time.perf_counter() - began_s, done.stdout


def measure(row: Row, size: int, rounds: int, root: Path) -> tuple[float, float]:
    """Return the seconds of the other tool and of the grid. Exits if their outputs differ."""
    with tempfile.TemporaryDirectory(dir=root) as name:
        lines = row.prepare(Path(name), size)
        runs = [
            [run(line, Path(name), root / "laptop") for line in lines] for _ in range(rounds + 1)
        ]
    if len({out for pair in runs for _, out in pair}) > 1:
        raise SystemExit(f"the outputs of {lines} differ")
    other_s, ours_s = (statistics.median(pair[side][0] for pair in runs[1:]) for side in (0, 1))
    return other_s, ours_s


def peers_mb(root: Path) -> float:
    """Return the memory of the larger peer. Python seldom returns any, so that is near its peak."""
    sizes = [0]
    for process in psutil.process_iter(["cmdline", "environ", "memory_info"]):
        home = (process.info["environ"] or {}).get("GRID_HOME", "")
        if home.startswith(str(root)) and "join" in process.info["cmdline"]:
            sizes.append(process.info["memory_info"].rss)
    return max(sizes) / 1e6


def main(words: list[str]) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks everyday", description=__doc__)
    parser.add_argument("only", nargs="*", help="Run the rows whose names contain such a text.")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="Multiply all sizes.")
    arguments = parser.parse_args(words)
    chosen = [name for name in ROWS if any(text in name for text in arguments.only or [""])]
    join = "grid join -d --listen 127.0.0.1:0 --no-discovery"
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        try:
            run(f"{join} --no-work --name laptop", root, root / "laptop")
            _, invite = run("grid invite --same-owner --json", root, root / "laptop")
            run(f"{join} --slots 2 --name desk {json.loads(invite)['invite']}", root, root / "desk")
            print(
                "| Work | Beside | Size | Other, s | Grid, s | Ten times: other | Grid | Peer, MB |"
            )
            for title in chosen:
                row = ROWS[title]
                size = max(1, round(row.small_size * arguments.scale))
                small = measure(row, size, arguments.rounds, root)
                large = measure(row, size * GROWTH, arguments.rounds, root)
                times = " | ".join(f"{seconds:.2f}" for seconds in (*small, *large))
                print(f"| {title} | {row.other_tool} | {size:,} | {times} | {peers_mb(root):.0f} |")
        finally:
            for machine in "desk", "laptop":
                run("grid leave || true", root, root / machine)
