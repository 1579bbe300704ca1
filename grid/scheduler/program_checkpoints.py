"""Keeps the checkpoints of a resumable job's programs, on the job's leader.

Each program is a task, and its checkpoint is a `grid.ipc.progress.Progress` in a blob. The messages
and the copies are those of other tasks' checkpoints (`task_checkpoints.py`). These things differ:

- Each `TaskResume` begins a new *attempt*, whose number is in the log before the answer is sent.
  Only the latest attempt may save. A machine that was cut off thus can't overwrite the snapshots of
  its successor, and learns from the refusal that it has been replaced.
- A checkpoint names further blobs, and shares most of them with its predecessor. Only the others
  are copied or deleted.
- A checkpoint is logged once the record and the output have a copy. The snapshots follow in the
  background, and give way to other traffic. The record keeps an older snapshot until then.
- The checkpoint of a program that has not succeeded outlives its task, for `grid retry` and
  `--reuse`.

For example, A saves a snapshot of 1 GB, and is paused before any of it has been copied. The log
names that snapshot already, so the next attempt downloads it from A. Had A lost its power instead,
that attempt would have taken the older one.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.ipc import progress, wire
from grid.ipc.answers.jobs import Description, Remark
from grid.ipc.phrases import LINE_CHARS_MAX, format_duration
from grid.ipc.progress import NOTE, ProgramSnapshot, Progress, notes_in
from grid.protocol import codec, remarks
from grid.protocol.errors import NotLeadingError, PeerError
from grid.protocol.job import BlobRef
from grid.protocol.messages import TaskCheckpoint, TaskResume, TaskSaved
from grid.protocol.program_note import Saved
from grid.scheduler.extension import Extension
from grid.scheduler.task_checkpoints import TASKS_MAX, Post
from grid.storage.blobs.blob import BLOB_ERRORS, BLOB_ID_BYTES

if TYPE_CHECKING:
    from grid.replication.state.events import Notes
    from grid.scheduler.scheduler import Scheduler
    from grid.storage.copies import CopyManager
    from grid.worker.workspace import Workspace

RECORD_BYTES_MAX: Final = 16 << 20
"""A record of this size names more blobs than a job can have copied. Those are smaller still."""
COPY_S: Final = 10.0
"""A record that has no copy after this long is logged anyway. Its own machine still has it."""
SWEEP_S: Final = 2.0
UNSAVED_KEY: Final = "state outside the folder"
ALONE: Final = "no other machine is connected"


@dataclass
class _Program:
    note: str
    saved: Saved
    record: Progress | None = None
    """The content of `saved.record`, or None until a new leader has fetched it."""
    is_busy: bool = False
    """True while a request is being served. Others are ignored meanwhile, and will come again."""
    request: tuple[bytes, int] = (b"", 0)
    """The sender and the id of the request that has begun the latest attempt."""
    safe: ProgramSnapshot | None = None
    """The newest snapshot that has been seen with its copy."""

    def blobs(self) -> dict[bytes, int]:
        if self.saved.record is None:
            return {}
        named = self.record.blobs() if self.record is not None else {}
        return named | {self.saved.record.id: self.saved.record.size}


class ProgramCheckpoints(Extension):
    """The checkpoints of one resumable job."""

    def __init__(
        self,
        scheduler: Scheduler,
        place: Workspace,
        nursery: trio.Nursery,
        copies: CopyManager,
        notes: Notes,
        end_shell: Callable[[str], None],
    ) -> None:
        """Serve this machine's workers, and take over the checkpoints in the log's `notes`."""
        self.tasks = [self._run]
        self.messages = {TaskResume: self._on_request, TaskCheckpoint: self._on_request}
        self.requests = {wire.ResumeTask: self._show_script}
        self._scheduler = scheduler
        self._place = place
        self._nursery = nursery
        self._copies = copies
        self._end_shell = end_shell
        self._programs: dict[int, _Program] = {}
        self._changed = trio.lowlevel.ParkingLot()
        self._shown: Progress | None = None
        """The record that the job's script has seen last."""
        courier = scheduler.runner.checkpoints
        courier.connect(
            place.data, lambda request: self._on_request(scheduler.me, request, courier.answer)
        )
        for name, note in notes_in(notes).items():
            with contextlib.suppress(codec.CodecError):
                saved = codec.decode(note, Saved)
                self._programs[saved.position] = _Program(name, saved)

    def inherit(self, notes: Mapping[str, bytes], holders: Iterable[bytes]) -> None:
        """Take over the checkpoints of the job that this one reuses, which `holders` keep."""
        for name, note in notes.items():
            saved = codec.decode(note, Saved)
            if self._scheduler.runner.is_shell:
                saved = replace(saved, writer=b"")
            program = _Program(name, replace(saved, holders=(*saved.holders, *holders)))
            if self._programs.setdefault(saved.position, program) is program:
                self._log(program)

    def _log(self, program: _Program) -> None:
        self._scheduler.recorder.note(program.note, codec.encode(program.saved), is_urgent=True)

    # ---- requests ----

    def _on_request(self, peer: PeerId, request: TaskResume | TaskCheckpoint, post: Post) -> None:
        stage, position = request.stage, request.index
        if not self._scheduler.granted.allows(peer, stage, position, position + 1):
            return
        if position not in self._programs and len(self._programs) < TASKS_MAX:
            used = {program.note for program in self._programs.values()}
            names = (f"{NOTE}{slot}" for slot in itertools.count())
            name = next(itertools.filterfalse(used.__contains__, names))
            self._programs[position] = _Program(name, Saved(stage, position))
        if (program := self._programs.get(position)) is None:
            post(TaskSaved(request.job, request.id, warning="the job keeps no further snapshots"))
        elif not program.is_busy:
            program.is_busy = True
            self._nursery.start_soon(self._serve, program, peer, request, post)

    async def _serve(
        self, program: _Program, peer: PeerId, request: TaskResume | TaskCheckpoint, post: Post
    ) -> None:
        with contextlib.suppress(NotLeadingError):
            await self._load(program)
            if isinstance(request, TaskResume):
                answer = await self._begin_attempt(program, peer, request)
            elif (peer, request.count) == (program.saved.writer, program.saved.attempt):
                answer = await self._save(program, peer, request)
            else:
                # Any other number than its own tells an attempt that it has been replaced.
                answer = TaskSaved(request.job, request.id, count=request.count + 1)
            post(answer)
        program.is_busy = False

    async def _begin_attempt(
        self, program: _Program, peer: PeerId, request: TaskResume
    ) -> TaskSaved:
        if program.request != (peer, request.id):
            # `CommandRuns` tells the cause, but can't be sure of every end, so this is the guard.
            if self._scheduler.runner.is_shell and program.saved.writer:
                self._end_shell("it was interrupted")
                raise NotLeadingError("the job has ended")
            program.request = peer, request.id
            attempt = program.saved.attempt + 1
            program.saved = replace(
                program.saved, stage=request.stage, attempt=attempt, writer=peer
            )
            self._log(program)
        await self._scheduler.recorder.flushed()
        record = program.saved.record or BlobRef(b"", 0)
        attempt = program.saved.attempt
        return TaskSaved(request.job, request.id, b"", attempt, record.id, record.size)

    async def _save(self, program: _Program, peer: PeerId, offer: TaskCheckpoint) -> TaskSaved:
        """Keep the offered record. The answer's `size` is what its newest snapshot lacks of a
        copy.
        """
        answer = TaskSaved(offer.job, offer.id, count=offer.count)
        ref = BlobRef(offer.blob, offer.size)
        if ref != program.saved.record or program.record is None:
            if (record := await self._fetch(program, ref, [peer])) is None:
                return replace(answer, warning="the job's leader can't use the record")
            with trio.move_on_after(COPY_S):
                await self._copies.copied([ref.id, *record.output_blobs()], peer)
            old_blobs = program.blobs()
            program.saved = replace(program.saved, record=ref, holders=(peer,))
            program.record = record
            if record.has_fallen_back:
                self._scheduler.hooks.fell_back((offer.stage, offer.index))
            self._log(program)
            await self._scheduler.recorder.flushed()
            self._delete(old_blobs.keys() - program.blobs().keys(), program)
            self._changed.unpark_all()
            if record.unsaved_path:
                self._scheduler.recorder.tell(UNSAVED_KEY, _unsaved_warning(record.unsaved_path))
        uncopied_bytes = self._uncopied_bytes(program.record.newest, peer)
        warning = ALONE if self._copies.is_alone(ref.id) else ""
        return replace(answer, blob=ref.id, size=uncopied_bytes, warning=warning)

    async def _show_script(
        self, post: Callable[[wire.ToChild], None], request: wire.ResumeTask, body: bytes
    ) -> None:
        """Give the job's script a file with the first command's record, once that is a new one."""
        while (program := self._programs.get(0)) is None or program.record is self._shown:
            await self._changed.park()
        self._shown = program.record
        file = self._place.spool.write("record", progress.encode(program.record))
        post(wire.Reply(request.id, path=file.path))

    # ---- blobs ----

    async def _load(self, program: _Program) -> None:
        """Try to fetch a record that an earlier leader has logged."""
        saved = program.saved
        if program.record is None and saved.record is not None:
            program.record = await self._fetch(program, saved.record, [*map(PeerId, saved.holders)])
            self._changed.unpark_all()

    async def _fetch(
        self, program: _Program, ref: BlobRef, holders: list[PeerId]
    ) -> Progress | None:
        """Return a record, and have its blobs copied. Return None if it can't be had or is
        invalid.
        """
        copies = self._copies
        if not 0 < ref.size <= RECORD_BYTES_MAX:
            return None
        sources = [*holders, *copies.replicas]
        try:
            record = progress.decode(await self._place.data.read(ref, sources))
        except (PeerError, OSError, *BLOB_ERRORS):
            return None
        own_blobs = program.blobs()
        for blob, size in (record.blobs() | {ref.id: ref.size}).items():
            # The blobs are deleted later, so the job must have no other use for them.
            is_foreign = blob in copies and blob not in own_blobs
            if is_foreign or len(blob) != BLOB_ID_BYTES or not 0 < size <= RECORD_BYTES_MAX:
                return None
        # The record goes to all replicas, so that whichever of them leads next can read it.
        copies.add(ref.id, ref.size, vital=True, holders=[*holders, self._scheduler.me])
        output = record.output_blobs()
        for blob, size in record.blobs().items():
            if blob not in copies:
                copies.add(blob, size, copies=2, vital=blob in output, holders=holders)
        return record

    def _uncopied_bytes(self, snapshot: ProgramSnapshot | None, writer: bytes) -> int:
        blobs = snapshot.blobs if snapshot is not None else {}
        is_copied = self._copies.is_copied
        return sum(size for blob, size in blobs.items() if not is_copied(blob, PeerId(writer)))

    def _delete(self, blobs: Iterable[bytes], program: _Program) -> None:
        writer = PeerId(program.saved.writer)
        holders = {blob: [*self._copies.remove(blob), writer] for blob in sorted(blobs)}
        self._scheduler.hooks.discard(holders)
        self._place.data.delete(holders)

    async def _run(self) -> None:
        """Fetch the records of earlier leaders, and drop those of the programs that have
        succeeded.
        """
        with contextlib.suppress(NotLeadingError):
            while True:
                for position, program in list(self._programs.items()):
                    if program.is_busy:
                        continue
                    program.is_busy = True
                    await self._load(program)
                    if program.record and program.record.has_succeeded and self._is_over(program):
                        # The log has the result before this note, and so before the deletion.
                        self._scheduler.recorder.note(program.note, b"")
                        del self._programs[position]
                        await self._scheduler.recorder.flushed()
                        self._delete(program.blobs(), program)
                    program.is_busy = False
                await trio.sleep(SWEEP_S)

    def _is_over(self, program: _Program) -> bool:
        return self._scheduler.is_over(program.saved.stage, program.saved.position)

    # ---- status ----

    def describe(self, known: Description) -> None:
        """Say how much an interruption would cost the program that has the most to lose."""
        running = [each for each in self._programs.values() if not self._is_over(each)]
        if self._place.setup.in_place or not running:
            return
        states = {program.saved.position: self._state(program) for program in running}
        position = min(states, key=states.__getitem__)
        is_well, _, text = states[position]
        if (commands := self._scheduler.commands) and commands.total > 1:
            text = f"command {position + 1:,} of {commands.total:,}: {text}"
        code = remarks.SNAPSHOT if is_well else remarks.NO_SNAPSHOT
        known.remarks = [*(known.remarks or ()), Remark(code, text)]

    def _state(self, program: _Program) -> tuple[bool, float, str]:
        """Return whether a program's snapshots work, the time of its safe one, and a sentence."""
        record = program.record or Progress()
        newest = record.newest
        if newest != program.safe:
            is_safe = not self._uncopied_bytes(newest, program.saved.writer)
            program.safe = newest if is_safe else record.safe
        warning = record.warning[:LINE_CHARS_MAX]
        if (safe := program.safe) is not None and safe.files:
            text = f"the newest safe snapshot is {_age(safe)} old"
        elif newest is not None and newest.files:
            text = f"the newest snapshot is {_age(newest)} old, and is not safe"
            warning = warning or f"only {newest.machine} has it"
        else:
            text = "there is no snapshot yet, so an interruption would lose the work so far"
            warning = warning or "only files that it saves in its working folder count"
        if warning:
            return False, 0.0, f"{text}: {warning}"
        return True, safe.taken_s if safe else 0.0, text


def _unsaved_warning(path: str) -> str:
    return (
        f"warning: the program keeps writing {path[:LINE_CHARS_MAX]!r}, which is outside its "
        "working folder, and so in no snapshot. If that is its checkpoint, an interruption starts "
        "the program over: have it save to a relative path"
    )


def _age(snapshot: ProgramSnapshot) -> str:
    return format_duration(max(0, round(time.time() - snapshot.taken_s)))
