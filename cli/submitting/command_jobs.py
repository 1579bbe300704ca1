"""The part of `grid submit` that deals with commands: programs and shell scripts.

It decides whether a command line is a command or a Python script, and shows a command's output
while it runs. `cli.submitting.command_items` reads its items, and `grid.packing.commands` packs the
job.
"""

from __future__ import annotations

import fcntl
import os
import select
import shlex
import shutil
import stat
import sys
import termios
from collections.abc import Sequence
from pathlib import Path

from cli.display.console import console, is_terminal
from cli.errors import UsageError
from cli.follow import OutputStream
from cli.submitting.submit_options import SubmitFlags
from grid.ipc.answers.following import Printed
from grid.ipc.control_client import Client
from grid.ipc.errors import PackError
from grid.packing.commands import gnu_parallel
from grid.packing.commands.command import Command
from grid.packing.terms import Notes, Words

CommandOrScript = Command | Words
"""A batch job, or the words of a Python job: its script and the script's arguments."""


def command_of(
    words: Words, has_dashes: bool, flags: SubmitFlags, line: Sequence[str], notes: Notes
) -> CommandOrScript:
    """Interpret the words that follow the options of `grid submit`, whose whole `line` is given.

    Return a command, or else the words of a Python job: its script and the script's arguments.
    `has_dashes` means that `--` precedes the words. A name that is not a file is taken for a
    program only then, or with items. Otherwise the mistyped script `test` would run /usr/bin/test.

    | Command line                 | Result                                          |
    | ---------------------------- | ----------------------------------------------- |
    | `fit.py 3`                   | a Python job                                    |
    | `--resumable fit.py 3`       | a command that runs once                        |
    | `run.sh`, or `-- gzip a.txt` | a command that runs once                        |
    | `--array 1-9 fit.py {}`      | a command for each item                         |
    | `gzip a.txt`                 | an error that suggests `--`                     |
    | `missing.py`                 | a Python job, which fails when it is packed     |

    Raises UsageError or PackError.
    """
    from cli.submitting import command_items
    from grid.packing.commands import programs

    if flags.commands:
        from grid.packing.commands import shell_lines

        return shell_lines.command(*command_items.read("--commands", flags.commands[0], flags))
    first_word = words[0]
    patterns = flags.each
    # These are the given options that list items, such as `--each` and `--array`. With any of them,
    # the command runs once for each item. Without, its `items` are None.
    item_options = flags.sources
    # The shell turns an unquoted `--each *.txt wc` into `--each a.txt b.txt wc`, which would make
    # b.txt the program.
    if patterns and os.path.exists(patterns[-1]) and _is_stray_match(patterns[-1], first_word):
        raise UsageError(
            f"the shell has expanded the pattern of --each to {patterns[-1]!r}, {first_word!r}, …",
            "put the pattern in quotes, as in --each '*.txt'",
        )
    is_missing = first_word and _must_be_file(first_word) and not os.path.exists(first_word)
    # A job that this one waits for may yet build the program.
    if is_missing and flags.has_dependencies and (item_options or has_dashes):
        program = programs.Program(words, is_unbuilt=True)
        return (
            command_items.with_items(program, flags, line, notes)
            if item_options
            else Command(program, None)
        )
    if os.path.isfile(first_word):
        if not (item_options or flags.resumable) and programs.is_python_script(first_word):
            return words
    elif not (item_options or has_dashes) or _must_be_file(first_word):
        # The first word is no file, and may not be taken for a program. Look for two likely
        # mistakes: GNU parallel's syntax, such as `:::`, and a forgotten `--`.
        if word := next(filter(gnu_parallel.SOURCES.__contains__, words), None):
            raise UsageError(f"{word} is GNU parallel's syntax", gnu_parallel.SOURCES[word])
        if not has_dashes and "/" not in first_word and shutil.which(first_word):
            raise PackError(
                f"{first_word} is not a file"
                if os.path.exists(first_word)
                else f"no such script: {first_word}",
                f"to run the program {first_word}, type: "
                f"grid submit [OPTIONS] -- {first_word} [ARGS]",
            )
        # Packing the script reports that it is missing.
        return words
    program = programs.program_of(_without_venv(words))
    if not item_options:
        from grid.packing.commands.pack import imports_grid

        # Only a Python job can make calls on the grid.
        is_python_job = not flags.resumable and imports_grid(program)
        return program.words if is_python_job else Command(program, None)
    return command_items.with_items(program, flags, line, notes)


def paced(command: Command | None, flags: SubmitFlags) -> Command | None:
    """Apply `--jobs` and `--fail-fast`. Raises UsageError if the job is a Python job."""
    if command is not None:
        limit = command.limit if flags.jobs is None else flags.jobs
        return command._replace(limit=limit, fails_fast=flags.fail_fast)
    if flags.jobs is not None or flags.fail_fast:
        raise UsageError(
            "--jobs and --fail-fast are for commands, but this is a Python job",
            "in the script, use grid.Executor(max_workers=N). A map stops at its first exception",
        )
    return None


def check_cpus(command: Command | None, flags: SubmitFlags) -> None:
    """Raise UsageError if a command was given `--cpus 0`."""
    if command is not None and flags.cpus == 0:
        raise UsageError(
            f"--cpus 0 is only for a Python script, but {command.name} runs as a command",
            "leave out --cpus 0: each command takes at least one core",
        )


def print_commands(command: Command) -> None:
    """Print a job's commands in the form that a shell reads. Raises PackError before the first."""
    from grid.packing.commands.plans import calls_of

    # With `--commands FILE` (`lines_file`), each item is a line of shell code already.
    lines = [
        call.item if command.lines_file else shlex.join(call.shown) for call in calls_of(command)
    ]
    console.raw(os.fsencode("\n".join(lines) + "\n"))


def _must_be_file(word: str) -> bool:
    """Return whether a command's first word can only mean a file that is sent with the job.

    That holds for `fit.py` and `./solver`, but not for `gzip`, which other machines may have.
    """
    from grid.packing.commands.placeholders import BRACES
    from grid.packing.commands.programs import PYTHON_SUFFIXES, SHELL_SUFFIXES

    # With a placeholder, the program depends on the item, so it can't be looked for yet.
    if BRACES.search(word):
        return False
    if not word or word.endswith((*PYTHON_SUFFIXES, *SHELL_SUFFIXES)):
        return not shutil.which(word)
    # An absolute path that is missing here may name a program that is installed elsewhere.
    return "/" in word and (not os.path.isabs(word) or os.path.exists(word))


def _is_stray_match(match: str, word: str) -> bool:
    """Return whether `word` is not the command, but the next match of an unquoted pattern."""
    from grid.packing.commands.programs import is_marked

    if not os.path.exists(word) or shutil.which(os.path.basename(word)):
        return False
    # `is_marked` means that the file's suffix or first line shows a program or a script. Even such
    # a file is a match if it has the suffix of the previous match, as with `--each *.py`.
    return not is_marked(word) or Path(word).suffix == Path(match).suffix != ""


def check_unread_stdin(command: Command) -> None:
    """Raise UsageError if the command's shell code reads the stdin that it will not be sent."""
    from grid.packing.commands.mentions import shell_scripts_of
    from grid.packing.stdin import SHELL_READS

    # Slurm gives a script no input either.
    if not command.adjust and any(map(SHELL_READS.match, shell_scripts_of(command.program))):
        raise UsageError(
            "the script reads its stdin, which is not sent to commands with items",
            "add --stdin - to give each command all of it, or </dev/null for no input",
        )


def is_stdin_redirected() -> bool:
    """Return whether this process's stdin is a file or a pipe."""
    try:
        mode = os.fstat(sys.stdin.fileno()).st_mode
    # stdin is closed or has no file descriptor.
    except (OSError, ValueError, AttributeError):
        return False
    return stat.S_ISREG(mode) or stat.S_ISFIFO(mode)


def is_stdin_exhausted() -> bool:
    """Return whether a redirected stdin is at its end. This neither waits nor consumes anything."""
    is_ready = bool(select.select([sys.stdin], [], [], 0)[0])
    return is_ready and not any(fcntl.ioctl(sys.stdin, termios.FIONREAD, bytes(4)))


class BatchOutputStream(OutputStream):
    """Shows a batch job, without showing any of its output twice.

    A command's output becomes the job's when the command has ended. While it runs, the peer also
    sends live copies. Those of a single command are shown, and the same bytes are then left out of
    the job's output. Copies from many commands would appear out of order, so they are not shown.

    A live copy may come from an attempt that is later discarded. A pipe or a file on stdout must
    get exactly the job's output, so the copy then goes to stderr, as for any other task.
    """

    def __init__(
        self, home: Path, client: Client, command: Command, *, is_local_grid: bool
    ) -> None:
        super().__init__(home, client, is_local_grid=is_local_grid)
        # True while live copies are shown: for a single command, until the job's output begins.
        self._is_live = command.items is None
        self._ahead = {"stdout": bytearray(), "stderr": bytearray()}
        """The bytes that were shown live, and have not yet arrived as the job's output."""

    def _show_print(self, event: Printed, body: bytes) -> None:
        """Show a live copy, and remember it in `_ahead`."""
        if not self._is_live:
            return
        if event.fd != 1:
            self._ahead["stderr"] += body
            console.raw_stderr(body)
        elif is_terminal(sys.stdout):
            self._ahead["stdout"] += body
            console.raw(body)
        else:
            super()._show_print(event, body)

    def _unseen(self, name: str, offset: int, body: bytes) -> bytes:
        """Return the part of the job's output `body` that was not shown already as a live copy."""
        self._is_live = False
        new_bytes = super()._unseen(name, offset, body)
        shown_bytes = self._ahead[name]
        overlap = min(len(new_bytes), len(shown_bytes))
        # If they differ, as after a discarded attempt, the real output is shown in full.
        if new_bytes[:overlap] != shown_bytes[:overlap]:
            shown_bytes.clear()
            return new_bytes
        del shown_bytes[:overlap]
        return new_bytes[overlap:]


def _without_venv(words: list[str]) -> list[str]:
    """Turn `.venv/bin/python` into `python`, which means the same in a job."""
    folder, name = os.path.split(words[0])
    if os.path.isabs(folder) or os.path.basename(folder) != "bin":
        return words
    from grid.packing.own_python import venv_in_project

    venv = venv_in_project()
    return [name, *words[1:]] if venv and os.path.abspath(folder) == f"{venv}/bin" else words
