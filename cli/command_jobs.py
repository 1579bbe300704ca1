"""The part of `grid submit` that deals with commands: programs and shell scripts.

It decides whether a command line is a command or a Python script, lists a command's items, and
shows a command's output while it runs. `grid.packing.commands` packs the job.
"""

from __future__ import annotations

import os
import select
import shutil
import stat
import sys
from pathlib import Path

from cli.display.console import console, is_terminal
from cli.errors import UsageError
from cli.follow import Follower
from grid.ipc.answers.following import Printed
from grid.ipc.control_client import Client
from grid.ipc.errors import PackError
from grid.packing.commands.command import Command

STDIN_SILENT_S = 3.0
"""A pipe that stays silent for this long is not taken as a command's input. ssh and many other
programs give their children a pipe that they never write to or close.
"""


def command_of(
    words: list[str],
    has_dashes: bool,
    each: list[str] | None,
    each_line: str | None,
    array: str | None,
) -> Command | list[str]:
    """Interpret the words that follow the options of `grid submit`.

    Return a command, or else the words of a Python job: its script and the script's arguments.
    `has_dashes` means that `--` precedes the words. A name that is not a file is taken for a
    program only then, or with items. Otherwise the mistyped script `test` would run /usr/bin/test.

    Raises UsageError or PackError.
    """
    from grid.packing.commands import items, programs

    first = words[0]
    sources = sum(option is not None for option in (each or None, each_line, array))
    if sources > 1:
        raise UsageError("--each, --each-line and --array can't be combined", "keep one of them")
    if each and os.path.exists(each[-1]) and _is_stray_match(each[-1], first):
        raise UsageError(
            f"the shell has expanded the pattern of --each to {each[-1]!r}, {first!r}, …",
            "put the pattern in quotes, as in --each '*.txt'",
        )
    if os.path.isfile(first):
        if not sources and programs.is_python_script(first):
            return words
    elif not (sources or has_dashes) or _must_be_file(first):
        if not has_dashes and "/" not in first and shutil.which(first):
            raise PackError(
                f"{first} is not a file" if os.path.exists(first) else f"no such script: {first}",
                f"to run the program {first}, type: grid submit [OPTIONS] -- {first} [ARGS]",
            )
        # Packing the script reports that it is missing.
        return words
    program = programs.program_of(words)
    if not sources:
        from grid.packing.commands.pack import imports_grid

        # Only a Python job can make calls on the grid.
        return program.words if imports_grid(program) else Command(program, None)
    array, limit = items.split_limit(array) if array else (array, 0)
    return Command(program, _items(each, each_line, array), limit)


def _must_be_file(word: str) -> bool:
    """Return whether a command's first word can't be a program that other machines have."""
    from grid.packing.commands.placeholders import PLACEHOLDER
    from grid.packing.commands.programs import PYTHON_SUFFIXES, SHELL_SUFFIXES

    if PLACEHOLDER.search(word):
        return False
    if not word or word.endswith((*PYTHON_SUFFIXES, *SHELL_SUFFIXES)):
        return not shutil.which(word)
    return "/" in word and (not os.path.isabs(word) or os.path.exists(word))


def _is_stray_match(match: str, word: str) -> bool:
    """Return whether `word` is not the command, but the next match of an unquoted pattern."""
    from grid.packing.commands.programs import is_marked

    if not os.path.exists(word) or shutil.which(os.path.basename(word)):
        return False
    return not is_marked(word) or Path(word).suffix == Path(match).suffix != ""


def _items(each: list[str] | None, each_line: str | None, array: str | None) -> list[str]:
    from grid.packing.commands import items

    if array is not None:
        return items.numbers(array)
    if each_line is None:
        found = [*dict.fromkeys(path for pattern in each or () for path in items.matching(pattern))]
    else:
        try:
            data = sys.stdin.buffer.read() if each_line == "-" else Path(each_line).read_bytes()
        except OSError as error:
            raise UsageError(f"--each-line {each_line} can't be read: {error.strerror}") from None
        found = items.lines(data, each_line)
    items.check_count(len(found))
    return found


def is_given_input(command: Command, notes: list[str]) -> bool:
    """Return whether to send this process's stdin with a command, although `--stdin` is absent."""
    try:
        mode = os.fstat(sys.stdin.fileno()).st_mode
    # stdin is closed or has no file descriptor.
    except (OSError, ValueError, AttributeError):
        return False
    if command.items is not None or not (stat.S_ISREG(mode) or stat.S_ISFIFO(mode)):
        return False
    if select.select([sys.stdin], [], [], STDIN_SILENT_S)[0]:
        return True
    notes.append(
        f"warning: stdin was silent for {STDIN_SILENT_S:g} s, so the command gets no input: "
        "to wait for it, add --stdin -"
    )
    return False


class CommandFollower(Follower):
    """Shows a job of commands, without showing any of its output twice.

    A command's output becomes the job's when the command has ended. While it runs, the peer also
    sends live copies. Those of a single command are shown, and the same bytes are then left out of
    the job's output. Copies from many commands would appear out of order, so they are not shown.

    A live copy may come from an attempt that is later discarded. A pipe or a file on stdout must
    get exactly the job's output, so the copy then goes to stderr, as for any other task.
    """

    def __init__(self, home: Path, client: Client, command: Command, *, throwaway: bool) -> None:
        super().__init__(home, client, throwaway=throwaway)
        self._is_live = command.items is None
        self._ahead = {"stdout": bytearray(), "stderr": bytearray()}
        """The bytes that were shown live, and have not yet arrived as the job's output."""

    def _show_print(self, event: Printed, body: bytes) -> None:
        if not self._is_live:
            body = b""
        elif event.fd != 1:
            self._ahead["stderr"] += body
            console.raw_stderr(body)
            body = b""
        elif is_terminal(sys.stdout):
            self._ahead["stdout"] += body
            console.raw(body)
        super()._show_print(event, body)

    def _unseen(self, name: str, offset: int, body: bytes) -> bytes:
        self._is_live = False
        new, ahead = super()._unseen(name, offset, body), self._ahead[name]
        same = min(len(new), len(ahead))
        if new[:same] != ahead[:same]:
            ahead.clear()
            return new
        del ahead[:same]
        return new[same:]
