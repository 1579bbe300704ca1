"""Implements `grid report`, which writes a job's page as one self-contained HTML file."""

from __future__ import annotations

import os
from pathlib import Path

from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import UsageError
from cli.options import JSON, LAST_JOB, open_job
from cli.parameters import option
from cli.records import Written
from grid.ipc import umask
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import format_size
from grid.protocol.job import FINAL
from grid.storage.disk import write_file


def report(
    job: str = LAST_JOB,
    output: str | None = option(
        "--output",
        "-o",
        metavar="FILE",
        help="The file to write, or - for stdout (default: report-ID.html).",
    ),
    json: bool = JSON,
) -> None:
    """Write a job's timeline, tasks and output into one HTML file."""
    from cli.ui.readers import GridReader, JobReader
    from cli.ui.report import report_html

    if json and output == "-":
        raise UsageError(
            "--json and -o - can't be used together, since both write to stdout",
            "name a file with -o, or leave out --json",
        )
    with open_job(job) as (_, client, job_id):
        reader = JobReader(job_id)
        trace = reader.trace(client)
        view = GridReader().describe(client, trace)
        page = report_html(view, reader.page_output(client), reader.files(client)).encode()
    if output == "-":
        console.raw(page)
        return
    path = output or ""
    if not os.path.basename(path) or os.path.isdir(path):
        path = os.path.join(path, f"report-{short(job_id)}.html")
    _write(path, page)
    unfinished_note = "" if trace.job.state in FINAL else ". The job has not ended yet"
    console.report(
        Written(job_id, os.path.abspath(path), len(page)),
        f"wrote {clean(path)} ({format_size(len(page))}){unfinished_note}",
    )


def _write(path: str, page: bytes) -> None:
    """Write a file whole or not at all. Raises ControlError."""
    try:
        if os.path.exists(path) and not os.path.isfile(path):
            # A device or a pipe, such as /dev/stdout, must not be replaced.
            Path(path).write_bytes(page)
        else:
            mode = (
                os.stat(path).st_mode & 0o777 if os.path.exists(path) else 0o666 & ~umask.current()
            )
            write_file(Path(os.path.realpath(path)), page, mode)
    except OSError as error:
        message = f"can't write {clean(path)}: {error.strerror}"
        raise ControlError("output", message, "choose another file with -o") from None
