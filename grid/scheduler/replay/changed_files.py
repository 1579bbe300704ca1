"""Decides which recorded results are still valid if a restarted script has written other files.

A task may read any file that the script has written, so a function's identity (its hash) covers all
those files. If a restarted script writes a log with a new timestamp, no recorded stage matches. The
new leader then matches stages by their *loose* identity, which leaves the files out, and checks
each result here. A result ends with a *file fingerprint*: a hash of the files that its worker had
used (see `grid.ipc.file_use`). The result is valid if the new files give the same fingerprint.

A stage that is matched in this way keeps its number, and with that its tasks' seeds. The log then
holds results from both runs under the first run's identity, so the stage is *mixed*. Any later
leader must check the fingerprints of a mixed stage even if its own files equal those of the first
run. The log therefore names the first mixed stage, and requires a feature that keeps earlier
releases from leading the job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from grid.ipc import file_use
from grid.ipc.file_use import FileFingerprint
from grid.ipc.segment_format import HEAD
from grid.ipc.wire import OwnFile
from grid.protocol import features
from grid.storage import payload as payloads
from grid.storage.payload import Payload

if TYPE_CHECKING:
    from grid.replication.state.job_state import JobState
    from grid.scheduler.recorder import Recorder

NOTE: Final = "first mixed stage"
UNKNOWN: Final = "a file that the script has written"


def first_mixed(job_state: JobState) -> float:
    """Return the lowest number of a stage that may be mixed, or infinity."""
    if features.FILE_FINGERPRINTS not in job_state.needs:
        return float("inf")
    note = job_state.notes.get(NOTE, b"")
    return int(note[:18]) if note.isdigit() else 0


@dataclass
class _CheckedStage:
    """A stage whose earlier results count only if their file fingerprints hold."""

    loose: bytes
    files: tuple[OwnFile, ...]
    files_in_arguments: list[tuple[int, int, list[str]]] = field(default_factory=list)
    """Each (lo, hi, names) lists the files that the arguments of tasks [lo, hi) mention."""


@dataclass
class ChangedFiles:
    """Checks the file fingerprints of the results that one replay takes over."""

    first_mixed: float
    recorder: Recorder
    require: Callable[[], object] | None
    """A function that makes the job need `features.FILE_FINGERPRINTS`, or None if a replica lacks
    that.
    """
    _checked_stages: dict[int, _CheckedStage] = field(default_factory=dict, init=False)

    def opened(self, stage: int, loose: bytes, files: tuple[OwnFile, ...], is_mixed: bool) -> None:
        """Note a stage that continues a recorded one. `is_mixed` says that its files differ."""
        if is_mixed and stage < self.first_mixed:
            assert self.require is not None
            self.first_mixed = stage
            self.recorder.note(NOTE, b"%d" % stage)
            self.require()
        if stage >= self.first_mixed:
            self._checked_stages[stage] = _CheckedStage(loose, files)

    def forget(self, stage: int) -> None:
        """Forget a stage that has ended."""
        self._checked_stages.pop(stage, None)

    def search(self, stage: int, lo: int, table: Iterable[tuple[int, int]], page: Payload) -> None:
        """Note the files that a page's arguments name. `table` has each segment's tasks and size.

        A worker has done the same, but could not search for a file that is new in this run.
        """
        checked = self._checked_stages.get(stage)
        if checked is None or not checked.files:
            return
        offset = 0
        for count, size in table:
            segment_start = payloads.read_part(page, offset, min(size, file_use.SEARCHED_BYTES_MAX))
            pickles = file_use.pickles_of(segment_start)
            # Arguments that can't be searched may name any file.
            names = ["/"] if pickles is None else file_use.named_in(checked.files, pickles)
            if names:
                checked.files_in_arguments.append((lo, lo + count, names))
            lo = lo + count
            offset = offset + size

    def objection(self, stage: int, task: int, body: Payload) -> str:
        """Return the file that invalidates the segment with a task's earlier result, or ""."""
        if (checked := self._checked_stages.get(stage)) is None:
            return ""
        if (fingerprint := _fingerprint_of(body)) is None:
            return _describe_first(checked.files)
        named_files = next(
            (names for lo, hi, names in reversed(checked.files_in_arguments) if lo <= task < hi), ()
        )
        # A mark identifies a name that the task has used. The fingerprint is computed again from
        # this run's versions of those files.
        marks = {*fingerprint.marks, *map(file_use.mark, named_files)}
        if FileFingerprint.of(b"", marks, checked.files).digest == fingerprint.digest:
            return ""
        # The result is invalid. The samples, which are shortened hashes, tell which file to blame.
        used_files = file_use.used(checked.files, marks)[: file_use.SAMPLES_MAX]
        return _describe_first(
            [file for file in used_files if file[1] & 0xFFFFFFFF not in fingerprint.samples]
        )

    def excuses(self, stage: int, task: int, function: bytes, body: Payload) -> bool:
        """Return True if a helper's result counts, although an earlier leader sent its function.

        It counts if the functions have the same loose identity, and the fingerprint still holds.
        """
        checked = self._checked_stages.get(stage)
        if checked is None or (fingerprint := _fingerprint_of(body)) is None:
            return False
        is_same_function = (
            checked.loose == function or checked.loose[: file_use.LOOSE_BYTES] == fingerprint.loose
        )
        return is_same_function and not self.objection(stage, task, body)


def _fingerprint_of(body: Payload) -> FileFingerprint | None:
    """Return the fingerprint at the end of a result, or None if it has none."""
    size = payloads.size_of(body)
    tail_bytes = min(size, file_use.FINGERPRINT_BYTES_MAX)
    head = payloads.read_part(body, 0, min(size, HEAD.size))
    return FileFingerprint.read(head, payloads.read_part(body, size - tail_bytes, tail_bytes))


def _describe_first(files: Iterable[tuple[str, int] | OwnFile]) -> str:
    """Name the first of these files for the user, skipping folders that contain another."""
    names = [name.removeprefix(file_use.EXISTENCE) for name, *_ in files if name]
    leaves = (name for name in names if not any(each.startswith(f"{name}/") for each in names))
    return next((f"the file {name!r}" for name in leaves), UNKNOWN)
