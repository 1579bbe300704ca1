"""Definitions for `--verify` that commands, peers and workers share (docs/use/verification.md)."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

QUORUM_MAX: Final = 9
TRUST_RESULTS: Final = 32
"""Valid results in a row that earn trust. A peer that spoils one in ten gets that far in 3 % of
jobs.
"""
SPOT_TRUST_RESULTS: Final = 3
"""The same for spot checks: enough to catch a machine that is always wrong before its results are
used.
"""
TRUSTED_SHARE: Final = 0.125
"""Of a trusted peer's results are still checked under a quorum: a liar tells 7 lies, on average,
before one is.
"""
BATCH_TASKS_MAX: Final = 512
"""Results in one segment: their receipt takes 8 KiB."""
PLAIN_BYTES_MAX: Final = 4 << 10
"""A larger result has a segment to itself."""
LEFT_BEHIND: Final = b"with --verify, what tasks leave in /tmp or ~ on other machines doesn't come home: use a relative path"
"""A worker prints this, as it must be no part of a result. The leader puts it into the job's
stderr.
"""

FLAGS_AT: Final = 3
"""Where a segment has its flags. A worker adds the ones below, which are no part of a result's
hash.
"""
PROBED, CLOCK, LOCAL, MACHINE, CHANCE, NUMERIC = 4, 8, 16, 32, 64, 128
READS: Final = {
    CLOCK: "it reads the clock",
    MACHINE: "it reads process ids, addresses, or the machine's name, properties or network",
    CHANCE: "it uses threads, subprocesses, the order of a folder or unseeded random numbers",
}
"""What a probed task was seen to depend on. LOCAL (its machine's files or settings) and NUMERIC
(code that rounds differently on other processors) seldom show in results: see `ruling.DOUBTS`.
"""
PROBE_FLAGS: Final = PROBED | LOCAL | NUMERIC | sum(READS)


class Mode(NamedTuple):
    """`quorum` owners must agree on each result of a peer until `probation` in a row were valid,
    and from then on about a `share` (0 to 1) of them.
    """

    quorum: int
    share: float
    probation: int

    @property
    def is_spot(self) -> bool:
        """Whether only a sample was asked for."""
        return self.probation < TRUST_RESULTS


def parse_mode(text: str) -> Mode | None:
    """Return the mode that the text names, None for "none". Raises ValueError."""
    if text in ("", "none"):
        return None
    if (found := re.fullmatch(r"spot:([0-9]{1,3}(?:\.[0-9]{1,6})?)%", text)) and 0 < float(
        found[1]
    ) <= 100:
        return Mode(2, float(found[1]) / 100, SPOT_TRUST_RESULTS)
    if (found := re.fullmatch(r"quorum:([0-9])", text)) and 2 <= int(found[1]) <= QUORUM_MAX:
        return Mode(int(found[1]), TRUSTED_SHARE, TRUST_RESULTS)
    raise ValueError(
        f"{text[:40]!r} is not none, spot:P% (P above 0, up to 100) or quorum:N (N from 2 to {QUORUM_MAX})"
    )
