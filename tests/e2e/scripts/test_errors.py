"""Tests that the user sees the same error for a failed task as plain Python would print.

This must hold under both `python job.py` and `grid submit`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import Done, Peer, Run

pytestmark = pytest.mark.slow

HELPER = """
import inspect, warnings
class Refused(Exception):
    def __init__(self, code, message):
        super().__init__(message)
        self.code = code
def refuse(x):
    raise Refused(x, "no")  # by the helper
"""
TOLD = """
import inspect, linecache, logging, sys, traceback, warnings
import helper
from MODULE import map
def divide(x):
    return 1 / x  # here it breaks
def chained(x):
    try:
        return {}["key"]
    except KeyError as error:
        raise ValueError("bad") from error
def caught(x):
    try:
        helper.refuse(x)
    except Exception as error:
        return [error]
def source(x):
    return inspect.getsource(divide), linecache.getline(divide.__code__.co_filename, 2)
exec(compile("def made(x):\\n    return x.missing", "<made>", "exec"))
print(list(map(source, [0])))
(error,), = map(caught, [3])
print(error.code, "by the helper" in "".join(traceback.format_exception(error)), error.__cause__)
for work in (helper.refuse, chained, made):
    try:
        list(map(work, [0]))
    except Exception as error:
        logging.basicConfig(format="%(message)s", stream=sys.stderr)
        if error.__context__:
            logging.exception("it failed")
        print(repr(error), [frame.name for frame in traceback.extract_tb(error.__traceback__)])
print(list(map(next, [iter([1]), iter([]), iter([2])])))
warnings.warn("now it ends")
"""
ENDS = {
    "an error": "list(map(divide, [1, 0]))",
    "an exit status": "list(map(sys.exit, [3]))",
}


def plain(folder: Path, script: str) -> Done:
    """Run the script in plain Python, with the built-in `map` instead of the grid's."""
    (folder / "plain.py").write_text(script)
    done = subprocess.run(
        [sys.executable, "plain.py"],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    return Done(done.returncode, done.stdout, done.stderr.replace("plain.py", "job.py"))


def lines(text: str, folder: Path) -> list[str]:
    """Return the lines of `text`, without the `folder` prefix and `grid submit`'s own messages."""
    return [
        line
        for line in text.replace(f"{folder}{os.sep}", "").splitlines()
        if not line.startswith(("job ", "job.py failed with", "this machine", "sent with the job"))
        and not line.startswith(("grid: in task ", "To resume with your current files"))
        and not line.startswith("not sent: ")
    ]


@pytest.mark.parametrize("end", ENDS)
def test_errors_read_as_in_plain_python(
    run: Run, three: list[Peer], tmp_path: Path, end: str
) -> None:
    script = TOLD + ENDS[end] + "\n"
    for folder in (tmp_path, three[0].folder):
        (folder / "helper.py").write_text(HELPER)
    expected = plain(tmp_path, script.replace("MODULE", "builtins"))
    done = run(script.replace("MODULE", "grid"))
    assert (done.status, done.out) == (expected.status, expected.out), done.err
    assert lines(done.said, three[0].folder) == lines(expected.err, tmp_path)
