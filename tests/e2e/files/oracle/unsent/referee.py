"""Judges a job by the same program's run at home.

No file of a project has a zero byte, and no step writes one, so each comes from a placeholder. A
result can also rest on zeros without having any, as a checksum does. After a failure, each of the
user's files must therefore be as it was, or as it is after the run at home. The second is right for
an item that has succeeded, and so is its row in the log that all items append to.

A download can't tell a file that was removed and created again from one that was overwritten. With
the default mode, either keeps the mode of the user's file, as it does if that file was sent.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from tests.e2e.files.oracle.runs import UMASK, Entry
from tests.e2e.files.oracle.unsent.generator import LOG

FAILURE = re.compile(r"the job needs (.+?), which was not sent with it: ")
JOB_FOLDER = re.compile(r"grid-[0-9a-f]+(/|$)")
"""Matches the paths in `grid-JOBID/`, where a download puts displaced and unfinished files."""
SHOWN_MAX = 200
"""The number of characters that a fault shows of a step's output."""


@dataclass
class Run:
    """What a run has printed and left behind."""

    out: str
    before: dict[str, Entry]
    after: dict[str, Entry]
    status: int = 0
    stderr: str = ""
    exported: bytes = b""
    """The bytes that the run has written to a shared folder."""


class Fault(NamedTuple):
    """One way in which a job has broken the rule."""

    kind: str
    detail: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.detail}"


def judge(needs: Collection[str], home: Run, job: Run) -> list[Fault]:
    """Return a job's faults. `needs` has the unsent files that a failure may name."""
    if job.status:
        return [*_zeros(job), *_failure(needs, job), *_files(job, job.before, home.after)]
    return [*_zeros(job), *_output(home, job), *_files(job, home.after)]


def verdict(job: Run, faults: list[Fault]) -> str:
    """Return "exact", "stopped" or "wrong"."""
    if faults:
        return "wrong"
    return "stopped" if job.status else "exact"


def _zeros(job: Run) -> Iterator[Fault]:
    if b"\0" in job.exported:
        yield Fault("zeros in a shared folder", repr(job.exported[:SHOWN_MAX]))
    for path, entry in job.after.items():
        # The oracle's own binary files are the same as before, wherever a copy of them lies.
        is_new = all(entry.content != old.content for old in job.before.values())
        if b"\0" in entry.content and is_new:
            yield Fault("zeros were downloaded", f"{path} is a {entry}")


def _failure(needs: Collection[str], job: Run) -> Iterator[Fault]:
    named = FAILURE.findall(job.stderr)
    if not named:
        yield Fault("a failure names no unsent file", f"status {job.status}")
    elif needless := sorted(set(named) - set(needs)):
        yield Fault("a failure names a file that is not needed", ", ".join(needless))


def _output(home: Run, job: Run) -> Iterator[Fault]:
    """Yield a fault for the first step whose output differs."""
    steps = itertools.zip_longest(home.out.split("@@ "), job.out.split("@@ "), fillvalue="")
    for expected, found in steps:
        if expected != found:
            code = (expected or found).partition("\n")[0]
            at_home, in_job = (text.removeprefix(code)[1:SHOWN_MAX] for text in (expected, found))
            yield Fault("other output with status 0", f"{code}\n  {at_home=}\n  {in_job=}")
            return


def _files(job: Run, *allowed: dict[str, Entry]) -> Iterator[Fault]:
    """Yield a fault for each of the user's paths that is as in none of the `allowed` folders."""
    kind = "a failed job has changed a file" if job.status else "other files with status 0"
    for path in sorted(set(job.after).union(*allowed)):
        found, expected = job.after.get(path), [folder.get(path) for folder in allowed]
        old, at_home = job.before.get(path), expected[-1]
        if old and at_home and at_home.mode == 0o666 & ~UMASK:
            expected.append(at_home._replace(mode=old.mode))
        if job.status and path == LOG and old and at_home:
            rows = at_home.content.removeprefix(old.content).splitlines(keepends=True)
            expected += (at_home._replace(content=old.content + row) for row in rows)
        if found not in expected and not JOB_FOLDER.match(path):
            right = " or ".join(str(each or "absent") for each in expected)
            yield Fault(kind, f"{path}\n  expected: {right}\n  found:    {found or 'absent'}")
