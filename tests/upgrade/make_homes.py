"""Make the homes in `homes/` with the real releases.

    python -m tests.upgrade.make_homes            # all homes
    python -m tests.upgrade.make_homes 0.9.0      # only the home of this release

The releases are built from git history, or taken from where they are installed (see
`releases.python_of`). They run with a few changes, so that a home does not depend on the machine,
the date or the Python version:

- The host is called "old".
- Certificates last a century instead of a year.
- A release that removes ended jobs after some time keeps them for 30 years.
- A release with volumes writes one after `SEAL_EVENTS` events, which keeps its home small.
- The running job is submitted once for each of PYTHONS, and the peer treats each of these versions
  as its own. Until the peer stops, the job only calls a built-in function, so its log holds no
  bytecode. PYTHONS has the versions that all these releases supported, and 0.12.0 adds 3.15.
  The step that waits for the running job, each queued script and each resumable job are also
  submitted once for each version.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import itertools
import json
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from grid.ipc.answers.following import DETACHED
from grid.protocol import codec
from grid.replication.state.history import Volume
from grid.scheduler.history import fragments
from tests import PATIENCE_S
from tests.program import until
from tests.upgrade import transferred
from tests.upgrade.jobs.training import Training
from tests.upgrade.old_homes import (
    ARCHIVES,
    HOLD,
    LARGE_FILES,
    LOCALE,
    QUEUED_SCRIPTS,
    SET_ASIDE,
    STORED_FILES,
)
from tests.upgrade.releases import (
    COMMITS,
    EARLY_0_1_0,
    V0_1_0,
    V0_9_0,
    V0_10_0,
    V0_12_0,
    V0_13_0,
    V0_15_0,
    is_at_least,
    python_of,
)

PYTHONS = ("3.11", "3.12", "3.13", "3.14")
SHARED = HOLD.parent
"""The folder that jobs can read even in the sandbox."""
WORK = SHARED.parent
"""A fixed folder, so that the paths stored in the homes reveal nothing about this machine."""
LEFT_OUT = {"machine.json", "port", "lock", "peer.log", "workspaces", "envs"}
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
while os.path.exists("{HOLD}"):
    time.sleep(0.2)
print("after:", sum(grid.map(lambda number: number * number, range(100))))
""",
}

SEAL_EVENTS, CALLS = 20, 30
INPUTS = {f"inputs/{number}": bytes([number]) * (33 << 20) for number in (1, 2)}
"""These files exceed 64 MiB together, so they are fetched on demand."""
READ = INPUTS | {"running.bin": LARGE_FILES["running.bin"]}
"""The files that the running job checks when it goes on."""
DIGESTS = [hashlib.sha256(content).hexdigest() for content in READ.values()]
# `SHARED` exists only while the homes are made. The tasks that look at it therefore fail, or give
# another result, if a later release runs them again.
SCRIPTS_OF_0_9_0 = SCRIPTS | {
    "finished.py": f"""\
import shutil, grid
grid.submit(shutil.copyfile, "{SHARED}/finished.bin", "finished.bin").result()
{SCRIPTS["finished.py"]}""",
    "running.py": f"""\
import hashlib, os, pathlib, shutil, grid
if not grid.resume(False):
    grid.submit(shutil.copyfile, "{SHARED}/running.bin", "running.bin").result()
    grid.checkpoint(True)
for _ in range({CALLS}):
    assert all(grid.map(os.path.exists, ["{HOLD}"])), "a task in a volume ran again"
{SCRIPTS["running.py"]}
def digest(name):
    return hashlib.sha256(pathlib.Path(name).read_bytes()).hexdigest()
assert list(grid.map(digest, {list(READ)})) == {DIGESTS}
""",
}
SCRIPTS_OF_0_10_0 = SCRIPTS | {
    "running.py": f"""\
{SCRIPTS["running.py"]}grid.output("late.txt").write_text("late\\n")
""",
    "waiting.py": """\
import pathlib
for path in sorted(pathlib.Path("output").iterdir()):
    print(path.name, path.read_text().split())
""",
}
SCRIPTS_OF_0_12_0 = SCRIPTS | {
    # A script holds its slot for as long as it makes no call.
    "blocking.py": "import signal\nsignal.pause()\n",
    "settings.py": "FACTOR = 10\n",
    "queued.py": """\
import os, sys, grid, settings
print(os.environ["WORD"], grid.submit(lambda: int(sys.argv[1]) * settings.FACTOR).result())
""",
}

PROGRAM = f"""
import functools, importlib, os, socket, sys, types
import dht.core.membership
from cli.main import main

def module(early, later):
    return importlib.import_module(early if os.environ["RELEASE"] == "{EARLY_0_1_0}" else later)

class AnyVersion(str):
    __eq__, __ne__, __hash__ = lambda *_: True, lambda *_: False, str.__hash__

socket.gethostname = lambda: "old"
if sys.argv[1] == "join":
    dht.core.membership.CERTIFICATE_LIFETIME_S = 100 * 365 * 86_400
    environment = module("grid.worker.environment", "grid.worker.processes.environment")
    version = AnyVersion(environment.python_minor())
    environment.python_minor = lambda: version
    if os.environ["RELEASE"] == "{V0_9_0}":
        importlib.import_module("grid.scheduler.history.sealer").SEAL_EVENTS = {SEAL_EVENTS}
elif "AS_PYTHON" in os.environ and os.environ["RELEASE"] not in {(EARLY_0_1_0, V0_1_0)}:
    from grid.packing.packages.resolver import Resolver
    Resolver.python = os.environ["AS_PYTHON"]
    Resolver.__init__ = functools.partialmethod(Resolver.__init__, python=Resolver.python)
elif "AS_PYTHON" in os.environ:
    major, minor = os.environ["AS_PYTHON"].split(".")
    claimed = types.SimpleNamespace(major=major, minor=minor)
    module("grid.pack", "grid.packing.pack").sys = types.SimpleNamespace(**vars(sys) | {{"version_info": claimed}})
sys.exit(main())
"""


class Release:
    """The program `grid` of one release, working on one home."""

    def __init__(self, version: str, python: Path, home: Path) -> None:
        self.version, self.home = version, home
        self.folder = WORK / "project"
        self._program = [str(python), "-P", "-c", PROGRAM]
        self._environment = {
            "PATH": os.defpath,
            "HOME": str(WORK),
            "USER": "user",
            **LOCALE,
        }
        # `grid view` installs the engine that checks its query.
        self._environment |= {
            name: value for name, value in os.environ.items() if name.startswith(("SSL_", "UV_"))
        }
        self._environment |= {"RELEASE": version, "GRID_HOME": str(home), "GRID_SANDBOX": "off"}
        if version == V0_9_0:
            # Only in the sandbox does a task's large file stay out of its result.
            self._environment |= {"GRID_SANDBOX": "", "GRID_SHARE": str(SHARED)}

    def __call__(self, *words: str, status: int = 0, **more: str) -> str:
        if words[0] == "submit" and is_at_least(self.version, V0_15_0):
            # A job would otherwise remember that this file existed, and wait for good.
            words = "submit", "--without", str(HOLD), *words[1:]
        done = subprocess.run(
            [*self._program, *words],
            cwd=self.folder,
            env=self._environment | more,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
        assert done.returncode == status, f"{self.version}: grid {' '.join(words)}: {done.stderr}"
        if python := more.get("AS_PYTHON"):
            # The claim rests on a release's internals, and would otherwise fail in silence.
            spec = self.home / "jobs" / (self.home / "last").read_text().strip() / "spec"
            assert codec.encode(python) in spec.read_bytes(), f"{spec} doesn't name {python}"
        return done.stdout.strip()

    def begin(self, *words: str) -> subprocess.Popen[bytes]:
        """Start a command whose stdout is a pipe."""
        return subprocess.Popen(
            [*self._program, *words],
            cwd=self.folder,
            env=self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    @contextlib.contextmanager
    def serving(self, slots: int = 1) -> Iterator[dict[str, Any]]:
        """Run the peer and yield its "ready" line. It is stopped with SIGTERM, as for an
        upgrade.
        """
        words = [
            "join",
            "--json",
            "--listen",
            "127.0.0.1:0",
            "--slots",
            str(slots),
            "--name",
            "old",
        ]
        words += ["--keep", "10950d"] if self.version not in (EARLY_0_1_0, V0_1_0) else []
        with subprocess.Popen(
            [*self._program, *words], cwd=WORK, env=self._environment, stdout=subprocess.PIPE
        ) as peer:
            try:
                yield next(json.loads(line) for line in peer.stdout if b'"ready"' in line)
            finally:
                peer.terminate()


def write_large_inputs() -> tuple[str, ...]:
    """Write the files that `SCRIPTS_OF_0_9_0` read, and return the options that send them."""
    (WORK / "project" / "inputs").mkdir()
    for name, content in INPUTS.items():
        (WORK / "project" / name).write_bytes(content)
    for name, content in LARGE_FILES.items():
        (SHARED / name).write_bytes(content)
    return "--file", "inputs"


def sealed_tasks(home: Path) -> int:
    """Return the number of tasks in the volumes in a machine's home."""
    count, everything = 0, Volume(b"", 0, ((0, 1 << 32),))
    for path in home.glob("blobs/??/*"):
        with contextlib.suppress(ValueError, FileNotFoundError):
            found = fragments.newest_first(everything, path.read_bytes())
            count += sum(fragment.hi - fragment.lo for fragment in found)
    return count


def has_volume(grid: Release, job: str) -> bool:
    """Return whether the job has begun to use volumes, and the home holds one."""
    needs = json.loads(grid("show", "--json", job))["needs"]
    return "history" in needs and sealed_tasks(grid.home) > 0


def fill_queue(grid: Release, pythons: Sequence[str]) -> dict[str, list[str]]:
    """Queue scripts until the last ones are dormant, and return their ids for each Python."""
    queued: dict[str, list[str]] = {python: [] for python in pythons}
    for number in range(QUEUED_SCRIPTS):
        for python in pythons:
            words = "submit", "-d", "--env", "WORD=queued", "queued.py", str(number)
            queued[python].append(grid(*words, AS_PYTHON=python))
    for first, *_, last in queued.values():
        until((grid.home / "jobs" / last / "dormant").exists, "the last script is dormant")
        assert json.loads(grid("show", "--json", first))["phase"] == "queued"
    return queued


def interrupt_trainings(grid: Release, pythons: Sequence[str]) -> dict[str, dict[str, str]]:
    """Leave the resumable jobs `stopped` and `torn`, and return their ids for each Python."""
    ids: dict[str, dict[str, str]] = {"stopped": {}, "torn": {}}
    for kind, python in itertools.product(ids, pythons):
        training = Training(SHARED / f"{kind}-{python}")
        job = grid("submit", "-d", *training.words(WORK / "project"), AS_PYTHON=python)
        ids[kind][python] = job
        training.reaches("found step 0")
        training.save(1, [grid.home], job)
        if kind == "stopped":
            training.order("at-stop", "save")
            grid("cancel", job)
            grid("wait", job, status=DETACHED)
        else:
            training.order("crash")
            grid("wait", job, status=1)
    return ids


def transfer_files(grid: Release) -> dict[str, str]:
    """Run the jobs of `transferred.py`, and return their ids."""
    ids = {}
    transferred.HOLD.touch()
    with transferred.project(transferred.SUBMITTED):
        grid.folder = transferred.PROJECT
        for name, text in ("fetched", transferred.FETCHED), ("unfetched", transferred.UNFETCHED):
            ids[name] = grid("submit", "-d", "--file", "*.*", "--", "sh", "-c", text)
            grid("wait", ids[name])
        with grid.begin("shell", "--file", "*.*", "--", "sh", "-c", transferred.SHELL) as attached:
            assert attached.stdout.readline() == b"opened\n"
            attached.kill()
        shell = ids["shell"] = (grid.home / "last").read_text().strip()
        transferred.write(transferred.UPLOADED)
        grid("shell", shell, "--file", *transferred.UPLOADED, "--", "true")
        transferred.HOLD.unlink()
        grid("wait", shell)
        grid("result", ids["fetched"], "--output", ".")
        assert transferred.read() == transferred.LEFT, transferred.read()
    grid.folder = WORK / "project"
    return ids


def fill(grid: Release) -> dict[str, Any]:
    """Found a grid and run the jobs. Return the ids that `old_homes.OldHome` holds."""
    has_large_files = grid.version == V0_9_0
    scripts = {V0_9_0: SCRIPTS_OF_0_9_0, V0_10_0: SCRIPTS_OF_0_10_0, V0_12_0: SCRIPTS_OF_0_12_0}
    pythons = (*PYTHONS, "3.15") if is_at_least(grid.version, V0_12_0) else PYTHONS
    for name, text in scripts.get(grid.version, SCRIPTS).items():
        (WORK / "project" / name).write_text(text)
    inputs = write_large_inputs() if has_large_files else ()
    with grid.serving() as ready:
        ids = {"peer": ready["peer"], "grid": ready["grid"], "running": {}}

        def submit(*words: str, **more: str) -> str:
            grid("submit", "-d", *words, **more)
            return (grid.home / "last").read_text().strip()

        for name, status in (("finished", 0), ("failed", 1)):
            ids[name] = submit(f"{name}.py")
            grid("wait", ids[name], status=status)
        if grid.version != EARLY_0_1_0:
            for url, content in STORED_FILES.items():
                (WORK / "upload").write_bytes(content)
                grid("put", str(WORK / "upload"), url)
        if is_at_least(grid.version, V0_13_0):
            ids |= interrupt_trainings(grid, pythons)
        if is_at_least(grid.version, V0_15_0):
            ids |= transfer_files(grid)
        for python in pythons:
            job = ids["running"][python] = submit(*inputs, "running.py", AS_PYTHON=python)
            until(lambda job=job: "before" in grid("logs", job), "the running job's first line")
            if has_large_files:
                until(lambda job=job: has_volume(grid, job), "the job's history moves to disk")
            if grid.version == V0_10_0:
                after = "--after", ids["finished"], "--after", job
                step = submit(*after, "waiting.py", AS_PYTHON=python)
                ids.setdefault("waiting", {})[python] = step
        if grid.version == V0_12_0:
            ids["blocking"] = submit("blocking.py")
            ids["queued"] = fill_queue(grid, pythons)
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


def set_aside(python: Path) -> None:
    """Open the home of the early 0.1.0 with 0.1.0, which `python` has installed."""
    # Release 0.1.0 moves an unreadable job aside only after failing to read it at two starts.
    upgraded = Release(V0_1_0, python, WORK / EARLY_0_1_0)
    for _ in range(2):
        with upgraded.serving():
            upgraded("jobs")
    pack(upgraded.home, SET_ASIDE)


@contextlib.contextmanager
def work_folder() -> Iterator[None]:
    """Create `WORK` and its folders, and remove them afterwards."""
    WORK.mkdir()
    try:
        SHARED.mkdir()
        HOLD.touch()
        (WORK / "project").mkdir()
        yield
    finally:
        shutil.rmtree(WORK)


def main(versions: Sequence[str]) -> None:
    """Make the homes of these releases, and keep the others."""
    ids = json.loads((ARCHIVES / "ids.json").read_text())
    python = functools.cache(lambda version: python_of(version, WORK / "releases"))
    with work_folder():
        for version in versions:
            ids[version] = fill(Release(version, python(version), WORK / version))
            pack(WORK / version, version)
        if EARLY_0_1_0 in versions:
            set_aside(python(V0_1_0))
            ids[SET_ASIDE] = ids[EARLY_0_1_0]
            assert (WORK / EARLY_0_1_0 / "aside" / ids[EARLY_0_1_0]["finished"]).is_dir()
        (ARCHIVES / "ids.json").write_text(json.dumps(ids, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:] or [*COMMITS])
