"""Implements `grid sql`, which runs a query and prints or saves its result.

The command generates a two-line script that runs the query, and submits it as an ordinary job. The
query's packages and files are therefore sent in the same way as for any script. If this machine has
not joined a grid, the script runs locally, as with `grid run`.

Everything that a job prints is stored in the job's log, which is copied to other machines. To keep
the result out of that log, the script writes the result to a file. If the query succeeds, the
command copies that file to stdout or to the output file.
"""

from __future__ import annotations

import contextlib
import enum
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TypeAlias

from cli.commands.sql_tables import Tables
from cli.destination import written_whole
from cli.display.console import console, is_terminal
from cli.errors import DETACHED, FAILED, Exit, Failure, UsageError, status_of_outcome
from cli.interrupts import termination_raises
from cli.parameters import Repeated, argument, option
from grid.api.remote_files import fs
from grid.data.sql import PARTITIONS_VARIABLE, formats, text
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import view_copies, views
from grid.data.sql.writing import targets
from grid.ipc.answers.following import Result
from grid.ipc.control_client import Client, ControlError, NoPeer
from grid.ipc.errors import PackError
from grid.ipc.phrases import command, plural
from grid.ipc.temporary import TemporaryFolder
from grid.packing.terms import OptionValues
from grid.peer.home import Home, parse_size
from grid.protocol.job import JobKind
from grid.protocol.traits import Trait

SCRIPT = """# /// script
# dependencies = {requirements}
# [tool.grid]
# {memory}
# ///
from grid.data.sql.command import start
raise SystemExit(start(*{arguments!a}))
"""
NAME_CHARS = 40
"""The job's name is the start of the query, cut to this many characters."""
QUERY = "A SELECT, such as \"SELECT count(*) FROM 'sales/*.parquet'\"; a .sql file; or - for stdin."
TABLE = """Give a table a name. PATH is a file, folder or pattern on this machine, in grid:// \
or at s3:// or https:// (Parquet, CSV, JSON, Excel, Delta or Iceberg), or FILE.db/TABLE, \
or postgresql://USER@HOST/DB/TABLE. Repeatable."""
NAMED_TABLES = option("--table", "-t", metavar="NAME=PATH", help=TABLE)
FORMAT = (
    "One of table, csv, json, parquet or xlsx. The default follows the suffix of -o. "
    "Without -o, it is table on a terminal and csv otherwise."
)


Layout: TypeAlias = tuple[list[str], str]
"""A table's partition columns, and the value of `if_exists`."""
Files: TypeAlias = Mapping[str, Iterable[bytes]]
"""The chunks of each file that the query's script has left, by the file's name."""
Deliver: TypeAlias = Callable[[Files], None]


class Format(enum.StrEnum):
    """The output formats that `--format` accepts."""

    table = "table"
    csv = "csv"
    json = "json"
    parquet = "parquet"
    xlsx = "xlsx"


def sql(
    query: str = argument(metavar="QUERY", help=QUERY),
    table: Repeated = NAMED_TABLES,
    form: Format | None = option("--format", metavar="FORMAT", help=FORMAT),
    output: str | None = option(
        "--output",
        "-o",
        metavar="FILE",
        help="Write the result to this file. FOLDER/ writes a table.",
    ),
    explain: bool = option(help="Show the query's plan instead of running it."),
    memory: str | None = option(metavar="SIZE", help="Memory per task, e.g. 1G."),
    partitions: int | None = option(
        metavar="N",
        min=1,
        max=512,
        help="Number of tasks for each stage of the query (default: based on the data's size).",
    ),
    partition_by: Repeated = option(
        metavar="COLUMN", help="Give the table a folder for each value of a column. Repeatable."
    ),
    replace: bool = option(help="Replace the table if it exists."),
    append: bool = option(help="Add the rows to the table if it exists."),
) -> None:
    """Run a SQL query over files.

    The query runs on the grid, or on this machine if it has not joined a grid.
    """
    has_stdin = query != "-"
    query = query_text(query)
    output = None if output == "-" else output
    layout = None
    if not explain and ((output or "").endswith("/") or partition_by or replace or append):
        layout = _layout(output, form, partition_by or [], replace=replace, append=append)
        result_format = "parquet"
    else:
        result_format = "explain" if explain else _format(form, output)
    with termination_raises(), contextlib.ExitStack() as stack:
        tables = Tables(query, table or [], stack, has_stdin=has_stdin)
        status = run(query, tables, result_format, output, memory, partitions, layout)
    if status == DETACHED and layout and not fs.is_url(output):
        console.say(f"{output} stays as it is, because only this command can write it")
    raise Exit(status)


def _layout(
    output: str | None, form: Format | None, columns: list[str], *, replace: bool, append: bool
) -> Layout:
    """Check the options of a table, before its query runs. Raises UsageError or Failure."""
    is_possible = output and ("://" not in output or fs.is_url(output))
    if not (output and is_possible):
        raise UsageError("a table needs a folder, here or in grid://", "name it with -o FOLDER/")
    if form not in (None, Format.parquet):
        raise UsageError(f"a table is Parquet, not {form}", "leave out --format")
    if replace and append:
        raise UsageError("--replace and --append contradict each other", "leave one out")
    keys = [key.strip() for each in columns for key in each.split(",")]
    if_exists = "replace" if replace else "append"
    layout = keys, if_exists if replace or append else "fail"
    with _failing():
        targets.check(output, *layout)
    return layout


@contextlib.contextmanager
def _failing() -> Iterator[None]:
    try:
        yield
    except SqlError as error:
        console.say(f"error: {error}")
        raise Exit(FAILED) from None


def run(
    query: str,
    tables: Tables,
    result_format: str,
    output: str | None,
    memory: str | None = None,
    partitions: int | None = None,
    layout: Layout | None = None,
) -> int:
    """Run a query, write its result to `output` or stdout, and return the exit status.

    `result_format` is a value of `Format`, "preview" for a shortened table, or "explain" for the
    query plan. With a `layout`, `output` is a table.
    """
    with _failing():
        view_copies.check(views.Views().closure(views.named(query, tables.places)))
    # The script chooses compression and warnings by the name of its result file, so that name gets
    # the suffixes of `output`. For `-o sales.csv.gz`, it is `result.csv.gz`.
    suffix = f".{result_format}" if output and formats.of_path(output, "") == result_format else ""
    suffix += Path(output).suffix if output and formats.codec_of(output) else ""
    result_name = f"result{suffix}"
    env = {PARTITIONS_VARIABLE: str(partitions)} if partitions else {}
    with TemporaryFolder() as folder:
        script = Path(folder, "query.py").resolve()
        memory_line = f"memory = {parse_size(memory)}" if memory else ""
        # `tables.texts` has each table's locations, by its name.
        arguments: tuple[object, ...] = query, tables.texts, result_format, result_name
        deliver: Deliver = partial(_deliver_file, result_name, output)
        if layout and output and fs.is_url(output):
            arguments = (*arguments[:3], output, layout)
            deliver = partial(_report_rows, output, layout)
        elif layout and output:
            model = targets.model_of(output) if layout[1] == "append" else None
            arguments += ((layout[0], targets.DEFERRED), model and tuple(model))
            deliver = partial(_deliver_table, result_name, output, layout, model)
        script.write_text(
            SCRIPT.format(
                requirements=json.dumps(tables.requirements),
                memory=memory_line,
                arguments=arguments,
            )
        )
        home = Home.open()
        try:
            client = Client.open(home.path)
        except NoPeer:
            if home.joined:
                raise
            status = _run_here(script, env, deliver)
        else:
            with client:
                options = {
                    "files": tables.files,
                    "env": env,
                    "inherits-variables": False,
                    "name": " ".join(query.split())[:NAME_CHARS],
                }
                status = _run_on_grid(home, client, script, options | tables.options, deliver)
    return status if status in (0, DETACHED) else FAILED


def query_text(query: str) -> str:
    """Return the SQL for an argument that is a query, a .sql file or "-" for stdin.

    Raises UsageError if the query is empty. Exits if it exceeds a limit, or misuses a function
    such as `read_csv`.
    """
    if query == "-":
        query = sys.stdin.read()
    elif query.endswith(".sql") and (os.path.exists(query) or " " not in query):
        query = Path(query).read_text("utf-8-sig")
    with _failing():
        text.sources(query)
    if not text.tokens(query):
        raise UsageError("the query is empty", "grid sql \"SELECT count(*) FROM 'sales.csv'\"")
    return query


def _format(form: Format | None, output: str | None) -> str:
    """Choose the result's format. Raises UsageError if the result can't be written to `output`."""
    if output is None:
        if form in (Format.parquet, Format.xlsx) and is_terminal(sys.stdout):
            raise UsageError(f"{form} is binary and can't be shown on a terminal", "add -o FILE")
        if form:
            return form.value
        return "preview" if is_terminal(sys.stdout) else "csv"
    if os.path.isdir(output):
        to_folder = command("-o", output)
        hint = f"name a file, as in {to_folder}/result.parquet, or write a table with {to_folder}/"
        raise UsageError(f"{output} is a folder", hint)
    if "://" in output and not fs.is_url(output):
        raise UsageError(f"can't write to {output}", "name a file on this machine or in grid://")
    try:
        result_format = form.value if form else formats.of_output(output)
    except ValueError as error:
        raise UsageError(str(error)) from None
    if not fs.is_url(output):
        Path(output).parent.mkdir(parents=True, exist_ok=True)
    return result_format


def _run_here(script: Path, env: dict[str, str], deliver: Deliver) -> int:
    """Run the script on this machine. It reads the tables' files in place, without copying them."""
    from cli.commands.run import python_for

    console.busy("Preparing DataFusion")
    try:
        python = python_for(script, [])
    except PackError as error:
        raise Failure(error.code, error.message, error.hint, status=FAILED) from None
    console.live([])
    status = subprocess.run([python, script], cwd=script.parent, env=os.environ | env).returncode
    if status < 0:
        raise Failure(
            "killed",
            f"the query's process was ended by signal {-status}",
            "if you did not end it, it may have run out of memory: free some, and try again",
            status=FAILED,
        )
    if status == 0:
        deliver({path.name: targets.chunks(path) for path in script.parent.iterdir()})
    return status


def _run_on_grid(
    home: Home,
    client: Client,
    script: Path,
    options: OptionValues,
    deliver: Deliver,
) -> int:
    """Run the script as a job, deliver its result file, and return the exit status."""
    from cli.commands.results import report_end
    from cli.commands.submit import Job, pack_job, staging_folder
    from cli.follow import Detached, OutputStream
    from cli.job_files import Packs

    output_stream = OutputStream(home.path, client)
    try:
        with staging_folder(home.staging) as staging:
            with contextlib.chdir(script.parent):
                job = Job(script, [], options, stdin=None, detach=False, output=None)
                submission = pack_job(job, staging, client) | {
                    # Machines download only the files that their tasks read, instead of all first.
                    "lay_out": False,
                    "kind": JobKind.QUERY,
                }
            submission["needs"].append(Trait.TABLES)
            console.busy("Handing the query to the grid")
            outcome = output_stream.run(
                client.stream("submit", submission=submission, detach=False), home.remember_job
            )
        status = status_of_outcome(outcome)
        if status == 0:
            output_files = output_stream.client.ask(
                Result, "result", job=output_stream.job, stdout=False
            ).files
            # `bodies` fetches the file's content from the peer, chunk by chunk.
            packs = Packs(output_stream.client, output_stream.job)
            deliver({file.name: packs.bodies(file) for file in output_files})
            # If this fails, the job is merely kept for longer.
            with contextlib.suppress(ControlError):
                output_stream.client.call("downloaded", job=output_stream.job)
        # If the status is `FAILED`, the script has already printed its own error, so only other
        # kinds of failure need a report.
        elif status != FAILED:
            report_end(output_stream.client, output_stream.job, outcome)
    except Detached:
        return DETACHED
    finally:
        output_stream.client.close()
    return status


def _deliver_table(
    index: str, output: str, layout: Layout, model: targets.Model | None, files: Files
) -> None:
    """Write the local table `output`. The file `index` lists the names of its numbered files."""
    names = json.loads(b"".join(files[index]))
    parts = [(name, files[f"{index}.{number}"]) for number, name in enumerate(names)]
    with _failing():
        targets.publish_locally(output, *layout, parts, model)
    _report_rows(output, layout, files)


def _report_rows(output: str, layout: Layout, files: Files) -> None:
    """Say how many rows the table `output` has received."""
    rows = plural(int(b"".join(files[targets.ROW_COUNT])), "row")
    console.say(f"{'Appended' if layout[1] == 'append' else 'Wrote'} {rows} to {output}")


def _deliver_file(name: str, output: str | None, files: Files) -> None:
    """Write one of the files to stdout or to `output`. A regular file is replaced atomically."""
    bodies = files[name]
    if output is None:
        for body in bodies:
            console.raw(body, plain=True)
    elif fs.is_url(output):
        with fs.open(output, "wb") as file:
            file.writelines(bodies)
    else:
        # A symbolic link to a regular file stays, and the file behind it is replaced.
        is_special = os.path.exists(output) and not os.path.isfile(output)
        with written_whole(output if is_special else os.path.realpath(output)) as file:
            file.writelines(bodies)
