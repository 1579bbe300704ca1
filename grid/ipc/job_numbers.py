"""Gives each job a number, for the scripts and tools that expect Slurm's job ids.

The number follows from the first digits of the job's id, so it needs no storage and is the same on
every machine. The runs of an array have that number and the following ones. The submitting peer
keeps these ranges apart (see `grid.peer.jobs.submission`).
"""

from typing import Final

FIRST: Final = 100_000_000
"""The lowest number. A cluster's own ids stay below 2**26, so a real `scancel` can't mistake one of
ours. The highest still fits into a signed 32-bit integer, as a random seed may have to.
"""
ID_CHARS: Final = 7
ARRAY_RUNS_MAX: Final = 4_000
"""The most runs in an array of `sbatch`. The state of each run is part of the job's description."""
ARRAY_CHARS_MAX: Final = 8_000
CANCELLED_SUFFIX: Final = ".cancelled"
"""`scancel` stops one run of an array with a file that has this suffix, beside the run's record
(see `grid.api.commands.records`).
"""


def number_of(job: str) -> int:
    """Return the number of the job with this id in hex."""
    return FIRST + int(job[:ID_CHARS], 16)


def id_start(text: str) -> str:
    """Return the start of the id that a number stands for, or "" if `text` is no job's number."""
    is_number = text.isascii() and text.isdecimal() and len(text) == len(str(FIRST))
    offset = int(text) - FIRST if is_number else -1
    return f"{offset:0{ID_CHARS}x}" if 0 <= offset < 16**ID_CHARS else ""
