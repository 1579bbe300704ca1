"""Turns `--after` and sbatch's `--dependency` into the list of the jobs that a job waits for.

A job starts with the output files of its dependencies, and of theirs. If B was submitted with
`--after A`, then `--after B` therefore gives [A, B]. Each entry is a `Step`, which has the folder
from which that job was submitted, relative to the current one.

A pattern stands for the user's jobs that match it at submission. Each of those gets a folder of its
own in its `Step` instead, because the jobs of a sweep write files of the same names.

A job that works *in place* (`--in-place`) uses the user's folder itself, and is sent no files.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from cli.display.text import one_line, short
from cli.errors import UsageError
from cli.selection import AFTER, UNSUCCESSFUL, Selection
from cli.submitting import folders
from cli.submitting.namesakes import Namesakes
from grid.ipc.answers.jobs import Description, JobRow
from grid.ipc.control_client import Client
from grid.ipc.phrases import command, plural, warning_note
from grid.ipc.sweeps import folder_name
from grid.packing.terms import Notes
from grid.peer.home import Home
from grid.protocol.job import DEPENDENCIES_MAX, FINAL, Step

MUST_SUCCEED: Final = {"afterok": True, "aftercorr": True, "afterany": False, "after": False}
"""Maps each supported dependency type of sbatch to whether the earlier job must succeed.

The grid waits for the end of the whole job, even where Slurm waits only for one run of an array
(`aftercorr`), or for the start (`after`).
"""
TYPES: Final = (*MUST_SUCCEED, "afternotok", "afterburstbuffer", "singleton")
SLURM_ID: Final = re.compile(r"[0-9]{1,7}")
"""Matches a cluster's job id, which might by chance be the start of an id of this grid."""
MATCHES_SHOWN_MAX: Final = 20
"""A longer list of a pattern's matches would push the other messages off the screen."""


class Wanted(NamedTuple):
    """A job to wait for, as the user has named it."""

    job: str
    kind: str = "afterok"
    is_alternative: bool = False
    """True in a list whose parts are joined by "?", of which only one has to be met."""


def parse(text: str) -> Iterator[Wanted]:
    """Yield the jobs in a value of `--dependency`, such as "afterok:A:B,afterany:C"."""
    for part in re.split("[,?]", text):
        kind, *jobs = part.split(":")
        if kind not in TYPES and not jobs:
            # As in Slurm, a bare job id means "afterany".
            kind, jobs = "afterany", [kind]
        # An id may be followed by the index of one run (_3), or by a delay (+10). Both are dropped.
        for job in jobs or [""]:
            yield Wanted(re.sub(r"(?<=[0-9a-f]{7})[_+][0-9*]+$", "", job), kind, "?" in text)


def resolve(
    home: Home, client: Client, wanted: Sequence[Wanted], in_place: bool, notes: Notes
) -> list[Step]:
    """Return the dependencies of a job, direct and indirect, in topological order.

    Messages for the user are added to `notes`. Raises UsageError, or ControlError if a job is
    unknown.
    """
    dependencies: dict[str, Step] = {}
    requests, matches = _select(Selection(AFTER, home, client), wanted, in_place, notes)
    for request in requests:
        direct = client.ask(Description, "show", job=request.job)
        _check_files(direct, in_place)
        folder = os.path.relpath(folders.of_job(home, direct.id) or os.curdir)
        # A job that works in place finds the files of all earlier jobs in its folder.
        for indirect in () if in_place or direct.in_place else direct.after or ():
            indirect_folder = os.path.relpath(os.path.join(folder, indirect.folder))
            dependency = Step(
                bytes.fromhex(indirect.id),
                indirect.name,
                must_succeed=False,
                folder=indirect_folder,
            )
            dependencies.setdefault(indirect.id, dependency)
        # If a job is named twice, the stricter type wins.
        must_succeed = MUST_SUCCEED[request.kind] or (
            direct.id in dependencies and dependencies[direct.id].must_succeed
        )
        if direct.id in matches and not in_place:
            folder = folder_name(direct.name, direct.id)
        dependencies[direct.id] = Step(bytes.fromhex(direct.id), direct.name, must_succeed, folder)
    if len(dependencies) > DEPENDENCIES_MAX:
        raise UsageError(
            f"the job would depend on {len(dependencies)} earlier jobs, but the limit is "
            f"{DEPENDENCIES_MAX}",
            "combine some of them into one job with --array or --commands",
        )
    return [*dependencies.values()]


def check_names(
    home: Home, client: Client, wanted: Sequence[Wanted], steps: Sequence[Step], name: str
) -> Notes:
    """Return the warnings about the plain names with which the job `name` has got its `steps`.

    Raises UsageError if one of them passes over a job that it may be meant to include.
    """
    namesakes = Namesakes(Selection(AFTER, home, client), steps, name)
    return [*map(warning_note, namesakes.check(each.job for each in wanted))]


def _select(
    selection: Selection, wanted: Sequence[Wanted], in_place: bool, notes: Notes
) -> tuple[list[Wanted], set[str]]:
    """Return a request with the full id for each job, and the ids that patterns have matched."""
    requests = []
    matches: set[str] = set()
    check_supported(wanted)
    for request in wanted:
        if (found := selection.matching(request.job)) is None:
            requests.append(request._replace(job=selection.resolve(request.job)))
            continue
        jobs, left_out = found
        if not jobs:
            raise UsageError(
                f"{request.job!r} matches no job to wait for ({left_out})",
                "list jobs with: grid jobs",
            )
        requests += [request._replace(job=job) for job in jobs]
        matches.update(jobs)
        rows = [selection.rows[job] for job in jobs]
        notes.append(_list_of_matches(request.job, rows, left_out, in_place))
    if matches and selection.warning:
        notes.append(warning_note(selection.warning))
    return requests, matches


def _list_of_matches(pattern: str, rows: Sequence[JobRow], left_out: str, in_place: bool) -> str:
    """Return a note with a line for each job that a pattern has matched."""
    heading = f"{pattern!r} matches {plural(len(rows), 'job')}"
    if left_out:
        heading += f" ({left_out})"
    if not in_place:
        heading += ". Each one's files arrive in a folder of their own"
    lines = [f"{heading}:"]
    for row in rows[:MATCHES_SHOWN_MAX]:
        label = f"{short(row.id)}  {row.name}" if in_place else f"{folder_name(row.name, row.id)}/"
        state = f"({row.state})" if row.state in UNSUCCESSFUL else ""
        lines.append("  " + one_line(f"{label} {row.arguments or ''} {state}"))
    if more := rows[MATCHES_SHOWN_MAX:]:
        lines.append(f"  and {len(more):,} more: {command('grid', 'jobs', operands=[pattern])}")
    return "\n".join(lines)


def check_supported(requests: Sequence[Wanted]) -> None:
    """Raise UsageError for a type of dependency that the grid lacks, or for a cluster's job id."""
    for wanted in requests:
        if wanted.kind not in MUST_SUCCEED or wanted.is_alternative:
            what = (
                "a dependency with ?" if wanted.is_alternative else f"the dependency {wanted.kind}"
            )
            raise UsageError(
                f"the grid does not support {what}", "write afterok:JOB or afterany:JOB"
            )
        if not wanted.job or SLURM_ID.fullmatch(wanted.job):
            raise UsageError(
                f"{wanted.job!r} names no job to wait for",
                "give a job's name, or at least 8 characters of its id, as grid jobs lists them",
            )


def _check_files(earlier: Description, in_place: bool) -> None:
    """Raise UsageError if the new job would miss the files of an earlier one."""
    id_ = short(earlier.id)
    name = f"{earlier.name} ({id_})"
    has_ended = earlier.state in FINAL
    if earlier.in_place and not in_place and not has_ended:
        raise UsageError(
            f"{name} works in place, so this job would be sent its files before they are written",
            "add --in-place",
        )
    if in_place and not earlier.in_place and (earlier.files or not has_ended):
        raise UsageError(
            f"{name} doesn't work in place, so its files won't be in this folder",
            "leave out --in-place. Or fetch those files first, and then submit without --after: "
            f"grid result {id_} -o .",
        )
