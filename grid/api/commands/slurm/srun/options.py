"""Reads srun's command line, which has the syntax of getopt_long(3) up to the program's name.

Options are known by their long names. One that is not listed here takes a value, and is ignored.
"""

from __future__ import annotations

import os
import re
from typing import Final

FOLLOWED: Final = (
    "ntasks", "ntasks-per-node", "tasks-per-node", "cpus-per-task", "output", "error", "input",
    "open-mode", "chdir", "export", "time", "label", "kill-on-bad-exit", "overlap", "whole",
    "exclusive", "exact",
    "quiet",
)  # fmt: skip
"""The options that this srun implements."""
FLAGS: Final = """
    bcast compress contiguous disable-status exact exclusive help hold immediate kill-on-bad-exit
    label multi-prog nice no-allocate no-kill overcommit overlap oversubscribe preserve-env
    propagate pty quiet quit-on-interrupt reboot resv-ports send-libs spread-job test-only
    unbuffered usage use-min-nodes verbose version whole x11
""".split()  # noqa: SIM905
"""The options that take no value, or take it only in the same word."""
SHORT: Final = {
    "c": "cpus-per-task", "D": "chdir", "E": "preserve-env", "e": "error", "H": "hold", "h": "help",
    "I": "immediate", "i": "input", "K": "kill-on-bad-exit", "k": "no-kill", "l": "label",
    "N": "nodes", "n": "ntasks", "O": "overcommit", "o": "output", "Q": "quiet",
    "s": "oversubscribe", "t": "time", "u": "unbuffered", "V": "version", "v": "verbose",
    "W": "wait", "X": "disable-status", "Z": "no-allocate",
}  # fmt: skip
SHORT_FLAGS: Final = "EHhlOQsuVvXZ"
"""The short options that never have a value, so that another may follow in the same word."""
SATISFIED: Final = re.compile(
    r"nodes=1(-\d+)?|(mpi|(cpu|mem)[-_]bind)=no(ne)?|(mem|wait)=0"
    r"|(exact|exclusive|overcommit|unbuffered|contiguous|use-min-nodes|no-kill|propagate)=.*"
)
"""Matches the NAME=VALUE of an option that asks for what every step does anyway."""
VARIABLES: Final = {
    "SLURM_CPUS_PER_TASK": "cpus-per-task",
    "SRUN_CPUS_PER_TASK": "cpus-per-task",
    "SLURM_EXPORT_ENV": "export",
    "SRUN_EXPORT_ENV": "export",
    "SLURM_KILL_BAD_EXIT": "kill-on-bad-exit",
    "SLURM_OVERLAP": "overlap",
}
"""The variables that give defaults to options. Of two for the same option, the later one wins."""


def read(words: list[str]) -> tuple[dict[str, str], list[str]]:
    """Remove the options from the start of `words`.

    Return the value of each option by its name, and the ignored options as they were written.
    """
    values = {name: os.environ[key] for key, name in VARIABLES.items() if os.environ.get(key)}
    ignored = []
    while words and words[0].startswith("-") and (option_text := words.pop(0)) != "--":
        # Split combined short options: `-ln2` is `-l -n2`.
        if re.match(f"-[{SHORT_FLAGS}].", option_text):
            words.insert(0, f"-{option_text[2:]}")
            option_text = option_text[:2]
        if option_text.startswith("--"):
            name, has_value, value = option_text[2:].partition("=")
            # A long option may be abbreviated, as long as only one option begins that way.
            completions = {each for each in (*FOLLOWED, *FLAGS, "nodes") if each.startswith(name)}
            name = completions.pop() if len(completions) == 1 else name
        else:
            name = SHORT.get(option_text[1:2], "")
            has_value = option_text[2:]
            value = option_text[2:]
        # In `-n 2` and `--ntasks 2`, the value is the next word.
        if words and not has_value and name not in FLAGS:
            value = words.pop(0)
            option_text += f" {value}"
        values[name] = value
        if name not in FOLLOWED and not SATISFIED.fullmatch(f"{name}={value}"):
            ignored.append(option_text)
    return values, ignored


def count(name: str, text: str) -> int:
    """Return the value of an option that counts something. Raises ValueError if it is invalid."""
    if not text.isdecimal() or int(text) < 1:
        raise ValueError(f"--{name}={text} is not valid: give a number of at least 1")
    return int(text)


def tasks(values: dict[str, str]) -> int:
    """Return the number of a step's tasks. Raises ValueError if it is invalid."""
    if "ntasks" in values:
        return count("ntasks", values["ntasks"])
    limits = os.getenv("SLURM_NTASKS"), values.get("ntasks-per-node"), values.get("tasks-per-node")
    return min((count("ntasks", limit) for limit in limits if limit), default=1)
