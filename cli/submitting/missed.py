"""Asks the user about the files and variables that a job needs, but was not sent.

    The job needs data/a.csv, which was not sent.
      1  send data/a.csv (1 file, 4 kB)
      2  send data/ (12 files, 3 MB)
      3  send the rest of the project: data/ and notes.txt (13 files, 3 MB)
      4  go without data/a.csv
      5  go without data/

A job names such a file in its stderr or its error. That text comes from other machines and from the
program, so a name counts only if this machine's own record says that the job lacked it. No choice
sends a credential or a home folder, and each choice names all that it would send.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import chdir, suppress
from dataclasses import dataclass
from itertools import chain, filterfalse, islice, takewhile
from typing import Final

from cli.history import History, Originals
from cli.submitting import question
from cli.submitting.answers import (
    DOTENV,
    HOW_TO_CHANGE,
    SECRET,
    VARIABLE,
    WITHOUT,
    WITHOUT_VARIABLE,
    Answer,
    Answers,
    amount,
    shown,
)
from grid.ipc import advice, patterns
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import Client, ControlError
from grid.ipc.inherited_variables import is_secret, short_name
from grid.ipc.phrases import series
from grid.ipc.reuse.book import EVERY_PROGRAM
from grid.packing import credentials, dotenvs, inputs, job_code
from grid.packing.terms import DotenvError, UnsentError, VariablesError
from grid.peer.home import Home
from grid.protocol.job import FAILED
from grid.protocol.traits import Trait

CLAIM: Final = re.compile(
    rb"the job needs ([^\0\n]{1,4096}?), (?:some of )?which was not sent with it: "
)
"""Matches the failure for an unsent path (see `unsent_messages.asked_for`)."""
CLAIM_BYTES_MAX: Final = 4200
NEEDED_MAX: Final = 20
"""A question names at most this many needed paths. Their folders usually hold the others."""
REST_BYTES_MAX: Final = 64 << 20
REST_ENTRIES_MAX: Final = 60
"""The rest of the project is offered if it is within these limits, so that it can be named."""


@dataclass
class Missed:
    """The absolute paths that a failed job has `needed`, and that stayed on this machine."""

    job: Description
    history: History
    needed: list[str]

    @classmethod
    def of(cls, home: Home, client: Client, job_id: str) -> Missed | None:
        """Return what an ended job has missed, or None if there is nothing to ask about."""
        with suppress(ControlError, OSError):
            job = client.ask(Description, "show", job=job_id)
            history = History.of(home.path, client, job_id)
            originals = history.originals
            if job.state != FAILED or not os.path.isdir(originals.folder):
                return None
            unsent = {each for path in originals.unsent for each in patterns.upwards(path)}
            paths = (
                os.path.normpath(f"{originals.folder}/{each}") for each in _claims(client, job)
            )
            needed = (path for path in paths if _has_lacked(path, unsent, originals))
            if first := [*islice(needed, NEEDED_MAX)]:
                return cls(job, history, sorted(first))
        return None

    def ask(self) -> bool:
        """Ask the user, and remember the answer. Return False if there is none."""
        originals = self.history.originals
        with chdir(originals.folder):
            problem = f"{self.job.name} needs {shown(self.needed)}, which stayed on this machine."
            choices = _Choices(originals)
            choices.add_sending(self.needed)
            for path in filter(dotenvs.is_dotenv, self.needed):
                choices.add_dotenv(path, dotenvs.needed(path, job_code.code_of((), originals.sent)))
            folders = choices.add_folders(self.needed)
            choices.add_rest(self.needed)
            choices.add_lacking(self.needed)
            choices.add_lacking(folders)
            return choices.ask(problem)

    def is_answered(self) -> bool:
        """Return whether answers that were given since the submission cover all needed paths."""
        originals = self.history.originals
        with chdir(originals.folder):
            answers = Answers(originals.folder).read(originals.program)
        names = {each.name for each in answers if each.at_s > originals.taken_s}
        return not any(names.isdisjoint(patterns.upwards(path)) for path in self.needed)

    def kept(self, *, despite_edits: bool = False) -> list[str]:
        """Return the values of `--keep-results-of` that keep the job's finished work.

        `--reuse` alone would repeat it because of the added files. It must still be repeated if the
        user has edited any of the job's other files.
        """
        originals = self.history.originals
        # A script that was sent as a corrected copy is not among the sent files.
        paths = [*originals.sent, *filter(os.path.isfile, [originals.program])]
        if not despite_edits and any(map(self._is_edited, paths)):
            return []
        names = [*dict.fromkeys(stage.name for stage in self.job.stages if stage.done)]
        return [EVERY_PROGRAM] if Trait.COMMANDS in self.job.needs else names

    def _is_edited(self, path: str) -> bool:
        with suppress(OSError):
            # The time spares reading large inputs. A coarse clock may lag by two seconds.
            is_old = os.stat(path).st_ctime < self.history.originals.taken_s - 2
            return not (is_old or self.history.is_unchanged(path))
        # The files that packing has generated went away with their staging folder.
        return "/submit-" not in path


def ask_before(error: UnsentError | VariablesError | DotenvError, originals: Originals) -> bool:
    """Ask about what a job was refused for. Return False if there is no answer."""
    choices = _Choices(originals)
    match error:
        case UnsentError(paths=paths):
            choices.add_sending([*paths])
            choices.add_lacking([*paths.values()])
        case VariablesError(names=names):
            choices.add_variables(names)
        case DotenvError(path=path, needed=needed):
            choices.add_dotenv(path, needed)
            choices.add_lacking([path])
    return choices.ask(f"{error.message}.")


def _claims(client: Client, job: Description) -> list[str]:
    """Return the names that a job's error and its stderr call unsent. Raises ControlError."""
    names = dict.fromkeys(CLAIM.findall(os.fsencode(job.error or "")))
    text = b""
    for event, _, body in client.stream("logs", job=job.id, from_stdout=-1):
        if event == "stderr":
            # A line may be split between two events.
            text = text[-CLAIM_BYTES_MAX:] + body
            names |= dict.fromkeys(CLAIM.findall(text))
    return [*map(os.fsdecode, names)]


def _has_lacked(path: str, unsent: set[str], originals: Originals) -> bool:
    """Return whether a claim is true. `unsent` has the job's unsent files and their folders."""
    is_closed = any(advice.contains(folder, path) for folder in originals.closed)
    is_unsent = path in unsent or (is_closed and path not in originals.sent)
    is_above = path != originals.folder and advice.contains(path, originals.folder)
    return is_unsent and os.path.exists(path) and not (is_above or inputs.holds_home(path))


class _Choices:
    """Builds one question, in the job's working folder. All paths are absolute."""

    def __init__(self, originals: Originals) -> None:
        self._originals = originals
        self._answers = Answers(originals.folder)
        self._choices: dict[str, list[Answer]] = {}

    def add_sending(self, paths: Sequence[str], beginning: str = "send") -> None:
        """Add the choice that sends those of the paths that may be sent."""
        answers = [*map(self._answers.to_send, filter(_may_offer, paths))]
        answers = [each for each in answers if each.files]
        if answers and answers not in self._choices.values():
            names = shown([each.name for each in answers])
            self._choices[f"{beginning} {names} ({amount(answers)})"] = answers

    def add_lacking(self, paths: Sequence[str]) -> None:
        """Add the choice that goes without these paths."""
        answers = [Answer(WITHOUT, path, self._originals.program) for path in paths]
        if answers:
            self._choices[f"go without {shown(paths)}"] = answers

    def add_variables(self, is_secret: Mapping[str, bool]) -> None:
        """Add the choices about variables. A secret is sent only by one that calls it so."""
        program = self._originals.program
        secrets = [name for name in is_secret if is_secret[name]]
        others = [name for name in is_secret if not is_secret[name]]
        sending = [Answer(VARIABLE, name) for name in others]
        if others:
            rest = f", and go without {_listed(secrets)}" if secrets else ""
            lacking = [Answer(WITHOUT_VARIABLE, name, program) for name in secrets]
            self._choices[f"send {_listed(others)}{rest}"] = sending + lacking
        if secrets:
            text = f"send {_listed(is_secret)}, although {_listed(secrets)} may be secret"
            self._choices[text] = sending + [Answer(SECRET, name, program) for name in secrets]
        lacking = [Answer(WITHOUT_VARIABLE, name, program) for name in is_secret]
        self._choices[f"go without {_listed(is_secret)}"] = lacking

    def add_dotenv(self, path: str, needed: Sequence[str]) -> None:
        """Add the choices that send the `needed` entries of a `.env` file, and all of them."""
        entries = dotenvs.entries_of(path)
        earlier = (each.entries for each in self._answers.read("") if each.name == path)
        agreed = Answer(DOTENV, path, entries=sorted({*needed, *chain.from_iterable(earlier)}))
        whole = Answer(DOTENV, path, self._originals.program, entries=[*entries])
        for names, answers in (needed, [agreed]), ([*entries], [agreed, whole]):
            text = f"send {_listed(names)} from {shown([path])}"
            if secrets := [name for name in names if is_secret(name, entries[name].value)]:
                text += f", although {_listed(secrets)} may be secret"
            if names:
                self._choices.setdefault(text, answers)

    def add_folders(self, needed: Sequence[str]) -> list[str]:
        """Add the choices that send the paths' own folders, and their highest unsent folders.

        Return the latter.
        """
        sent = {each for path in self._originals.sent for each in patterns.upwards(path)}
        parents, highest = [], []
        for path in filter(_may_offer, needed):
            folders = self._folders_of(path)
            parents.append(folders[0] if folders and os.path.isfile(path) else path)
            highest.append([path, *filterfalse(sent.__contains__, folders)][-1])
        self.add_sending(_outermost(parents))
        self.add_sending(_outermost(highest))
        return _outermost(highest)

    def add_rest(self, needed: Sequence[str]) -> None:
        """Add the choice that sends the project's entries with unsent files, if they are small.

        Dotfiles are where people keep passwords, so only the needed ones are among them.
        """
        root, unsent = self._answers.root, self._originals.unsent
        paths = [
            path
            for path in unsent
            if advice.contains(root, path) and "/." not in path.removeprefix(root)
        ]
        size = sum(unsent[path].size for path in paths)
        if size > REST_BYTES_MAX or self._originals.closed or inputs.holds_home(root):
            return
        offered = [*filter(_may_offer, needed)]
        entries = _outermost([[path, *self._folders_of(path)][-1] for path in (*paths, *offered)])
        if offered and len(entries) <= REST_ENTRIES_MAX:
            self.add_sending(entries, "send the rest of the project:")

    def _folders_of(self, path: str) -> list[str]:
        """Return the folders around a path that don't hold the working folder, nearest first."""
        above = patterns.upwards(os.path.dirname(path))
        return [*takewhile(lambda each: not advice.contains(each, self._originals.folder), above)]

    def ask(self, problem: str) -> bool:
        """Ask the question, and remember the answer. Return False if there is none."""
        readers = "This machine isn't on a grid, so what is sent stays on it."
        if Home.open().joined:
            readers = "All members of the grid can read what is sent."
        remark = f"{readers} The answer is kept for this project. {HOW_TO_CHANGE}."
        if chosen := question.choose(problem, self._choices, remark):
            self._answers.add(chosen)
        return bool(chosen)


def _listed(variables: Iterable[str]) -> str:
    return series([*map(short_name, variables)])


def _outermost(paths: Sequence[str]) -> list[str]:
    """Return the paths that lie in none of the others, in order."""
    unique = set(paths)
    return [
        path
        for path in sorted(unique)
        if unique.isdisjoint(patterns.upwards(os.path.dirname(path)))
    ]


def _may_offer(path: str) -> bool:
    """Return False for a credential or a personal folder. A folder's credentials stay anyway."""
    if advice.objection(path.removesuffix("/*")):
        return False
    return not os.path.isfile(path) or credentials.may_send(path)
