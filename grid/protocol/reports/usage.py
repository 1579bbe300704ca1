"""Defines the ledger in which a machine records how much work it has done for each owner.

A ledger is a list of entries, each for one owner and one period. Old entries are merged into longer
periods, and the oldest are dropped, so that a ledger stays small. Periods are aligned to Unix time,
and thus are the same on all machines.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final, TypeAlias

import msgspec

from dht.core.statements import NAME_CHARS_MAX
from grid.protocol import codec
from grid.protocol.codec import Bytes20, Time

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S
PERIODS: Final = (62 * DAY_S, 7 * DAY_S), (3 * DAY_S, DAY_S)
"""Pairs of an age and the length of the periods beyond that age. Younger periods are hours."""
AGE_S_MAX: Final = 400 * DAY_S
"""The age at which an entry is dropped. It allows for a report on the past year."""
ENTRIES_MAX: Final = 4_096
"""The most entries in a ledger, at 48 bytes each. That is a year of 20 owners who never pause."""

Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]
Amount: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1e15)]


class Entry(codec.Struct, frozen=True):
    """The work that a machine did for the jobs of `owner` in the period from `start_s`."""

    start_s: Time
    owner: Bytes20
    core_s: Amount
    gpu_s: Amount


class Ledger(codec.Struct, frozen=True):
    """The work that one machine had done at the time `at_s`."""

    machine: Bytes20
    name: Name
    owner: Bytes20
    at_s: Time
    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=ENTRIES_MAX)] = ()
    names: Annotated[
        tuple[tuple[Bytes20, Name], ...], msgspec.Meta(max_length=ENTRIES_MAX + 1)
    ] = ()
    """The names of the machine's owner and of the owners in `entries`, each as user@host."""

    def since(self, start_s: float) -> Ledger:
        """Return the ledger with one entry for each owner, the sum of those from `start_s` on."""
        recent = ((start_s, each) for each in self.entries if each.start_s >= start_s)
        return msgspec.structs.replace(self, entries=_summed(recent))


def period_start(time_s: float, now_s: float) -> float:
    """Return the start of the period that contains `time_s`, in a ledger at the time `now_s`.

    The period is an hour for the last 3 days, a day for the last 62, and a week before that.
    """
    for age_s, length_s in PERIODS:
        # The limit is rounded down, so that a day or a week is merged only as a whole.
        if time_s < (now_s - age_s) // length_s * length_s:
            return time_s // length_s * length_s
    return time_s // HOUR_S * HOUR_S


def merged(entries: Iterable[Entry], now_s: float) -> tuple[Entry, ...]:
    """Return one entry for each period and owner, oldest first, within the limits of a ledger."""
    recent = (each for each in entries if each.start_s >= now_s - AGE_S_MAX)
    return _summed((period_start(each.start_s, now_s), each) for each in recent)[-ENTRIES_MAX:]


def newest(ledgers: Iterable[Ledger], bytes_max: int) -> list[Ledger]:
    """Return as many of the most recent ledgers as fit into `bytes_max` when they are encoded."""
    newest_ledgers = []
    for ledger in sorted(ledgers, key=lambda each: -each.at_s):
        bytes_max -= len(codec.encode(ledger))
        if bytes_max < 0:
            break
        newest_ledgers.append(ledger)
    return newest_ledgers


def _summed(entries: Iterable[tuple[float, Entry]]) -> tuple[Entry, ...]:
    """Add up the entries that have the same owner and are paired with the same new start."""
    sums: dict[tuple[float, bytes], tuple[float, float]] = {}
    for start_s, entry in entries:
        core_s, gpu_s = sums.get((start_s, entry.owner), (0.0, 0.0))
        sums[start_s, entry.owner] = core_s + entry.core_s, gpu_s + entry.gpu_s
    return tuple(Entry(*key, *amounts) for key, amounts in sorted(sums.items()))
