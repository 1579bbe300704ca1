"""Runs the scripts of a test module as cases within one job, because a job takes a second to start.

    @case("import grid\\nprint(*grid.map(abs, [-1]))")
    def test_absolute_value(done: Done) -> None:
        runs(done, "1\\n")

This makes one test for `python job.py` and one for `grid submit job.py`. The first test of each way
starts a job that runs the module's selected cases in order, and each test gets its own case's
output. These rules keep the cases apart:

- A case is a file named after its test, and runs as a new `__main__`. Tracebacks therefore show its
  own lines. Its calls have all ended before the next case begins.
- A case that raises, exits, crashes or hangs ends the job. It alone gets the exit status or the
  timeout, and the remaining cases run in a new job.
- So does a case that leaves a file, a thread, an exit handler, a set-up or a changed setting
  behind. Put such a case last in its module, where the end of the job costs nothing.

Libraries stay imported, and workers and the numbering of stages carry on. A script therefore needs
a job of its own if it tests the start or the end of a process, patches the grid, kills workers, or
has a header or modules of its own. The same holds if the test reads the stderr of tasks, which may
arrive during a later case.
"""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import PROGRAM, Command, Done, Peer
from tests.program import shell

RUNNER = """
import atexit, os, sys, threading, types
import grid
from grid.api.session.current import current
from grid.api.session.setups import SETUPS
from grid.api.settings.process import PROCESS

# The grid searches the frames of `__main__` for the script's variables, and must skip this file's.
runner, __name__ = sys.modules["__main__"], "runner"
folder = os.path.dirname(os.path.abspath(__file__))

def state():
    threads = {each for each in threading.enumerate() if not each.name.startswith("grid-")}
    return PROCESS.snapshot(), SETUPS.keys(), sorted(os.listdir(folder)), threads, atexit._ncallbacks()

grid.submit(int).result()  # No case may pass its settings on to the workers by starting the grid.
for name in sys.argv[1:]:
    for stream in sys.stdout, sys.stderr:
        print(f"<case {name}>", file=stream, flush=True)
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    main.__file__ = os.path.join(folder, name)
    sys.argv[:] = [main.__file__]
    with open(main.__file__) as file:
        code = compile(file.read(), main.__file__, "exec")
    before = state()
    exec(code, vars(main))
    current().finish()
    if state() != before:
        break
"""
BEGINNING = re.compile(r"<case (\S+)>\n")
"""The line that `RUNNER` writes to stdout and stderr before each case."""
HANGS = -1000
"""The status of a case that was ended because it did not finish. No process exits with it."""


@dataclass(frozen=True)
class Case:
    """A script, and the way in which it runs."""

    file: str
    script: str
    way: str
    slots: int


def case(
    script: str, ways: Sequence[str] = ("python", "submit"), python_slots: int = 1
) -> Callable[[Any], Any]:
    """Return a decorator that makes the outcome of `script` a test's argument `done`.

    A submitted case runs on the shared grid `three`.
    """

    def decorate(test: Any) -> Any:
        file, text = f"{test.__name__}.py", textwrap.dedent(script)
        cases = [Case(file, text, way, python_slots if way == "python" else 1) for way in ways]
        return pytest.mark.parametrize("done", cases, ids=ways, indirect=True)(test)

    return decorate


_OUTCOMES = pytest.StashKey[dict[Case, Done]]()


@pytest.fixture(name="done")
def outcome(request: pytest.FixtureRequest, tmp_path: Path) -> Done:
    """The exit status and output of the test's case, which may have run in an earlier test."""
    own: Case = request.param
    outcomes = request.node.parent.stash.setdefault(_OUTCOMES, {})
    if own not in outcomes:
        peer = request.getfixturevalue("three")[0] if own.way == "submit" else None
        selected = [
            item.callspec.params.get("done")
            for item in request.session.items
            if item.parent is request.node.parent and hasattr(item, "callspec")
        ]
        later = [each for each in selected[selected.index(own) :] if isinstance(each, Case)]
        alike = [each for each in later if (each.way, each.slots) == (own.way, own.slots)]
        outcomes.update(run_job(alike, tmp_path / "cases", peer))
    done: Done = outcomes.pop(own)
    if done.status == HANGS:
        pytest.fail(f"{own.file} hangs, after this output:\n{done.out}{done.err}", pytrace=False)
    return done


def run_job(cases: list[Case], folder: Path, peer: Peer | None) -> dict[Case, Done]:
    """Run one job, and return the outcomes of the cases that it has begun, or else of the first."""
    folder.mkdir()
    (folder / "job.py").write_text(RUNNER)
    for each in cases:
        (folder / each.file).write_text(each.script)
    words = ["job.py", *(each.file for each in cases)]
    if peer is None:
        environment = shell(GRID_HOME=str(folder.with_name("home")), GRID_SLOTS=str(cases[0].slots))
        job = _finish(Command([sys.executable, *words], environment, folder))
    else:
        submit = [*PROGRAM, "submit", "--file", "test_*.py", *words]
        job = _finish(Command(submit, peer.environment(), folder))
        if job.status == HANGS:
            peer("cancel", "last")
    outs, errs = _by_file(job.out), _by_file(job.err)
    begun = {
        each: Done(0, outs[each.file], errs.get(each.file, ""))
        for each in cases
        if each.file in outs
    } or {cases[0]: job}
    last = [*begun][-1]
    return begun | {last: replace(begun[last], status=job.status)}


def _finish(command: Command) -> Done:
    """Wait for a job's end. Kill its command if no case has begun for `PATIENCE_S`."""
    out = ""
    while True:
        try:
            done = command.finish(PATIENCE_S)
            return replace(done, out=out + done.out)
        except subprocess.TimeoutExpired:
            out += (new := command.read("stdout"))
            if not BEGINNING.search(new):
                command.kill()
                return Done(HANGS, out, command.finish().err)


def _by_file(output: str) -> dict[str, str]:
    """Split a job's stdout or stderr into the parts of its cases."""
    _, *parts = BEGINNING.split(output)
    return dict(zip(parts[::2], parts[1::2], strict=True))
