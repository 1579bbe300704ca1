"""Implements `sbatch`, which queues a script as a job that works in place.

It is `grid submit -d --in-place`, with the differences that workflow tools rely on. The options are
Slurm's. The script runs with the user's own programs, so no package is chosen or sent. The command
returns as soon as the job is stored.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from typing import Final

from cli.display.console import console
from cli.errors import GRID_FAILED, Exit, Failure, UsageError, status_of_outcome
from cli.options import open_client
from cli.slurm import runs, sharing, variables
from grid import __version__
from grid.api.commands import plan
from grid.ipc.answers.following import Accepted, Ending
from grid.ipc.answers.machines import Members
from grid.ipc.control_client import Client, ControlError, plain, typed
from grid.ipc.job_numbers import ARRAY_RUNS_MAX, number_of
from grid.ipc.phrases import WarningNote
from grid.packing import locale, staging
from grid.packing.commands import plans, programs
from grid.packing.commands.command import Command
from grid.packing.commands.slurm.directives import COMMAND_LINE, Directives, split_command_line
from grid.packing.commands.slurm.job import as_batch
from grid.packing.submission import TARBALL, Submission, arguments_hash, arguments_text
from grid.packing.tarball import write
from grid.packing.terms import OptionValues
from grid.peer.home import Home
from grid.protocol.job import InPlace, JobKind
from grid.protocol.traits import Trait

USAGE: Final = f"""\
sbatch of peergrid {__version__}
Usage: sbatch [OPTIONS] [SCRIPT [ARGS]]

It takes Slurm's options, such as --array, --cpus-per-task, --mem, --gpus, --time, --output,
--dependency, --export, --wrap, --parsable and --wait. It ignores those that change no result,
such as --partition, and refuses the others."""
SCRIPT_BYTES_MAX: Final = 4 << 20
"""This is Slurm's default limit."""
REFUSED: Final = frozenset(
    {
        *("-b", "--begin", "--deadline", "-H", "--hold", "--no-requeue", "--uid", "--gid"),
        *("-w", "--nodelist", "-F", "--nodefile", "--ntasks-per-gpu", "--bb", "--bbf"),
        *("--container", "--container-id", "--container-type"),
    }
)
"""The options that the grid can't follow, and that could change a result if they were ignored."""
HARMLESS_VARIABLES: Final = (
    *("ACCOUNT", "CLUSTERS", "CONSTRAINT", "PARTITION", "QOS", "RESERVATION", "WCKEY"),
    "EXPORT",
)
"""The variables after "SBATCH_" that are followed, or stand for options that may be ignored."""


def sbatch(words: list[str]) -> None:
    """Submit a script, and print the job's number."""
    option_words, operands = split_command_line(words)
    on_line = Directives("", "", [])
    on_line.read(option_words, COMMAND_LINE)
    if {"-h", "--help", "--usage", "-V", "--version"}.intersection(words[:1]):
        console.data(USAGE)
        return
    name, script = _script(on_line.others.get("--wrap"), operands)
    directives = Directives(name, os.fsdecode(script), [])
    directives.read(option_words, COMMAND_LINE)
    directives.is_for_sbatch = True
    _check(directives)
    home, client = open_client()
    with client, tempfile.TemporaryDirectory(prefix="submit-", dir=home.staging) as folder:
        (path := Path(folder, "script", name)).parent.mkdir()
        path.write_bytes(script)
        program = programs.script_at(str(path), operands[1:])
        submission = _pack(home, client, program, directives, Path(folder))
        request = plain(submission) | {"locale": locale.variables()}
        events = client.stream("submit", submission=request, detach=True, hurries=True)
        (job,) = (typed(Accepted, data).job for _, data, _ in events)
        home.remember_job(job)
        runs.remember(home, job)
        for note in directives.notes:
            if isinstance(note, WarningNote):
                console.alert(note)
        is_parsable = "--parsable" in directives.others
        console.data(f"{'' if is_parsable else 'Submitted batch job '}{number_of(job)}")
        if directives.others.keys() & {"-W", "--wait"}:
            try:
                ending = client.ask(Ending, "wait", job=job)
            except ControlError as error:
                hint = f"the job may still run. To wait for it, type: grid wait {number_of(job)}"
                raise Failure(error.code, error.message, hint, status=GRID_FAILED) from None
            raise Exit(status_of_outcome(ending))


def _script(wrapped: str | None, operands: list[str]) -> tuple[str, bytes]:
    """Return the default name of the job, and the text of its script. Raises UsageError."""
    if wrapped is not None:
        if operands:
            raise UsageError("--wrap can't be combined with a script", "put its command in quotes")
        return "wrap", os.fsencode(f"#!/bin/sh\n{wrapped}\n")
    with open(operands[0] if operands else sys.stdin.fileno(), "rb") as file:
        script = file.read(SCRIPT_BYTES_MAX + 1)
    if len(script) > SCRIPT_BYTES_MAX:
        raise UsageError("the script has more than 4 MiB", "move its data into a file")
    script = script.removeprefix(b"\xef\xbb\xbf")
    if not script.startswith(b"#!"):
        raise UsageError("this is no batch script", "begin it with a line such as #!/bin/bash")
    if script.partition(b"\n")[0].endswith(b"\r"):
        script = script.replace(b"\r\n", b"\n")
    return os.path.basename(operands[0]) if operands else "sbatch", script


def _check(directives: Directives) -> None:
    """Raise UsageError if an option or a variable asks for what the grid can't do."""
    if refused := sorted(REFUSED.intersection(directives.others)):
        raise UsageError(f"the grid can't follow {refused[0]}", "remove that option")
    for name in os.environ:
        if name.startswith("SBATCH_") and name.removeprefix("SBATCH_") not in HARMLESS_VARIABLES:
            raise UsageError(
                f"the grid doesn't read {name}", "unset it, and give sbatch the option"
            )


def _pack(
    home: Home, client: Client, program: programs.Program, directives: Directives, folder: Path
) -> Submission:
    """Write the job's files into `folder`, and return its submission."""
    members = client.ask(Members, "capacities")
    options: OptionValues = {"in-place": True, "script-on": "any"}
    values = directives.values
    # The names in the variable count beside the option, since tools give that themselves.
    if exported := os.environ.get("SBATCH_EXPORT"):
        names = [name for name in exported.split(",") if name.upper() != "ALL"]
        values["export"] = ",".join([values["export"], *names]) if "export" in values else exported
    if dependency := values.get("dependency"):
        from cli.submitting import dependencies

        wanted = [*dependencies.parse(dependency)]
        options["after"] = dependencies.resolve(home, client, wanted, in_place=True, notes=[])
    machines = [machine for machine in members.machines if machine.slots.total]
    command = as_batch(
        Command(program, None), directives, None, options, machines, has_files=True, waits=False
    )
    if command.items and "array" not in options:
        raise UsageError(
            f"an array of sbatch can have {ARRAY_RUNS_MAX:,} runs, in a short list of ranges",
            "divide it, or use grid submit --in-place",
        )
    calls = [*plans.calls_of(command)]
    name = plan.SCRIPTS + os.path.basename(program.file)
    for call in calls:
        call.argv[len(program.interpreter)] = name

    script = Path(program.file).read_text(errors="surrogateescape")
    environments = sharing.environments(script)
    written = _written_folders(plan.Batch(*calls[0].slurm), " ".join([script, *program.words]))
    able = sharing.able_machines(members, written, environments)
    # A cluster's jobs have the network, but no machine should be lost by asking for it.
    options["network"] = all(machine.allows_network for machine in able)
    typed_variables = options.get("env", {})
    inherits = options.get("inherits-variables", True)
    inherited = variables.inherited(script, typed_variables) if inherits else {}
    submission = Submission(
        name=options.get("name") or command.name,
        script=plans.SCRIPT,
        argv=[],
        code=str(folder / TARBALL),
        python="{}.{}".format(*sys.version_info),
        env=inherited | typed_variables,
        inherited=[*inherited],
        options={key: value for key, value in options.items() if key != "env"},
        needs=[Trait.COMMANDS],
        in_place=InPlace(os.getcwd(), os.stat(os.curdir).st_ino),
        kind=JobKind.COMMANDS,
        arguments=arguments_text(program.words[1:], options),
        arguments_hash=arguments_hash([script, *program.words[1:]], options),
        linked=sharing.required(environments),
    )
    files = plans.write_plan(command, calls, submission, folder) | {name: program.file}
    write(folder / TARBALL, [], {plans.SCRIPT: folder / plans.SCRIPT_FILE})
    staging.stage(submission, files, folder, staging.NOBODY)
    submission.versions = {}
    return submission


def _written_folders(batch: plan.Batch, code: str) -> list[str]:
    """Return the folders in which a script works, and to which its output goes.

    A sandbox has only the links in the paths of its shares. So a folder that the job reaches
    through a link is returned under both paths.
    """
    logs = [each for each in (batch.output, batch.error) if each not in ("", os.devnull)]
    folders = [os.curdir, batch.directory]
    # A symbol such as %j may stand in the name of a folder that doesn't exist yet.
    folders += (os.path.join(batch.directory, os.path.dirname(log.split("%")[0])) for log in logs)
    typed = os.environ.get("PWD", os.curdir)
    if typed in code and os.path.realpath(typed) == os.getcwd():
        folders.append(typed)
    return [*dict.fromkeys([*map(os.path.realpath, folders), *map(os.path.abspath, folders)])]
