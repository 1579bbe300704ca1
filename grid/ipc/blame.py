"""Recognizes a program that has failed for a reason that it wouldn't have had at home.

The files of such a program may be half written, and go into the job's folder for unfinished files,
where they replace none of the user's. Python's failures are known to the grid's own hooks. Of any
other program, only the exit status and the last words are known. A wrong guess merely puts files
aside, so the list below errs on that side.
"""

from __future__ import annotations

import re
import signal
from typing import Final

STATUSES: Final = 126, 127, 128 + signal.SIGILL, 128 + signal.SIGKILL, 128 + signal.SIGXFSZ
"""A shell gives these if the machine lacks a program or an instruction, or enforces a limit."""
LAST_WORDS: Final = re.compile(
    b"|".join(
        [
            rb"MemoryError|MemoryExceeded|bad_alloc|out of memory|memory exhausted",
            rb"(cannot|can't|unable to|failed to) allocate|allocation (of .* )?failed",
            rb"No space left on device|Disk quota exceeded|Read-only file system",
            rb"Network is unreachable|failure in name resolution|could not resolve host",
            rb"No module named|no package called|cannot open shared object|command not found",
            rb"^grid: .*(not uploaded|sandbox)",
        ]
    ),
    re.IGNORECASE | re.MULTILINE,
)
"""Matches the errors for a lack of memory, disk, network, software or the user's files."""


def is_on_grid(status: int, end_of_stderr: bytes) -> bool:
    """Return whether the blame for a program's exit status probably lies with the grid."""
    return status in STATUSES or bool(status and LAST_WORDS.search(end_of_stderr))
