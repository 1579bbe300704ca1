"""Reads the filename patterns, time limits and lists of variables of both srun and sbatch."""

from __future__ import annotations

import math
import os
import re
from typing import Final, TypeAlias

NO_INDEX: Final = "4294967294"
"""Slurm writes this for `%a` in a job that is no array."""
SYMBOL: Final = re.compile(r"%(\d*)([%AaJjNnstux])")
"""Matches a replacement symbol in the name of a file, with its width."""
WIDTH_MAX: Final = 10
"""Slurm pads a number to at most this many digits."""
TIME: Final = re.compile(
    r"(?:([0-9]{1,6})-)?([0-9]{1,9}(?::[0-9]{1,9}){0,2})|infinite|unlimited|-1", re.IGNORECASE
)
"""Matches a time limit such as "30", "2:30:00" or "1-12". The groups are the days and the rest."""

Variables: TypeAlias = dict[str, str]
"""Environment variables by name."""


def file_name(pattern: str, variables: Variables) -> str:
    """Return the name that a pattern stands for in the script or task with these variables.

    For example, "%x-%3a.out" gives "train-007.out" for index 7 of an array named "train".
    """
    job = variables["SLURM_JOB_ID"]
    step = variables.get("SLURM_STEP_ID", "")
    numbers = {"j": job, "J": job, "n": "0", "s": step, "t": variables.get("SLURM_PROCID", "0")}
    numbers["A"] = variables.get("SLURM_ARRAY_JOB_ID", job)
    numbers["a"] = variables.get("SLURM_ARRAY_TASK_ID", NO_INDEX)
    names = {"N": "SLURMD_NODENAME", "u": "SLURM_JOB_USER", "x": "SLURM_JOB_NAME"}
    texts = {"%": "%"} | {key: variables.get(name, "") for key, name in names.items()}
    if not step:
        texts["s"] = "batch"

    def value(match: re.Match[str]) -> str:
        width = min(int(match[1] or 0), WIDTH_MAX)
        text = texts[match[2]] if match[2] in texts else numbers[match[2]].zfill(width)
        return f"{text}.{step}" if step and match[2] == "J" else text

    # A backslash switches the symbols off.
    return re.sub(r"\\(.?)", r"\1", pattern) if "\\" in pattern else SYMBOL.sub(value, pattern)


def seconds(time: re.Match[str]) -> int:
    """Return the limit in a match of TIME, rounded up to whole minutes, or 0 if there is none."""
    days, clock = time.groups()
    parts = (clock or "0").split(":")
    # Slurm reads "5:30" as minutes and seconds, but "1-5:30" as days, hours and minutes.
    units = (3600, 60, 1) if days or len(parts) == 3 else (60, 1)
    total = int(days or 0) * 86400 + sum(int(n) * s for n, s in zip(parts, units, strict=False))
    return math.ceil(total / 60) * 60


def exported(text: str) -> Variables:
    """Return the variables that `--export` names, with their values.

    As in Slurm, `ALL,NAME=VALUE` prefers the value that NAME has in the environment.
    """
    words = [word.partition("=") for word in text.split(",")]
    inherited_names = [
        name for name, equals, _ in words if name in os.environ and (has_all(text) or not equals)
    ]
    explicit_values = {name: value for name, equals, value in words if name and equals}
    return explicit_values | {name: os.environ[name] for name in inherited_names}


def has_all(text: str) -> bool:
    """Return True if this value of `--export` asks for the whole environment."""
    return "ALL" in text.upper().split(",")
