"""Prints runs in the formats of `squeue` and `sacct`. A field that the grid lacks is refused."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple, TypeVar

from cli.display.text import one_line
from cli.errors import UsageError
from cli.slurm.runs import LIVE, STATE_CODES, Run
from grid.ipc.answers.jobs import running_s

Row = TypeVar("Row")
PARTITION: Final = "grid"
SYMBOL: Final = r"%(\.?)(\d{0,4})(.?)"
"""Matches a field of `squeue --format`, with its sign for right alignment and its width."""


def _moment(seconds: object) -> str:
    if not isinstance(seconds, float):
        return "Unknown"
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(seconds))


def _elapsed(run: Run, is_short: bool = False) -> str:
    """Format the time that a job has run. That of one run of an array is not known."""
    if run.item and run.state != "PENDING":
        return "Unknown"
    seconds = 0 if run.state == "PENDING" else int(running_s(run.job, time.time()) or 0)
    days, seconds = divmod(seconds, 86_400)
    clock = time.strftime("%H:%M:%S", time.gmtime(seconds))
    if days:
        return f"{days}-{clock}"
    return clock.removeprefix("00:").removeprefix("0") if is_short else clock


def _nodes(run: Run) -> str:
    """Return the machines of a run's whole job."""
    return "" if run.state == "PENDING" else ",".join(run.job.running_on or run.job.machines or ())


def _reason(run: Run) -> str:
    if run.state != "PENDING":
        return "None"
    return "Dependency" if run.job.waits_for else "Resources"


def user_of(run: Run) -> str:
    return run.job.owner_name.partition("@")[0]


SQUEUE_FIELDS: Final[dict[str, tuple[str, Callable[[Run], object]]]] = {
    "i": ("JOBID", lambda run: run.id),
    "A": ("JOBID", lambda run: run.number + run.position),
    "F": ("ARRAY_JOB_ID", lambda run: run.number),
    "K": ("ARRAY_TASK_ID", lambda run: run.item.strip("[]") or "N/A"),
    "j": ("NAME", lambda run: run.job.name),
    "u": ("USER", user_of),
    "t": ("ST", lambda run: STATE_CODES[run.state]),
    "T": ("STATE", lambda run: run.state),
    "P": ("PARTITION", lambda run: PARTITION),
    "D": ("NODES", lambda run: 1),
    "M": ("TIME", lambda run: _elapsed(run, is_short=True)),
    "N": ("NODELIST", _nodes),
    "r": ("REASON", _reason),
    "R": ("NODELIST(REASON)", lambda run: _nodes(run) or f"({_reason(run)})"),
    "V": ("SUBMIT_TIME", lambda run: _moment(run.job.submitted_s)),
    "Z": ("WORK_DIR", lambda run: run.job.in_place or ""),
}
"""The heading and the value of each field, by its letter."""


def by_symbols(
    pattern: str,
    fields: Mapping[str, tuple[str, Callable[[Row], object]]],
    rows: Iterable[Row],
    has_header: bool,
) -> Iterator[str]:
    """Yield the lines for a `pattern` such as "%.8i %t". Raises UsageError before the first."""
    for *_, letter in re.findall(SYMBOL, pattern):
        if letter not in fields:
            known = " ".join(f"%{each}" for each in fields)
            raise UsageError(f"the grid lacks the field %{letter}", f"choose from: {known}")

    def line(row: Row | None) -> str:
        def cell(symbol: re.Match[str]) -> str:
            dot, width, letter = symbol.groups()
            heading, value_of = fields[letter]
            text = heading if row is None else one_line(str(value_of(row)))
            if not (size := int(width or 0)):
                return text
            return text[:size].rjust(size) if dot else text[:size].ljust(size)

        return re.sub(SYMBOL, cell, pattern)

    yield from map(line, [None, *rows] if has_header else rows)


class Column(NamedTuple):
    """A field of `sacct`. A negative width aligns it to the left."""

    heading: str
    width: int
    value_of: Callable[[Run], object]


COLUMNS: Final = (
    # Slurm's width of 12 would cut off the indexes of our longer ids.
    Column("JobID", -18, lambda run: run.id),
    Column("JobIDRaw", -12, lambda run: run.number + run.position),
    Column("JobName", 10, lambda run: run.job.name),
    Column("Partition", 10, lambda run: PARTITION),
    Column("Cluster", 10, lambda run: PARTITION),
    Column("Account", 10, lambda run: ""),
    Column("User", 9, user_of),
    Column("State", 10, lambda run: run.state),
    Column("ExitCode", 8, lambda run: f"{run.status}:0"),
    Column("Reason", 22, _reason),
    Column("NodeList", 15, lambda run: _nodes(run) or "None assigned"),
    Column("Submit", 19, lambda run: _moment(run.job.submitted_s)),
    Column("Start", 19, lambda run: _moment(run.item or run.job.started_s)),
    Column("End", 19, lambda run: _moment(run.item or run.state in LIVE or run.job.ended_s)),
    Column("Elapsed", 10, _elapsed),
    Column("WorkDir", 20, lambda run: run.job.in_place or ""),
)


def columns(names: Iterable[str]) -> Iterator[Column]:
    """Yield the columns that words such as "state%20" name. Raises UsageError."""
    for word in names:
        name, _, width = word.partition("%")
        matches = [each for each in COLUMNS if each.heading.lower().startswith(name.lower())]
        if not matches or not re.fullmatch(r"(-?\d{1,4})?", width):
            known = ",".join(each.heading for each in COLUMNS)
            raise UsageError(f"the grid lacks the field {word}", f"choose from: {known}")
        yield matches[0]._replace(width=int(width or 0) or matches[0].width)


def table(
    chosen: list[Column], runs: Iterable[Run], has_header: bool, line_end: str | None
) -> Iterator[str]:
    """Yield the lines of `sacct`. With a `line_end`, fields are separated by bars."""
    rows = [[one_line(str(column.value_of(run))) for column in chosen] for run in runs]
    if has_header:
        rule = [["-" * abs(column.width) for column in chosen]] if line_end is None else []
        rows = [[column.heading for column in chosen], *rule, *rows]
    for cells in rows:
        if line_end is None:
            yield "".join(map(_padded, cells, (column.width for column in chosen)))
        else:
            yield "|".join(cells) + line_end


def _padded(text: str, width: int) -> str:
    if len(text) > abs(width):
        text = text[: abs(width) - 1] + "+"
    return (text.rjust(width) if width > 0 else text.ljust(-width)) + " "
