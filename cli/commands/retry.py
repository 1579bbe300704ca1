"""Implements `grid retry`, which resubmits a failed job and the jobs that depend on it.

Suppose that `plot` was submitted with `--after fit`, and that `fit` has failed, so that `plot`
has failed too. `grid retry fit` then takes three steps:

1. `_Pipeline.repairs` finds the jobs to retry, with dependencies first: `fit`, then `plot`.
2. `_check` asks which variables each job needs, and warns of files that were edited since.
3. `_submit` starts a new job for each. The new `fit` reuses the old one's finished results, and
   the new `plot` depends on the new `fit`.

A retry has the old job's name, and records that job's id in `reuses`. Attempts are matched by these
ids, because two pipelines may use the same names.
"""

from __future__ import annotations

import functools
import os
import posixpath
import sys
from collections import defaultdict
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from cli.commands.results import logs, point_to_results
from cli.commands.submit import Job, detached, say_how_to_fetch
from cli.display.console import console, is_terminal
from cli.display.text import clean, short
from cli.errors import DETACHED, Exit, UsageError, status_of_outcome
from cli.options import ALL, LAST_JOBS, STATE, job_rows, listed_jobs
from cli.parameters import Repeated, option
from cli.selection import UNSUCCESSFUL, select
from cli.submitting import folders, reruns
from cli.submitting.dependencies import Wanted
from cli.submitting.submit_options import environment
from grid.ipc.answers.following import Ending
from grid.ipc.answers.jobs import Description, EarlierJob, Retryable
from grid.ipc.control_client import Client, ControlError, plain
from grid.ipc.phrases import first_few
from grid.ipc.sweeps import folder_name, is_own_folder
from grid.peer.home import Home
from grid.protocol.job import CANCELLED, Step


def retry(
    words: Repeated = LAST_JOBS,
    every: bool = ALL,
    state: Repeated = STATE,
    detach: bool = option("--detach", "-d", help="Return early, as grid submit -d does."),
    env: Repeated = option(
        metavar="NAME[=VALUE]", help="Give a variable of --env again, since no value is kept."
    ),
    keep_finished: bool = option(
        help="Keep the finished items even if their variables or files have changed."
    ),
) -> None:
    """Run the unfinished work of a failed or cancelled job, and then the jobs that depend on it.

    The jobs run with the files that were sent with them, unless they work in place.
    """
    env_values = environment(env or []) or {}
    # For each selected job, the ids of the new jobs that were submitted for it and its dependents.
    retries: dict[str, list[str]] = defaultdict(list)

    # `repair` and `follow` use `selection`, `home`, `client` and `pipeline`, which the `with` block
    # at the end sets before it calls them.
    def repair(job_id: str) -> int:
        """Resubmit one selected job and the dependents that have failed because of it."""
        # The job may have been retried already, as a dependent of another selected job.
        if job_id not in pipeline.due:
            return 0
        pipeline.due.remove(job_id)
        to_retry = pipeline.repairs(job_id)
        # All jobs are checked before any is submitted, so that a missing variable or an edited file
        # doesn't leave half a pipeline running.
        variables = {each.id: _check(home, client, each) for each in to_retry}
        needed_names = {name for names in variables.values() for name in names}
        if missing := sorted(needed_names - env_values.keys()):
            options = " ".join(f"--env {clean(name)}=VALUE" for name in missing)
            raise UsageError(
                "the values of the jobs' --env variables are not stored", f"add: {options}"
            )
        # Variables that none of the old jobs had go to the first job only.
        variables[to_retry[0].id] += env_values.keys() - needed_names
        # A job that has `stages` has made calls, whose finished results the retry may reuse.
        if to_retry[0].in_place and to_retry[0].stages and not keep_finished:
            console.note(
                "a file that you edited while the job was still running counts as unchanged: "
                "if there is one, submit the job again"
            )
        status = 0
        for old_job in to_retry:
            if selection.is_many:
                console.say(f"{selection.label(old_job.id)}:", "bold")
            submission = {
                "retry": old_job.id,
                "env": {name: env_values[name] for name in variables[old_job.id]},
                "after": plain(pipeline.dependencies_of(old_job)),
                # For a retry, any non-empty list keeps the finished results of all functions.
                "kept": ["*"] if keep_finished else [],
            }
            new_id, submit_status = _submit(home, client, old_job, submission, detach=detach)
            retries[job_id].append(new_id)
            status = status or submit_status
            # From here on, `dependencies_of` gives the new job in place of the old one.
            pipeline.add(new_id)
            pipeline.due.discard(old_job.id)
            reruns.inherit(home, new_id, old_job.id)  # Copy the saved `grid submit` line.
        # Without `--detach`, `follow` supplies the exit status.
        return status if detach else 0

    def follow(job_id: str) -> int:
        for new_id in retries[job_id]:
            logs(new_id, follow=True, task=None, json=False)
            if status := status_of_outcome(client.ask(Ending, "wait", job=new_id)):
                return status
            if (description := client.ask(Description, "show", job=new_id)).files:
                point_to_results(new_id, description)
        return 0

    with select("retry", words, every, state) as selection:
        home, client = selection.home, selection.client
        pipeline = _Pipeline(client, selection.jobs)
        selection.each(repair)
        if not detach:
            selection.each(follow)
    raise Exit(selection.status)


class _Pipeline:
    """The selected jobs and their owners' later jobs.

    Jobs of one name that repeat each other are *attempts* at the same work. The id of the
    first attempt, their *origin*, stands for all of them.

    A job's `Description` lists its dependencies in `after`. One with `must_succeed` makes the job
    fail if it fails. For the others, the job only waits until they have ended.
    """

    def __init__(self, client: Client, selected_ids: list[str]) -> None:
        self._client = client
        self._show = functools.cache(lambda id_: client.ask(Description, "show", job=id_))
        self.due = set(selected_ids)
        """The selected jobs that have not been retried yet, directly or as dependents."""
        self._newest: dict[str, Description] = {}
        """The newest attempt for each origin."""
        self._order: dict[str, int] = {}
        """Each origin's position in a topological order, in which dependencies come first."""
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
            if row.owner in owners and row.submitted_s >= since_s:
                with suppress(ControlError):
                    self.add(row.id)

    def add(self, job_id: str) -> None:
        """Record a job that is newer than all that were added before."""
        origin = self._origin(job_id)
        self._newest[origin] = description = self._show(job_id)
        self._order.setdefault(origin, len(self._order))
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
            f"it needs {_label(dependency)} too. Type: grid retry {short(dependency.id)}"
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
                text = f"{_label(root)} needs {_label(dependency)}, which has not succeeded"
                raise UsageError(text, f"type: grid retry {short(dependency.id)}")
            to_retry[root.id] = root
        # Visit dependencies before their dependents, so that `to_retry` already says whether the
        # failed dependencies of a job will be retried.
        affected = self._downstream(self._origin(root.id))
        for origin in sorted(self._order.keys() & affected, key=self._order.__getitem__):
            job = self._newest[origin]
            dependencies = [each for each in job.after or () if self._origin(each.id) in affected]
            failed_dependencies = [each for each in dependencies if self._has_failed(each.id)]
            # A job that accepts a failed dependency was not stopped by it, so it is not repeated.
            # The user is warned, unless the job is to be retried anyway.
            needs_retry = any(each.must_succeed for each in failed_dependencies)
            if (
                failed_dependencies
                and not needs_retry
                and job.id != root.id
                and job.id not in self.due
            ):
                console.warn(
                    f"{_label(job)} has only the files of the unsuccessful "
                    f"{clean(failed_dependencies[-1].name)}, and is not repeated: submit it again"
                )
            if not needs_retry:
                continue
            if obstacle := self._obstacle(job, to_retry):
                # Don't warn if the job or another of its dependencies is still to be retried.
                if self.due.isdisjoint([job.id, *(each.id for each in job.after or ())]):
                    console.warn(f"{_label(job)} is not repeated: {obstacle}")
            else:
                # The job may not have noticed the failure yet, so wait for it to end.
                job.state = self._client.ask(Ending, "wait", job=job.id).state
                to_retry[job.id] = job
        if not to_retry and root.id != selected_id:
            raise UsageError(
                f"job {short(selected_id)} was already retried as {_label(root)}, "
                f"which is {root.state}",
                f"see: grid status {short(root.id)}",
            )
        if not to_retry:
            raise UsageError(
                f"{_label(root)} is {root.state}, and no job has failed because of it",
                "there is nothing to retry. To list the failed jobs: grid jobs --state failed",
            )
        return [*to_retry.values()]


def _label(job: Description) -> str:
    return f"{clean(job.name)} ({short(job.id)})"


def _check(home: Home, client: Client, job: Description) -> list[str]:
    """Return the names of a job's `--env` variables, and warn if its files were edited here.

    For a job with `--in-place`, an edited file raises UsageError instead.
    """
    # The peer looks for edits in this folder. `in_place` is the folder in which such a job works.
    # `of_job` is the one from which the job was submitted here, or "" if that is unknown.
    folder = os.fsencode(job.in_place or folders.of_job(home, job.id))
    answer = client.ask(Retryable, "retryable", job=job.id, folder=folder)
    if answer.edited and job.in_place:
        raise UsageError(
            f"{_label(job)} would run {answer.edited[0]} as it was sent, but you have edited it",
            "submit it again with the items that are missing: repeat its grid submit line, and "
            "leave out the items that have succeeded",
        )
    if answer.edited:
        line = reruns.line_of(home, job.id) or f"its grid submit line, with --reuse {short(job.id)}"
        console.warn(
            f"{_label(job)} runs with the files that were sent with it, and not with your newer "
            f"{first_few(answer.edited, 3)}. To send those, cancel the new job and type: {line}. "
            "Then grid retry repeats the later jobs"
        )
    return answer.variables


def _submit(
    home: Home, client: Client, old: Description, submission: dict[str, object], *, detach: bool
) -> tuple[str, int]:
    """Submit one retry and print its id. Return the id, and the status of `grid submit -d`."""
    ids: list[str] = []
    options = {"name": old.name} | ({"in-place": True} if old.in_place else {})
    # The peer takes the script and files from the old job. This `Job` has only the fields that
    # `detached` needs for its messages and its exit status.
    job = Job(
        Path(),
        [],
        options,
        None,
        detach=detach,
        output=None,
        after=[Wanted(each.id) for each in old.after or ()],
    )
    stream = client.stream("submit", submission=submission, detach=True)
    if (status := detached(job, home, stream, ids.append)) == DETACHED:
        raise Exit(status)
    # On a terminal, `detached` has said this already.
    if detach and not is_terminal(sys.stderr):
        say_how_to_fetch(old.name, ids[0], in_place=job.in_place)
    folders.remember(home, ids[0], folders.of_job(home, old.id))
    return ids[0], status
