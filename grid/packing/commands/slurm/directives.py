"""Reads the `#SBATCH` lines of a script, as sbatch does.

A directive begins in the first column, and comes before the script's first command. It holds any
number of options, in the syntax of getopt_long(3) and with a shell's quotes and comments. A later
option replaces an earlier one of the same name.
"""

from __future__ import annotations

import math
import os
import re
import shlex
import signal
from collections.abc import Callable, Iterator
from typing import Any, Final, NoReturn

from grid.api.commands.plan import Notice
from grid.api.commands.slurm.srun import formats
from grid.ipc.errors import PackError
from grid.ipc.phrases import warning_note
from grid.packing.commands import items
from grid.packing.terms import Notes, Words

PREFIX: Final = "#SBATCH"
COMMAND_LINE: Final = "sbatch"
"""The place of the options that were given to the program `sbatch`."""
SIZE: Final = re.compile(r"([0-9]{1,12})(?:([KMGT])B?)?", re.IGNORECASE)
GRES: Final = re.compile(r"(?:gres[:/])?gpu(?::(?![0-9]+$)[^:]+)?(?::([0-9]{1,9}))?")
"""Matches an entry of `--gres` that asks for GPUs. A type may be a name such as 2080ti."""
SIGNAL_NAMES: Final = "|".join(name.removeprefix("SIG") for name in signal.Signals.__members__)
SIGNAL: Final = re.compile(
    rf"((?:[RB]{{1,2}}:){{0,2}})(?:SIG)?({SIGNAL_NAMES}|[1-9]|[1-5][0-9]|6[0-4])(?:@([0-9]{{1,5}}))?"
)
"""Matches the value of `--signal`. Its "R" is about reservations, which the grid doesn't have."""


def _match(pattern: re.Pattern[str] | str, text: str, example: str) -> re.Match[str]:
    """Return the match of the whole text, or raise PackError with an example of a valid value."""
    if not (match := re.fullmatch(pattern, text)):
        raise PackError(f"{text!r} is not valid", f"write it as in {example}")
    return match


def _count(text: str) -> int:
    return int(_match("0*[1-9][0-9]{0,8}", text, "4")[0])


def _mebibytes(text: str) -> int:
    number, unit = _match(SIZE, text, "500M or 4G").groups("M")
    return math.ceil(int(number) * 1024.0 ** ("KMGT".index(unit.upper()) - 1))


def _gres(text: str) -> int | None:
    """Return the number of GPUs in a list of generic resources, or None if it names no GPU."""
    # Each cluster has resources of its own, so only near misses of "gpu" count as typing errors.
    entries = [
        entry for entry in text.split(",") if re.match(r"(?i)(gres[:/])?gpus?(\b|\d)", entry)
    ]
    counts = [int(_match(GRES, entry, "gpu:1 or gpu:a100:2")[1] or 1) for entry in entries]
    return sum(counts) if counts else None


def _typed_counts(text: str) -> int:
    """Return the sum of a list of counts that may have types, such as "2" or "a100:2,v100:1"."""
    return sum(int(_match("(?:.+:)?([0-9]{1,9})", e, "1 or a100:2")[1]) for e in text.split(","))


def _array(text: str) -> str:
    """Return the text of a valid array, without the brackets that sbatch allows around it."""
    text = re.sub(r"[][]|,(?=%|$)", "", text)
    items.numbers(items.split_limit(text)[0])
    return text


def _notice(text: str) -> Notice:
    """Parse `--signal`, the signal that warns a script before its time limit (60 s by default)."""
    flags, name, ahead_s = _match(SIGNAL, text.upper(), "USR1@120 or B:TERM").groups("60")
    return Notice(name, int(ahead_s), "B" in flags)


def _text(text: str) -> str:
    return _match("[^\0]+", text, "name")[0]


def _unsupported(text: str) -> NoReturn:
    raise PackError("the grid can't follow this option", "remove it")


READERS: Final[dict[str, Callable[[str], Any]]] = {
    "array": _array,
    "gres": _gres,
    "signal": _notice,
    "time": lambda text: formats.seconds(_match(formats.TIME, text, "30, 2:30:00 or 1-12")),
    "nodes": lambda text: _count(_match("([0-9]+)([-,:][0-9]+)*", text, "1 or 1-2")[1]),
    "open-mode": lambda text: _match("[aAtT].*", text, "append or truncate")[0][0] in "aA",
    **dict.fromkeys(("cpus-per-task", "cpus-per-gpu", "ntasks", "ntasks-per-node"), _count),
    **dict.fromkeys(("mem", "mem-per-cpu", "mem-per-gpu"), _mebibytes),
    **dict.fromkeys(("gpus", "gpus-per-node", "gpus-per-task", "gpus-per-socket"), _typed_counts),
    **dict.fromkeys(("job-name", "output", "error", "input", "chdir", "export"), _text),
    "dependency": _text,
    **dict.fromkeys(("export-file", "test-only", "tres-per-task"), _unsupported),
}
"""The options that affect the result. Each function raises PackError for a bad value."""
ALIASES: Final = {
    "-a": "array", "-c": "cpus-per-task", "-D": "chdir", "-d": "dependency", "-e": "error",
    "-G": "gpus", "-i": "input", "-J": "job-name", "-N": "nodes", "-n": "ntasks", "-o": "output",
    "-t": "time", "--tasks-per-node": "ntasks-per-node", "--workdir": "chdir",
}  # fmt: skip
SHORT_FLAGS: Final = "HOQsvW"
"""The short options that take no value, so that another option may follow in the same word."""
OTHERS: Final = """
    -A -B -b -C -F -H -k -L -M -m -O -p -Q -q -S -s -v -W -w -x --account --acctg-freq --batch
    --bb --bbf --begin --cluster --cluster-constraint --clusters --comment --constraint --container
    --container-id --contiguous --core-spec --cores-per-socket --cpu-freq --deadline --delay-boot
    --distribution --exclude --exclusive --extra --extra-node-info
    --get-user-env --gid --gpu-bind --gpu-freq --gres-flags --hint --hold --ignore-pbs
    --kill-on-invalid-dep --licenses --mail-type --mail-user --mcs-label --mem-bind --mincpus
    --network --nice --no-kill --no-requeue --nodefile --nodelist --ntasks-per-core --ntasks-per-gpu
    --ntasks-per-socket --oom-kill-step --overcommit --oversubscribe --parsable --partition --power
    --prefer --priority --profile --propagate --qos --quiet --reboot --requeue --reservation
    --segment --sockets-per-node --spread-job --switches --thread-spec
    --threads-per-core --time-min --tmp --tres-bind --uid --use-min-nodes --verbose
    --wait --wait-all-nodes --wckey --wrap --consolidate-segments --container-type --resources
    --resv-ports --spread-segments --stepmgr
"""
"""The other options of sbatch. They are listed to tell them from typing errors."""
FLAGS: Final = """
    --contiguous --exclusive --get-user-env --hold --ignore-pbs --nice --no-kill --no-requeue
    --oom-kill-step --overcommit --oversubscribe --parsable --propagate --quiet --reboot --requeue
    --resv-ports --spread-job --stepmgr --test-only --use-min-nodes --verbose --wait
"""
"""The long options that take no value, or take it only in the same word."""
NAMES: Final = dict.fromkeys(OTHERS.split(), "") | ALIASES | {f"--{name}": name for name in READERS}
"""Maps each spelling of an option to its key in `READERS`, or to "" if it is ignored."""


class Directives:
    """The options in the `#SBATCH` lines of the script at `path`, whose content is `text`."""

    def __init__(self, path: str, text: str, notes: Notes) -> None:
        self.script = os.path.relpath(path) if path else "the command"
        self.notes = notes
        self.values: dict[str, Any] = {}
        """Maps the keys of `READERS` to the values that the script gives them."""
        self.ignored: list[str] = []
        """The options that mean nothing on the grid, as they were written."""
        self.others: dict[str, str] = {}
        """The values of the options in `OTHERS`, by their whole spellings."""
        self.late: list[str] = []
        """The numbers of the `#SBATCH` lines that follow a command. sbatch doesn't read those."""
        self.exist = False
        """True if the script has a line that sbatch would read."""
        self.is_for_sbatch = False
        """True if the user has typed `sbatch`, so that advice must name its options."""
        self.errors: dict[str, PackError] = {}
        """The first reason to refuse the script for each key of `READERS`, or under ""."""
        self._places: dict[str, str] = {}
        """The file, line and text of each option in `values`, for messages."""
        has_seen_command = False
        for number, line in enumerate(text.split("\n"), 1):
            has_seen_command |= line.strip()[:1] not in ("", "#")
            if line.startswith(PREFIX) and has_seen_command:
                self.late.append(str(number))
            elif line.startswith(PREFIX):
                self.exist = True
                self._read_line(line.removeprefix(PREFIX), f"{self.script}, line {number}")

    def warn(self, name: str, text: str) -> None:
        """Add a warning that names the line of the option `name`, and continues with `text`."""
        self.notes.append(warning_note(f"{self._places.get(name, self.script)} {text}"))

    def refuse(self, name: str, problem: str, hint: str) -> NoReturn:
        """Raise a PackError that names the line of the option `name`."""
        raise PackError(f"{self._places.get(name, self.script)} {problem}", hint)

    def _read_line(self, line: str, place: str) -> None:
        try:
            words = shlex.split(line, comments=True)
        except ValueError as error:
            self.errors.setdefault("", PackError(f"{place}: {str(error).lower()}", "correct it"))
        else:
            self.read(words, place)

    def read(self, words: Words, place: str) -> None:
        """Store the options in some words, or their errors. `place` says where they stand."""
        for spelling, value, written in _options([*words]):
            # A long option may be abbreviated, as long as only one option begins that way.
            is_abbreviated = spelling not in NAMES and spelling.startswith("--")
            matches = [
                n for n in NAMES if (n.startswith(spelling) if is_abbreviated else n == spelling)
            ]
            name = NAMES[matches[0]] if len(matches) == 1 else ""
            try:
                if len(matches) != 1:
                    hint = "correct or remove it. A value must have no blank, or be in quotes"
                    raise PackError("sbatch has no such option", hint)
                # A template may leave a value empty, as in `--dependency=`, which then isn't set.
                if READERS.get(name) is _text and written == f"{spelling}=":
                    continue
                parsed_value = READERS[name](value) if name else None
                if parsed_value is not None:
                    self.values[name], self._places[name] = parsed_value, f"{place}: {written}"
                    # The command line may replace a value that the script has left for it.
                    if place == COMMAND_LINE:
                        self.errors.pop(name, None)
                else:
                    self.others[matches[0]] = value
                    self.ignored.append(written)
            except PackError as error:
                self.errors.setdefault(name, PackError(f"{place}: {written}: {error}", error.hint))


def split_command_line(words: Words) -> tuple[Words, Words]:
    """Return sbatch's options, each with its value in one word, and the script with its words."""
    options = []
    rest = [*words]
    while rest and re.match("-.", rest[0]) and (word := rest.pop(0)) != "--":
        is_long = word.startswith("--")
        if is_long:
            takes_next = "=" not in word and not any(n.startswith(word) for n in FLAGS.split())
        else:
            takes_next = bool(re.fullmatch(f"-[{SHORT_FLAGS}]*[^k{SHORT_FLAGS}]", word))
        if takes_next and rest:
            word += f"={rest.pop(0)}" if is_long else rest.pop(0)
        options.append(word)
    return options, rest


def _options(words: Words) -> Iterator[tuple[str, str, str]]:
    """Yield the spelling, the value and the whole text of each option in the words of a line."""
    while words:
        written = words.pop(0)
        if re.match(f"-[{SHORT_FLAGS}].", written):
            words.insert(0, f"-{written[2:]}")
            written = written[:2]
        is_short = re.match("-[^-]", written)
        # The value may be in the same word, as in `-n2` and `--ntasks=2`.
        spelling, value = (written[:2], written[2:]) if is_short else written.partition("=")[::2]
        # The next word is the value, unless it is an option. The -1 of `--time -1` is a value.
        if spelling == written and words and not re.match("-[^0-9]", words[0]):
            value = words.pop(0)
            written += f" {value}"
        yield spelling, value, written
