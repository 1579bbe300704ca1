"""Implements `grid retry`, which resubmits a failed job and the jobs that depend on it.

Suppose that `plot` was submitted with `--after fit`, and that `fit` has failed, so that `plot`
has failed too. `grid retry fit` then takes three steps:

1. `Pipeline.repairs` finds the jobs to retry, with dependencies first: `fit`, then `plot`.
2. `_check` asks which variables each job needs, and warns of files that were edited since.
3. `_submit` starts a new job for each. The new `fit` reuses the old one's finished results, and
   the new `plot` depends on the new `fit`.

A retry has the files of the old job. If that has failed for lack of a file, a user at a terminal is
asked about it, and `_submit_anew` then repeats the job's `grid submit` line instead.

A retry has the old job's name, and records that job's id in `reuses`. Attempts are matched by these
ids, because two pipelines may use the same names.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Container
from itertools import chain
from pathlib import Path

from cli.commands.results import logs, point_to_results
from cli.commands.submit import Job, detached, download_files, say_how_to_fetch
from cli.display.console import console, is_terminal
from cli.display.text import short
from cli.errors import DETACHED, GRID_FAILED, Exit, UsageError, status_of_outcome
from cli.options import ALL, LAST_JOBS, STATE
from cli.parameters import Repeated, option
from cli.selection import Selection, select
from cli.submitting import folders, question, reruns
from cli.submitting.dependencies import Wanted
from cli.submitting.missed import Missed
from cli.submitting.pipeline import Pipeline, check, label
from cli.submitting.submit_options import environment
from grid.ipc.answers.following import Ending
from grid.ipc.answers.jobs import Description, Retryable
from grid.ipc.control_client import Client, plain
from grid.ipc.inherited_variables import Code, divide
from grid.ipc.phrases import command, first_few
from grid.peer.home import Home
from grid.protocol.traits import Trait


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

    The jobs run with the files that were sent with them, unless they work in place. If a job has
    lacked a file, you are asked about it at a terminal, and the job gets your current files.
    """
    # A mistake in `--env` is reported before the grid is asked.
    environment(env or [])
    with select("retry", words, every, state) as selection:
        retrier = _Retrier(selection, env or [], detach=detach, keep_finished=keep_finished)
        selection.each(retrier.repair)
        if not detach:
            selection.each(retrier.follow)
    raise Exit(selection.status)


class _Retrier:
    """Carries out one `grid retry`, whose options are the constructor's arguments."""

    def __init__(
        self, selection: Selection, env: list[str], *, detach: bool, keep_finished: bool
    ) -> None:
        self._selection, self._home, self._client = selection, selection.home, selection.client
        self._env, self._detach, self._keep_finished = env, detach, keep_finished
        self._values = environment(env) or {}
        self._pipeline = Pipeline(selection.client, selection.jobs, warns=True)
        self._inherited: dict[str, dict[str, str]] = {}
        """The variables that each checked job has had without `--env`."""
        self._retries: dict[str, list[str]] = defaultdict(list)
        """For each selected job, the ids of the new jobs for it and for its dependents."""

    def repair(self, job_id: str) -> int:
        """Resubmit one selected job and the dependents that have failed because of it."""
        home, client, pipeline = self._home, self._client, self._pipeline
        # The job may have been retried already, as a dependent of another selected job.
        if job_id not in pipeline.due:
            return 0
        pipeline.due.remove(job_id)
        to_retry = pipeline.repairs(job_id)
        missed = self._missed_by(to_retry[0].id)
        if missed and not (missed.is_answered() or missed.ask()):
            missed = None
        variables = self._variables(to_retry, is_anew=bool(missed))
        has_results = any(stage.done for stage in to_retry[0].stages)
        if to_retry[0].in_place and has_results and not self._keep_finished:
            console.note(
                "a file that you edited while the job was still running counts as unchanged: "
                "if there is one, submit the job again"
            )
        status = 0
        for old_job in to_retry:
            if self._selection.is_many:
                console.say(f"{self._selection.label(old_job.id)}:", "bold")
            dependencies = pipeline.dependencies_of(old_job)
            inherited, typed = self._inherited[old_job.id], variables[old_job.id]
            submission = {
                "retry": old_job.id,
                "env": inherited | typed,
                "inherited": [name for name in inherited if name not in typed],
                "after": plain(dependencies),
                # For a retry, any non-empty list keeps the finished results of all functions.
                "kept": ["*"] if self._keep_finished else [],
            }
            if missed and old_job is to_retry[0]:
                new_id = self._submit_anew(missed, variables[old_job.id])
            else:
                new_id, own_status = _submit(home, client, old_job, submission, detach=self._detach)
                status = status or own_status
            self._retries[job_id].append(new_id)
            # From here on, `dependencies_of` gives the new job in place of the old one.
            pipeline.add(new_id)
            pipeline.due.discard(old_job.id)
            settings = [*map("=".join, self._values.items())]
            reruns.inherit(home, new_id, old_job, dependencies, settings)
        # Without `--detach`, `follow` supplies the exit status.
        return status if self._detach else 0

    def _variables(self, jobs: list[Description], *, is_anew: bool) -> dict[str, dict[str, str]]:
        """Check the jobs, and return each one's variables that are not kept. Raises UsageError.

        All jobs are checked before any is submitted, so that a missing variable or an edited file
        doesn't leave half a pipeline running. With `is_anew`, the first gets the edited files.
        """
        variables = {}
        missing: set[str] = set()
        for job in jobs:
            if is_anew and job is jobs[0]:
                answer = check(self._client, job)
            else:
                answer = _check(self._home, self._client, job, has_later_jobs=job is not jobs[-1])
            self._inherited[job.id] = answer.inherited
            known = reruns.agreed_secrets(self._home, self._client, job.id) | self._values
            names = [*answer.variables, *(answer.inherited.keys() & self._values.keys())]
            variables[job.id] = {name: known[name] for name in names if name in known}
            missing.update(name for name in names if name not in known)
        if missing:
            # A value that is taken from the environment stays out of the shell's history.
            words = (name if name in os.environ else f"{name}=VALUE" for name in sorted(missing))
            options = " ".join(command("--env", word) for word in words)
            raise UsageError(
                "the grid doesn't keep the values of --env variables", f"add: {options}"
            )
        # Variables that none of the old jobs had go to the first job only.
        used = set(chain.from_iterable(variables.values()))
        variables[jobs[0].id] |= {name: self._values[name] for name in self._values.keys() - used}
        return variables

    def _missed_by(self, job_id: str) -> Missed | None:
        """Return what a job has lacked, if the user can be asked and the job be submitted anew."""
        may_ask = not self._detach and question.can_ask() and reruns.words_of(self._home, job_id)
        return Missed.of(self._home, self._client, job_id) if may_ask else None

    def _submit_anew(self, missed: Missed, variables: Container[str]) -> str:
        """Repeat a job's `grid submit` line in its folder, and return the new job's id."""
        old_id = missed.job.id
        env = [word for word in self._env if word.partition("=")[0] in variables]
        kept = missed.kept(despite_edits=self._keep_finished)
        line = [sys.executable, "-Xpeergrid", "-Pm", "cli"]
        line += reruns.words_of(self._home, old_id, kept, env)
        folder = missed.history.originals.folder
        # The new job inherits what the old one did, and not this shell's variables.
        own = divide(os.environ, Code([]), folder).sent
        environ = {name: text for name, text in os.environ.items() if name not in own}
        environ |= self._inherited[old_id]
        # Our stdout is for the job's output, and not for its id.
        done = subprocess.run(line, cwd=folder, env=environ, stdout=sys.stderr)
        if done.returncode or not (new := reruns.newest_retry(self._client, old_id)):
            raise Exit(done.returncode or GRID_FAILED)
        if target := folders.target_of(self._home, old_id):
            folders.remember_target(self._home, new.id, target)
        return new.id

    def follow(self, job_id: str) -> int:
        """Show the new jobs for one selected job, and return the first status other than 0."""
        home, client, selection = self._home, self._client, self._selection
        for new_id in self._retries[job_id]:
            needs = client.ask(Description, "show", job=new_id).needs
            if Trait.SHELLS in needs:
                from cli.commands.shell import keyboard, packages, ports
                from cli.commands.shell.visit import Visit

                # The end of a script's stdin would end the shell at once.
                if not keyboard.has_terminal():
                    _say_how_to_enter(home, new_id)
                    continue

                visit = Visit(home, new_id, is_new=True, syncs=True)
                forwarding = ports.forwarded(home, new_id, None, [], is_main=True)
                with visit.cancelling_if_unused(), forwarding:
                    packages.restore(visit, job_id)
                    return visit.run()
            if Trait.RESUMABLE in needs:
                console.note(
                    "A program that resumes first repeats the earlier job's output, with its "
                    'errors. The new output follows the line "the program starts again".'
                )
            logs(new_id, follow=True, task=None, json=False)
            status = status_of_outcome(client.ask(Ending, "wait", job=new_id))
            # A file or a pipe would get the output of both attempts.
            may_restart = status and sys.stdout.isatty() and not selection.is_many
            if may_restart and (missed := self._missed_by(new_id)) and missed.ask():
                retry(
                    [new_id],
                    every=False,
                    state=None,
                    detach=False,
                    env=self._env,
                    keep_finished=False,
                )
            # The jobs of a sweep would overwrite each other's files.
            is_here = folders.of_job(home, new_id) == os.getcwd() and not selection.is_many
            if is_here and (target := folders.target_of(home, new_id)):
                download_files(client, new_id, target, status)
            elif not status and (description := client.ask(Description, "show", job=new_id)).files:
                point_to_results(new_id, description)
            if status:
                return status
        return 0


def _say_how_to_enter(home: Home, shell: str) -> None:
    console.say(f"To enter it: grid shell {short(shell)}")
    if ports := [f"{local}:{port}" for local, port in folders.ports_of(home, shell)]:
        line = command("grid", "forward", short(shell), *ports)
        console.say(f"That forwards its ports again, and so does: {line}")


def _check(home: Home, client: Client, job: Description, *, has_later_jobs: bool) -> Retryable:
    """Return what a job's retry needs, and warn if its files were edited here.

    For a job with `--in-place`, an edited file raises UsageError instead.
    """
    # A dependent may not have noticed the failure yet, so wait for it to end.
    client.call("wait", job=job.id)
    answer = check(client, job, folders.of_job(home, job.id))
    # A shell's own files have come home, and would be taken for edits.
    if answer.edited and Trait.SHELLS not in job.needs:
        line = reruns.line_of(home, job.id) or f"its grid submit line, with --reuse {short(job.id)}"
        console.warn(
            f"{label(job)} runs with the files that were sent with it, and not with your newer "
            f"{first_few(answer.edited, 3)}. To send those, cancel the new job and type: {line}"
            + (". Then grid retry repeats the later jobs" if has_later_jobs else "")
        )
    return answer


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
        is_shell=Trait.SHELLS in old.needs,
    )
    stream = client.stream("submit", submission=submission, detach=True)
    if (status := detached(job, home, stream, ids.append)) == DETACHED:
        raise Exit(status)
    folders.remember_ports(home, ids[0], folders.ports_of(home, old.id))
    if detach and job.is_shell:
        _say_how_to_enter(home, ids[0])
    # On a terminal, `detached` has said this already.
    elif detach and not is_terminal(sys.stderr):
        say_how_to_fetch(old.name, ids[0], in_place=job.in_place)
    folders.remember(home, ids[0], folders.of_job(home, old.id))
    if target := folders.target_of(home, old.id):
        folders.remember_target(home, ids[0], target)
    return ids[0], status
