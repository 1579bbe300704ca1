"""Decides which files hold lines that a stream has already read, however they were rotated.

The problem. A stream must remember how far it has read, but a file has no lasting identity:

- Its name changes when it is renamed, and the old name then belongs to other lines.
- Its inode changes when it is copied or compressed. After a truncation the old inode holds other
  lines, and after a removal the file system gives the inode to the next new file.
- Its first lines may be a header that every file has, and two logs may even have the same text.
- During a rotation, the same lines are in two files, and either may have more than the other.

The model. What lasts is not the file but the text. A *generation* is the text that was written to a
log between two rotations. It only ever grows at its end. A file *holds* a generation if its
uncompressed content is a beginning of that text. Renaming, copying, compressing, truncating and
removing merely change which files hold which generation. So the stream keeps one offset for each
generation, and none for files. It reads on from that offset in the longest file that holds the
generation.

The invariant. Each file holds at most one generation, and of any two files that hold the same one,
the shorter is the beginning of the longer. Offsets never decrease. Hence no line is read twice, and
every line is read that is in some file.

Recognising a generation. Each poll records a `Sighting` of every file: its name, inode and length,
and a fingerprint of its text up to that length. The next poll assigns the files in three steps.

1. A file continues a sighting if it still begins with the text that was seen, and if a rotation
   could have led from the one to the other: it has the same inode or path, or a name that is
   derived from that path. The text rules out reused names and inodes, and the second test keeps
   unrelated logs with equal texts apart. Each sighting is continued at most once. Longer sightings
   choose first, because a header alone proves little. They prefer their own inode, and then the
   oldest file, because generations are rotated in the order in which they were written.
2. If that leaves a generation without a file, it may be in a copy that is shorter than what was
   seen, and which the stream never saw beside its original. The beginning of the text decides.
3. Any other file is a copy if it is the beginning of the file that it is named after, and then
   holds the same generation. Otherwise it holds a new generation, which is read from its start.

For example, logrotate's `copytruncate` runs beside a writer. A and B are generations:

    event                 app.log      app.log.1   the stream
    1 and 2 are written   A: 1 2                   reads 1 2
    copy, 3 is written    A: 1 2 3     A: 1 2      finds a copy (step 3), and reads 3
    truncate, 4           B: 4         A: 1 2      is past the end of A's file, and reads 4

Had the stream not polled in the middle, line 3 would have been in no file. Had it been behind, it
would have read the rest of A from `app.log.1`, or later from `app.log.2.gz`.

Sometimes two files begin with all that was seen of a generation, because that was only a header.
Step 1 may then choose the wrong one. This is harmless: the header is skipped in one file and read
in the other, which gives the same lines.

One case can't be decided. If a whole generation is the beginning of the next one, the files look
exactly like a copy that awaits its truncation. They are taken for that, and `files.py` warns if no
truncation follows.

In the code, `file.originals` are the paths that a file's name may be derived from, such as
`app.log` for `app.log.1.gz`. `a.agrees_with(b)` says that the shorter text begins the longer one.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Final, TypeAlias

import msgspec

from grid.data.streams.batch import BATCH_BYTES
from grid.data.streams.log_files import (
    FINGERPRINT_BYTES,
    File,
    current_paths,
    originals,
    plain_name,
)

SETTLED_S: Final = 10
"""The age from which a file's size and modification time prove that it has not changed. File times
are coarse, so a younger file could be rewritten without a change of either.
"""

_Files: TypeAlias = dict[File, None]
"""An ordered set of files."""


class Sighting(msgspec.Struct, array_like=True):
    """A record of one file as a poll found it.

    Checkpoints contain these records, so fields can only be appended.
    """

    path: str
    inode: int
    size: int
    """The number of bytes on disk, which differs from `length` if the file is compressed."""
    mtime_ns: int
    length: int
    """The length of the text that was seen. It is 0 if a compressed file wasn't measured."""
    fingerprint: bytes
    """The fingerprint of that text, or of all stored bytes if the file is compressed."""
    settled: bool = False
    """True if the file was compressed, or older than `SETTLED_S`."""
    head: bytes = b""
    """The beginning of the text. To keep checkpoints small, a settled file has none."""

    @property
    def compressed(self) -> bool:
        return plain_name(self.path) != self.path

    def is_unchanged(self, file: File) -> bool:
        """Return whether `file` is known to be the same without reading it."""
        stamp = file.inode, file.size, file.mtime_ns
        return self.settled and stamp == (self.inode, self.size, self.mtime_ns)

    def is_beginning_of(self, file: File) -> bool:
        """Return whether `file` begins with the text that was seen."""
        if self.compressed:
            return file.size >= self.size and self.fingerprint == file.fingerprint(
                self.size, stored=True
            )
        return file.length >= self.length and self.fingerprint == file.fingerprint(self.length)


class Generation(msgspec.Struct, array_like=True, eq=False):
    """The text that was written to a log between two rotations, and how far it has been read."""

    partition: int = 0
    """The number under which a folder or a pattern reports this generation's lines."""
    offset: int = 0
    behind: bool = False
    """True if the last poll left lines unread."""
    sightings: list[Sighting] = []
    """The files that held the generation at the last poll, with the longest first."""
    carried: bytes = b""
    """The beginning of the first line, if a truncation left it in the previous generation."""
    fingerprint: bytes = b""
    """Unused. Checkpoints have this field."""


Holders = dict[Generation, list[File]]
"""The files that hold each generation. `assign` puts the longest first."""


def assign(known: list[Generation], files: list[File]) -> Holders:
    """Return the files that hold each generation, in the order in which to read the generations.

    `known` has the generations of the last poll, and `files` has the oldest file first. A known
    generation that no file holds has an empty list, and a new generation has no sightings. An empty
    generation is forgotten, since any file would continue it.
    """
    holders: Holders = {
        generation: []
        for generation in known
        if generation.behind or generation.carried or generation.offset or _has_text(generation)
    }
    by_path = {file.path: file for file in files}
    old_inode_by_path = {
        sighting.path: sighting.inode for each in known for sighting in each.sightings
    }
    compressed_inodes = {
        sighting.inode for each in known for sighting in each.sightings if sighting.compressed
    }
    # These files are not assigned yet. A new compressed file is ignored while its original exists,
    # because it may be unfinished.
    free_files = dict.fromkeys(
        file
        for file in files
        if file.inode in compressed_inodes or not _is_being_compressed(file, by_path)
    )
    _continue_sightings(holders, free_files)
    _find_short_copies(holders, free_files)
    _add_other_files(holders, free_files, by_path, old_inode_by_path)
    # These are the paths that other files are named after, and so those that writers append to.
    live_paths = current_paths(files)
    for holding_files in holders.values():
        if len(holding_files) > 1:
            holding_files.sort(key=lambda file: (-file.length, file.path not in live_paths))
    # The generation that is still being written comes after those that were rotated.
    order = sorted(holders, key=lambda each: any(file.path in live_paths for file in holders[each]))
    return {generation: holders[generation] for generation in order}


def _has_text(generation: Generation) -> bool:
    return any(sighting.length for sighting in generation.sightings)


def _is_being_compressed(file: File, by_path: dict[str, File]) -> bool:
    """Return whether `file` is a compressed version, perhaps unfinished, of another listed file."""
    plain = by_path.get(plain_name(file.path), file)
    return plain is not file and plain.text(0, FINGERPRINT_BYTES).startswith(
        file.text(0, FINGERPRINT_BYTES)[: plain.length]
    )


def _continue_sightings(holders: Holders, free_files: _Files) -> None:
    """Do step 1: move the files that continue a sighting from `free_files` to `holders`."""
    by_inode = {file.inode: file for file in free_files}
    unmatched_sightings: list[tuple[Generation, Sighting]] = []
    for generation, holding_files in holders.items():
        inode_matches = [
            (sighting, by_inode.get(sighting.inode)) for sighting in generation.sightings
        ]
        for sighting, file in inode_matches:
            if (
                file is not None
                and sighting.is_unchanged(file)
                and file.compressed == sighting.compressed
            ):
                # Reuse the measured length, which saves decompressing the file again. None makes
                # `file.length` measure it when it is first needed.
                file.known_length = (sighting.length or None) if file.compressed else file.size
                # The generation had only this file, which is unchanged, so no text need be
                # compared.
                if len(inode_matches) == 1:
                    holding_files.append(file)
                    del free_files[file]
                    continue
            unmatched_sightings.append((generation, sighting))
    # Match the other sightings by their text, longest first. A file must also agree with those that
    # the generation already has, to keep the invariant.
    descendants = _Descendants(free_files)
    for generation, sighting in sorted(unmatched_sightings, key=lambda each: -each[1].length):
        holding_files = holders[generation]
        for file in descendants.of(sighting):
            if (
                file in free_files
                and sighting.is_beginning_of(file)
                and all(file.agrees_with(other) for other in holding_files)
            ):
                holding_files.append(file)
                del free_files[file]
                break


class _Descendants:
    """An index of the files that a rotation could have made from a file that was seen."""

    def __init__(self, files: _Files) -> None:
        self._by_inode = {file.inode: file for file in files}
        self._rank = {file: rank for rank, file in enumerate(files)}
        self._by_origin: dict[str, list[File]] = {}
        for file in files:
            for path in dict.fromkeys([file.path, plain_name(file.path), *file.originals]):
                self._by_origin.setdefault(path, []).append(file)

    def of(self, sighting: Sighting) -> Iterator[File]:
        """Yield the file with the same inode, and then the others with the oldest first."""
        same_inode_file = self._by_inode.get(sighting.inode)
        if same_inode_file is not None and same_inode_file.compressed == sighting.compressed:
            yield same_inode_file
        candidates = list(self._by_origin.get(sighting.path, ()))
        # A rotated file may be renumbered when it is compressed: `log.1` becomes `log.2.gz`.
        # `follow=True` also takes a name such as `app.1.log` for a rotation of `app.log`.
        for path in originals(sighting.path, follow=True):
            candidates += [file for file in self._by_origin.get(path, ()) if file.compressed]
        yield from sorted(candidates, key=self._rank.__getitem__)


def _find_short_copies(holders: Holders, free_files: _Files) -> None:
    """Do step 2: give each generation that has no file a copy that lacks its last lines."""
    for generation, holding_files in holders.items():
        sighting = generation.sightings[0]
        for file in () if holding_files else free_files:
            if sighting.path not in file.originals or not 0 < file.length < sighting.length:
                continue
            # The copy is too short to match the fingerprint, so compare the first bytes (`head`).
            # A settled sighting has none. Then accept a file that is no newer than the sighting,
            # because a later generation would have been written after it.
            if (
                sighting.head.startswith(file.text(0, len(sighting.head)))
                if sighting.head
                else file.mtime_ns <= sighting.mtime_ns
            ):
                holding_files.append(file)
                del free_files[file]
                break


def _add_other_files(
    holders: Holders,
    free_files: _Files,
    by_path: dict[str, File],
    old_inode_by_path: dict[str, int],
) -> None:
    """Do step 3: add each free file as a copy or as a new generation.

    `old_inode_by_path` has the inode that each path had at the last poll.
    """
    # Collect (copy, original) pairs and assign them afterwards, because an original may itself be
    # a free file that has no generation yet.
    copies: list[tuple[File, File]] = []
    for file in free_files:
        for original in (by_path[path] for path in file.originals if path in by_path):
            # A log whose inode has changed is rotated by renaming, which makes no copies.
            if (
                old_inode_by_path.get(original.path, original.inode) == original.inode
                and not file.compressed
                and file.length <= original.length
                and file.agrees_with(original)
            ):
                copies.append((file, original))
                break
        else:
            # It is no copy. It starts a generation only if it is `wanted`, which means that the
            # stream's source matches its name, with or without a rotation suffix.
            if file.wanted:
                holders[Generation()] = [file]
    holding_files_by_file = {
        file: holding_files for holding_files in holders.values() for file in holding_files
    }
    # Shorter names come first, so that a copy of a copy finds its original assigned.
    for file, original in sorted(copies, key=lambda pair: len(pair[0].path)):
        # A file that is empty or all NUL bytes fits every generation, so it is left out for now.
        # `after_hole(offset)` skips the NUL bytes at `offset`, and returns where they end.
        if file.after_hole(0) < file.length and original in holding_files_by_file:
            holding_files_by_file[file] = holding_files_by_file[original]
            holding_files_by_file[file].append(file)


def carry_cut_lines(known: list[Generation], holders: Holders) -> None:
    """Give each generation that a truncation began in mid-line the beginning of that line.

    A writer that buffers its output writes blocks instead of lines, and doesn't notice a
    truncation. The copy then ends with one part of a line, and the log begins with the other.

    For example, `app.log.1` ends with "GET /in" and `app.log` begins with "dex.html". The newer
    generation gets "GET /in" as `carried`, which `files.py` puts before its first line.
    """
    previous_by_file = {
        (sighting.path, sighting.inode): candidate
        for candidate in known
        for sighting in candidate.sightings
    }
    rotated_by_log: dict[str, list[Generation]] = {}
    for generation, files in holders.items():
        for path in files[0].originals if files else ():
            rotated_by_log.setdefault(path, []).append(generation)
    for newest, files in holders.items():
        # A truncated log keeps its path and inode. `previous` is what it held at the last poll.
        if not files or (previous := previous_by_file.get((files[0].path, files[0].inode))) is None:
            continue
        # These generations were rotated out of this log since the last poll, oldest first: the one
        # that was seen there, and any that began after that poll.
        chain = [
            candidate
            for candidate in rotated_by_log.get(files[0].path, ())
            if candidate is previous or (not candidate.sightings and holders[candidate][0].length)
        ]
        for older, newer in zip(chain, [*chain[1:], newest], strict=False):
            file = holders[older][0]
            # Carry text over only if `newer` is still unread and `older` ends in mid-line.
            if newer.offset == 0 and file.length and file.text(file.length - 1, 1) != b"\n":
                # Look for the start of the last line in the unread text, within one batch of the
                # end.
                start = max(file.after_hole(older.offset), file.length - BATCH_BYTES)
                unread_text = older.carried + file.text(start, max(0, file.length - start))
                newer.carried = unread_text.rpartition(b"\n")[2]


def sight(generation: Generation, file: File) -> Sighting:
    """Return the record by which the next poll recognises `file`, which holds `generation`."""
    for sighting in generation.sightings:
        if sighting.is_unchanged(file):
            length = (file.known_length or 0) if file.compressed else sighting.length
            return msgspec.structs.replace(sighting, path=file.path, length=length)
    stamp = file.path, file.inode, file.size, file.mtime_ns
    if file.compressed:
        return Sighting(
            *stamp, file.known_length or 0, file.fingerprint(file.size, stored=True), settled=True
        )
    length = file.length
    if length and file.text(length - 1, 1) == b"\0":
        # Trailing NUL bytes may be space that the writer has reserved. Overwriting them would
        # change the fingerprint, so it covers only the text that the stream has read.
        length = min(length, generation.offset)
    settled = age_s(file) > SETTLED_S
    head = b"" if settled else file.text(0, min(length, FINGERPRINT_BYTES))
    return Sighting(*stamp, length, file.fingerprint(length), settled, head.rstrip(b"\0"))


def age_s(file: File) -> float:
    """Return the time since `file` was last written."""
    return time.time() - file.mtime_ns / 1e9
