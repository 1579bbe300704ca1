"""Defines the modes, limits and flags of `--verify`, which commands, peers and workers share.

With `--verify`, tasks run on the machines of several owners, and the results are compared. A peer
whose results keep agreeing becomes trusted, and after that only a sample of its results is checked.
There are two modes. In "quorum" (`--verify quorum:N`), N owners must agree on a checked result. In
"spot" (`--verify spot:P%`), two must agree, and the user chooses the size of the sample. See
docs/use/verification.md and `grid.scheduler.verify`.

Results are sent in segments, each of which holds the pickled results of consecutive tasks.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

QUORUM_MAX: Final = 9
TRUST_RESULTS: Final = 32
"""The number of consecutive correct results after which a peer is trusted. A peer that falsifies
one result in ten has a 3 % chance (0.9 ** 32) that its first 32 results are all correct.
"""
SPOT_TRUST_RESULTS: Final = 3
"""The number that replaces `TRUST_RESULTS` in the mode "spot". If a machine's results are always
wrong, it is still caught before any of them is used, because all its results are checked until it
is trusted.
"""
TRUSTED_SHARE: Final = 0.125
"""The fraction of a trusted peer's results that are still checked in the mode "quorum". If such a
peer starts to lie, an average of 7 wrong results are accepted before one is checked.
"""
BATCH_TASKS_MAX: Final = 512
"""The maximum number of results in one segment. A peer signs a list of the results' 16-byte hashes,
and this limit keeps that list within 8 KiB.
"""
PLAIN_BYTES_MAX: Final = 4 << 10
"""The largest result that may share a segment with other results."""
LEFT_BEHIND: Final = (
    b"with --verify, what tasks leave in /tmp or ~ on other machines doesn't come home: "
    b"use a relative path"
)
"""A warning for the user. A worker sends it as printed text, because adding it to a result would
change the result's hash. The peer that runs the script writes the warning to the job's stderr.
"""

FLAGS_AT: Final = 3
"""The offset of the flags byte in a segment. A worker adds the flags below, which are left out when
results are hashed.
"""
# If two runs of a task give different results, the task is run again under a probe, which watches
# for innocent causes of the difference. `PROBED` marks such a run, and each other flag marks one
# cause.
PROBED, CLOCK, LOCAL, MACHINE, CHANCE, NUMERIC = 4, 8, 16, 32, 64, 128
# In these phrases, "it" is the task.
READS: Final = {
    CLOCK: "it reads the clock",
    MACHINE: "it reads process ids, addresses, or the machine's name, properties or network",
    CHANCE: "it uses threads, subprocesses, a folder's file order or unseeded random numbers",
}
"""The causes that explain a difference, each with its wording for users. `LOCAL` (the task reads
its machine's files or settings) and `NUMERIC` (it uses code whose rounding depends on the
processor) are not listed, because they rarely affect results. See
`grid.scheduler.verify.decision.DOUBTS`.
"""
PROBE_FLAGS: Final = PROBED | LOCAL | NUMERIC | sum(READS)


class Mode(NamedTuple):
    """The rules by which a job's results are checked."""

    quorum: int
    """The number of different owners whose machines must agree on a result that is checked."""
    share: float
    """The fraction, from 0 to 1, of a trusted peer's results that are checked."""
    probation: int
    """The number of consecutive correct results after which a peer is trusted. Until then, all its
    results are checked.
    """

    @property
    def is_spot(self) -> bool:
        """True for the mode "spot", in which the user asked only for a sample to be checked."""
        return self.probation < TRUST_RESULTS


def parse_mode(text: str) -> Mode | None:
    """Parse the value of `--verify`. Return None for "none" or "". Raises ValueError."""
    if text in ("", "none"):
        return None
    match = re.fullmatch(r"spot:([0-9]{1,3}(?:\.[0-9]{1,6})?)%", text)
    if match and 0 < float(match[1]) <= 100:
        return Mode(2, float(match[1]) / 100, SPOT_TRUST_RESULTS)
    if (match := re.fullmatch(r"quorum:([0-9])", text)) and 2 <= int(match[1]) <= QUORUM_MAX:
        return Mode(int(match[1]), TRUSTED_SHARE, TRUST_RESULTS)
    raise ValueError(
        f"{text[:40]!r} is not a verification mode: write none, spot:P% (P above 0, up to 100) "
        f"or quorum:N (N from 2 to {QUORUM_MAX})"
    )
