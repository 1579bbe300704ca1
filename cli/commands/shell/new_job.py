"""Submits the job for a new `grid shell`.

A *shell job* is a batch job with one command, `--as-is` and `--resumable`, and the need `SHELLS`.
It therefore queues, is counted, keeps snapshots and returns its files as any such job does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from cli.commands.submit import Job, pack_job, staging_folder
from cli.display.console import console
from cli.display.progress import Transfer
from cli.submitting import folders
from grid.ipc import terminal
from grid.ipc.answers.following import Accepted, Copying, Note
from grid.ipc.control_client import Client, typed
from grid.ipc.phrases import WarningNote
from grid.packing.commands.command import Command
from grid.packing.commands.pack import imports_grid
from grid.packing.commands.programs import Program, program_of
from grid.packing.terms import Notes, OptionValues, ReadersNote, RoutineNote
from grid.peer.home import Home
from grid.protocol.traits import Trait

PROVIDED = terminal.DEFAULT_SHELL, "python", "python3"
"""The shell server finds these programs, or a substitute, even if a machine's PATH lacks them."""


def submit(
    home: Home,
    options: OptionValues,
    command: Sequence[str],
    idle_s: float,
    on_submitted: Callable[[str], None],
) -> None:
    """Submit the job, and return once it can do without this machine. Raises ControlError.

    `on_submitted` gets the job's id as soon as the job exists.
    """
    job = Job(
        Path(),
        [],
        options,
        None,
        detach=True,
        output=None,
        command=_command_of(command),
        is_shell=True,
    )
    with Client.open(home.path) as client, staging_folder(home.staging) as staging:
        submission = pack_job(job, staging, client)
        submission["needs"].append(Trait.SHELLS)
        submission["options"]["idle-timeout"] = idle_s
        job.notes[:] = _opening_lines(job.notes)
        job.print_notes()
        console.busy("Handing the shell to the grid")
        transfer = Transfer()
        for name, data, _body in client.stream("submit", submission=submission, detach=True):
            if name == "submitted":
                job_id = typed(Accepted, data).job
                on_submitted(job_id)
                home.remember_job(job_id)
                folders.remember(home, job_id)
                job.remember_files(home, job_id)
            elif name == "copying":
                remaining = transfer.text(typed(Copying, data).missing)
                console.busy(f"Copying the shell's files to other machines: {remaining}")
            elif name == "preparing":
                console.busy("Waiting until another machine has set up the shell")
            elif name == "note":
                console.warn(typed(Note, data).text)
            elif name == "accepted":
                for note in typed(Accepted, data).notes or ():
                    console.note(note)
                return


def _opening_lines(notes: Notes) -> Notes:
    """Return the warnings among the notes of packing, and one line for all else that matters."""
    warnings = [note for note in notes if isinstance(note, WarningNote)]
    parts = [
        note for note in notes if not isinstance(note, WarningNote | RoutineNote | ReadersNote)
    ]
    if any(isinstance(note, ReadersNote) for note in notes):
        parts.append("all members of the grid can read what is sent")
    return [*warnings, "; ".join(parts)] if parts else [*warnings]


def _command_of(words: Sequence[str]) -> Command:
    words = [*words] or [terminal.DEFAULT_SHELL]
    program = program_of(words)
    # Packing would refuse a script that imports grid, and advise to submit it.
    if imports_grid(program) or (words[0] in PROVIDED and not program.file):
        program = Program(words)
    return Command(program, None, is_shell=True)
