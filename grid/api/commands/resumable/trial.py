"""Chooses the snapshot for each attempt of a program. This module does no I/O.

The problem. Only the program can tell whether a save is complete, and it says so only by failing.
But it also fails if its data disk is away, or if it has a bug. Going back to an older snapshot then
loses work for nothing.

The approach. An attempt that starts from a snapshot is a *trial* of that snapshot. If it fails
within `PROBATION_S`, a *search* begins, whose attempts use up no retry:

1. The program starts once more with its newest files, because a torn save fails every time.
2. The older snapshots are tried in turn. The first one with which the program gets further has
   shown that the later ones were to blame, and the search is over.
3. If all fail alike, none is to blame. The failure counts, and the newest files are again those
   from which a retry starts.

A search drops no snapshot that existed before it. It drops only those that the failed attempts of
step 2 have taken, which would otherwise pass for the program's newest work.

For example, a program has saved epochs 1 and 2, and its data disk is away. It fails twice with
epoch 2 and once with epoch 1, and the job fails. `grid retry` then starts from epoch 2.
"""

from __future__ import annotations

from typing import Final

from grid.api.commands.resumable import retention
from grid.ipc.progress import Progress, Search, Snapshot

PROBATION_S: Final = 600.0
"""A program that has run for this long has evidently been able to use its snapshot."""
FURTHER_FACTOR: Final = 2
FURTHER_S: Final = 10.0
"""An attempt has got further than those that have failed once it has saved, and has run for
`FURTHER_FACTOR` times as long as they did, plus `FURTHER_S`. The time of a start varies a lot.
"""
WORKING_GENERATIONS: Final = 2
"""An attempt that has begun this many generations has probably been at work. A single one may only
be the files that each start writes.
"""
REPEATS_MAX: Final = 4
"""Step 1 is repeated up to this often while each of its attempts has been at work."""


def take_over(record: Progress) -> None:
    """Prepare the record of an earlier job, whose failures say nothing about this job's."""
    if record.search is not None and record.search.return_key is not None:
        retention.switch_to(record, record.find(record.search.return_key))
    record.search = None
    record.has_fallen_back = record.has_given_up = False


def choices(record: Progress) -> list[Snapshot]:
    """Return the snapshots from which the next attempt may start, the best one first."""
    tried = record.search.tried if record.search is not None else []
    ranked = sorted(record.snapshots(), key=lambda each: _rank(each, tried))
    if (newest := record.newest) is None:
        return ranked
    # Some programs start over in silence if they can't read their checkpoint, so one that is
    # evidently torn is tried only if its previous version fails.
    intact = record.find(newest.intact_key)
    first = [newest] if intact is None or intact.worked_s in tried else [intact, newest]
    return first + [each for each in ranked if each not in first]


def _rank(snapshot: Snapshot, tried: list[float]) -> tuple[bool, bool]:
    return snapshot.worked_s in tried, snapshot.intact_key is not None


class Trial:
    """One attempt, which starts from the snapshot `origin`, or from the submitted files."""

    def __init__(self, record: Progress, origin: Snapshot | None) -> None:
        self._record = record
        self._origin = origin
        """This becomes None once the attempt has shown that it can use its files."""
        self._has_alternatives = len(record.snapshots()) > 1
        self._follows_own_failure = record.has_given_up
        self.began_s = max((each.worked_s for each in record.snapshots()), default=0.0)
        """The running time from which the keys of this attempt's snapshots count."""
        if not record.has_fallen_back:
            retention.pin_spare(record)
            if not self._has_gone_back():
                record.search = None
        elif record.search is not None and record.newest not in (None, origin):
            # The search must not come back to a snapshot that can't be reached.
            record.search.tried.append(record.newest.worked_s)
        retention.switch_to(record, origin)
        record.has_fallen_back = record.has_given_up = record.has_succeeded = False

    def review(self, ran_s: float) -> None:
        """End the trial if the attempt, which has run for this long, has passed it."""
        search = self._record.search
        has_got_further = (
            search is not None
            and self._has_gone_back()
            and ran_s > FURTHER_FACTOR * search.failed_after_s + FURTHER_S
            and self._generations() > 0
        )
        if ran_s > PROBATION_S:
            self._record.pinned = []
        if ran_s > PROBATION_S or has_got_further:
            self._origin = self._record.search = None

    def fail(self, ran_s: float) -> bool:
        """Take a failure, after the last snapshot. Return True if the search goes on."""
        self.review(ran_s)
        record, origin = self._record, self._origin
        search = record.search or Search()
        if origin is None or not self._has_alternatives or search.is_exhausted:
            return False
        # Some programs save, and then fail on purpose in order to be started again by --retries.
        if self._follows_own_failure and record.newest != origin:
            return False
        record.search = search
        if search.return_key is None:
            record.has_fallen_back = self._repeat(search, origin, ran_s) or self._go_back(search)
        else:
            search.failed_after_s = max(search.failed_after_s, ran_s)
            search.tried.append(origin.worked_s)
            retention.drop_after(record, self.began_s, origin)
            record.has_fallen_back = self._go_back(search)
        return record.has_fallen_back

    def _repeat(self, search: Search, origin: Snapshot, ran_s: float) -> bool:
        """Count a failure with the newest files, and return True if they get another attempt."""
        search.failures += 1
        search.failed_after_s = ran_s
        if search.failures == 1:
            return True
        if self._generations() < WORKING_GENERATIONS:
            search.tried.append(origin.worked_s)
        elif search.failures <= REPEATS_MAX:
            return True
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

    def _has_gone_back(self) -> bool:
        search = self._record.search
        return search is not None and (search.is_exhausted or search.return_key is not None)

    def _generations(self) -> int:
        """Return the number of generations that this attempt has begun."""
        newest = self._record.newest
        return newest.generation - self._origin.generation if newest and self._origin else 0
