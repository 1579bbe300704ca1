"""Make the homes in `homes/` with the real releases: `python -m tests.upgrade.make_homes`.

The releases are built from git history, or taken from where they are installed (see
`releases.python_of`). They run with a few changes, so that a home does not depend on the machine,
the date or the Python version:

- The host is called "old".
- Certificates last a century instead of a year.
- The running job is submitted once for each of PYTHONS, and the peer treats each of these versions
  as its own. Until the peer stops, the job only calls a built-in function, so its log holds no
  bytecode. When the project supports another Python, add it to PYTHONS and run this again.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests import PATIENCE_S
from tests.program import until
from tests.upgrade.old_homes import ARCHIVES, SET_ASIDE, STORED_FILES
from tests.upgrade.releases import FIRST, SECOND, python_of

PYTHONS = ("3.11", "3.12", "3.13", "3.14")
WORK = Path("/tmp/peergrid-old-homes")
"""A fixed folder, so that the paths stored in the homes reveal nothing about this machine."""
LEFT_OUT = {"machine.json", "port", "lock", "peer.log", "workspaces"}
"""Names in a home that belong to one machine or one run."""

SCRIPTS = {
    "finished.py": """\
import math, grid
table = list(grid.map(math.factorial, range(5)))
grid.output("table.txt").write_text("".join(f"{each}\\n" for each in table))
print(table)
""",
    "failed.py": """\
print("about to fail", flush=True)
raise ValueError("the failed job's error")
""",
    "running.py": f"""\
import math, os, time, grid
print("before:", sum(grid.map(math.factorial, range(10))), flush=True)
while os.path.exists("{WORK}/hold"):
    time.sleep(0.2)
print("after:", sum(grid.map(lambda number: number * number, range(100))))
""",
}

PROGRAM = f"""
import importlib, os, socket, sys, types
import dht.core.membership
from cli.main import main

def module(first, second):
    return importlib.import_module(first if os.environ["RELEASE"] == "{FIRST}" else second)

class AnyVersion(str):
    __eq__, __ne__, __hash__ = lambda *_: True, lambda *_: False, str.__hash__

socket.gethostname = lambda: "old"
if sys.argv[1] == "join":
    dht.core.membership.CERTIFICATE_LIFETIME_S = 100 * 365 * 86_400
    environment = module("grid.worker.environment", "grid.worker.processes.environment")
    version = AnyVersion(environment.python_minor())
    environment.python_minor = lambda: version
elif "AS_PYTHON" in os.environ:
    major, minor = os.environ["AS_PYTHON"].split(".")
    claimed = types.SimpleNamespace(major=major, minor=minor)
    module("grid.pack", "grid.packing.pack").sys = types.SimpleNamespace(**vars(sys) | {{"version_info": claimed}})
sys.exit(main())
"""


class Release:
    """The program `grid` of one release, working on one home."""

    def __init__(self, commit: str, python: Path, home: Path) -> None:
        self.commit, self.home = commit, home
        self._program = [str(python), "-P", "-c", PROGRAM]
        self._environment = {
            "PATH": os.defpath,
            "HOME": str(WORK),
            "USER": "user",
            "LANG": "C.UTF-8",
            "TZ": "UTC",
        }
        self._environment |= {"RELEASE": commit, "GRID_HOME": str(home), "GRID_SANDBOX": "off"}

    def __call__(self, *words: str, status: int = 0, **more: str) -> str:
        done = subprocess.run(
            [*self._program, *words],
            cwd=WORK / "project",
            env=self._environment | more,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
        assert done.returncode == status, f"{self.commit}: grid {' '.join(words)}: {done.stderr}"
        return done.stdout.strip()

    @contextlib.contextmanager
    def serving(self) -> Iterator[dict[str, Any]]:
        """Run the peer and yield its "ready" line. It is stopped with SIGTERM, as for an
        upgrade.
        """
        words = ["join", "--json", "--listen", "127.0.0.1:0", "--slots", "1", "--name", "old"]
        with subprocess.Popen(
            [*self._program, *words], cwd=WORK, env=self._environment, stdout=subprocess.PIPE
        ) as peer:
            try:
                yield next(json.loads(line) for line in peer.stdout if b'"ready"' in line)
            finally:
                peer.terminate()


def fill(grid: Release) -> dict[str, Any]:
    """Found a grid and run the jobs. Return the ids that `old_homes.OldHome` holds."""
    with grid.serving() as ready:
        ids = {"peer": ready["peer"], "grid": ready["grid"], "running": {}}

        def submit(script: str, **more: str) -> str:
            grid("submit", "-d", script, **more)
            return (grid.home / "last").read_text().strip()

        for name, status in (("finished", 0), ("failed", 1)):
            ids[name] = submit(f"{name}.py")
            grid("wait", ids[name], status=status)
        if grid.commit != FIRST:
            for url, content in STORED_FILES.items():
                (WORK / "upload").write_bytes(content)
                grid("put", str(WORK / "upload"), url)
        for python in PYTHONS:
            job = ids["running"][python] = submit("running.py", AS_PYTHON=python)
            until(lambda job=job: "before" in grid("logs", job), "the running job's first line")
    return ids


def pack(home: Path, name: str) -> None:
    """Write a home's folders and regular files to its archive, without owners and times."""
    with tarfile.open(ARCHIVES / f"{name}.tar.xz", "w:xz") as archive:
        for path in sorted(home.rglob("*")):
            relative = path.relative_to(home)
            if relative.parts[0] in LEFT_OUT or not (path.is_dir() or path.is_file()):
                continue
            member, content = (
                tarfile.TarInfo(str(relative)),
                b"" if path.is_dir() else path.read_bytes(),
            )
            member.type = tarfile.DIRTYPE if path.is_dir() else tarfile.REGTYPE
            member.mode, member.size = path.stat().st_mode & 0o777, len(content)
            archive.addfile(member, io.BytesIO(content))


def main() -> None:
    WORK.mkdir()
    try:
        (WORK / "hold").touch()
        (WORK / "project").mkdir()
        for name, text in SCRIPTS.items():
            (WORK / "project" / name).write_text(text)
        pythons = {commit: python_of(commit, WORK / "releases") for commit in (FIRST, SECOND)}
        ids = {}
        for commit, python in pythons.items():
            ids[commit] = fill(Release(commit, python, WORK / commit))
            pack(WORK / commit, commit)
        # The second release moves an unreadable job aside only after failing to read it at two
        # starts.
        upgraded, ids[SET_ASIDE] = Release(SECOND, pythons[SECOND], WORK / FIRST), ids[FIRST]
        for _ in range(2):
            with upgraded.serving():
                upgraded("jobs")
        assert (upgraded.home / "aside" / ids[FIRST]["finished"]).is_dir()
        pack(upgraded.home, SET_ASIDE)
        (ARCHIVES / "ids.json").write_text(json.dumps(ids, indent=1) + "\n")
    finally:
        shutil.rmtree(WORK)


if __name__ == "__main__":
    main()
