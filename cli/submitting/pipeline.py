"""Works out what `grid retry JOB` would do, for that command and for the messages that offer it.

`Pipeline.repairs` finds the jobs to retry. `Pipeline.command` makes the same checks as `grid retry`
without submitting anything, and builds the `grid retry` line that a message offers. That line
therefore has the options that the job and its dependents need.
"""

from __future__ import annotations

import functools
import os
import posixpath
import time
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from itertools import filterfalse, pairwise
from typing import Final, NamedTuple

from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import UsageError
from cli.options import job_rows, listed_jobs
from cli.selection import LIVE, UNSUCCESSFUL
from grid.ipc import phrases
from grid.ipc.answers.jobs import Description, EarlierJob, Retryable
from grid.ipc.control_client import Client, ControlError
from grid.ipc.sweeps import folder_name, is_own_folder
from grid.protocol.job import CANCELLED, FAILED, Step
from grid.protocol.traits import Trait

CHECK_S_MAX: Final = 3.0
"""A message waits this long for the checks of its `grid retry` line, which may download large files
or search a large folder. After that, the files are taken to be in order.
"""


class RetryCommand(NamedTuple):
    """A `grid retry` line, with the reasons for its options."""

    line: str
    variables: list[str]
    """The names of the variables that the line takes from the shell."""
    changed: str
    """A changed file for which the line has `--keep-finished`, or ""."""


class Pipeline:
    """The selected jobs and their owners' later jobs.

    Jobs of one name that repeat each other are *attempts* at the same work. The id of the
    first attempt, their *origin*, stands for all of them.

    A job's `Description` lists its dependencies in `after`. One with `must_succeed` makes the job
    fail if it fails. For the others, the job only waits until they have ended.
    """

    def __init__(self, client: Client, selected_ids: list[str], *, warns: bool = False) -> None:
        """With `warns`, `repairs` warns of each dependent that it leaves out, and the lines in its
        hints are checked.
        """
        self._client = client
        self._warns = warns
        self._show = functools.cache(lambda id_: client.ask(Description, "show", job=id_))
        self.due = set(selected_ids)
        """The selected jobs that have not been retried yet, directly or as dependents."""
        self._newest: dict[str, Description] = {}
        """The newest attempt for each origin, in an order in which dependencies come first."""
        self._dependents: dict[str, set[str]] = defaultdict(set)
        """Maps each origin to the origins of the jobs that depend on it."""
        # A job names its dependencies, but not its dependents or its retries. To find those, we
        # scan the list of jobs. Each job costs a request, so the scan is limited to the same
        # owners, and to the time since the first attempt at a selected job or at one of its
        # dependencies.
        owners = set()
        since_s = float("inf")
        for job_id in selected_ids:
            with suppress(ControlError):
                selected_job = self._show(job_id)
                owners.add(selected_job.owner)
                since_s = min(since_s, selected_job.submitted_s)
                # The job's own dependencies may have been retried before it was submitted.
                for id_ in (job_id, *(dependency.id for dependency in selected_job.after or ())):
                    with suppress(ControlError):
                        since_s = min(since_s, self._show(self._origin(id_)).submitted_s)
        # Oldest first. A job is submitted after its dependencies, so this order is topological.
        for row in reversed(job_rows(listed_jobs(client))):
            # A job that has reached the queue was not stopped by a dependency. Unless it is a
            # retry, it matters only to the warnings.
            may_matter = warns or row.reuses or not (row.started_s or row.phase == "queued")
            if may_matter and row.owner in owners and row.submitted_s >= since_s:
                with suppress(ControlError):
                    self.add(row.id)

    def add(self, job_id: str) -> None:
        """Record a job that is newer than all that were added before."""
        origin = self._origin(job_id)
        self._newest[origin] = description = self._show(job_id)
        for dependency in description.after or ():
            self._dependents[self._origin(dependency.id)].add(origin)

    def _downstream(self, origin: str) -> set[str]:
        """Return this origin and those that depend on it, however indirectly."""
        reached = {origin}
        unvisited = [origin]
        while unvisited:
            new = self._dependents[unvisited.pop()] - reached
            reached |= new
            unvisited += new
        return reached

    def _origin(self, job_id: str) -> str:
        """Return the id of the first attempt, by following `reuses` while the name is the same."""
        with suppress(ControlError):
            while earlier_id := self._show(job_id).reuses:
                name = self._show(job_id).name
                later_id = job_id
                # Step back before asking about `earlier_id`. If the grid has forgotten it, its
                # id is still the origin that its retries have in common.
                job_id = earlier_id
                if self._show(earlier_id).name != name:
                    return later_id
        return job_id

    def _latest(self, job_id: str) -> Description:
        """Return a job, or the newest attempt in its place if it has not succeeded."""
        description = self._show(job_id)
        return (
            self._newest.get(self._origin(job_id), description)
            if description.state in UNSUCCESSFUL
            else description
        )

    def _has_failed(self, job_id: str) -> bool:
        with suppress(ControlError):
            return self._show(job_id).state in UNSUCCESSFUL
        return False

    def dependencies_of(self, job: Description) -> list[Step]:
        """Return the dependencies for a new attempt at `job`."""
        return [*map(self._latest_step, job.after or ())]

    def _latest_step(self, earlier: EarlierJob) -> Step:
        """Return the dependency on the newest attempt at `earlier`."""
        id_, folder = self._latest(earlier.id).id, earlier.folder
        if is_own_folder(folder, earlier.name, earlier.id):
            folder = posixpath.join(posixpath.dirname(folder), folder_name(earlier.name, id_))
        return Step(bytes.fromhex(id_), earlier.name, earlier.must_succeed, folder)

    def _failed_dependency(self, job: Description, to_retry: Container[str]) -> Description | None:
        """Return a dependency that still blocks `job` once those in `to_retry` are retried."""
        dependencies = (self._latest(each.id) for each in job.after or () if each.must_succeed)
        blocking = (
            each for each in dependencies if each.state in UNSUCCESSFUL and each.id not in to_retry
        )
        return next(blocking, None)

    def first_to_retry(self, job: Description) -> Description:
        """Return `job`, or else the unsuccessful job upstream that must be retried before it."""
        # An attempt may depend on an earlier attempt at itself, which would make this loop endless.
        seen: set[str] = set()
        while dependency := self._failed_dependency(job, seen):
            seen.add(dependency.id)
            job = dependency
        return job

    def command(
        self, job: Description, typed: Mapping[str, Sequence[str]], known: Container[str] = ()
    ) -> RetryCommand:
        """Return the line that retries a job. Raises ControlError if no such line would work.

        `typed` has the words of each job's saved command line, by id. The line takes a variable's
        value from those if all its jobs agree on it. `grid retry` finds those in `known` by itself.
        """
        deadline_s = time.monotonic() + CHECK_S_MAX
        settings: dict[str, str] = {}
        changed = ""
        for each in self.repairs(job.id):
            left_s = max(deadline_s - time.monotonic(), 0.0)
            # A dependent may not have noticed the failure yet. Only an ended job can be checked.
            if each.ended_s or (
                self._client.call("wait", job=each.id, timeout_s=left_s)["state"] not in LIVE
            ):
                answer = check(self._client, each, timeout_s=left_s)
                words = pairwise(typed.get(each.id, ()))
                given = [word for option, word in words if option == "--env"]
                # A later word may be an argument of the script, so the first one counts.
                saved = {word.partition("=")[0]: word for word in reversed(given)}
                for name in filterfalse(known.__contains__, answer.variables):
                    if settings.setdefault(name, saved.get(name, name)) != saved.get(name):
                        settings[name] = name
                changed = changed or answer.changed
        line = ["grid", "retry", short(job.id)]
        for setting in sorted(settings.values()):
            line += "--env", setting
        if changed:
            line.append("--keep-finished")
        unknown = sorted(name for name, setting in settings.items() if setting == name)
        return RetryCommand(phrases.command(*line), unknown, changed)

    def _line(self, job: Description) -> str:
        """Return the `grid retry` line for a hint that sends the user to another job."""
        # The job may be older than those that this pipeline has read, so another one is needed.
        # That one doesn't warn, which ends the recursion. If the job can't be retried, the plain
        # line will tell the user why.
        if self._warns:
            with suppress(ControlError):
                pipeline = Pipeline(self._client, [job.id])
                return pipeline.command(pipeline.first_to_retry(job), {}).line
        return f"grid retry {short(job.id)}"

    def _obstacle(self, job: Description, to_retry: Container[str]) -> str:
        """Return why a dependent can't be retried along with the jobs in `to_retry`, or ""."""
        if job.state == CANCELLED:
            return f"it was cancelled. To run it, type: grid retry {short(job.id)}"
        try:
            # This is only a check. It raises if the grid can't describe one of the dependencies.
            self.dependencies_of(job)
        except ControlError as error:
            return f"{error.message}. To run it, repeat its grid submit line"
        dependency = self._failed_dependency(job, to_retry)
        return (
            f"it needs {label(dependency)} too. Type: {self._line(dependency)}"
            if dependency
            else ""
        )

    def repairs(self, selected_id: str) -> list[Description]:
        """Return the jobs to retry, dependencies first. Raises UsageError if there are none.

        The list has the newest attempt at `selected_id`, if that was unsuccessful, and each job
        downstream that needed an unsuccessful job to succeed. A dependent that was cancelled, or
        that also needs some other failed job, is left out.
        """
        root = self._latest(selected_id)
        to_retry = dict[str, Description]()
        if root.state in UNSUCCESSFUL:
            if dependency := self._failed_dependency(root, ()):
                text = f"{label(root)} needs {label(dependency)}, which has not succeeded"
                raise UsageError(text, f"type: {self._line(dependency)}")
            to_retry[root.id] = root
        # Visit dependencies before their dependents, so that `to_retry` already says whether the
        # failed dependencies of a job will be retried.
        affected = self._downstream(self._origin(root.id))
        for origin in filter(affected.__contains__, self._newest):
            job = self._newest[origin]
            dependencies = [each for each in job.after or () if self._origin(each.id) in affected]
            failed_dependencies = [each for each in dependencies if self._has_failed(each.id)]
            # A job that accepts a failed dependency was not stopped by it, so it is not repeated.
            # The user is warned, unless the job is to be retried anyway.
            needs_retry = any(each.must_succeed for each in failed_dependencies)
            if (
                self._warns
                and failed_dependencies
                and not needs_retry
                and job.id != root.id
                and job.id not in self.due
            ):
                console.warn(
                    f"{label(job)} has only the files of the unsuccessful "
                    f"{clean(failed_dependencies[-1].name)}, and is not repeated: submit it again"
                )
            if not needs_retry:
                continue
            if obstacle := self._obstacle(job, to_retry):
                # Don't warn if the job or another of its dependencies is still to be retried.
                if self._warns and self.due.isdisjoint(
                    [job.id, *(each.id for each in job.after or ())]
                ):
                    console.warn(f"{label(job)} is not repeated: {obstacle}")
            else:
                # The job may not have noticed the failure yet, but it can end in no other way.
                job.state = FAILED
                to_retry[job.id] = job
        if not to_retry and root.id != selected_id:
            raise UsageError(
                f"job {short(selected_id)} was already retried as {label(root)}, "
                f"which is {root.state}",
                f"see: grid status {short(root.id)}",
            )
        if not to_retry and Trait.SHELLS in root.needs:
            if root.state in LIVE:
                hint = f"to return to it: grid shell {short(root.id)}"
                raise UsageError(f"the shell {label(root)} has not ended", hint)
            raise UsageError(
                f"the shell {label(root)} has ended normally, and can't be opened again",
                f"to fetch any files that you lack: grid shell {short(root.id)}. "
                "To open a new shell: grid shell",
            )
        if not to_retry:
            raise UsageError(
                f"{label(root)} is {root.state}, and no job has failed because of it",
                "there is nothing to retry. To list the failed jobs: grid jobs --state failed",
            )
        return [*to_retry.values()]


def label(job: Description) -> str:
    """Return a job's name with its short id."""
    return f"{clean(job.name)} ({short(job.id)})"


def check(
    client: Client, job: Description, folder: str = "", timeout_s: float | None = None
) -> Retryable:
    """Return what a retry of one job needs. Raises ControlError if the job can't be retried.

    The peer looks for edited files in the folder of a job with `--in-place`, or else in `folder`.
    With `timeout_s`, it looks for no longer than that, and fills in `Retryable.changed` too.
    """
    path = os.fsencode(job.in_place or folder)
    answer = client.ask(Retryable, "retryable", job=job.id, folder=path, timeout_s=timeout_s)
    if answer.edited and job.in_place:
        raise UsageError(
            f"{label(job)} would run {answer.edited[0]} as it was sent, but you have edited it",
            "submit it again with the items that are missing: repeat its grid submit line, and "
            "leave out the items that have succeeded",
        )
    return answer
