"""Judges a job by comparing it with the serial run of the same programs.

These documented choices are no differences:

- A file that the job removes is kept in `grid-JOBID/previous`.
- A message says that several tasks wrote a scratch file, or that their programs created a log.
- An overwritten file keeps its mode if the job's version has the default mode.

A message excuses something only if it names the file of the program's hazard. It then excuses the
job's failure, if the hazard allows one. With status 0 it excuses no difference, except those that a
race or an unseen hazard lists. Any other warning is a fault.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from tests.e2e.files.oracle.hazards import HOME_FILE
from tests.e2e.files.oracle.programs import Hazard, Program, seeds_in
from tests.e2e.files.oracle.runs import Entry, Run

MESSAGE = re.compile(r"^(?:grid|warning|error|note|Traceback)\b.*(?:\n(?:[ \t]|hint:).*)*", re.M)
"""Matches a warning or an error with its continuation lines, and no line about the job's course."""
SCRATCH = re.compile(r"several tasks (wrote|found \S+ missing and appended)")
STAYS = re.compile(r"^.*not sent: .*", re.M)
"""Matches the line with which `grid submit` names the files that are not uploaded."""
REPEATED = re.compile(r"a signal interrupted a call that the grid had paused")
NEEDS_COPY = re.compile(r"needs a plain copy")
MAY_HAVE_READ = re.compile(r"may have read files")
"""Matches the warning of a machine without inotify, which can't tell what a program has read."""
KEPT_VERSIONS = re.compile(r"(?:x\d+/)?grid-(?:versions|[0-9a-f]{8,})(?:/|$)")
"""Matches the paths at which the grid keeps the versions that it can't put in place."""
PREVIOUS = re.compile(r"grid-[0-9a-f]{8}/previous/(.*)")
DEFAULT_MODE = 0o644


@dataclass(frozen=True)
class Difference:
    """One way in which a job departs from the rule."""

    kind: str
    """A few words that are the same for similar faults."""
    detail: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.detail}"


@dataclass
class Judgement:
    """The differences that are not excused, and whether the grid has told of the hazard."""

    differences: list[Difference] = field(default_factory=list)
    is_told: bool = False
    lacks_only_message: bool = False
    """True if a message about the hazard would have excused all the differences."""

    @property
    def verdict(self) -> Literal["exact", "told", "wrong"]:
        return "wrong" if self.differences else "told" if self.is_told else "exact"


def judge(program: Program, serial: Run, job: Run, has_inotify: bool = True) -> Judgement:
    """Return the judgement of one of a job's programs. See also `judge_whole_job`."""
    hazard = program.hazard
    messages = MESSAGE.findall(job.stderr)
    telling = [each for each in messages if hazard and _tells(each, hazard)]
    if hazard and hazard.is_unseen:
        telling += [line for line in STAYS.findall(job.stderr) if _tells(line, hazard)]
    found = list(_lost_at_home(program, serial, job))
    if job.status:
        if not (hazard and telling and hazard.may_fail):
            found.append(Difference("the job failed", f"status {job.status}\n{job.stderr}"))
        return Judgement(found, bool(telling))
    found += _lost_rows(program, job)
    found += [
        Difference("needless message", message)
        for message in messages
        if program.seed in seeds_in(message)
        and not (hazard and any(_names(message, path) for path in hazard.paths))
        and message not in telling
        and (has_inotify or not MAY_HAVE_READ.search(message))
        and not _is_documented(message, program)
    ]

    def with_excuse(excuse: Hazard | None) -> list[Difference]:
        observed = _observed(program, serial, job, excuse)
        return [*observed, *_left(program, serial, job, excuse), *found]

    excuse = hazard if hazard and (hazard.is_race or hazard.is_unseen) else None
    differences = with_excuse(excuse if telling else None)
    return Judgement(differences, bool(telling), bool(differences) and not with_excuse(excuse))


def judge_whole_job(programs: Sequence[Program], serial: Run, job: Run) -> list[Difference]:
    """Return the needless messages and the changed files that belong to none of the programs."""
    if job.status:
        return []
    found = [
        Difference("needless message", message)
        for message in MESSAGE.findall(job.stderr)
        if not seeds_in(message)
        and not (REPEATED.search(message) and programs[0].style.has_signals)
        and not (NEEDS_COPY.search(message) and programs[0].tests_identity)
    ]
    for path in sorted(job.before.keys() | job.after.keys()):
        old, new = job.before.get(path), job.after.get(path)
        is_for_versions = KEPT_VERSIONS.match(path) and new and new.kind == "folder"
        if old != new and not seeds_in(path) and not is_for_versions:
            found.append(Difference("stray file", f"{path} was {old}, and is {new}"))
    return found


def _names(message: str, path: str) -> bool:
    return re.search(rf"(?<![\w-]){re.escape(path)}/?(?![\w/])", message) is not None


def _tells(message: str, hazard: Hazard) -> bool:
    """Return True if a message tells the user of this hazard."""
    if hazard.name != HOME_FILE:
        if hazard.is_unseen and MAY_HAVE_READ.search(message):
            return True
        return any(_names(message, path) for path in hazard.paths)
    (path,) = hazard.paths
    advised = {word.rstrip("/.,;)") for word in re.findall(r"--file[ =]'?([^\s'`]+)", message)}
    return bool(advised & {path, posixpath.dirname(path)})


def _is_documented(message: str, program: Program) -> bool:
    return bool(SCRATCH.search(message)) and any(_names(message, each) for each in program.scratch)


def _observed(
    program: Program, serial: Run, job: Run, excused: Hazard | None
) -> Iterator[Difference]:
    for step in program.steps():
        wanted, got = serial.observed[step.key], job.observed.get(step.key, "(it did not run)")
        if wanted != got and not (excused and step.key in excused.steps):
            wanted_lines, got_lines = wanted.splitlines(), got.splitlines()
            lines = [f"step {step.key}"]
            lines += [f"  serial: {line}" for line in wanted_lines if line not in got_lines]
            lines += [f"  grid:   {line}" for line in got_lines if line not in wanted_lines]
            kind = "a step failed" if "FAILED" in got else "a step saw something else"
            yield Difference(kind, "\n".join(lines))


def _left(program: Program, serial: Run, job: Run, excused: Hazard | None) -> Iterator[Difference]:
    expected = serial.after
    kept = {match[1] for path in job.after if (match := PREVIOUS.fullmatch(path))}
    for path in sorted(serial.before.keys() - serial.after.keys() - job.after.keys() - kept):
        if program.seed in seeds_in(path) and serial.before[path].kind != "folder":
            yield Difference("data is lost", f"the removed {path} is not kept")
    may_differ = excused.paths if excused and excused.files_may_differ else ()
    for path in sorted(path for path in expected | job.after if program.seed in seeds_in(path)):
        wanted, got, old = expected.get(path), job.after.get(path), serial.before.get(path)
        if wanted == got or (path in may_differ and got):
            continue
        if (previous := PREVIOUS.fullmatch(path)) and got:
            is_removed = previous[1] not in serial.after and previous[1] in serial.before
            if got.kind == "folder" or (is_removed and got == serial.before[previous[1]]):
                continue
        if KEPT_VERSIONS.match(path) and may_differ and f"x{program.seed}" in path:
            continue
        if old and wanted and wanted.mode == DEFAULT_MODE and got == wanted._replace(mode=old.mode):
            continue
        yield Difference(_how_differs(wanted, got), f"{path}\n  serial: {wanted}\n  grid:   {got}")


def _how_differs(wanted: Entry | None, got: Entry | None) -> str:
    if wanted is None or got is None:
        return "a file is missing at home" if wanted else "a file is too many at home"
    first = next(name for name in Entry._fields if getattr(wanted, name) != getattr(got, name))
    return f"a file has another {first} at home"


def _lost_rows(program: Program, job: Run) -> Iterator[Difference]:
    """Yield the hazard's rows that are in no file below the user's folder."""
    for row in program.hazard.rows if program.hazard else ():
        if not any(f"{row}\n".encode() in entry.content for entry in job.after.values()):
            yield Difference("data is lost", f"no file has the line {row}")


def _lost_at_home(program: Program, serial: Run, job: Run) -> Iterator[Difference]:
    """Yield the hazard's files that have neither their old nor their right content.

    No message excuses that, and nor does the job's failure.
    """
    for path in program.hazard.paths if program.hazard else ():
        if old := job.before.get(path):
            got = job.after.get(path)
            # A machine that can't tell an append from an overwrite keeps both versions.
            kept = [job.after[each] for each in job.after if each.endswith(f"/previous/{path}")]
            if program.hazard.is_unseen and old.content in [each.content for each in kept]:
                continue
            if not got or got.content not in (old.content, serial.after[path].content):
                yield Difference("data is lost", f"{path} was a {old}, and is a {got}")
