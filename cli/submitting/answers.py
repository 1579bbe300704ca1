"""Remembers the user's answers about a project's files and variables, and applies them to jobs.

What the user has agreed to send goes with every job of the project, unless it has grown greatly or
a link has come to lead elsewhere. Going without something, and sending a secret, hold only for one
script or command.

Each project has a JSON file, with one object for each answer. A release ignores the kinds and keys
that it doesn't know, and a file that it can't read only causes the questions to be asked again.
The files lie in the peer's home. A machine that isn't on a grid keeps them elsewhere, so that an
answer for a local grid sends nothing to the members of a later one.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import platformdirs
from blake3 import blake3

from cli.display.console import console
from grid.ipc import advice, phrases
from grid.ipc.dotenv_templates import variable_for
from grid.ipc.errors import PackError
from grid.ipc.inherited_variables import short_name
from grid.packing.terms import ConfinedSpec, Notes, OptionValues
from grid.peer.home import Home
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.packing.commands.command import Command
    from grid.packing.own_code.runnable import Runnable

FOLDER: Final = "answers"
SEND: Final = "file"
WITHOUT: Final = "without"
VARIABLE: Final = "env"
SECRET: Final = "secret"
WITHOUT_VARIABLE: Final = "without-env"
DOTENV: Final = "dotenv"
"""These kinds of answer are stored. The last four hold names, and never a value."""
SLACK_BYTES: Final = 10 << 20
SLACK_FILES: Final = 1_000
"""A path has grown greatly if it has doubled, and has gained one of these amounts besides."""
COUNTED_MAX: Final = 200_000
"""At most this many files of a folder are measured, which takes a few seconds."""
SHOWN_MAX: Final = 5
"""The note of each job names this many of the paths that answers have sent."""
HOW_TO_CHANGE: Final = "To change your answers, add --ask-again"


class Answer(msgspec.Struct, omit_defaults=True):
    """An answer about one absolute path, or about a variable."""

    kind: str
    name: str
    program: str = ""
    """The script or command for which alone the answer holds, or "" for the whole project."""
    target: str = ""
    """The real path of what is sent."""
    size: int = 0
    files: int = 0
    """The bytes and the files that the user was shown."""
    at_s: float = 0.0
    """The time at which the answer was given."""
    entries: list[str] = []
    """The names in a `.env` file that may be sent."""

    def differs_from(self, old: Answer) -> bool:
        """Return whether this is much more than the user has agreed to send, or something else."""
        is_larger = self.size > 2 * old.size + SLACK_BYTES
        return is_larger or self.files > 2 * old.files + SLACK_FILES or self.target != old.target


def program_of(command: Command | None, module: Runnable | None, script: Path) -> str:
    """Return the text by which answers know a job's script or command."""
    if module:
        return f"-m {module.name}"
    file = (command.lines_file or command.program.file) if command else script
    if command and not os.path.isfile(file):
        return phrases.command(*command.program.words, command.lines_file, os.getcwd())
    return os.path.realpath(file)


def shown(paths: Sequence[str], most: int | None = None) -> str:
    """List absolute paths as they are seen from the working folder."""
    return phrases.series(map(_label, paths), most)


def _label(path: str) -> str:
    from grid.packing.without import REST

    folder, name = os.path.split(path)
    if name == REST:
        return f"the unsent files in {folder}"
    label = phrases.command(os.path.relpath(path) + ("/" if os.path.isdir(path) else ""))
    real = os.path.realpath(path)
    return label if real == path else f"{label} (a link to {phrases.command(real)})"


def amount(answers: Sequence[Answer]) -> str:
    """Return the number and the size of the files that these answers send."""
    files = sum(each.files for each in answers)
    size = phrases.format_size(sum(each.size for each in answers))
    return f"{'at least ' if files >= COUNTED_MAX else ''}{phrases.plural(files, 'file')}, {size}"


class Answers:
    """The answers for the project that a working folder belongs to."""

    def __init__(self, folder: str) -> None:
        from grid.packing import project_settings

        self.root = str(project_settings.top_of(Path(folder)))
        home = Home.open()
        place = home.path if home.joined else platformdirs.user_state_path("peergrid")
        self._file = place / FOLDER / blake3(os.fsencode(self.root)).hexdigest(16)

    def read(self, program: str | None = None) -> list[Answer]:
        """Return the answers that hold for `program`, or else all of them."""
        try:
            answers = msgspec.convert(json.loads(self._file.read_bytes())["answers"], list[Answer])
        except (OSError, ValueError, LookupError, TypeError):
            return []
        return [each for each in answers if program is None or each.program in ("", program)]

    def add(self, new: Sequence[Answer]) -> None:
        """Store answers, in place of earlier ones about the same paths. Raises OSError."""
        for each in new:
            each.at_s = time.time()
        answers = {(each.kind, each.name, each.program): each for each in (*self.read(), *new)}
        stored = {"project": self.root, "answers": [*map(msgspec.structs.asdict, answers.values())]}
        self._file.parent.mkdir(0o700, parents=True, exist_ok=True)
        write_file(self._file, json.dumps(stored, indent=1).encode())

    def forget(self) -> None:
        self._file.unlink(missing_ok=True)

    def to_send(self, path: str) -> Answer:
        """Return the answer that sends a file, folder or pattern, measured as it is now."""
        from grid.packing import inputs
        from grid.packing.named_folders import NamedFolders

        console.busy(f"Measuring {os.path.relpath(path)}")
        answer = Answer(SEND, path, target=os.path.realpath(path))
        spec = self._spec(answer)
        # A broken link sends nothing.
        with suppress(OSError, PackError):
            files = inputs.expand(spec, Path.cwd(), [], NamedFolders({}).walk)
            for file in filter(spec.holds, islice(files, COUNTED_MAX)):
                answer.size += os.path.getsize(file)
                answer.files += 1
        return answer

    def _spec(self, answer: Answer) -> ConfinedSpec:
        reason = f"you have chosen to send {shown([answer.name])}"
        # The prefix keeps a name such as "~" from being expanded.
        name = os.path.join(os.curdir, os.path.relpath(answer.name))
        return ConfinedSpec(name, reason, self.root, answer.target)

    def apply(self, options: OptionValues, program: str) -> Notes:
        """Add the answers for `program` to a job's options, and return the notes that say so."""
        from grid.packing.without import Without

        typed = [*map(os.path.abspath, options.get("files", ()))]
        # `--file` and `--without` override an answer.
        answers = [
            each
            for each in self.read(program)
            if not any(advice.contains(path, each.name) for path in typed)
        ]
        if lacked := [each.name for each in answers if each.kind == WITHOUT]:
            options["without"] = [*options.get("without", ()), *lacked]
        lacked_names = _apply_to_variables(answers, options)
        is_unwanted = Without(options).covers
        sent, notes = [], []
        for answer in answers:
            if answer.kind != SEND or is_unwanted(answer.name):
                continue
            now = self.to_send(answer.name)
            if now.files and now.differs_from(answer):
                change = f"{shown([now.name])} has changed greatly, to {amount([now])}"
                notes.append(phrases.warning_note(f"{change}, so it stays here until you agree"))
            elif now.files:
                sent.append(answer.name)
                options["files"] = [*options.get("files", ()), self._spec(answer)]
        if sent:
            notes.append(f"as you chose, the job gets {shown(sent, SHOWN_MAX)}. {HOW_TO_CHANGE}")
        if labels := phrases.series([*map(_label, lacked), *lacked_names]):
            notes.append(f"as you chose, the job goes without {labels}. {HOW_TO_CHANGE}")
        return notes

    def secrets(self, program: str) -> dict[str, str]:
        """Return the present values of the secrets that the user has agreed to send."""
        from grid.packing import dotenvs

        values = {}
        for answer in self.read(program):
            if answer.kind == SECRET and answer.name in os.environ:
                values[answer.name] = os.environ[answer.name]
            elif answer.kind == DOTENV:
                for name, entry in dotenvs.entries_of(answer.name).items():
                    if name in answer.entries:
                        values[variable_for(answer.name, name)] = entry.value
        return values


def _apply_to_variables(answers: Sequence[Answer], options: OptionValues) -> list[str]:
    """Add the answers about variables to a job's options, and return those that it lacks."""
    lacked = [
        short_name(each.name)
        for each in answers
        if each.kind == WITHOUT_VARIABLE and each.name not in options.get("env", ())
    ]
    if lacked:
        options["without"] = [*options.get("without", ()), *(f"{name}=" for name in lacked)]
    # A secret's answer comes last, as does the one that gives a program all entries of a `.env`.
    for each in sorted(answers, key=lambda each: each.program):
        if each.kind in (VARIABLE, SECRET):
            options.setdefault("agreed", {})[each.name] = each.kind == SECRET
        elif each.kind == DOTENV:
            entries = options.setdefault("dotenvs", {}).setdefault(each.name, {})
            entries |= dict.fromkeys(each.entries, bool(each.program))
    return lacked
