"""Restores what a resumable program's earlier attempts have left, and says so in its log.

The line speaks only of files. Whether the program goes on from them is its own business.

Asking for the program's `Progress` makes this attempt the only one that may save it. If the peer
orders a stop meanwhile, the worker exits, and the record stays as it was.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from grid.api.commands.process import INHERITED_LOG
from grid.api.commands.resumable import trial
from grid.api.commands.resumable.saver import SAVE_S, Saver
from grid.api.errors import GridError
from grid.api.folders import changes
from grid.api.session.current import current
from grid.ipc import progress, wire
from grid.ipc.phrases import first_few, format_duration, format_moment, format_size, plural
from grid.ipc.progress import SALT_BYTES, ProgramSnapshot, Progress

NAMES_MAX: Final = 5
SEARCH_S_MIN: Final = 10.0
SEARCH_S_MAX: Final = 3600.0
"""If no snapshot can be reached, the attempt waits for as long as it would take to repeat the work,
within these bounds. After a power cut, the machines return one by one.
"""


def begin(root: str, command: list[str]) -> tuple[Saver, int, bytes]:
    """Restore the folder `root`, unless that is "", and the output. Raises GridError or OSError.

    Return the attempt's saver, its number, and the line by which it appears in stderr.
    """
    setup = current().setup
    reply = _ask_for_record()
    record, loss = Progress(), reply.warning
    if reply.path:
        record = progress.decode(changes.read(reply.path))
        current().requests.unlink(reply.path)
        if record.command != command:
            record, loss = Progress(), "the reused job had another command in its place"
        elif record.has_succeeded and record.job != setup.job:
            record, loss = Progress(), "the program has run to its end in the reused job"
    is_from_earlier_job = record.job != setup.job
    if is_from_earlier_job:
        trial.take_over(record)
        record.unsaved_path = ""
    record.job, record.command = setup.job, command
    # A shell's log says how it has ended, which would mislead at the end of its retry.
    if setup.is_shell or not (record.salt and _can_fetch(record.output_blobs())):
        # A new salt also tells the job's script that the output begins anew.
        record.salt, record.out, record.err = os.urandom(SALT_BYTES), [], []
    saver = Saver(record, root)
    snapshot = _reachable_snapshot(saver)
    subject = "shell" if setup.is_shell else "program"
    sentences = [f"grid: the {subject} starts again on {setup.name}"]
    if root:
        sentences += _origin(record, snapshot, loss, root)
    else:
        sentences.append("Its folder has the files that it has left")
    if edited := saver.resume_from(snapshot):
        sentences.append(f"It starts with your edited {_names(edited, root)}")
    if record.unsaved_because:
        sentences.append(record.unsaved_because)
        record.unsaved_because = ""
    if is_from_earlier_job and (record.out or record.err):
        sentences.append(INHERITED_LOG)
    line = ". ".join(sentences) + "\n"
    # A progress bar leaves its line open.
    if record.err and not saver.pieces.read(record.err[-1]).endswith(b"\n"):
        line = f"\n{line}"
    number = int(reply.text)
    return saver, number, os.fsencode(line) if number else b""


@contextmanager
def exiting_at_stop() -> Iterator[None]:
    """Have an order to stop end the worker at once, even while it waits for a download."""
    session = current()
    session.exits_at_stop = True
    if session.stop_order is not None:
        os._exit(0)
    try:
        yield
    finally:
        session.exits_at_stop = False


def _ask_for_record() -> wire.Reply:
    stage, index, _ = current().task
    while True:
        # The request fails from time to time while the job has no leader.
        with suppress(GridError):
            return current().requests.ask(partial(wire.ResumeTask, stage=stage, index=index))


def _can_fetch(blobs: Mapping[bytes, int]) -> bool:
    with suppress(GridError):
        for blob, size in blobs.items():
            current().requests.fetch(blob.hex(), size)
        return True
    return False


def _reachable_snapshot(saver: Saver) -> ProgramSnapshot | None:
    """Download the best snapshot that can be had, and return it."""
    snapshots = trial.choices(saver.record)
    # Without a newest one, an earlier attempt has already waited in vain for any that are kept.
    if saver.record.newest is None:
        return next((each for each in snapshots if _can_fetch(each.blobs)), None)
    search_s = min(max(snapshots[0].worked_s, SEARCH_S_MIN), SEARCH_S_MAX)
    deadline_s = time.monotonic() + search_s
    while time.monotonic() < deadline_s:
        for snapshot in snapshots:
            if _can_fetch(snapshot.blobs):
                return snapshot
        saver.record.warning = (
            f"the program waits up to {format_duration(search_s)} for a machine that has its "
            f"snapshot: switch on {snapshots[0].machine}"
        )
        saver.save()
        time.sleep(SAVE_S)
    return None


def _origin(record: Progress, snapshot: ProgramSnapshot | None, loss: str, root: str) -> list[str]:
    """Return the sentences that say with which files the attempt starts.

    `loss` is the reason why it has no record, if any.
    """
    reason = _reason(record, snapshot, root) or loss
    if snapshot is None:
        reason = reason or "no snapshot has a file that it saved"
        return [f"It starts from the submitted files, because {reason}"]
    restored = f"Its files were restored from {_named(snapshot)}"
    sentences = [f"{restored}, because {reason}" if reason else restored]
    if snapshot.open_files:
        names = _names(snapshot.open_files, root)
        sentences.append(f"Still open for writing then, and so perhaps incomplete: {names}")
    if snapshot.was_disturbed:
        sentences.append(
            "The signal to stop interrupted the program while it was opening a file. Python "
            "repeats such a call, but if another language ignores the error, a write may be missing"
        )
    before = record.spare
    if before is None or snapshot.files >= before.files:
        return sentences
    if 2 * snapshot.files <= before.files or 2 * snapshot.size < before.size:
        sentences.append(
            f"Warning: that snapshot lacks most files of the one before. It has "
            f"{_extent(snapshot)} instead of {_extent(before)}. If the program deletes its "
            "checkpoints when it is stopped, make it keep them"
        )
    return sentences


def _reason(record: Progress, snapshot: ProgramSnapshot | None, root: str) -> str:
    """Return why the attempt starts from this snapshot, or "" if that needs no explanation."""
    wanted = next(iter(trial.choices(record)), None)
    if wanted is not None and snapshot != wanted:
        return f"no machine that has {_named(wanted)} can be reached"
    newest = record.newest
    if newest is not None and snapshot is not None and snapshot.worked_s == newest.intact_key:
        rewritten = [name for name in newest.open_files if name not in snapshot.open_files]
        names = _names(rewritten, root)
        return f"the program was in the middle of overwriting {names} in a later one"
    if not record.has_fallen_back:
        return ""
    if record.search is not None and record.search.return_key is None:
        return "it failed soon after its last start, which may have had a passing cause"
    return "it failed soon after starting from a later snapshot, which may be torn"


def _names(names: list[str], root: str) -> str:
    """List files of the folder `root` as the program names them."""
    return first_few([os.path.relpath(f"{root}/{name}") for name in names], NAMES_MAX)


def _named(snapshot: ProgramSnapshot) -> str:
    return f"the snapshot that {snapshot.machine} took at {format_moment(snapshot.taken_s)}"


def _extent(snapshot: ProgramSnapshot) -> str:
    return f"{plural(snapshot.files, 'file')} with {format_size(snapshot.size)}"
