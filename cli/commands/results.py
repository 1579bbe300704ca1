"""Implements `grid logs`, `grid wait` and `grid result`, which show a job's output and outcome.

The commands get their data from this machine's peer. `grid submit` and `grid sql` also use
`report_end`, to print how a job ended. `grid explain` gives more detail with `ending_lines`.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import UNSET, UnsetType

from cli.display.console import console, is_terminal
from cli.display.jobs import remark_lines
from cli.display.text import Line, Lines, clean, download_command, files_line, short
from cli.display.verify import checks_of, name_in
from cli.errors import DETACHED, TIMED_OUT, Exit, Failure, UsageError, status_of_outcome
from cli.options import (
    ALL,
    JSON,
    LAST_JOB,
    LAST_JOBS,
    STATE,
    listed_jobs,
    open_job,
    parse_task,
)
from cli.parameters import Repeated, option
from cli.records import LogPiece, NamedFile, OfJob, Output
from grid.ipc import patterns
from grid.ipc.answers.following import Ending, Logs, Piece, Result
from grid.ipc.answers.jobs import Description, time_taken
from grid.ipc.control_client import Client, ConnectionLost, ControlError, Stream, typed
from grid.ipc.phrases import plural
from grid.ipc.sweeps import folder_name
from grid.peer.home import Home, parse_duration
from grid.platform import nfs
from grid.protocol.traits import Trait

if TYPE_CHECKING:
    from cli.selection import Selection
    from cli.staging import Staging

STDERR_LINES = 8
"""A failed job is explained with this many lines of its stderr, which hold its last exception."""
STDERR_BYTES_MAX = 4096
STAGES_MAX = 5
"""The failed tasks of at most this many stages are counted. The latest stages are chosen."""


def logs(
    job: str = LAST_JOB,
    follow: bool = option("--follow", "-f", help="Keep printing new output until the job ends."),
    task: str | None = option(
        metavar="S:I", help="Print only the output of task I in stage S (see: grid tasks)."
    ),
    json: bool = JSON,
) -> None:
    """Print the output of a job's script, or of one of its tasks."""
    stage, index = parse_task(task) if task else (None, None)
    with open_job(job) as (home, client, job_id):
        # In a sweep, the last job is easily taken for another one.
        if job == "last" and home.last_job and is_terminal(sys.stdout):
            known = client.ask(Description, "show", job=job_id)
            console.note(f"This is the log of your last job, {known.name} ({short(job_id)}).")
        outcome = print_log(client, job_id, follow, stage, index)
        if outcome and not json and (follow or outcome.state == "failed"):
            report_end(client, job_id, outcome)
            _offer_rerun(home, client, job_id, outcome)


def print_log(
    client: Client,
    job: str,
    follow: bool = False,
    stage: int | None = None,
    index: int | None = None,
) -> Ending | None:
    """Print a log, and return how the job has ended, or None while it runs or for a task's log."""
    ask = partial(client.stream, "logs", job=job, follow=follow, stage=stage, index=index)
    return typed(Logs, _watch(client, job, ask)).outcome or None


def _watch(
    client: Client,
    job: str,
    ask: Callable[[], Stream],
    collected: bytearray | None = None,
    staging: Staging | None = None,
) -> Any:
    """Show the output and progress that the request `ask` brings, and return its final reply.

    If the peer restarts, the request is repeated, and the output that was shown is left out. If
    `collected` is given, the output is appended to it instead of being printed. `staging` is a
    download in progress, which the user is told how to continue if the peer stays away.
    """
    from cli.display.progress import Progress

    def again() -> Stream:
        client.reopen()
        return ask()

    # Draw only the temporary progress display, which leaves no lines among the job's output.
    progress = Progress(lasting=False)
    stream = ask()
    # `shown_bytes` is the offset up to which each stream was shown. A repeated request sends the
    # output from its start, so `bytes_to_skip` keeps the offsets of the last disconnection.
    shown_bytes = {"stdout": 0, "stderr": 0}
    bytes_to_skip = dict(shown_bytes)
    try:
        while True:
            try:
                for event, data, body in stream:
                    # An event is a piece of "stdout" or "stderr", or else progress or a note.
                    if event not in shown_bytes:
                        progress.take(event, data)
                        continue
                    offset = typed(Piece, data).offset
                    if unseen := body[max(bytes_to_skip[event] - offset, 0) :]:
                        shown_bytes[event] = offset + len(body)
                        _log(event, shown_bytes[event] - len(unseen), unseen, collected)
                return stream.result
            except ConnectionLost:
                from cli.follow import reconnect

                stream, bytes_to_skip = reconnect(job, again, staging), dict(shown_bytes)
    except KeyboardInterrupt:
        progress.close()
        console.say(f"The job keeps running. To cancel it: grid cancel {short(job)}")
        raise Exit(DETACHED) from None
    finally:
        progress.close()


def _log(name: str, offset: int, body: bytes, collected: bytearray | None) -> None:
    """Print a piece of the stream `name` ("stdout" or "stderr"), or append it to `collected`."""
    if collected is not None:
        collected += body
    elif console.json:
        console.record(LogPiece(name, offset, body.decode("utf-8", "surrogateescape")))
    elif name == "stdout":
        console.raw(body)
    else:
        console.raw_stderr(body)


def wait(
    words: Repeated = LAST_JOBS,
    every: bool = ALL,
    state: Repeated = STATE,
    timeout: str | None = option(metavar="TIME", help="Give up after this long (exit status 124)."),
    json: bool = JSON,
) -> None:
    """Wait until jobs end, and exit with the status of the first one that has not succeeded."""
    from cli.selection import LIVE, select

    deadline = time.monotonic() + parse_duration(timeout) if timeout else None

    @cache
    def states_at_deadline() -> dict[str, str]:
        return {row["id"]: row["state"] for row in listed_jobs(selection.client)}

    def wait_for(job_id: str) -> int:
        """Wait for the job whose full id is `job_id`, report its end, and return its status."""
        client = selection.client

        def ask() -> Stream:
            left_s = None if deadline is None else max(deadline - time.monotonic(), 0.0)
            return client.stream("wait", job=job_id, timeout_s=left_s)

        answer = _watch(client, job_id, ask)
        # A `LIVE` state (pending or running) means that the wait has timed out. But all jobs share
        # one deadline. If an earlier job has used up the time, the peer answers without looking at
        # this one, so the list of jobs must tell whether it has ended.
        if selection.is_many and answer["state"] in LIVE:
            answer["state"] = states_at_deadline().get(job_id, "running")
            if answer["state"] not in LIVE:
                answer = client.call("wait", job=job_id)
        outcome = typed(Ending, answer)
        if outcome.state in LIVE:
            unit = "" if str(timeout).strip()[-1].isalpha() else "s"
            text = f"{selection.label(job_id)} is still {outcome.state} after {timeout}{unit}"
            raise Failure(
                "wait-timeout", text, f"continue with: grid wait {short(job_id)}", status=TIMED_OUT
            )
        see_files(client, job_id)
        if json:
            console.record(OfJob(job_id), answer)
        elif selection.is_many:
            report_end(client, job_id, outcome, label=selection.label(job_id))
        else:
            report_end(client, job_id, outcome, output=True)
            _offer_rerun(selection.home, client, job_id, outcome)
        return status_of_outcome(outcome)

    # `selection` holds the jobs that the command line names, and `is_many` unless that names
    # exactly one. `each` calls a function for each job, and keeps its first result other than 0 as
    # `status`.
    with select("wait", words, every, state) as selection:
        selection.each(wait_for)
    raise Exit(selection.status)


def result(
    words: Repeated = LAST_JOBS,
    every: bool = ALL,
    state: Repeated = STATE,
    output: Path | None = option(
        "--output",
        "-o",
        metavar="DIR",
        help="Download the job's files into DIR, or those of many jobs into DIR/NAME-ID.",
    ),
    now: bool = option(
        "--now", help="With -o, don't wait: download a running job's files as they are now."
    ),
    json: bool = JSON,
) -> None:
    """Wait for a job, print its stdout, and download its files if -o is given."""
    from cli.selection import select

    if now and output is None:
        raise UsageError("--now needs a folder for the files", "add: -o DIR")
    with select("result", words, every, state) as selection:
        selection.each(partial(_result, selection, output, now, json))
    raise Exit(selection.status)


def _result(selection: Selection, into: Path | None, now: bool, json: bool, job_id: str) -> int:
    """Carry out `grid result` for the job with the id `job_id`, and return its exit status."""
    client = selection.client
    # With many jobs, each gets a subfolder of `into`. Only then does the JSON name a `folder`.
    folder: str | UnsetType = UNSET
    if selection.is_many:
        if not json:
            console.say(f"{selection.label(job_id)}:", "bold")
        if into:
            into /= folder_name(client.ask(Description, "show", job=job_id).name, job_id)
            folder = str(into)
    if now and into and _download_if_running(selection, job_id, into, folder):
        return 0
    # Wait for the job and show its output. Meanwhile the peer downloads finished files into the
    # staging folder, for as long as the connection lasts. `ask` renews that after a reconnect.
    staging = None
    if into:
        from cli.staging import Staging

        staging = Staging(job_id, into)

    def ask() -> Stream:
        if staging:
            staging.begin(client)
        return client.stream("result", job=job_id, stdout=True, saved="files" if into else "names")

    # With `--json`, the output is collected for the record instead of being printed.
    collected = bytearray() if json else None
    try:
        answer = _watch(client, job_id, ask, collected, staging)
    except Exit:
        if staging:
            # Tell the user where the downloaded files are kept, and how to continue.
            staging.mention()
        raise
    see_files(client, job_id)
    outcome = typed(Result, answer)
    # A long list of files arrives as references to its pages, which `FileList` downloads.
    files = outcome.files
    status = status_of_outcome(outcome)
    if files or json or into:
        # Imported here because it would take half the time of a job without files.
        from cli.download import fetch, history_of
        from cli.job_files import FileList
    if collected is not None:
        named_files = [NamedFile(file.name, file.size) for file in FileList(client, job_id, files)]
        stdout = collected.decode("utf-8", "surrogateescape")
        console.record(OfJob(job_id), answer, Output(named_files, stdout, folder))
    else:
        if status or outcome.error:
            description = report_end(client, job_id, outcome)
            if not selection.is_many:
                _point_to_stderr(job_id, outcome)
        else:
            description = _describe_with_remarks(client, job_id)
        if files and into is None:
            file_list = FileList(client, job_id, files)
            console.say_line(
                files_line(
                    file_list.names,
                    file_list.size,
                    hint=f". To download: {download_command(description.name, job_id)}",
                )
            )
    if into is not None:
        fetch(client, job_id, files, into, history=history_of(selection.home.path, client, job_id))
        if not files:
            console.note("The job left no files.")
    if not json:
        # A search for many jobs has already left out the retried ones.
        _offer_rerun(selection.home, client, job_id, outcome, may_have_retry=not selection.is_many)
    return status


def _download_if_running(
    selection: Selection, job: str, into: Path, folder: str | UnsetType
) -> bool:
    """Download a job's files as they are now. Return False instead if the job has ended."""
    from cli.download_now import fetch_now
    from cli.history import History

    client = selection.client
    description = client.ask(Description, "show", job=job)
    if description.state not in ("pending", "running"):
        return False
    # `in_place` is the user's folder in which a job with `--in-place` works directly.
    if description.in_place:
        text = f"job {short(job)} works in place, so its files are in {clean(description.in_place)}"
        raise UsageError(text, "open them there")
    files = fetch_now(client, job, into, History.of(selection.home.path, client, job))
    named_files = [NamedFile(file.name, file.size) for file in files]
    if console.json:
        # The record has its usual fields, but there is no exit code, signal or error yet.
        console.record(
            OfJob(job), Ending(description.state, None, None, None), Output(named_files, "", folder)
        )
    return True


# ---- reporting how a job ended ----


def _offer_rerun(
    home: Home, client: Client, job: str, outcome: Ending, may_have_retry: bool = True
) -> None:
    """If the job has not succeeded, print the commands that run it again, or name its retry."""
    if status_of_outcome(outcome):
        from cli.submitting.reruns import offer

        offer(home, client, job, may_have_retry)


def _point_to_stderr(job: str, outcome: Ending) -> None:
    """Name the command that shows a failed script's traceback, which `grid result` leaves out."""
    if outcome.state == "failed" and not outcome.error:
        console.say(f"  see its errors:  grid logs {short(job)}")


def see_files(client: Client, job: str) -> None:
    """Let the user's next command see the files of an ended job that has worked in place on NFS.

    Such a job (`--in-place`) writes directly into the user's folder from other machines, and this
    machine's NFS client may still have the old listing in its cache.
    """
    with suppress(ControlError, OSError):
        if nfs.is_mounted_at(os.getcwd()):
            description = client.ask(Description, "show", job=job)
            if description.in_place:
                nfs.refresh(description.in_place, patterns.MARKER_PREFIX)


def report_end(
    client: Client, job: str, outcome: Ending, *, output: bool = False, label: str = ""
) -> Description:
    """Print one line that says how the job ended and how many tasks it ran, and describe it.

    If `output` is true, also print the command that fetches the job's output and files. A `label`
    tells the job from others of its name.
    """
    description = _describe_with_remarks(client, job, label)
    if description.failed_alone:
        console.alert(
            "the job has failed here without most of the machines that keep it, and may still be "
            f"running on those. When they are back, type: grid wait {short(job)}"
        )
    # `error` is set if the grid has ended the job, as after a timeout. A script that fails by
    # itself has only an exit code or a signal.
    if error := outcome.error:
        if label:
            error.message = f"{label}: {error.message}"
        console.fail(error)
        return description
    console.say_line(
        end_line(label or description.name or f"job {short(job)}", outcome, description)
    )
    if output:
        _point_to_stderr(job, outcome)
        point_to_results(job, description)
    return description


def point_to_results(job: str, description: Description) -> None:
    """Print the command that fetches an ended job's output and files."""
    if files := description.files:
        command = download_command(description.name, job)
        # A shell's count includes the edits that were sent into it, which a download leaves out.
        count = "" if Trait.SHELLS in description.needs else f"  ({plural(files, 'file')})"
        console.say(f"  get its output and files:  {command}{count}")
    else:
        console.say(f"  get its output:  grid result {short(job)}")


def _describe_with_remarks(client: Client, job: str, label: str = "") -> Description:
    """Print the remarks about how a job has run, and return its description."""
    description = Description()
    # The reply to "show" only adds details, so the outcome is reported even if this request fails.
    with suppress(ControlError):
        description = client.ask(Description, "show", job=job)
    for remark in description.remarks or ():
        console.alert(clean(f"{label}: {remark.text}" if label else remark.text))
    return description


def end_line(name: str, outcome: Ending, description: Description) -> Line:
    """Return the line that says how a job ended. `description` is the peer's answer to "show"."""
    # A `Line` is a list of spans, each a pair of a text and its style.
    elapsed = time_taken(description)
    elapsed_span = (f" after {elapsed}" if elapsed else "", "")
    if outcome.is_idle:
        return [(f"{name} was idle, and ended", "yellow"), elapsed_span]
    if outcome.state == "cancelled":
        return [(f"{name} was cancelled", "yellow"), elapsed_span]
    if outcome.signal:
        signal_name = {each.value: each.name for each in signal.Signals}.get(
            outcome.signal, outcome.signal
        )
        return [(f"{name} was killed by {signal_name}", "red"), elapsed_span]
    if status := status_of_outcome(outcome):
        return [(f"{name} failed with exit status {status}", "red"), elapsed_span]
    tasks = sum(stage.done for stage in description.stages)
    failed = sum(stage.failed for stage in description.stages)
    if _has_handled_exceptions(description):
        tasks, failed = tasks + failed, 0
    machines = sum(bool(tally.done) for tally in description.peers.values())
    work_summary = (
        f": {plural(tasks, 'task')} on {plural(machines, 'machine')}" if tasks and machines else ""
    )
    if failed:
        work_summary += f"{';' if work_summary else ':'} {plural(failed, 'task')} failed"
    if description.verify:
        work_summary += f"; {checks_of(description)}"
    duration = f" in {elapsed}" if elapsed else ""
    return [(f"{name} finished", "green"), (duration + work_summary, "")]


def _has_handled_exceptions(description: Description) -> bool:
    """Return whether tasks' exceptions were ordinary results, as they are in a pool at home."""
    return Trait.AS_IS in description.needs and description.state == "finished"


def ending_lines(client: Client, job: str, description: Description) -> Lines:
    """Return the explanation of an ended job."""
    has_failed = description.state == "failed"
    error = description.error
    name = description.name or f"job {short(job)}"
    lines = [
        end_line(name, Ending(description.state, description.exit_code, None, None), description)
    ]
    if error:
        lines = [[(f"{name} {'failed' if has_failed else 'ended'}", "red"), (f": {error}", "")]]
    failures = [stage for stage in description.stages if stage.failed]
    for stage in () if _has_handled_exceptions(description) else failures[-STAGES_MAX:]:
        tasks = f"{plural(stage.failed, 'task')} of {stage.name}"
        if Trait.COMMANDS in description.needs:
            tasks = plural(stage.failed, "command")
        lines.append([(f"{tasks} failed", "")])
    if has_failed and not error and (stderr := _end_of_stderr(client, job)):
        lines.append([(f"its stderr ends with:\n{stderr}", "")])
    lines += [
        [(f"{name_in(description, peer)} was left out: {why}", "")]
        for peer, why in (description.left_out or {}).items()
    ]
    lines += remark_lines(description)
    return lines


def _end_of_stderr(client: Client, job: str) -> str:
    """Return the last lines of an ended job's stderr, or "" if no machine has them."""
    tail = b""
    with suppress(ControlError):
        for event, _, body in client.stream("follow", job=job, from_stdout=-1, prints=False):
            if event == "stderr":
                tail = (tail + body)[-STDERR_BYTES_MAX:]
    return "\n".join(tail.decode(errors="replace").strip().splitlines()[-STDERR_LINES:])
