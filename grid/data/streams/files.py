"""The file source of `grid.windows`, which reads new lines from a file, a folder or a pattern.

Each read is a task. It gets a `Position` that says how far the source has been read, and returns
the new lines with the next position. If the stream waits for new data (`follow=True`), a line is
returned only once its newline has been written. Warnings are printed by the task, and so appear
once, with the task's result.

Logs are rotated, so a position doesn't refer to files but to *generations*. A generation is the
text that was written between two rotations, and has one offset up to which it has been read. Say
that the stream has read 100 bytes of `app.log` when that is renamed to `app.log.1`. The next poll
finds the old generation in `app.log.1`, and reads on from byte 100. It then reads the new `app.log`
from its start, as a new generation. `generations.py` recognises a generation by its *sightings*,
which record the name, inode and fingerprint of each file that held it at the last poll.

`log_files.py` lists and reads the files. For the source `app.log`, that file is `named`, because
the source matches its name. `app.log.1` is not, but it is `wanted` as a rotated version. A stream
starts with the named files, and skips the text that was rotated out of them before it began.

Lines are grouped into partitions, and are in order within each partition. If the source is a single
file, all its generations form one partition. Otherwise each generation is a partition.

A position carries the generations as bytes in one `Mark`. Those in checkpoints of release 0.1.0
have a mark for each inode instead, from which `_state_of` rebuilds the generations.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Hashable
from typing import Final, NamedTuple

import msgspec

from grid import GridError
from grid.api.extension import attached, hidden_path_message, hides, tell
from grid.data.streams import generations, log_files
from grid.data.streams.batch import BATCH_BYTES, WAIT_S, Batch, lines_of
from grid.data.streams.generations import Generation, Holders, Sighting
from grid.data.streams.log_files import File, MovedError

POLL_S: Final = 0.1
SPOILED_POLLS_MAX: Final = 3000
"""The number of polls in a row that may fail because files moved, which takes at least five
minutes. A rotation makes only a few polls fail.
"""
ROTATION_S: Final = 60
"""The time after which a copy should have been followed by a truncation, and a compressed file
should be complete. It only decides when to warn.
"""
STATE_KEY: Final = -1
"""The key of the mark whose `fingerprint` is the encoded `_State`. No inode has this number."""
SKIPPED: Final = 1 << 62
"""The offset in a compressed file that is not to be read. Finding its real end would take long."""
_TAGS_HINT: Final = "if only some machines have it, tag them and pass tags=[...]"


class Mark(NamedTuple):
    """The record of how far one file has been read, as release 0.1.0 has stored it."""

    path: str
    offset: int
    fingerprint: bytes
    """A hash of the text that has been read, which tells whether the file still has that text."""
    stamp: tuple[int, int] | None
    """The file's size and modification time when it was last read, or None if that read stopped
    before the end of the file.
    """


class Position(NamedTuple):
    """The record of how far all files of the source have been read."""

    marks: dict[int, Mark]
    """The mark under `STATE_KEY`, or else the mark of each file by its inode."""
    machine: str
    """The host name of the machine that did the read."""
    folder: int
    """The inode of the source's folder. Another machine may continue the stream only if it sees the
    same inode, which indicates that both machines share the folder.
    """


class _State(msgspec.Struct, array_like=True):
    """The state that one poll passes to the next.

    Checkpoints contain this state, so fields can only be appended.
    """

    generations: list[Generation] = []
    partitions: int = 0
    """The number of generations so far. Their partitions are numbered -1, -2 and so on, so that
    they can't clash with the inodes by which release 0.1.0 numbers partitions.
    """
    waiting: bool = False
    """True if the source has not appeared yet."""
    told: list[str] = []
    """The kinds of message that have been printed, and are not printed again."""


def read(source: str, follow: bool, position: Position | None) -> Batch:
    """Return the next lines of `source`. If `follow` is true, wait up to `WAIT_S` for some.

    Raises OSError if the source is missing and is not followed, if a file was removed before all
    its lines were read, or if the files never stay in place. Raises ValueError for an overlong line
    or a file that can't be decompressed, and GridError if the sandbox hides the source.
    """
    deadline_s = time.monotonic() + WAIT_S
    failed_polls = 0
    while failed_polls < SPOILED_POLLS_MAX:
        # A poll counts as failed until it has returned without a MovedError.
        failed_polls += 1
        with contextlib.suppress(MovedError):
            batch = poll(source, follow, position)
            position = batch.position
            failed_polls = 0
            if batch.records or batch.behind or not follow or time.monotonic() > deadline_s:
                return batch
        time.sleep(POLL_S)
    raise OSError(
        f"files of {source} were removed, renamed or overwritten during each of {failed_polls} "
        "attempts to read it: "
        "name only the files to which lines are appended, with a pattern such as *.log"
    )


def poll(source: str, follow: bool, position: Position | None) -> Batch:
    """Return the next lines of `source` without waiting.

    Raises the same errors as `read`, and `MovedError` if a rotation interfered with the read.
    """
    # Before the first read, check that the job's sandbox doesn't hide the source, which would
    # otherwise just look missing. `attached` returns this process's connection to the grid.
    session = attached()
    if (
        position is None
        and session is not None
        and session.setup.sandbox
        and hides(source, session.setup.sandbox)
    ):
        hidden = hidden_path_message(log_files.folder_of(source), session.setup)
        raise GridError(f"{hidden}; {_TAGS_HINT}")
    return _Poll(source, follow, position).run()


class _Poll:
    """One attempt to read a batch. It has no effect if a file is rotated before it ends.

    `_before` is the position from the previous poll, or None at first. `_after` is the position
    that this poll builds. `holders` maps each generation to the files that contain its text,
    longest first. A generation is `behind` if it has lines that did not fit into the batch.
    """

    def __init__(self, source: str, follow: bool, before: Position | None) -> None:
        self._source = source
        self._follow = follow
        self._before = before
        self._is_single_file = log_files.is_single(source)
        self._state = _State(waiting=True) if before is None else _state_of(before)
        self._messages: list[str] = []
        folder = log_files.folder_of(source)
        self._after = Position(
            {}, os.uname().nodename, os.stat(folder).st_ino if os.path.isdir(folder) else 0
        )

    def run(self) -> Batch:
        """Return the next batch. Raises MovedError if a rotation interfered.

        1. List the files. The inodes from the last poll help to find those that were renamed.
        2. Decide which files hold which generation, and read on in each generation.
        3. Confirm that no file has moved meanwhile.
        4. Report lost and damaged files. Before step 3, a file that was renamed during the listing
           could have been mistaken for a lost one.
        """
        self._check_machine()
        state = self._state
        paths_by_inode = {
            sighting.inode: sighting.path
            for generation in state.generations
            for sighting in generation.sightings
        }
        files = log_files.oldest_first(
            log_files.listing(self._source, self._follow, paths_by_inode)
        )
        self._check_presence(files)
        try:
            # `holders` also has the new generations. A known one without files is lost.
            holders = generations.assign(state.generations, self._readable(files))
            if self._follow:
                # If a truncation cut a line in two, give its start to the newer generation.
                generations.carry_cut_lines(state.generations, holders)
            batch = self._read(
                {
                    generation: holding_files
                    for generation, holding_files in holders.items()
                    if holding_files
                }
            )
            log_files.confirm(files, self._source, self._follow, paths_by_inode)
        except FileNotFoundError:
            raise MovedError from None
        self._report_losses(
            [generation for generation, holding_files in holders.items() if not holding_files],
            files,
        )
        self._report_damage_and_copies(holders, files)
        self._after.marks[STATE_KEY] = Mark("", 0, msgspec.msgpack.encode(state), (0, 0))
        for message in self._messages:
            tell(message)
        return batch

    def _check_machine(self) -> None:
        """Raise OSError if the previous poll saw another machine's files."""
        before = self._before
        after = self._after
        if before is None or before.machine == after.machine or before.folder == after.folder:
            return
        if not self._state.waiting:
            raise OSError(
                f"{after.machine} and {before.machine} each have their own {self._source}: "
                "tag one of these machines and pass tags=[...]"
                if after.folder
                else self._absence_message()
            )
        # Nothing has been read, so the stream can begin again here.
        self._before = None
        self._state.generations = []

    def _check_presence(self, files: list[File]) -> None:
        """Note when the source appears, and raise FileNotFoundError if its absence is an error.

        A source that has never appeared is awaited only with `follow`. One that has appeared may
        be absent during a rotation, so it is an error only if its folder is gone too (inode 0).
        """
        state = self._state
        if any(file.named for file in files) or (self._follow and os.path.isdir(self._source)):
            state.waiting = False
        elif state.waiting and self._follow:
            self._queue_message(
                "waiting", f"waiting for {self._source} on {self._after.machine}: {_TAGS_HINT}"
            )
        elif state.waiting or not self._after.folder:
            raise FileNotFoundError(self._absence_message())

    def _absence_message(self) -> str:
        return f"{self._after.machine} has no {self._source}: {_TAGS_HINT}"

    def _readable(self, files: list[File]) -> list[File]:
        """Return the files that are plain, or compressed in a format that can be read."""
        for file in files:
            if file.named and file.path.endswith(log_files.UNREADABLE):
                self._cannot_read(
                    f"{file.path} is compressed in a format that a stream can't read: "
                    "use gzip, bzip2 or xz, or name the other files by a pattern",
                    fatal=self._before is None,
                )
        return [file for file in files if not file.path.endswith(log_files.UNREADABLE)]

    def _read(self, holders: Holders) -> Batch:
        """Read one batch, and record the generations for the next poll."""
        records: dict[Hashable, list[bytes]] = {}
        behind: list[Hashable] = []
        # The first read returns no lines and only records which files exist. Its result is
        # therefore small enough to be kept in the job's replicated log. If the script's machine
        # fails, the script is restarted on another machine and gets that recorded result. The
        # stream thus begins with the same files, even if they have been rotated since.
        room_bytes = 0 if self._before is None else BATCH_BYTES
        cutoff_ns = self._skip_before_ns(holders)
        for generation, holding_files in holders.items():
            file = holding_files[0]
            # A generation without sightings (records of its files from the last poll) is new.
            if not generation.sightings:
                self._state.partitions += 1
                generation.partition = -self._state.partitions
                if self._predates_stream(file, cutoff_ns):
                    # Start at its end, so that none of its old lines is read.
                    generation.offset = SKIPPED if file.compressed else file.size
            partition = self._source if self._is_single_file else generation.partition
            # Read only if lines were left over, or if the file may have changed.
            if generation.behind or not any(s.is_unchanged(file) for s in generation.sightings):
                data = self._next_lines(generation, file, room_bytes)
                # Later generations must wait until this one has been read to its end.
                room_bytes = 0 if generation.behind else max(0, room_bytes - len(data))
                if lines := _lines(data):
                    records.setdefault(partition, []).extend(lines)
            if generation.behind:
                behind.append(partition)
            generation.sightings = [generations.sight(generation, each) for each in holding_files]
        # `damage` says why a file can't be decompressed, perhaps because it is still being written.
        # If nothing was read from it, forget its generation, so that it is tried again as new.
        self._state.generations = [
            each
            for each, holding_files in holders.items()
            if each.offset or not holding_files[0].damage
        ]
        return Batch(records, behind, self._after)

    def _next_lines(self, generation: Generation, file: File, room: int) -> bytes:
        """Return the next whole lines of `generation`, up to `room` bytes, and move its offset."""
        if generation.offset == SKIPPED:
            return b""
        # Finding the length would decompress the whole file, so assume that lines are left.
        if file.compressed and not room:
            generation.behind = True
            return b""
        # Skip the NUL bytes that a writer leaves if it keeps its offset after a truncation. Offsets
        # and `file.length` refer to the uncompressed text, and `file.size` to the disk.
        start = file.after_hole(generation.offset)
        data = file.text(start, max(0, min(room, file.length - start)))
        generation.behind = start + len(data) < file.length
        # Leave an unfinished last line for the next poll, unless no more text will come.
        if generation.behind or self._follow:
            data = data[: data.rfind(b"\n") + 1]
        if generation.behind and not data and room == BATCH_BYTES:
            raise ValueError(
                f"{file.path} has a line of more than {BATCH_BYTES >> 20} MiB: "
                "a stream can read only text that is divided into shorter lines"
            )
        if data:
            generation.offset = start + len(data)
            # `carried` is the start of the first line, if a rotation cut that line in two.
            data = generation.carried + data
            generation.carried = b""
        return data

    def _skip_before_ns(self, holders: Holders) -> float:
        """Return the modification time up to which a newly found rotated file is skipped as old.

        - The first poll skips all such files, because their text is older than the stream.
        - A later poll skips none, because the previous poll has listed all old files.
        - That is not so if release 0.1.0 did the previous poll, which leaves no `STATE_KEY`. The
          time is then the newest one in its marks, or else that of the oldest file that it knew.
        """
        if self._before is None:
            return math.inf
        if STATE_KEY in self._before.marks:
            return -math.inf
        if stamps := [mark.stamp[1] for mark in self._before.marks.values() if mark.stamp]:
            return max(stamps)
        known_mtimes_ns = [
            files[0].mtime_ns for generation, files in holders.items() if generation.sightings
        ]
        return min(known_mtimes_ns, default=math.inf)

    def _predates_stream(self, file: File, cutoff_ns: float) -> bool:
        """Return whether a new generation was rotated out of the source before the stream began.

        In the first poll, that is true of every file that is not `named`. The question comes up
        again after a poll by release 0.1.0, which lists rotated files only if they are uncompressed
        and the source is a single file (`was_listed`). An unknown file of that kind is really new.
        Any other may just have been overlooked, so its modification time decides.
        """
        was_listed = self._before is not None and self._is_single_file and not file.compressed
        return not file.named and not was_listed and file.mtime_ns <= cutoff_ns

    def _report_losses(self, lost_generations: list[Generation], files: list[File]) -> None:
        """Report the generations that are in no file any more.

        Raise OSError if one was known to have unread lines. Otherwise warn, because lines may have
        been appended between the previous poll and the removal.
        """
        paths = {file.path for file in files}
        for generation in lost_generations:
            sighting = generation.sightings[0]
            if generation.behind:
                raise OSError(
                    f"{sighting.path} was removed before the stream had read all of it: "
                    "keep the source's files for longer"
                )
            # A file had been rotated if it was compressed, or if its original is still there, as
            # `app.log` is for `app.log.7`.
            if sighting.compressed or not paths.isdisjoint(
                log_files.originals(sighting.path, follow=True)
            ):
                continue  # The file was rotated earlier, so its removal is routine.
            # Files may be removed from a folder all the time, so that is reported only once. The
            # loss of a single-file source, or an overwritten file, is reported each time ("").
            self._queue_message(
                "" if self._is_single_file or sighting.path in paths else "removed",
                f"warning: {sighting.path} was removed or overwritten, so any lines that it got "
                "since the stream last read it are lost: rotate it to a name such as "
                f"{os.path.basename(sighting.path)}.1, and keep rotated files for longer",
            )

    def _report_damage_and_copies(self, holders: Holders, files: list[File]) -> None:
        """Report damaged files and copies, once no rotation in progress can explain them."""

        def is_final(file: File) -> bool:
            """Return whether `file` belongs to the source and is no longer being rotated."""
            return file.wanted and (not self._follow or generations.age_s(file) > ROTATION_S)

        for file in files:
            if file.damage and is_final(file):
                self._cannot_read(
                    f"{file.path} can't be decompressed ({file.damage}): restore or remove it",
                    fatal=not self._follow,
                )
        for holding_files in holders.values():
            # `originals` are the paths from which a file may have been rotated, going by its name.
            for copy in holding_files[1:]:
                if holding_files[0].path in copy.originals and is_final(copy):
                    self._queue_message(
                        "copy",
                        f"warning: {copy.path} repeats the beginning of {holding_files[0].path}, "
                        "so its lines count only once: "
                        "if it is not a copy, give it an unrelated name",
                    )

    def _cannot_read(self, why: str, fatal: bool) -> None:
        if fatal:
            raise ValueError(why)
        self._queue_message("unreadable", f"warning: lines are left out, because {why}")

    def _queue_message(self, kind: str, message: str) -> None:
        """Print `message` if the poll succeeds. A message with a `kind` appears once a stream."""
        if kind not in self._state.told:
            self._messages.append(message)
            self._state.told += [kind] if kind else []


def _state_of(position: Position) -> _State:
    """Return the state in `position`, or rebuild it from the marks of release 0.1.0."""
    if STATE_KEY in position.marks:
        return msgspec.msgpack.decode(position.marks[STATE_KEY].fingerprint, type=_State)
    return _State(
        [
            Generation(
                inode,
                offset,
                behind=stamp is None,
                sightings=[Sighting(path, inode, *(stamp or (0, 0)), offset, fingerprint)],
            )
            for inode, (path, offset, fingerprint, stamp) in position.marks.items()
        ]
    )


def _lines(data: bytes) -> list[bytes]:
    """Return the lines of `data`, without the NUL bytes that a truncation left before them."""
    if b"\0" not in data:
        return lines_of(data)
    return [text for line in lines_of(data) if (text := line.lstrip(b"\0"))]
