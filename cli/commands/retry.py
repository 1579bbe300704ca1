"""Implements `grid retry`, which resubmits a failed job and the jobs that depend on it.

Suppose that `plot` was submitted with `--after fit`, and that `fit` has failed, so that `plot`
has failed too. `grid retry fit` then takes three steps:

1. `Pipeline.repairs` finds the jobs to retry, with dependencies first: `fit`, then `plot`.
2. `_check` asks which variables each job needs, and warns of files that were edited since.
3. `_submit` starts a new job for each. The new `fit` reuses the old one's finished results, and
   the new `plot` depends on the new `fit`.

A retry has the old job's name, and records that job's id in `reuses`. Attempts are matched by these
ids, because two pipelines may use the same names.
"""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from pathlib import Path

from cli.commands.results import logs, point_to_results
from cli.commands.submit import Job, detached, download_files, say_how_to_fetch
from cli.display.console import console, is_terminal
from cli.display.text import short
from cli.errors import DETACHED, Exit, UsageError, status_of_outcome
from cli.options import ALL, LAST_JOBS, STATE
from cli.parameters import Repeated, option
from cli.selection import select
from cli.submitting import folders, reruns
from cli.submitting.dependencies import Wanted
from cli.submitting.pipeline import Pipeline, check, label
from cli.submitting.submit_options import environment
from grid.ipc.answers.following import Ending
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import Client, plain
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
        variables = {
            each.id: _check(home, client, each, has_later_jobs=each is not to_retry[-1])
            for each in to_retry
        }
        needed_names = {name for names in variables.values() for name in names}
        if missing := sorted(needed_names - env_values.keys()):
            # A value that is taken from the environment stays out of the shell's history.
            words = (name if name in os.environ else f"{name}=VALUE" for name in missing)
            options = " ".join(command("--env", word) for word in words)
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
            dependencies = pipeline.dependencies_of(old_job)
            submission = {
                "retry": old_job.id,
                "env": {name: env_values[name] for name in variables[old_job.id]},
                "after": plain(dependencies),
                # For a retry, any non-empty list keeps the finished results of all functions.
                "kept": ["*"] if keep_finished else [],
            }
            new_id, submit_status = _submit(home, client, old_job, submission, detach=detach)
            retries[job_id].append(new_id)
            status = status or submit_status
            # From here on, `dependencies_of` gives the new job in place of the old one.
            pipeline.add(new_id)
            pipeline.due.discard(old_job.id)
            settings = [*map("=".join, env_values.items())]
            reruns.inherit(home, new_id, old_job, dependencies, settings)
        # Without `--detach`, `follow` supplies the exit status.
        return status if detach else 0

    def follow(job_id: str) -> int:
        for new_id in retries[job_id]:
            needs = client.ask(Description, "show", job=new_id).needs
            if Trait.SHELLS in needs:
                from cli.commands.shell import keyboard, packages, ports
                from cli.commands.shell.visit import Visit

                # The end of a script's stdin would end the shell at once.
                if not keyboard.has_terminal():
                    console.say(f"To enter it: grid shell {short(new_id)}")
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
            # The jobs of a sweep would overwrite each other's files.
            is_here = folders.of_job(home, new_id) == os.getcwd() and not selection.is_many
            if is_here and (target := folders.target_of(home, new_id)):
                download_files(client, new_id, target, status)
            elif not status and (description := client.ask(Description, "show", job=new_id)).files:
                point_to_results(new_id, description)
            if status:
                return status
        return 0

    with select("retry", words, every, state) as selection:
        home, client = selection.home, selection.client
        pipeline = Pipeline(client, selection.jobs, warns=True)
        selection.each(repair)
        if not detach:
            selection.each(follow)
    raise Exit(selection.status)


def _check(home: Home, client: Client, job: Description, *, has_later_jobs: bool) -> list[str]:
    """Return the names of a job's `--env` variables, and warn if its files were edited here.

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
        is_shell=Trait.SHELLS in old.needs,
    )
    stream = client.stream("submit", submission=submission, detach=True)
    if (status := detached(job, home, stream, ids.append)) == DETACHED:
        raise Exit(status)
    if detach and job.is_shell:
        console.say(f"To enter it: grid shell {short(ids[0])}")
    # On a terminal, `detached` has said this already.
    elif detach and not is_terminal(sys.stderr):
        say_how_to_fetch(old.name, ids[0], in_place=job.in_place)
    folders.remember(home, ids[0], folders.of_job(home, old.id))
    folders.remember_ports(home, ids[0], folders.ports_of(home, old.id))
    if target := folders.target_of(home, old.id):
        folders.remember_target(home, ids[0], target)
    return ids[0], status
