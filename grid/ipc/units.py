"""Parses and checks the amounts that users write in options, script headers and API calls."""

from __future__ import annotations

import re

from grid.ipc.phrases import format_size

MEMORY_BYTES_MIN = 16 << 20
"""The lowest useful amount of memory. An idle worker uses nearly this much."""
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgt]?)(?:i?b)?", re.IGNORECASE)
_POWERS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}
_DURATION = re.compile(r"(?:(\d+(?:\.\d+)?)(ms|s|m|h|d|w)?)", re.IGNORECASE)
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0, "w": 604800.0, "": 1.0}
SIZE_HINT = "write a number with a unit, such as 512M or 4G"
DURATION_HINT = "write a number with a unit, such as 90s, 15m or 24h"
BYTES_MAX = 1 << 60
"""The limit for sizes, one exbibyte. A larger size must be a typo, and the number might overflow
the 64-bit integers of the grid's messages.
"""
GPUS_MAX = 64
"""The most GPUs that a machine may offer, or that a task may ask for."""
PRIORITY_MAX = 1_000_000
"""The highest priority of a job. Its negative is the lowest."""
STOP_S = 30.0
"""A program that is stopped in order gets SIGKILL this long after SIGTERM, as in Slurm."""
STOP_S_MAX = 600.0
"""The most that `--grace` may make of `STOP_S`. Commands such as `grid leave` wait for so long."""
CACHES_BYTES = 50 << 30
"""The default of `--cache-size`, which holds a few large models."""
IDLE_S_MAX = 365 * 86_400.0
"""The longest `--idle-timeout` of a shell. A longer one is shortened to this."""


def checked_grace(grace_s: float) -> float:
    """Return `grace_s` if a program may get that long to save its state. Raises ValueError."""
    if not STOP_S <= grace_s <= STOP_S_MAX:
        raise ValueError(
            f"{grace_s:g} s is not between {STOP_S:g} s and {STOP_S_MAX / 60:g} minutes"
        )
    return grace_s


def checked_gpus(amount: float) -> float:
    """Return `amount` if a task may ask for that many GPUs. Raises ValueError otherwise."""
    if not (0 <= amount <= GPUS_MAX and (amount < 1 or amount == int(amount))):
        raise ValueError(
            f"a task can't have {amount} GPUs: "
            f"ask for a whole number from 0 to {GPUS_MAX}, or for a part of one GPU, such as 0.5"
        )
    return float(amount)


def parse_size(text: str) -> int:
    """Convert text such as "4G", "512M", "1.5 GiB" or "4096" to bytes. Raises ValueError."""
    match = _SIZE.fullmatch(text.strip())
    size = int(float(match[1]) * 1024 ** _POWERS[match[2].lower()]) if match else 0
    if not 0 < size < BYTES_MAX:
        raise ValueError(f"{text!r} is not a size: {SIZE_HINT}")
    return size


def too_little_memory(size: int | None, name: str = "the tasks' --memory") -> str:
    """Return a message if an amount of memory is so small that its unit must be missing, or ""."""
    if not size or size >= MEMORY_BYTES_MIN:
        return ""
    return (
        f"{name} is {format_size(size)}, and tasks need at least {MEMORY_BYTES_MIN >> 20}M. "
        "For gigabytes, write a size such as 8G"
    )


def parse_duration(text: str) -> float:
    """Convert text such as "90s", "24h", "1h30m", "500ms" or "90" to seconds. Raises ValueError."""
    rest = text.strip()
    total_s = 0.0
    position = 0
    while match := _DURATION.match(rest, position):
        unit = (match[2] or "").lower()
        if unit == "" and (position or match.end() != len(rest)):
            # A number without a unit is valid only if it is the whole text.
            break
        total_s += float(match[1]) * _SECONDS[unit]
        position = match.end()
    if position != len(rest) or not 0 < total_s < 1e9:
        raise ValueError(f"{text!r} is not a duration: {DURATION_HINT}")
    return total_s
