"""Runs three ordinary programs under plain Python, and with `--as-is` on a grid of two peers.

Both peers share this machine's cores, so the grid can at best be level. The programs need SciPy and
scikit-learn beside `grid`, and the package index.

Each program has a row for its first run, which resolves and installs, and one with the medians of
the later rounds. A row has the seconds of plain Python and of `grid submit`, their ratio, and then
the timeline of the submission, which comes from the job's trace:

    packing      until the peer has the job, as in a later round
    resolving    the further time of that in the first run, which asks the index
    installing   building the environment on the script's machine
    starting     starting the sandbox and the script's process
    imports      the script, until it first waits for the grid
    checks       comparing libraries' variables with a worker's, until the first task begins
    calls        the rest of the script
    download     the script's exit, and storing and fetching its files
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

PROGRAMS = {
    "short-maps": """
from scipy.optimize import differential_evolution, rosen
if __name__ == "__main__":
    found = differential_evolution(rosen, [(0, 2)] * 6, workers=2, updating="deferred", rng=1, maxiter=600, tol=1e-12, polish=False)
    print(found.nfev)
""",
    "search": """
from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV
from sklearn.svm import SVC
print(GridSearchCV(SVC(), {"C": [.1, 1, 10, 100], "gamma": [1e-4, 1e-3, 1e-2]}, n_jobs=2).fit(*load_digits(return_X_y=True)).best_params_)
""",
    "one-call": """
from concurrent.futures import ProcessPoolExecutor
import scipy.stats
def cdf(x): return float(scipy.stats.norm.cdf(x))
if __name__ == "__main__":
    with ProcessPoolExecutor(2) as pool: print(pool.submit(cdf, 0).result())
""",
}
PHASES = "packing", "installing", "starting", "imports", "checks", "calls", "download"
COLUMNS = "plain", "grid", "ratio", "packing", "resolving", *PHASES[1:]
RUN_S_MAX = 600
Row = dict[str, float]


def run(program: str, *words: str, home: Path, folder: Path | None = None) -> str:
    """Run a program that lies beside this Python, for the peer of `home`. Return its stdout."""
    variables = {"GRID_HOME": str(home), "XDG_CACHE_HOME": f"{home}.cache"}
    done = subprocess.run(
        [Path(sys.executable).with_name(program), *words],
        cwd=folder,
        env={**os.environ, **variables, "VIRTUAL_ENV": sys.prefix, "PYTHONDONTWRITEBYTECODE": ""},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=RUN_S_MAX,
        check=False,
    )
    if done.returncode:
        raise SystemExit(done.stderr)
    return done.stdout


def timeline(home: Path, typed_s: float, ended_s: float) -> Row:
    """Return the seconds of each of `PHASES` for the last job, whose command ran in this time."""
    page = home.with_name("report.html")
    page.unlink(missing_ok=True)
    run("grid", "report", "-o", str(page), home=home)
    view = json.loads(re.findall(r'(?s)id="report">(.*?)</script>', page.read_text())[0])["view"]
    submitted_s = view["job"]["submitted_s"]

    def spans(kind: str, lanes: list[dict]) -> list[list[float]]:
        """Return the start and the end of each such span on the clock, in order."""
        return sorted(
            [submitted_s + lane["offset_s"] + microseconds / 1e6 for microseconds in span[2:4]]
            for lane in lanes
            for span in lane["spans"]
            if span[0] == kind
        )

    leader = [lane for lane in view["lanes"] if lane["peer"] == view["job"]["leader"]]
    script = spans("script", leader)
    installed_s = spans("install", leader)[0][1]
    first_task_s = spans("tasks", view["lanes"])[0][0]
    moments = typed_s, submitted_s, installed_s, *script[0], first_task_s, script[-1][1], ended_s
    return {name: end - start for name, (start, end) in zip(PHASES, pairwise(moments), strict=True)}


def measure(home: Path, folder: Path) -> Row:
    """Run the folder's program both ways, and compare their outputs."""
    began_s = time.time()
    expected = run("python", "job.py", home=home, folder=folder)
    typed_s = time.time()
    output = run("grid", "submit", "--as-is", "job.py", home=home, folder=folder)
    ended_s = time.time()
    if output != expected:
        raise SystemExit(f"the grid printed {output!r}, and plain Python printed {expected!r}")
    plain_s, grid_s = typed_s - began_s, ended_s - typed_s
    totals = {"plain": plain_s, "grid": grid_s, "ratio": grid_s / plain_s, "resolving": 0.0}
    return totals | timeline(home, typed_s, ended_s)


def report(name: str, first: Row, rounds: list[Row]) -> None:
    later = {column: statistics.median(each[column] for each in rounds) for column in COLUMNS}
    first |= {"packing": later["packing"], "resolving": first["packing"] - later["packing"]}
    for label, row in (f"{name}, first", first), (name, later):
        print(f"{label:18}", *(f"{row[column]:10.2f}" for column in COLUMNS), flush=True)


def main(words: list[str]) -> None:
    """Start the peers, and print the table."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks ordinary", description=__doc__, formatter_class=form
    )
    parser.add_argument("--only", choices=PROGRAMS, nargs="+", default=list(PROGRAMS))
    parser.add_argument("--rounds", type=int, default=3, help="after the first run (default 3)")
    options = parser.parse_args(words)
    join = "join", "-d", "--slots", "2", "--listen", "127.0.0.1:0", "--no-discovery"
    with tempfile.TemporaryDirectory() as root:
        home, other_home = Path(root, "a"), Path(root, "b")
        try:
            run("grid", *join, home=home)
            invite = run("grid", "invite", "--same-owner", home=home).split()[-1]
            run("grid", *join, invite, home=other_home)
            print(" " * 18, *(f"{column:>10}" for column in COLUMNS), flush=True)
            for name in options.only:
                folder = Path(root, name)
                folder.mkdir()
                (folder / "job.py").write_text(PROGRAMS[name])
                first, *rounds = (measure(home, folder) for _ in range(1 + options.rounds))
                report(name, first, rounds)
        finally:
            for each in filter(Path.exists, (other_home, home)):
                run("grid", "leave", home=each)
