"""Records what a download is about to do, and settles the plan of one that was interrupted.

A download that is killed has changed files without recording that. The next one would take those
changes for the user's, and add a job's rows a second time. Each batch is therefore saved as a
*plan* before its first file is touched, together with the results of the batch before. A folder has
at most one plan, which belongs to the command that has locked the folder.

The next transfer judges each step of a plan that was left behind:

    the user's file                               the step
    is followed by a file that has arrived        is done, since steps are taken in order
    has its stamp or its content from before      has not begun
    has the planned content                       is done
    has some of the planned rows                  is finished now (see `cli.torn_appends`)
    has been edited, and may have the job's rows  is in doubt, so its shared version is `UNKNOWN`
    has been edited otherwise                     has not begun, so both versions will be kept

A file is replaced in one step, but rows are added in place. They wait in the hidden file `ROWS`,
so that any later transfer can add the rest, also that of another job.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, TypeAlias

import msgspec

from cli import torn_appends
from cli.aside import Aside, Reason
from cli.destination import PARTIAL_PREFIX, Destination, is_as_old, lies_within
from cli.history import ABSENT, History, Kind, Record, Transfer
from cli.staging import is_ours
from cli.torn_appends import Rows
from grid import msgpack
from grid.packing.versions import Version, is_at
from grid.platform.files import sync
from grid.storage.disk import folder_lock

ROWS: Final = f"{PARTIAL_PREFIX}rows"

Stamp: TypeAlias = tuple[int, int, int, int] | None
"""A file's time of modification, time of change, size and inode, or None if there is no file."""


class Step(msgspec.Struct, array_like=True):
    """The change of one file. This is stored."""

    path: str
    stamp: Stamp
    version: Version
    """The job's version, or `ABSENT` for a removal."""
    result: Version
    """The content that the file will have."""
    time_ns: int = 0
    """The time that the file will get, or 0 for the present."""
    before: Version | None = None
    """The content from before, if a wrong judgement of this step could repeat or lose rows."""
    rows_offset: int | None = None
    """The position in `ROWS` of the rows to add, or None if the file is replaced whole."""


class Plan(msgspec.Struct):
    """A download of the job `job`. This is stored."""

    job: str
    kind: Kind
    receipt: int
    new_folders: set[str] = set()
    """The folders that count as created by the download, which may put any file into them."""
    temporary: str = ""
    steps: list[Step] = []
    at_s: float = 0.0

    def transfer(self, step: Step, at_s: float) -> Transfer:
        """Return the row that records a step as done."""
        number = step.time_ns if self.kind == Kind.EARLY_COPY else self.receipt
        path = os.fsencode(step.path)
        return Transfer(path, self.job, self.kind, *step.version, *step.result, number, at_s)


_encoder: Final = msgpack.Encoder()
_decoder: Final = msgpack.Decoder[Plan](Plan)


def stamp_of(path: str) -> Stamp:
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino


class Planner:
    """Keeps the plan of a download into `folder`. All methods raise OSError."""

    def __init__(self, history: History, folder: str, kind: Kind) -> None:
        self._record = history.record
        self._folder = folder
        self._rows_path = os.path.join(folder, ROWS)
        self._has_unsynced_rows = False
        self._pending = deque[Step]()
        self._plan = Plan(history.job, kind, history.receipt)
        earlier = _plans(self._record).get(folder)
        if earlier and earlier.job == history.job:
            self._plan.new_folders = earlier.new_folders
        self.new_folders = self._plan.new_folders
        """The folders that this download creates, or that an interrupted attempt has created."""

    @contextlib.contextmanager
    def running(self, destination: Destination, top: str) -> Iterator[None]:
        """Lock the folder, settle the plans for files below `top`, and record the block's steps."""
        self._plan.temporary = destination.temporary
        with folder_lock(self._folder):
            settle(self._record, top, self._folder)
            try:
                yield
            except BaseException:
                # The contents are easiest to judge now, before the user can edit any file.
                with contextlib.suppress(OSError):
                    settle(self._record, self._folder, self._folder)
                    _close(self._record, self._folder, self._plan)
                raise
            _close(self._record, self._folder, self._plan)

    def reserve(self) -> None:
        """Save `new_folders` before the download's own folder is made, unless it has a plan."""
        if self._folder not in self._record.plans():
            self.announce([])

    def keep_rows(self, chunks: Iterable[bytes]) -> int:
        """Write the new rows of a step to `ROWS`, and return their position there."""
        self._has_unsynced_rows = True
        with open(self._rows_path, "ab", opener=_open_privately) as file:
            offset = file.tell()
            file.writelines(chunks)
        return offset

    def rows(self, offset: int, size: int) -> Rows:
        return Rows(self._rows_path, offset, size)

    def announce(self, steps: Sequence[Step]) -> None:
        """Save the steps that are done, and those that come next."""
        if self._has_unsynced_rows and steps:
            with open(self._rows_path, "rb") as file:
                sync(file.fileno())
            self._has_unsynced_rows = False
        self._pending = deque(steps)
        self._plan.steps, self._plan.at_s = [*steps], time.time()
        self._record.set_plan(self._folder, _encoder.encode(self._plan))
        self._record.save()

    def revise(self, old: Step | None, new: Step | None) -> None:
        """Replace the next step, or take it out or put one before it."""
        if new != old:
            rest = [*self._pending][1 if old else 0 :]
            self.announce([new, *rest] if new else rest)

    def done(self) -> None:
        """Note that the next step has been taken."""
        self._record.add(self._plan.transfer(self._pending[0], time.time()))
        self._pending.popleft()


def settle(record: Record, top: str, locked_folder: str = "") -> bool:
    """Settle the interrupted downloads that concern the folder `top`. Raises OSError.

    Return whether any file was concerned. Other folders are left alone, as their disks may be away.
    So is a running download, which has its folder's lock. The caller has that of `locked_folder`.
    """
    has_settled = False
    for folder, plan in _plans(record).items():
        if folder == locked_folder:
            _settle_plan(record, folder)
        elif lies_within(top, folder) or any(lies_within(step.path, top) for step in plan.steps):
            with folder_lock(folder, wait=False) as is_free:
                if is_free:
                    _settle_plan(record, folder)
        else:
            continue
        has_settled |= bool(plan.steps)
    return has_settled


def _plans(record: Record) -> dict[str, Plan]:
    return {folder: _decoder.decode(data) for folder, data in record.plans().items()}


def _settle_plan(record: Record, folder: str) -> None:
    # The plan is read again, because its download may have gone on until we got the lock.
    if not (plan := _plans(record).get(folder)):
        return
    aside = Aside(plan.job, folder)
    folders = dict.fromkeys(os.path.dirname(step.path) for step in plan.steps)
    _delete(os.path.join(each, plan.temporary) for each in folders)
    # Unlike `glob.glob`, this follows none of the job's links, which may form cycles.
    for each in Path(folder).glob(f"{os.path.basename(aside.first_folder)}*"):
        _delete(map(str, each.rglob(f"{PARTIAL_PREFIX}*") if is_ours(each) else ()))
    # A second interruption then leaves its temporary file under the same name.
    destination = Destination(folder, lambda _: folder)
    destination.temporary = plan.temporary
    done_count = _count_proven(plan.steps)
    transfers = [plan.transfer(step, plan.at_s) for step in plan.steps[:done_count]]
    for step in plan.steps[done_count:]:
        is_done = _is_done(step, os.path.join(folder, ROWS), destination, aside)
        if is_done is not False:
            transfer = plan.transfer(step, plan.at_s)
            transfers.append(transfer if is_done else transfer.in_doubt())
    aside.report()
    for transfer in transfers:
        record.add(transfer)
    _close(record, folder, plan)


def _count_proven(steps: Sequence[Step]) -> int:
    """Return the number of steps up to the last whose file has got the job's content and time."""
    for count, step in reversed([*enumerate(steps, 1)]):
        stamp = stamp_of(step.path)
        if not (stamp and step.time_ns) or (step.stamp and step.stamp[0] == stamp[0]):
            continue
        if is_as_old(os.lstat(step.path), step.time_ns) and is_at(step.result, step.path):
            return count
    return 0


def _is_done(step: Step, rows_path: str, destination: Destination, aside: Aside) -> bool | None:
    """Finish a step that is half done. Return whether it is done, or None if that is in doubt."""
    path = step.path
    stamp = stamp_of(path)
    if stamp == step.stamp:
        return False
    if not os.path.isfile(path):
        return step.version == ABSENT
    if step.before is None:
        return is_at(step.result, path)
    if is_at(step.before, path):
        return False
    if torn_appends.file_begins_with(path, step.result):
        return True
    if step.rows_offset is None:
        return None
    rows = Rows(rows_path, step.rows_offset, step.result.size - step.before.size)
    if not (arrived_bytes := torn_appends.arrived_bytes(path, step.before, rows)):
        return None if arrived_bytes is None else False
    tear = step.before.size + arrived_bytes
    if os.path.getsize(path) == tear:
        destination.extend(path, 0o666, 0, rows.chunks(arrived_bytes, tear))
    else:
        aside.keep_previous(path, "", Reason.TORN)
        destination.place(path, 0o666, 0, torn_appends.mended(path, tear, rows, arrived_bytes))
    return True


def _close(record: Record, folder: str, plan: Plan) -> None:
    """Save the steps that are done, and keep of the plan only its new folders."""
    plan.steps = []
    if folder in record.plans():
        record.set_plan(folder, _encoder.encode(plan) if plan.new_folders else b"")
        record.save()
    # Only a saved plan can need the rows, so they go even if the record can't be written.
    _delete([os.path.join(folder, ROWS)])
    record.save()


def _open_privately(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def _delete(paths: Iterable[str]) -> None:
    for path in paths:
        with contextlib.suppress(OSError):
            os.unlink(path)
