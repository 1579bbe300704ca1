"""Keeps the newest checkpoint of each unfinished task, on the job's leader.

The problem. A task that runs for hours saves its state with `grid.checkpoint`. Its next attempt may
run on another machine and under another leader, while an earlier attempt is still running
somewhere. It must find a state of this very task, and not an older one than necessary.

The approach. The task's machine (`grid.worker.checkpoints`) sends two kinds of request, and the
leader answers both with `TaskSaved`:

- `TaskResume` asks for the task's latest checkpoint, when the task calls `grid.resume`.
- `TaskCheckpoint` *offers* a new one, which that machine has stored as a blob. The leader has the
  blob copied to a second machine, writes its name to the job's log, and only then deletes the
  checkpoint before it.

The invariants.

- A checkpoint's `Key` holds the task's number, its function and its arguments. With `--verify`,
  machines of different owners check each other's results. The key then also holds the machine's
  owner, so that one owner's state never goes into another's result.
- One machine at a time, the *writer*, may save under a key. Another machine replaces the writer
  only when the task is neither queued nor running on the writer.
- Checkpoints are counted across attempts, and only a higher count replaces a lower one. A
  speculative copy of the task that lags behind therefore can't undo progress, even after it has
  become the writer.

For example, A saves checkpoint 40, and B starts a speculative copy from it. B's checkpoint 41 is
refused, while A goes on to 45 and dies. B becomes the writer, but its offers are taken only from 46
on.

Tasks may make calls of their own, which complicates the keys. If task 0:3 calls `train(x)`, that
call may be task 5:0. If 0:3 is lost and runs again, 5:0 is cancelled, and the same call may become
9:0. Both have the same `Lineage`, their path from 0:3, so 9:0 inherits the checkpoint of 5:0.

The job's log has a table of *notes*, which maps names to bytes, and a new leader starts from it.
Each key with a checkpoint has one note. The notes' names are numbered slots, which are reused, so
the table grows only with the number of tasks that run at once.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import trio
from blake3 import blake3

from dht.core.identity import PeerId
from grid.protocol import codec, limits
from grid.protocol.errors import NotLeadingError
from grid.protocol.messages import TaskCheckpoint, TaskResume, TaskSaved
from grid.protocol.signed import segment_name
from grid.replication.state.events import DIGEST_BYTES, Notes
from grid.replication.state.job_state import TASK_CHECKPOINT_NOTE as NOTE
from grid.scheduler.extension import Extension
from grid.scheduler.replay import items
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BLOB_BYTES_MAX
from grid.storage.stored_blobs import Task

if TYPE_CHECKING:
    from grid.scheduler.scheduler import Scheduler
    from grid.storage.copies import CopyManager
    from grid.storage.job_blobs import JobData

TASKS_MAX: Final = 8_192
"""The number of tasks that can have a checkpoint at once. A job's log has room for 10,000 notes."""
COPY_S: Final = 30.0
COPY_BYTES_PER_S: Final = 1e6
"""A checkpoint is skipped if its copy takes longer than `COPY_S` + size / `COPY_BYTES_PER_S`."""
SPARE_COPY_S: Final = 0.5
"""If a copy takes longer than this, a third machine is asked too. The second may be frozen."""

Post = Callable[[TaskSaved], object]
"""A function that sends the answer to a request."""


class Key(NamedTuple):
    """The identity of a task's checkpoints."""

    stage: int
    task: int
    call: bytes
    """A digest of the task's function and arguments."""
    owner: bytes
    """The owner of the machines that share these checkpoints, or b"" if all machines do."""


class Lineage(NamedTuple):
    """The identity of a call that a task has made, which is the same when that task runs again."""

    root: Task
    """The stage and number of the script's own task from which the call descends."""
    digest: bytes
    """A digest of the call's path from that task, and of its key apart from the task's number."""


class Saved(msgspec.Struct, array_like=True, frozen=True):
    """A checkpoint as the log records it."""

    key: Key
    count: int
    blob: bytes
    size: int
    peer: bytes
    """The machine that saved the checkpoint."""
    lineage: Lineage | None = None


@dataclass(slots=True)
class _Entry:
    """The leader's state for one `Key`: its writer and its latest checkpoint."""

    writer: bytes
    saved: Saved | None = None
    note: str = ""
    """The name of the log's note, or "" before the first checkpoint."""
    has_new_run: bool = False
    """True if an attempt has asked to resume since the last checkpoint was saved. The log may not
    know of that attempt yet (see `_save`).
    """
    runner_up: tuple[int, bytes] = (0, b"")
    """The highest count that a machine other than the writer has offered, and that machine. It is
    the first choice as the next writer.
    """
    copying: tuple[bytes, trio.CancelScope] | None = None
    """The blob that the writer has offered, and that is not in the log yet, with the scope that
    cancels its copying.
    """

    def stop_copying(self) -> None:
        if self.copying is not None:
            _, scope = self.copying
            scope.cancel()


class TaskCheckpoints(Extension):
    """The checkpoints of one job's tasks.

    `data` has the job's blobs on this machine, and `copies` has them copied to other machines. It
    is None if the job has no other machines. The scheduler runs the coroutines in `tasks`, and
    passes other machines' requests to the handlers in `messages`.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        data: JobData,
        nursery: trio.Nursery,
        copies: CopyManager | None,
        notes: Notes,
    ) -> None:
        """Serve this machine's workers, and take over the checkpoints in the log's `notes`."""
        self.tasks = [self._run]
        self.messages = {TaskResume: self._on_request, TaskCheckpoint: self._on_request}
        self._scheduler = scheduler
        self._data = data
        self._nursery = nursery
        self._copies = copies
        self._entries: dict[Key, _Entry] = {}
        self._has_had_entry = trio.Event()
        """Set by the first entry. Until then `_run` sleeps, so other jobs pay nothing for it."""
        # The courier carries the requests of this machine's own workers, which need no network.
        courier = scheduler.runner.checkpoints
        courier.connect(
            data, lambda request: self._on_request(scheduler.me, request, courier.answer)
        )
        # An empty note is a free slot.
        for name, note in notes.items():
            with contextlib.suppress(codec.CodecError):
                if name.startswith(NOTE) and note:
                    saved = codec.decode(note, Saved)
                    self._entries[saved.key] = _Entry(saved.peer, saved, name)
                    self._request_copies(saved, copies=2)
                    self._has_had_entry.set()

    def _on_request(self, peer: PeerId, request: TaskResume | TaskCheckpoint, post: Post) -> None:
        """Handle a request. If it can't be answered yet, it is ignored, and will come again."""
        stage = request.stage
        task = request.index
        # A machine may ask only about a task that it was given.
        if not self._scheduler.granted.allows(peer, stage, task, task + 1):
            return
        if isinstance(request, TaskResume):
            self._on_resume(peer, request, post)
        else:
            self._on_offer(peer, request, post)

    # ---- resuming ----

    def _on_resume(self, peer: PeerId, request: TaskResume, post: Post) -> None:
        """Tell a task the digest for its key, and where its latest checkpoint is if it has one."""
        scheduler = self._scheduler
        stage = request.stage
        # The runner's store has the stages' arguments. The ledger has their tasks' progress.
        held_stage = scheduler.runner.store.stages.get(stage)
        if held_stage is None or held_stage.segments.at(request.index) is None:
            # The leader lacks the task's arguments. Either the task has its final result, or the
            # script, which a new leader runs again, has not got as far as this call yet.
            return
        answer = TaskSaved(request.job, request.id, self._call_digest(request))
        key = self._key(peer, request, answer.call)
        self._inherit(key)
        entry = self._entry_with_writer(peer, key)
        if entry is not None:
            entry.has_new_run = True
        if entry is not None and (saved := entry.saved) is not None:
            # A resumed task won't repeat its earlier calls to actors, so they must not expect them.
            scheduler.actors.resumed(peer, stage, request.index)
            peers = self._copies.holders(saved.blob) if self._copies is not None else []
            holders = tuple(each for each in peers if each != peer)[: limits.HOLDERS_MAX]
            answer = TaskSaved(
                request.job, request.id, answer.call, saved.count, saved.blob, saved.size, holders
            )
        post(answer)

    def _call_digest(self, request: TaskResume) -> bytes:
        """Return a digest of the task's function and arguments, for `Key.call`.

        After a change of leader, the script runs again (a *replay*), and may make another call
        under the same number. If task 7 was `f(1)` and is now `f(2)`, the digest must differ.

        Arguments are pickled in *segments*, which are batches of consecutive tasks. The replay may
        batch the same calls differently, and that should not cost a task its checkpoint. The digest
        therefore covers only the task's own arguments if they can be isolated, and otherwise the
        whole segment.
        """
        ledger_stage = self._scheduler.ledger.stage(request.stage)
        function = ledger_stage.function
        held_stage = self._scheduler.runner.store.stages[request.stage]
        segment = held_stage.segments.at(request.index)
        assert segment is not None, f"task {request.stage}:{request.index} has no segment"
        held_segment = held_stage.held[segment.first]
        assert held_segment.body is not None, f"the leader lacks the arguments of {segment}"
        # Other arguments can take a task's number in only two ways: by a replay, which needs a log
        # (`recorder.keeps`), or when the task that made this call runs again. Otherwise the
        # function is enough, which saves hashing the arguments.
        may_differ = self._scheduler.recorder.keeps or ledger_stage.parent is not None
        if not held_segment.digest and may_differ:
            held_segment.digest = payloads.hash_of(held_segment.body)
        # Begin with the identity of the whole segment, and narrow it to the one call further down.
        arguments_id = segment_name(segment.first, held_segment.digest)
        if held_segment.digest and request.runs not in (b"", function + arguments_id):
            # The sender got the task from an earlier leader, perhaps with other arguments.
            # `request.runs` identifies the function and segment that the sender is running. They
            # are not ours, so its checkpoints get a key of their own.
            return blake3(request.runs).digest()
        if segment.count == 1:
            arguments_id = held_segment.digest[:DIGEST_BYTES]
        elif segment.size <= limits.SEGMENT_INLINE_BYTES:
            # `split` gives several hashes for each call in the segment. The first is that of a
            # segment with only that call, as in the branch above. A map's segment can't be split
            # (`NotItemsError`), and keeps the identity of the whole.
            with contextlib.suppress(items.NotItemsError, IndexError):
                hashes_by_call = items.split(payloads.read(held_segment.body))
                arguments_id = hashes_by_call[request.index - segment.first][0]
        return blake3(function + arguments_id if may_differ else function).digest()

    def _lineage(self, key: Key) -> Lineage | None:
        """Return the lineage of a task, or None if the script has made the call itself."""
        ledger = self._scheduler.ledger
        path = []
        stage_number, task = key.stage, key.task
        # Climb from the call to the script's own task. The ledger lists the open stages. A stage's
        # `place` is its position among its parent's stages, which is the same in every attempt.
        while (
            stage_number in ledger
            and (ledger_stage := ledger.stage(stage_number)).parent is not None
        ):
            path.append((ledger_stage.place, task))
            stage_number, task = ledger_stage.parent
        digest = blake3(codec.encode((path, key.call, key.owner))).digest(DIGEST_BYTES)
        return Lineage((stage_number, task), digest) if path else None

    def _inherit(self, key: Key) -> None:
        """Give a nested call the checkpoint that an earlier run of its parent has left behind."""
        if key in self._entries or (lineage := self._lineage(key)) is None:
            return
        for old_key, entry in self._entries.items():
            if (
                entry.saved is not None
                and entry.saved.lineage == lineage
                and self._is_orphan(old_key)
            ):
                self._entries[key] = self._entries.pop(old_key)
                return

    def _is_orphan(self, key: Key) -> bool:
        """Return True if the process that made the call is gone, or has cancelled it."""
        ledger = self._scheduler.ledger
        return key.stage not in ledger or ledger.stage(key.stage).cancelled

    def _key(self, peer: PeerId, request: TaskResume | TaskCheckpoint, call: bytes) -> Key:
        # `owner_of` returns b"" unless the job runs with `--verify`.
        return Key(request.stage, request.index, call, self._scheduler.gate.owner_of(peer))

    def _entry_with_writer(self, peer: PeerId, key: Key) -> _Entry | None:
        """Return the entry of a key, which is created if needed, or None if there is no room.

        A new entry's writer is `peer`. If an old entry's writer has lost the task, the runner-up
        replaces it. If the runner-up doesn't have the task either, `peer` does.
        """
        entry = self._entries.get(key)
        if entry is None:
            if len(self._entries) >= TASKS_MAX:
                return None
            entry = self._entries[key] = _Entry(peer)
            self._has_had_entry.set()
        elif entry.writer != peer and not self._holds_task(entry.writer, key):
            _, runner_up = entry.runner_up
            entry.writer = runner_up if self._holds_task(runner_up, key) else peer
            entry.runner_up = 0, b""
            entry.stop_copying()
        return entry

    def _holds_task(self, peer: bytes, key: Key) -> bool:
        """Return True if the task is queued or running on the peer, as far as the leader knows."""
        scheduler = self._scheduler
        if peer == scheduler.me and key.task in scheduler.runner.held().get(key.stage, ()):
            return True
        return key.task in scheduler.claims.held(PeerId(peer), key.stage)

    # ---- saving ----

    def _on_offer(self, peer: PeerId, offer: TaskCheckpoint, post: Post) -> None:
        """Begin to save a checkpoint if it comes from the writer and is newer than the last.

        An offer that arrives while a checkpoint is being copied gets no answer.
        """
        key = self._key(peer, offer, offer.call)
        is_over = self._scheduler.is_over(key.stage, key.task)
        entry = None if is_over else self._entry_with_writer(peer, key)
        # An answer means "taken" if it names the offered blob. This one names none.
        refusal = TaskSaved(offer.job, offer.id)
        if entry is None:
            why = (
                f"more than {TASKS_MAX:,} tasks have checkpoints at once; "
                "save checkpoints only in long tasks"
            )
            post(msgspec.structs.replace(refusal, warning="" if is_over else why))
        elif entry.writer != peer:
            entry.runner_up = max(entry.runner_up, (offer.count, peer))
            post(refusal)
        elif entry.copying is not None:
            copied_blob, _ = entry.copying
            if copied_blob != offer.blob:
                # The writer has been restarted, and may have lost the blob that is being copied.
                entry.stop_copying()
        elif entry.saved is not None and offer.count <= entry.saved.count:
            # Naming the saved blob confirms a repeated offer of it, and refuses any other.
            post(msgspec.structs.replace(refusal, blob=entry.saved.blob))
        # A checkpoint is deleted later, so it must not be a blob that the job has another use for.
        elif not 0 < offer.size <= BLOB_BYTES_MAX or self._is_in_use(peer, offer.blob):
            post(refusal)
        else:
            entry.copying = offer.blob, trio.CancelScope()
            saved = Saved(key, offer.count, offer.blob, offer.size, peer, self._lineage(key))
            self._nursery.start_soon(self._save, entry, saved, offer, post)

    def _is_in_use(self, peer: PeerId, blob: bytes) -> bool:
        """Return True if the job already keeps the blob that `peer` offers as a new checkpoint."""
        if self._copies is not None and blob in self._copies:
            return True
        # A checkpoint from this machine is already in the store, so its pin proves nothing.
        return peer != self._scheduler.me and blob in self._data.store.pinned_by(self._data.owner)

    async def _save(self, entry: _Entry, saved: Saved, offer: TaskCheckpoint, post: Post) -> None:
        """Copy and log a checkpoint, delete its predecessor, and answer the offer.

        If the copy fails or is cancelled, the new checkpoint is deleted instead.
        """
        assert entry.copying is not None, f"{saved.key} has no checkpoint to copy"
        warning = ""
        _, scope = entry.copying
        with scope:
            warning = await self._copy(saved, offer.refs)
        # Assume failure, in which case the new checkpoint is the one to delete.
        obsolete: Saved | None = saved
        answer = TaskSaved(offer.job, offer.id, warning=warning)
        if not scope.cancel_called and not warning:
            if entry.has_new_run:
                # `sweep` logs which attempts have begun. That must precede this attempt's
                # checkpoint, or a new leader could give the next attempt the same number.
                self._scheduler.reruns.sweep()
            obsolete = entry.saved
            entry.saved = saved
            entry.has_new_run = False
            entry.note = entry.note or self._unused_note_name()
            self._scheduler.recorder.note(entry.note, codec.encode(saved))
            answer = TaskSaved(offer.job, offer.id, blob=saved.blob)
        with contextlib.suppress(NotLeadingError):
            # The old checkpoint may be deleted only once the log has committed the new one.
            await self._scheduler.recorder.flushed()
            if obsolete is not None:
                self._delete(obsolete)
            entry.copying = None
            post(answer)

    async def _copy(self, saved: Saved, refs: Sequence[bytes]) -> str:
        """Wait until a second machine has a checkpoint and the stored objects that it refers to.
        Return why that failed, or "".
        """
        if self._copies is None:
            return ""
        self._request_copies(saved, copies=2)
        for ref in refs:
            if ref in self._copies:
                # The blob is tracked already, so this only raises its number of copies, and the
                # size of 0 is ignored.
                self._copies.add(ref, 0, copies=2, holders=())
        blobs = [saved.blob, *refs]
        sender = PeerId(saved.peer)
        with trio.move_on_after(SPARE_COPY_S):
            await self._copies.copied(blobs, sender)
            return ""
        # The second machine is slow and may be frozen, so ask a third. Either one's copy will do.
        self._request_copies(saved, copies=3)
        with trio.move_on_after(COPY_S + saved.size / COPY_BYTES_PER_S):
            await self._copies.copied(blobs, sender)
            return ""
        return "no other machine could keep a copy; run `grid doctor` on the job's machines"

    def _request_copies(self, saved: Saved, copies: int) -> None:
        """Ask for the checkpoint's blob to be kept on `copies` machines."""
        if self._copies is not None:
            holders = [PeerId(saved.peer)]
            # A `vital` blob can't be computed again, and is copied before others.
            self._copies.add(saved.blob, saved.size, copies=copies, vital=True, holders=holders)

    def _unused_note_name(self) -> str:
        used = {entry.note for entry in self._entries.values()}
        return next(name for slot in itertools.count() if (name := f"{NOTE}{slot}") not in used)

    # ---- deleting ----

    def _is_obsolete(self, key: Key) -> bool:
        """Return True if no attempt can need the key's checkpoint.

        The checkpoint of a cancelled nested call stays until its root task is over, because the
        same call may be made again and inherit it.
        """
        saved = self._entries[key].saved
        is_over = self._scheduler.is_over
        if saved is not None and saved.lineage is not None and self._is_orphan(key):
            return is_over(*saved.lineage.root)
        return is_over(key.stage, key.task)

    async def _run(self) -> None:
        """Drop the checkpoints of the tasks that are over, until cancelled."""
        await self._has_had_entry.wait()
        while True:
            await trio.sleep(limits.HEARTBEAT_S)
            self._sweep()

    def _sweep(self) -> None:
        checkpoints = []
        for key in [key for key in self._entries if self._is_obsolete(key)]:
            entry = self._entries.pop(key)
            entry.stop_copying()
            if entry.saved is not None:
                self._scheduler.recorder.note(entry.note, b"")
                checkpoints.append(entry.saved)
        if checkpoints:
            self._nursery.start_soon(self._delete_later, checkpoints)

    async def _delete_later(self, checkpoints: list[Saved]) -> None:
        """Delete checkpoints once their tasks' results are safely in the log."""
        with contextlib.suppress(NotLeadingError):
            await self._scheduler.recorder.flushed()
            for saved in checkpoints:
                self._delete(saved)

    def _delete(self, saved: Saved) -> None:
        """Stop copying a checkpoint's blob, and delete it on its holders and on this machine."""
        holders = self._copies.remove(saved.blob) if self._copies is not None else []
        self._scheduler.hooks.discard({saved.blob: [*holders, PeerId(saved.peer)]})
        self._data.delete([saved.blob])
