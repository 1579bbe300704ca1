"""Decides which recorded results are still valid if a restarted script has written other files.

The problem. When a job's leader dies, the new leader runs the script again (a *replay*), and takes
results from the job's log. It finds them by the function's *identity*, a hash. A task may read any
file that the script has written, so that hash covers all those files. If the script writes a file
with a timestamp, no recorded stage matches, and all tasks would run again.

The approach. The new leader falls back on the *loose* identity, which leaves the files out, and
checks each result here. Results come in *segments*, which are batches for consecutive tasks. A
segment ends with a *file fingerprint*, which has two main parts (see `grid.ipc.file_use`):

- the *marks*: a CRC-32 of each file name that the worker had used;
- the *digest*: the XOR of those files' versions (checksums).

The results are valid if this run's files give the same digest for the same marks. For example:

    the first run wrote    config.json (version 7) and run.log (version 3)
    this run has written   config.json (version 7) and run.log (version 9)

    segment A marks config.json         recorded digest 7, now 7            it is reused
    segment B marks both files          recorded digest 7 ^ 3, now 7 ^ 9    its tasks run again

Mixed stages. A stage that is matched in this way keeps its number, and with that its tasks' random
seeds. The log then holds results from both runs under the first run's identity, so the stage is
*mixed*. Any later leader must check the fingerprints of a mixed stage even if its own files equal
those of the first run. The log therefore names the first mixed stage, and all stages from that one
on are checked. Releases that can't check fingerprints are kept from leading the job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from grid.ipc import file_use
from grid.ipc.file_use import FileFingerprint
from grid.ipc.segment_format import HEAD
from grid.ipc.wire import OwnFile
from grid.protocol.traits import Trait
from grid.storage import payload as payloads
from grid.storage.payload import Payload

if TYPE_CHECKING:
    from grid.replication.state.job_state import JobState
    from grid.scheduler.recorder import Recorder

NOTE: Final = "first mixed stage"
"""The key under which the job's log stores that stage's number, in decimal digits."""
UNKNOWN: Final = "a file that the script has written"
"""The words for the user if we can't tell which file has made a result invalid."""


def first_mixed(job_state: JobState) -> float:
    """Return the lowest number of a stage that may be mixed, or infinity."""
    if Trait.FILE_FINGERPRINTS not in job_state.needs:
        return float("inf")
    note = job_state.notes.get(NOTE, b"")
    # Without a readable note, any stage may be mixed. The cut keeps the number within 64 bits.
    return int(note[:18]) if note.isdigit() else 0


@dataclass
class _CheckedStage:
    """A stage whose earlier results count only if their file fingerprints hold."""

    loose: bytes
    """The loose identity of the stage's function."""
    files: tuple[OwnFile, ...]
    """The files that the script has written in this run, as (name, version, is_always_used)."""
    files_in_arguments: list[tuple[int, int, list[str]]] = field(default_factory=list)
    """Each (lo, hi, names) lists the files that the arguments of tasks [lo, hi) mention."""


@dataclass
class ChangedFiles:
    """Checks the file fingerprints of the results that one replay takes over."""

    first_mixed: float
    """The number from which on stages are checked, or infinity if no stage is mixed."""
    recorder: Recorder
    require: Callable[[], object]
    """A function that gives the job `Trait.FILE_FINGERPRINTS`."""
    _checked_stages: dict[int, _CheckedStage] = field(default_factory=dict, init=False)

    def opened(self, stage: int, loose: bytes, files: tuple[OwnFile, ...], is_mixed: bool) -> None:
        """Note that the script has opened a stage that matches a recorded one.

        `is_mixed` is True if only the loose identity has matched, because the script's `files`
        differ from those of the recorded run.
        """
        if is_mixed and stage < self.first_mixed:
            self.first_mixed = stage
            self.recorder.note(NOTE, b"%d" % stage)
            self.require()
        if stage >= self.first_mixed:
            self._checked_stages[stage] = _CheckedStage(loose, files)

    def forget(self, stage: int) -> None:
        """Forget a stage that has ended."""
        self._checked_stages.pop(stage, None)

    def search(self, stage: int, lo: int, table: Iterable[tuple[int, int]], page: Payload) -> None:
        """Note which of the script's files are named in tasks' arguments, for `objection`.

        Such a file counts as used by the task. The earlier run's worker has marked those names too,
        but it could not search for a file that is new in this run.

        `page` has the pickled arguments of the tasks from `lo` on, as a series of segments. `table`
        has each segment's number of tasks and its size in bytes.
        """
        checked = self._checked_stages.get(stage)
        if checked is None or not checked.files:
            return
        offset = 0
        for count, size in table:
            segment_start = payloads.read_part(page, offset, min(size, file_use.SEARCHED_BYTES_MAX))
            pickles = file_use.pickles_of(segment_start)
            # Arguments that can't be searched may name any file, for which "/" stands.
            names = ["/"] if pickles is None else file_use.named_in(checked.files, pickles)
            if names:
                checked.files_in_arguments.append((lo, lo + count, names))
            lo += count
            offset += size

    def objection(self, stage: int, task: int, body: Payload) -> str:
        """Return "" if a task's recorded result is still valid. `body` is the segment that has it.

        Otherwise return words that name the cause for the user, such as "the file 'run.log'".
        """
        if (checked := self._checked_stages.get(stage)) is None:
            return ""
        if (fingerprint := _fingerprint_of(body)) is None:
            # Without a fingerprint, the result may depend on any of the files.
            return _describe_first(checked.files)
        named_files = next(
            (names for lo, hi, names in reversed(checked.files_in_arguments) if lo <= task < hi), ()
        )
        # Compute the digest again, from this run's versions of the files that the task has used.
        # The loose identity doesn't enter the digest, so b"" stands in for it.
        marks = {*fingerprint.marks, *map(file_use.mark, named_files)}
        if FileFingerprint.of(b"", marks, checked.files).digest == fingerprint.digest:
            return ""
        # The result is invalid. To find the file to blame, use the fingerprint's `samples`, which
        # are the low 32 bits of the first few used files' old versions. `file` is (name, version).
        used_files = file_use.used(checked.files, marks)[: file_use.SAMPLES_MAX]
        return _describe_first(
            [file for file in used_files if file[1] & 0xFFFFFFFF not in fingerprint.samples]
        )

    def excuses(self, stage: int, task: int, function: bytes, body: Payload) -> bool:
        """Return True if a result counts, even if it has another identity than its stage.

        Another peer may finish a task that it got from the previous leader. Its result `body` then
        comes with the old run's identity, `function`. It counts if both runs' functions have the
        same loose identity, and the files that it has used are unchanged.
        """
        checked = self._checked_stages.get(stage)
        if checked is None or (fingerprint := _fingerprint_of(body)) is None:
            return False
        # If the old run had written no files, its identity equals the loose one. Otherwise compare
        # with the start of its loose identity, which the fingerprint includes.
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
    # A prefix such as `EXISTENCE` stands for a single fact about the file. All end like that one.
    names = [*filter(None, (name.rpartition(file_use.EXISTENCE)[2] for name, *_ in files))]
    leaves = (name for name in names if not any(each.startswith(f"{name}/") for each in names))
    return next((f"the file {name!r}" for name in leaves), UNKNOWN)
