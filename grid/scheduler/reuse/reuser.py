"""Settles a job's unchanged calls with an earlier job's results, on the job's leader.

This serves `grid submit --reuse`. If 990 of a map's 1,000 tasks succeeded in the earlier job, for
example, only the other 10 need to run.

The script sends its calls in batches called *pages*. Before each page, it sends a *verdict*, which
says which earlier tasks had the same function and arguments (see `grid.api.reuse.judge`). The
leader adds what only it knows: the seeds, the options, and what became of the earlier tasks. It
then fetches the results.

A call may have another number than in the earlier job. Equal calls are therefore given as triples:
(5, 8, 2) says that tasks 5, 6 and 7 have the arguments of the earlier tasks 2, 3 and 4. A page
consists of *segments* (the pickled arguments of consecutive tasks), and each takes these steps:

1. `_why_not_reusable` may rule out the whole segment.
2. `_by_hash` adds the triples that the script could not find, because the earlier job has kept only
   a hash of those arguments.
3. `_matches` looks up the results of the earlier tasks in the triples.
4. `_fetch` gets each result in the background, and `_settle` logs and delivers it.

The earlier job's calls and results come from its *book* (`grid.ipc.reuse.book`), which also defines
the reasons why a call runs again. To *settle* a task means to give it its final outcome.

Equal arguments are not always enough. Each task's random seed depends on its stage's index and its
own number, so a call that may draw random numbers must keep both. A task that could reach data
outside the job, such as the network, may have read something that has changed since. The user can
waive most of these checks by *vouching* for a function with `--keep-results-of`.

These rules hold:

- A reused result enters the log like a computed one, and its blobs are copied like the job's own.
- Each earlier result is used at most once. A result that can't be fetched is computed again.
- After a change of leader, the script runs again, and results in this job's own log come first. The
  verdicts are the same as before, so the calls are counted in the same way, and only those that the
  log lacks are taken from the earlier job.
"""

from __future__ import annotations

import bisect
import logging
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

import trio

from dht.core.identity import PeerId
from grid.ipc import exposure_flags
from grid.ipc.phrases import plural
from grid.ipc.ranges import RangeSet, TaskRange, size_of
from grid.ipc.reuse import book
from grid.ipc.segment_format import CALL, HAS_FILES
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.job import Stored
from grid.replication.state.events import DIGEST_BYTES, StageClosed, StageOpened
from grid.scheduler.ledger import Table
from grid.scheduler.replay.calls import keys_of
from grid.scheduler.replay.items import kind_of
from grid.scheduler.reuse.earlier import resources_of
from grid.storage import payload as payloads
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.scheduler.ledger import StageState
    from grid.scheduler.tasks.dispatcher import Declare, Dispatcher
    from grid.storage.copies import CopyManager
    from grid.storage.payload import Payload
    from grid.storage.stored_blobs import StoredBlobs

FETCHES_MAX: Final = 8
"""The maximum number of results that are fetched from other peers at once."""
BURST_S: Final = 0.05
"""Submitted calls get their results only after the script has paused for this long. A result may
bring files, and the calls that follow it would then see other files than in the earlier job.
"""
log = logging.getLogger(__name__)
T = TypeVar("T")


class _Match(NamedTuple):
    """New tasks [lo, hi) whose results are in `row`. Task `lo` is the earlier task `earlier_lo`."""

    lo: int
    hi: int
    earlier_lo: int
    row: book.Results

    def among(self, pairs: Sequence[tuple[int, T]]) -> list[tuple[int, T]]:
        """Select this match's pairs from sorted (earlier task, value) pairs, and renumber them."""
        shift = self.earlier_lo - self.lo
        first, end = (
            bisect.bisect_left(pairs, task + shift, key=lambda pair: pair[0])
            for task in (self.lo, self.hi)
        )
        return [(task - shift, value) for task, value in pairs[first:end]]


class _EarlierStage:
    """An earlier stage, indexed for lookups."""

    def __init__(self, stage: book.Stage) -> None:
        self.stage = stage
        self.used = RangeSet()
        """The earlier tasks that have already been matched with a new one."""
        self.failed = RangeSet()
        """The tasks whose results describe a failure, such as that of a shell command."""
        self.starts_by_hash: dict[bytes, list[int]] = {}
        """The first tasks of the segments whose arguments were not kept, by their hash."""
        for piece in stage.arguments:
            if piece.data is None:
                self.starts_by_hash.setdefault(piece.digest, []).append(piece.first)

    def rows(self, lo: int, hi: int) -> Iterator[tuple[int, int, book.Results]]:
        """Yield the ranges of [lo, hi) that have unused results, each with its row.

        A row is one record of the book, with the results of consecutive tasks. Rows are sorted, and
        all task numbers here are the earlier job's.
        """
        results = self.stage.results
        for position in range(
            bisect.bisect_right(results, lo, key=lambda row: row.hi), len(results)
        ):
            if (row := results[position]).lo >= hi:
                return
            for gap in self.failed.gaps(max(lo, row.lo), min(hi, row.hi)):
                yield from ((a, b, row) for a, b in self.used.gaps(*gap))


@dataclass
class Reuser:
    """Answers the calls of one run of a script from an earlier job.

    For each page, the scheduler calls `expect` with the verdict, and then the function that
    `declare` returns. To *declare* tasks means to log their arguments and decide which must run.
    """

    known: book.Book
    """The earlier job's book. `known.job` is that job's id, `known.earlier` has its calls and
    results, and `known.holders` are the peers that have kept it.
    """
    scheduler: Dispatcher
    copies: CopyManager
    """Fetches blobs from other peers."""
    counts: StoredBlobs
    """The reference counts of the blobs that the job's tasks have stored, as with `grid.put`."""
    nursery: trio.Nursery

    def __post_init__(self) -> None:
        self._earlier_stages = {
            stage.index: _EarlierStage(stage) for stage in self.known.earlier.stages
        }
        self._verdicts: dict[int, book.Verdict] = {}
        """The verdict on the next page of each stage, by the script's own number for the stage."""
        self._fetching: dict[TaskRange, None] = {}
        """The tasks whose results are being fetched, as an ordered set."""
        self._fetch_slots = trio.CapacityLimiter(FETCHES_MAX)
        self._last_page_s = 0.0
        """The time at which the script's latest page arrived."""
        self._reasons: Counter[str] = Counter()
        """The number of calls that run, by reason. The reason "" counts the reused calls."""

    def expect(self, number: int, body: bytes) -> None:
        """Take the verdict on the next page of a stage. Raises RefusedError if it is malformed."""
        try:
            self._verdicts[number] = codec.decode(body, book.Verdict)
        except codec.CodecError as error:
            raise RefusedError(f"the verdict on stage {number} is malformed: {error}") from None

    def declare(self, number: int, replay: Declare | None) -> Declare:
        """Return the function that declares the next page of the script's stage `number`.

        `replay` is given after a change of leader. It declares the page itself, settles the tasks
        whose results are in this job's own log, and returns the others.
        """
        return partial(self._declare, self._verdicts.pop(number, None), replay)

    def _declare(
        self,
        verdict: book.Verdict | None,
        replay: Declare | None,
        stage: StageState,
        lo: int,
        table: Table,
        data: bytes | None,
    ) -> list[TaskRange]:
        """Log a page, begin to fetch its reusable results, and return the tasks that must run.

        The page starts at task `lo`. `table` has the (task count, size, hash) of each segment, and
        `data` the segments' bytes, if they are at hand. Raises RefusedError if the page has no
        verdict.
        """
        if verdict is None or len(verdict.segments) != len(table):
            raise RefusedError(f"the page at task {lo} of stage {stage.index} has no verdict")
        # 1. Log the page. All its tasks have to run, except those that this job's own log answers.
        to_run = [TaskRange(stage.index, lo, lo + sum(count for count, _, _ in table))]
        if replay is not None:
            to_run = replay(stage, lo, table, data)
        else:
            self.scheduler.recorder.segments(stage.index, lo, table, data)
        self._last_page_s = trio.current_time()
        # `verdict.source` is the index of the corresponding earlier stage, or -1. `verdict.unfit`
        # lists its tasks whose results describe a failure, and which must therefore run again.
        earlier_stage = self._earlier_stages.get(verdict.source)
        reused_tasks = RangeSet()
        offset = 0
        if earlier_stage is not None:
            earlier_stage.failed.update((task, task + 1) for task in verdict.unfit)
        # 2. Match each segment. `lo` is its first task, and `offset` its place in `data`.
        for (count, size, digest), segment_verdict in zip(table, verdict.segments, strict=True):
            arguments = data[offset : offset + size] if data is not None else None
            if reason := self._why_not_reusable(
                stage, earlier_stage, verdict.is_vouched, segment_verdict
            ):
                self._reasons[reason] += count
            elif earlier_stage is not None:
                equal_ranges = [
                    *segment_verdict.equal,
                    *_by_hash(
                        earlier_stage, lo, count, digest, arguments, segment_verdict.is_seeded
                    ),
                ]
                # Access to data outside the job prevents reuse, unless the user has vouched for the
                # results, or the calls are confined to their function and arguments.
                is_safe = verdict.is_vouched or segment_verdict.is_confined
                for match in self._matches(earlier_stage, lo, lo + count, equal_ranges, is_safe):
                    reused_tasks.add(match.lo, match.hi)
                    # Log what the earlier tasks could reach, for a job that reuses this one.
                    if not segment_verdict.is_confined:
                        self.scheduler.recorder.exposed(
                            PeerId(match.row.peer), stage.index, match.row.outside
                        )
                    self._start_fetch(
                        stage,
                        earlier_stage,
                        match,
                        arguments is not None and kind_of(arguments) == CALL,
                    )
            lo += count
            offset += size
        # 3. The tasks that were not matched remain to be run.
        return [
            TaskRange(stage.index, *gap) for _, a, b in to_run for gap in reused_tasks.gaps(a, b)
        ]

    def _why_not_reusable(
        self,
        stage: StageState,
        earlier_stage: _EarlierStage | None,
        is_vouched: bool,
        segment_verdict: book.Segment,
    ) -> str:
        """Return why none of a segment's calls can be reused, or "".

        A reason is a phrase for `summary`, such as "changed function". `segment_verdict.doubt` is
        the reason that the script's process has found, if any. `earlier_stage` is None if the
        earlier job has no corresponding stage.
        """
        if earlier_stage is None:
            return segment_verdict.doubt or book.NEW
        if is_vouched:
            return segment_verdict.doubt
        # A stage is pure if its tasks have no side effects, which reuse would skip.
        if not (stage.options.pure and earlier_stage.stage.pure):
            # Once a job has an actor, all of its further stages count as impure.
            return book.ACTOR if self.known.earlier.has_actors else book.IMPURE
        if resources_of(stage.options) != earlier_stage.stage.resources:
            return segment_verdict.doubt or book.FUNCTION
        # Random seeds depend on the stage's index, so a task that uses them must keep it.
        moved = segment_verdict.is_seeded and stage.index != earlier_stage.stage.index
        return segment_verdict.doubt or (book.MOVED if moved else "")

    def _matches(
        self,
        earlier_stage: _EarlierStage,
        lo: int,
        hi: int,
        equal: list[tuple[int, int, int]],
        is_safe: bool,
    ) -> list[_Match]:
        """Return the results for tasks [lo, hi), and count the reasons why the others run.

        Each item (first, end, start) of `equal` says that the tasks [first, end) have the same
        arguments as the earlier tasks from `start` on. `is_safe` is True if it doesn't matter what
        the earlier tasks could reach outside the job.
        """
        matches = []
        equal_tasks = RangeSet()
        finished_count = 0
        for first, end, start in equal:
            shift = start - first
            # Triples may overlap, but `add` returns only the tasks that no previous one has named.
            for new_lo, new_hi in equal_tasks.add(first, end) if lo <= first < end <= hi else ():
                for earlier_lo, earlier_hi, row in list(
                    earlier_stage.rows(new_lo + shift, new_hi + shift)
                ):
                    finished_count += earlier_hi - earlier_lo
                    earlier_stage.used.add(earlier_lo, earlier_hi)
                    # `row.outside` has a flag for each kind of outside data that those tasks could
                    # reach. The first flag's phrase is the reason, and "" means reuse.
                    flags = 0 if is_safe else row.outside & ~self.known.unchanged
                    reason = next(
                        (text for flag, text in exposure_flags.OUTSIDE.items() if flags & flag), ""
                    )
                    self._reasons[reason] += earlier_hi - earlier_lo
                    if not reason:
                        matches.append(
                            _Match(earlier_lo - shift, earlier_hi - shift, earlier_lo, row)
                        )
        # A task without an equal is new if it lies beyond the earlier stage's end. Otherwise its
        # arguments have changed.
        last_segment = earlier_stage.stage.arguments[-1] if earlier_stage.stage.arguments else None
        first_new_task = max(
            lo, min(hi, last_segment.first + last_segment.count if last_segment else 0)
        )
        new_count = size_of(equal_tasks.gaps(first_new_task, hi)) if first_new_task < hi else 0
        self._reasons[book.NEW] += new_count
        self._reasons[book.ARGUMENTS] += hi - lo - equal_tasks.count - new_count
        self._reasons[book.UNFINISHED] += equal_tasks.count - finished_count
        return matches

    # ---- taking results ----

    def _start_fetch(
        self, stage: StageState, earlier_stage: _EarlierStage, match: _Match, is_call: bool
    ) -> None:
        """Start fetching a match's results. `is_call` is True for calls of `grid.submit`."""
        if stage.settled.covers(match.lo, match.hi):
            return
        self._fetching[TaskRange(stage.index, match.lo, match.hi)] = None
        self.nursery.start_soon(self._fetch, stage, earlier_stage.stage, match, is_call)

    async def _fetch(
        self, stage: StageState, book_stage: book.Stage, match: _Match, is_call: bool
    ) -> None:
        """Settle tasks with their earlier results, or queue them if anything is missing."""
        # `data` is the results themselves, the `Part` of a blob that holds them, or None if they
        # were not kept. `book_stage.blobs` pairs each task with the blobs that it has stored. The
        # results are usable only if all of those still exist.
        data = match.row.data
        body: Payload | None = None
        try:
            async with self._fetch_slots:
                if all(
                    [await self._is_available(part) for _, part in match.among(book_stage.blobs)]
                ):
                    body = (
                        await self.copies.fetch(self._stored(data))
                        if isinstance(data, book.Part)
                        else data
                    )
        except (OSError, StoreFull) as error:
            log.warning(
                "a result of job %s could not be fetched: %s. Its tasks run again instead",
                self.known.job[:8],
                error,
            )
        # Wait until the script pauses between its calls (see `BURST_S`).
        if is_call and body is not None and _has_files(body):
            # Each further page moves `_last_page_s`, which extends the wait.
            due_s = -math.inf
            while due_s < self._last_page_s + BURST_S:
                due_s = self._last_page_s + BURST_S
                await trio.sleep_until(due_s)
        work = TaskRange(stage.index, match.lo, match.hi)
        del self._fetching[work]
        if body is not None:
            self._settle(stage, book_stage, match, body)
        elif stage.index in self.scheduler.ledger:
            # The scheduler still has the stage, so the tasks join the end of its queue. `_matches`
            # has counted them as reused (""), so move them to the true reason.
            self._reasons.update({"": -work.size, book.NOT_KEPT: work.size})
            self.scheduler.run_again(work, first=False)

    async def _is_available(self, part: book.Part) -> bool:
        """Fetch a blob that a task has stored. Return False if it is lost or was discarded."""
        # A large file stays on the machines that have it, so it only has to exist.
        if part.is_file:
            return await self.copies.has(self._stored(part))
        if part.blob_size and not part.size:  # This is how the log marks a discarded blob.
            return False
        body = await self.copies.fetch(self._stored(part))
        if body is not None:
            payloads.release(body)
        return body is not None

    def _stored(self, part: book.Part) -> Stored:
        return Stored(part.blob, part.blob_size, part.offset, part.size, self.known.holders)

    def _settle(
        self, stage: StageState, book_stage: book.Stage, match: _Match, body: Payload
    ) -> None:
        """Log and deliver the earlier results in `body`, as if this job had computed them."""
        scheduler = self.scheduler
        (lo, hi, earlier_lo, row) = match
        if stage.index not in scheduler.ledger or stage.settled.covers(lo, hi):
            payloads.release(body)
            return
        # A reused task doesn't run, so it opens none of its nested stages. Later stages would then
        # get lower indexes than before, and thus other seeds. Empty stages use up those indexes.
        # They exist only in the log.
        for task, name in match.among(book_stage.nested):
            index = scheduler.ledger.next_stage
            parent = (stage.index, task)
            scheduler.ledger.next_stage += 1
            scheduler.recorder.record(
                StageOpened(
                    index, bytes(32), 0, name, ordered=True, options=stage.options, parent=parent
                )
            )
            scheduler.recorder.record(StageClosed(index, 0))
        # The blobs that the earlier tasks stored now count as stored by the new ones.
        for task, part in match.among(book_stage.blobs):
            self.counts.add(part.blob, (stage.index, task))
            stored_by = scheduler.me, (stage.index, task)
            scheduler.recorder.stored(*stored_by, part.blob, part.size, part.is_file)
        stored = None
        if isinstance(data := row.data, book.Part):
            stored = Stored(data.blob, data.blob_size, data.offset, data.size, (scheduler.me,))
        # The first value in `body` is that of the earlier task `row.first`, so `skip` values of
        # other tasks precede ours. In this job's numbering, `body` starts at task `lo - skip`.
        skip = earlier_lo - row.first
        # `recorder.done` logs the results of the tasks that are still unsettled, and
        # `scheduler.recorded` then settles those tasks and delivers the results.
        for a, b in list(stage.settled.gaps(lo, hi)):
            peer = PeerId(row.peer)
            scheduler.recorder.done(stage, a, b, lo - skip, body, peer, row.elapsed_us, stored)
        scheduler.recorded(stage, lo, hi, skip, body, row.peer)

    def held(self) -> list[TaskRange]:
        """Return the tasks whose results are being fetched, which must not be treated as lost."""
        return list(self._fetching)

    def summary(self) -> str:
        """Return the line that says how many calls were reused, and why the others were not.

        Return "" if the earlier job has finished none of them, so that none could be expected.
        """
        reused = self._reasons[""]
        total = self._reasons.total()
        if total and total == self._reasons[book.UNFINISHED]:
            return ""
        text = f"reused {reused:,} of {plural(total, 'result')} from job "
        why = [
            f"{count:,} {reason}"
            for reason, count in self._reasons.most_common()
            if reason and count
        ]
        return text + self.known.job[:8] + (f"; not reused: {', '.join(why)}" if why else "")


def _has_files(body: Payload) -> bool:
    """Return True if a result may bring files. Byte 3 of its header holds the flags."""
    return not isinstance(body, bytes) or bool(body[3:4] and body[3] & HAS_FILES)


def _by_hash(
    earlier_stage: _EarlierStage,
    lo: int,
    count: int,
    digest: bytes,
    data: bytes | None,
    is_seeded: bool,
) -> Iterator[tuple[int, int, int]]:
    """Yield (lo, hi, earlier lo) for calls that equal earlier ones of which only a hash is known.

    Submitted calls may be grouped differently in each run, so they are also looked up one by one.
    """
    if not earlier_stage.starts_by_hash:
        return
    # Each lookup is (first task, number of tasks, hash). A call's key is the hash that a segment
    # with only that call would have.
    lookups = [(lo, count, digest[:DIGEST_BYTES])]
    keys_by_call = keys_of(count, b"", data) if count > 1 else None
    lookups += [(task, 1, key) for task, keys in enumerate(keys_by_call or (), lo) for key in keys]
    for first, size, key in lookups:
        starts = earlier_stage.starts_by_hash.get(key, [])
        # Prefer the same position. Calls that may use their seeds can match only there, because a
        # seed depends on the position.
        if starts and (first in starts or not is_seeded):
            start = first if first in starts else starts[0]
            starts.remove(start)
            yield first, first + size, start
