"""Implements `grid logs`, `grid wait` and `grid result`, which show a job's output and outcome.

The commands get their data from this machine's peer. `grid submit` and `grid sql` also use
`report_end`, to print how a job ended.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from cli.display.console import console
from cli.display.progress import Progress
from cli.display.text import Line, files_line, short
from cli.display.verify import checks_of
from cli.errors import DETACHED, TIMED_OUT, Failure, status_of_outcome
from cli.options import Debug, Json, LastJob, Overwrite, open_client, parse_task, resolve_job
from cli.reuse import offer
from grid.ipc.control_client import Client, ControlError, Stream
from grid.ipc.phrases import format_duration, plural
from grid.peer.home import parse_duration


def logs(
    job: LastJob = "last",
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new output until the job ends.")
    ] = False,
    task: Annotated[
        str | None,
        typer.Option(
            metavar="S:I", help="Print only the output of task I in stage S (see: grid show)."
        ),
    ] = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Print the output of a job's script, or of one of its tasks."""
    stage, index = parse_task(task) if task else (None, None)
    home, client = open_client()
    with client:
        full = resolve_job(home, client, job)
        outcome = _watch(
            client.stream("logs", job=full, follow=follow, stage=stage, index=index), full
        ).get("outcome")
        if outcome and not json and (follow or outcome["state"] == "failed"):
            report_end(client, full, outcome)
            if status_of_outcome(outcome):
                offer(home, client, full)


def _watch(stream: Stream, job: str, text: bytearray | None = None) -> dict[str, Any]:
    """Show the output and progress that arrive in `stream`, and return the peer's final reply.

    If `text` is given, the output is appended to it instead of being printed.
    """
    progress = Progress(console, lasting=False)
    try:
        for name, data, body in stream:
            if name in ("stdout", "stderr"):
                _log(name, data, body, text)
            elif name == "note":
                console.say(str(data.get("text", "")), "dim")
            else:
                progress.take(name, data)
    except KeyboardInterrupt:
        progress.close()
        console.say(f"The job keeps running. To cancel it: grid cancel {short(job)}")
        raise typer.Exit(DETACHED) from None
    finally:
        progress.close()
    return dict(stream.result or {})


def _log(name: str, data: Mapping[str, Any], body: bytes, text: bytearray | None) -> None:
    if text is not None:
        text += body
    elif console.json:
        console.record(
            {
                "stream": name,
                "offset": data.get("offset"),
                "text": body.decode("utf-8", "surrogateescape"),
            }
        )
    elif name == "stdout":
        console.raw(body)
    else:
        console.raw_stderr(body)


def wait(
    job: LastJob = "last",
    timeout: Annotated[
        str | None, typer.Option(metavar="TIME", help="Give up after this long (exit status 124).")
    ] = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Wait until a job ends, and exit with its script's exit status."""
    timeout_s = parse_duration(timeout) if timeout else None
    home, client = open_client()
    with client:
        full = resolve_job(home, client, job)
        outcome = _watch(client.stream("wait", job=full, timeout_s=timeout_s), full)
        if outcome.get("state") in ("pending", "running"):
            text = f"job {short(full)} is still {outcome['state']} after {timeout}"
            raise Failure(
                "wait-timeout", text, f"continue with: grid wait {short(full)}", status=TIMED_OUT
            )
        if json:
            console.record({"job": full, **outcome})
        else:
            report_end(client, full, outcome, output=True)
            if status_of_outcome(outcome):
                offer(home, client, full)
    raise typer.Exit(status_of_outcome(outcome))


def result(
    job: LastJob = "last",
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", metavar="DIR", help="Download the job's files into DIR."),
    ] = None,
    overwrite: Overwrite = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Print a job's output, and download its files if -o is given."""
    from cli.download import FileList, fetch

    home, client = open_client()
    with client:
        full = resolve_job(home, client, job)
        text = bytearray() if json else None
        outcome = _watch(client.stream("result", job=full, stdout=True), full, text)
        files = list(outcome.pop("files", None) or [])
        if text is not None:
            named = [
                {"name": file["name"], "size": file.get("size")}
                for file in FileList(client, full, files)
            ]
            console.record(
                {
                    "job": full,
                    **outcome,
                    "files": named,
                    "stdout": text.decode("utf-8", "surrogateescape"),
                }
            )
        else:
            if status_of_outcome(outcome) or outcome.get("error"):
                report_end(client, full, outcome)
            if files and output is None:
                left = FileList(client, full, files)
                console.say_line(
                    files_line(
                        left.names, left.size, hint=f". To download: grid result {short(full)} -o ."
                    )
                )
        status = status_of_outcome(outcome)
        if output is not None:
            fetch(client, full, files, output)
            if not files:
                console.say("The job left no files.", "dim")
        if status and not json:
            offer(home, client, full)
    raise typer.Exit(status)


# ---- reporting how a job ended ----


def report_end(
    client: Client, job: str, outcome: Mapping[str, Any], *, output: bool = False
) -> None:
    """Print one line that says how the job ended and how many tasks it ran.

    If `output` is true, also print the command that fetches the job's output and files.
    """
    error = outcome.get("error")
    if error:
        console.fail(
            ControlError(
                str(error.get("code")), str(error.get("message")), str(error.get("hint") or "")
            )
        )
        return
    shown: dict[str, Any] = {}
    # The reply to "show" only adds details, so the outcome is reported even if this request fails.
    with suppress(ControlError):
        shown = client.call("show", job=job)
    name = str(shown.get("name") or f"job {short(job)}")
    console.say_line(end_line(name, outcome, shown))
    if output:
        files = f" -o .  ({plural(int(shown['files']), 'file')})" if shown.get("files") else ""
        console.say(
            f"  get its output{' and files' if files else ''}:  grid result {short(job)}{files}"
        )


def end_line(name: str, outcome: Mapping[str, Any], shown: Mapping[str, Any]) -> Line:
    """Return the line that says how a job ended. `shown` is the peer's reply to `show`."""
    took = ""
    if shown.get("ended_s") and shown.get("submitted_s"):
        took = format_duration(float(shown["ended_s"]) - float(shown["submitted_s"]))
    state, status = outcome.get("state"), status_of_outcome(outcome)
    if state == "cancelled":
        return [(f"{name} was cancelled", "yellow"), (f" after {took}" * bool(took), "")]
    if number := outcome.get("signal"):
        with suppress(ValueError):
            number = signal.Signals(int(number)).name
        return [(f"{name} was killed by {number}", "red"), (f" after {took}" * bool(took), "")]
    if status:
        return [
            (f"{name} failed with exit status {status}", "red"),
            (f" after {took}" * bool(took), ""),
        ]
    tasks = sum(int(stage.get("done") or 0) for stage in shown.get("stages", ()))
    machines = sum(bool(tally.get("done")) for tally in dict(shown.get("peers") or {}).values())
    did = (
        f": {plural(tasks, 'task')} on {plural(machines, 'machine')}" if tasks and machines else ""
    )
    did += f"; {checks_of(shown)}" * ("verify" in shown)
    return [(f"{name} finished", "green"), (f" in {took}" * bool(took) + did, "")]
