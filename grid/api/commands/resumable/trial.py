"""Chooses the snapshot for each attempt of a program. This module does no I/O.

The problem. Only the program can tell whether a save is complete, and it says so only by failing.
But it also fails if its data disk is away, or if it has a bug. Going back to an older snapshot then
loses work for nothing.

The approach. An attempt that starts from a snapshot is a *trial* of that snapshot. If it fails
within `PROBATION_S`, a *search* begins, whose attempts use up no retry:

1. The program starts once more with its newest files, because a torn save fails every time.
2. The older snapshots are tried in turn.
3. If all fail alike, none is to blame. The failure counts, and the newest files are again those
   from which a retry starts.

The search is over as soon as an attempt gets clearly further than those that have failed, or has
outlasted them when it is interrupted. Its files are then the program's newest.

A search drops no snapshot that existed before it. It drops only those that the failed attempts of
step 2 have taken, which would otherwise pass for the program's newest work.

For example, a program has saved epochs 1 and 2, and its data disk is away. It fails twice with
epoch 2 and once with epoch 1, and the job fails. `grid retry` then starts from epoch 2.
"""

from __future__ import annotations

import math
from typing import Final

from msgspec.structs import replace

from grid.api.commands.resumable import retention
from grid.ipc.attempts import COMMAND, Cause, may_repeat
from grid.ipc.progress import ProgramSnapshot, Progress, Search

PROBATION_S: Final = 600.0
"""A program that has run for this long has evidently been able to use its snapshot."""
FURTHER_FACTOR: Final = 2
FURTHER_S: Final = 10.0
"""An attempt has got further than those that have failed once it has run for `FURTHER_FACTOR`
times as long as they did, plus `FURTHER_S`. The time of a start varies a lot.
"""
OUTLASTED_S: Final = 2.0
"""An attempt that is interrupted has outlasted the failed ones if it has run this much longer."""
WORKING_GENERATIONS: Final = 2
"""An attempt that has begun this many generations has probably been at work. A single one may only
be the files that each start writes.
"""
ORIGINS_MAX: Final = 2
"""`Progress.origins` has the running attempt's, which may yet fail, and the one before."""


def take_over(record: Progress) -> None:
    """Prepare the record of an earlier job, whose failures say nothing about this job's."""
    if (search := _search_among_older(record)) is not None:
        retention.switch_to(record, record.find(search.return_key))
    record.search = None
    record.has_fallen_back = record.has_given_up = False


def _search_among_older(record: Progress) -> Search | None:
    """Return the record's search if it is in step 2, and its latest attempt has not ended it."""
    search, newest = record.search, record.newest
    if search is None or search.return_key is None:
        return None
    outlasted_key = search.last_key + search.failed_after_s + OUTLASTED_S
    return None if newest is not None and newest.worked_s > outlasted_key else search


def choices(record: Progress) -> list[ProgramSnapshot]:
    """Return the snapshots from which the next attempt may start, the best one first."""
    tried = record.search.tried if record.search is not None else []
    ranked = sorted(record.snapshots(), key=lambda each: _rank(each, tried))
    first = []
    for snapshot in filter(None, (_missed(record), record.newest)):
        # Some programs start over in silence if they can't read their checkpoint, so one that is
        # evidently torn is tried only if its previous version fails.
        intact = record.find(snapshot.intact_key)
        first += [snapshot] if intact is None or intact.worked_s in tried else [intact, snapshot]
    return first + [each for each in ranked if each not in first]


def _missed(record: Progress) -> ProgramSnapshot | None:
    """Return a snapshot that was out of reach, if it still has more work than the newest one."""
    if record.missed is None or _search_among_older(record):
        return None
    key, overtaken_key = record.missed
    is_overtaken = record.newest is not None and record.newest.worked_s > overtaken_key
    return None if is_overtaken else record.find(key)


def _rank(snapshot: ProgramSnapshot, tried: list[float]) -> tuple[bool, bool]:
    return snapshot.worked_s in tried, snapshot.intact_key is not None


class Trial:
    """One attempt, which starts from the snapshot `origin`, or from the submitted files."""

    def __init__(self, record: Progress, origin: ProgramSnapshot | None) -> None:
        self._record = record
        self._origin = origin
        self._has_passed = False
        self._has_alternatives = len(record.snapshots()) > 1
        self._is_repetition = record.has_fallen_back
        self._follows_own_failure = record.has_given_up
        self.began_s = max((each.worked_s for each in record.snapshots()), default=0.0)
        """The running time from which the keys of this attempt's snapshots count."""
        if not record.has_fallen_back:
            retention.pin_spare(record)
            # Each retry would otherwise repeat a search that was in vain.
            is_retry_in_vain = record.has_given_up and record.search and record.search.is_exhausted
            record.search = record.search if is_retry_in_vain else _search_among_older(record)
        was_missed = origin is not None and origin == _missed(record)
        self._note_unreachable(next(iter(choices(record)), None))
        if record.search is not None and record.search.return_key is not None:
            record.search.last_key = self.began_s
        record.restart_key = record.restart_key or self.began_s
        retention.switch_to(record, origin)
        record.has_fallen_back = record.has_given_up = record.has_succeeded = False
        if origin is not None and was_missed:
            # A new key ranks it above the snapshots that were taken while it was out of reach.
            self.began_s = math.nextafter(self.began_s, math.inf)
            self._origin = origin = replace(origin, worked_s=self.began_s)
            retention.add(record, origin)
        if origin is not None and origin.worked_s not in record.origins:
            record.origins = [*record.origins, origin.worked_s][-ORIGINS_MAX:]

    def _note_unreachable(self, wanted: ProgramSnapshot | None) -> None:
        """Remember the first choice if the attempt has had to start from other files."""
        record, origin = self._record, self._origin
        if (search := _search_among_older(record)) is not None:
            if wanted is not None and wanted != origin:
                search.tried.append(wanted.worked_s)
        elif wanted is None or wanted == origin:
            record.missed = None
        elif _missed(record) is None:
            lead_s = wanted.worked_s - (origin.worked_s if origin else 0.0)
            record.missed = wanted.worked_s, self.began_s + lead_s

    def review(self, ran_s: float) -> None:
        """End the trial if the attempt, which has run for this long, has passed it."""
        record, search = self._record, self._record.search
        has_got_further = search and ran_s > FURTHER_FACTOR * search.failed_after_s + FURTHER_S
        if ran_s > PROBATION_S:
            record.pinned = []
        if ran_s > PROBATION_S or self._generations() > WORKING_GENERATIONS:
            record.restart_key = None
        if ran_s > PROBATION_S or has_got_further:
            self._has_passed = True
            record.search = None

    def fail(self, ran_s: float) -> bool:
        """Take a failure, after the last snapshot. Return True if the search goes on."""
        self.review(ran_s)
        record, origin = self._record, self._origin
        search = record.search or Search()
        if origin is None or self._has_passed or not self._has_alternatives or search.is_exhausted:
            return False
        # Some programs save, and then fail on purpose in order to be started again by --retries.
        if self._follows_own_failure and record.newest != origin:
            return False
        record.search = search
        record.origins = [key for key in record.origins if key != origin.worked_s]
        if search.return_key is None:
            record.has_fallen_back = self._repeat(search, origin, ran_s) or self._go_back(search)
        else:
            search.failed_after_s = max(search.failed_after_s, ran_s)
            retention.drop_after(record, self.began_s, origin)
            # After an interruption, the first failure is repeated here too.
            if self._is_repetition:
                search.tried.append(origin.worked_s)
            record.has_fallen_back = not self._is_repetition or self._go_back(search)
        return record.has_fallen_back

    def _repeat(self, search: Search, origin: ProgramSnapshot, ran_s: float) -> bool:
        """Count a failure with the newest files, and return True if they get another attempt."""
        search.failures += 1
        search.failed_after_s = ran_s
        was_at_work = self._generations() >= WORKING_GENERATIONS
        cause = Cause.FAILED_AT_WORK if was_at_work else Cause.FAILED_AT_START
        if may_repeat(COMMAND, cause, search.failures):
            return True
        if not was_at_work:
            search.tried.append(origin.worked_s)
        newest = self._record.newest or origin
        search.return_key = newest.worked_s
        search.last_key = max(self.began_s, newest.worked_s)
        search.tried.append(newest.worked_s)
        return False

    def _go_back(self, search: Search) -> bool:
        """Switch to the next snapshot to try and return True, or else to the newest one."""
        record = self._record
        untried = [each for each in record.snapshots() if each.worked_s not in search.tried]
        if untried:
            retention.switch_to(record, min(untried, key=lambda each: _rank(each, search.tried)))
            return True
        retention.switch_to(record, record.find(search.return_key))
        record.search = Search(failed_after_s=search.failed_after_s, is_exhausted=True)
        return False

    def _generations(self) -> int:
        """Return the number of generations that this attempt has begun."""
        newest, origin = self._record.newest, self._origin
        return (newest.generation if newest else 0) - (origin.generation if origin else 0)
