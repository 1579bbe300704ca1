"""Records which files a result depends on, so that it can be reused after the script restarts.

The problem. When a job's leader fails, a new leader runs the script again, and reuses the recorded
results of functions that have the same identity (a hash). That hash covers all files that the
script has written, because a task may read any of them. Many scripts write a file that differs in
each run, such as a log with the time in its name. None of their results could be reused.

The approach is to compare only the files that tasks have accessed, as a build system does:

1. The script sends the names and versions of its files with each function. It also logs a second,
   *loose* identity that leaves the files out (`grid.api.session.identity`).
2. A worker keeps a *mark*, which is a CRC-32, of each path that it has opened, tested or listed, or
   that an argument has named (`grid.api.folders.touches`). It appends a *file fingerprint* to each
   segment (batch) of results. That holds the marks, and a digest of the marked files' versions.
3. If no full identity matches, the new leader matches by the loose one. It then reuses a result
   only if the restarted script's files give the same digest for the same marks
   (`grid.scheduler.replay.changed_files`).

For example, a script writes `config.json` and `run-0915.log`, and its tasks read only the former.
Their fingerprint has one mark, the CRC-32 of "config.json", and a digest of that file's version.
The restarted script writes `run-0920.log` instead, which changes the full identity but not the
loose one. The mark selects `config.json` again, the digest is the same, and the results are reused.

Each of the script's files is described by an `OwnFile`: (name, version, is_always_used). The
version is a checksum. The flag makes the file count as accessed even if no worker has marked it.

A worker that may have missed an access marks the whole folder. A result without a fingerprint needs
the full identity to match. Readers of segments ignore the bytes after the last buffer, so earlier
releases don't notice a fingerprint. This module does no I/O.
"""

from __future__ import annotations

import functools
import operator
import struct
import zlib
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

import msgspec

from grid.ipc.segment_format import ALIGNMENT, BUFFER, CHUNK, HEAD
from grid.ipc.wire import Buffer, OwnFile

STATE: Final = "own files"
"""A function is sent with *states*, a dict of the parts of the script's process that workers need.
The entry with this key is (loose identity, list of `OwnFile`, names of the script's log files).
"""
EXISTENCE: Final = "\0/"
"""The name `EXISTENCE + "a.csv"` stands for the fact that a.csv exists, whatever its content.

A worker can't observe C code that only tests whether a file exists. If it may run such code, it
marks this prefix as a folder, so that its results depend on all names with the prefix.
"""
STATUS: Final = "\0\0/"
"""The name `STATUS + "a.csv"` stands for what `stat` tells a program: that it exists, and its size.

A worker that has run a program marks this prefix. The prefix alone is listed too, which tells the
worker that the script has sent such names.
"""
MARKS_MAX: Final = 2_048
"""A worker that has looked at more names marks the whole folder instead."""
SAMPLES_MAX: Final = 16
"""A fingerprint lists the versions of this many files, to tell the user which one differs."""
SEARCHED_BYTES_MAX: Final = 1 << 20
"""Arguments are searched for names only if their pickles, without large buffers, are this small."""
UNTOUCHED: Final = 128
UNTOUCHED_MASK: Final = 4 | UNTOUCHED
"""Most jobs' tasks access none of the script's files. To save space, their segments have the flag
`UNTOUCHED` in their header, in place of an empty fingerprint.

`--verify` uses the same bit as its flag `NUMERIC`, but only together with its flag `PROBED` (4).
The bit therefore means `UNTOUCHED` only if `PROBED` is clear, which is what the expression
`flags & UNTOUCHED_MASK == UNTOUCHED` tests.
"""
LOOSE_BYTES: Final = 8
"""A fingerprint holds this many bytes of the loose identity."""
KEY_BYTES: Final = 64
"""The job's log stores a byte string, the *key*, with each stage. It begins with this many bytes of
digests, by which `--reuse` recognizes the stage. An encoded `KeyTail` may follow.
"""
# An encoded fingerprint consists of padding, the marks and samples (4 bytes each), and this tail:
# the loose identity, the digest, the numbers of marks and of samples, and `_MAGIC`.
_TAIL: Final = struct.Struct(f"<{LOOSE_BYTES}sQHH8s")
_MAGIC: Final = b"\0g1seal\0"
FINGERPRINT_BYTES_MAX: Final = _TAIL.size + 4 * (MARKS_MAX + SAMPLES_MAX) + ALIGNMENT

Marks: TypeAlias = Collection[int]


class KeyTail(msgspec.Struct, array_like=True, frozen=True):
    """The end of a stage's key (see `KEY_BYTES`), which is read only after the script restarts.

    It is the place in the log for the loose identity of step 1 above.
    """

    loose: bytes = b""
    """The loose identity, or b"" if it equals the function's identity."""
    parts: dict[str, int] = {}
    """A checksum of each thing that the function depends on, by name. Only the first stage that
    calls the function has these.
    """

    @classmethod
    def of(cls, key: bytes) -> KeyTail:
        """Return the tail of a key, which is empty if the key has no valid one."""
        try:
            return msgspec.msgpack.decode(key[KEY_BYTES:], type=cls) if key[KEY_BYTES:] else cls()
        except (msgspec.MsgspecError, ValueError):
            return cls()


def mark(name: str) -> int:
    """Return the mark of a name. A folder's name with a final "/" stands for all that it holds."""
    return zlib.crc32(name.encode(errors="surrogateescape"))


EVERYTHING: Final = mark("/")
"""The mark of the whole folder, which covers every name."""


def listing_of(folder: str) -> str:
    """Return the prefix of the names that stand for a folder's own entries, and no deeper ones."""
    return f"\0{mark(folder)}\0/"


def is_marked(name: str, marks: Marks) -> bool:
    """Return True if `marks` cover a name, by itself or through one of its folders."""
    if mark(name) in marks:
        return True
    while name:
        name = name.rpartition("/")[0]
        if mark(f"{name}/") in marks:
            return True
    return False


def named_in(files: Iterable[OwnFile], text: bytes) -> list[str]:
    """Return the names of those files whose base name occurs in `text`.

    Files that count as used in any case need no mark, and are left out.
    """
    return [
        name for name, _, is_always_used in files if not is_always_used and _last_part(name) in text
    ]


def _last_part(name: str) -> bytes:
    parts = name.encode(errors="surrogateescape").split(b"/")
    # Any pickle holds a name as short as "0", so that one counts only together with its folder.
    return b"/".join(parts[-2:]) if len(parts[-1]) <= 2 else parts[-1]


def pickles_of(segment: Buffer) -> bytes | None:
    """Return the pickles at the start of a segment, or None if they are too large to search.

    This is the text in which to look for arguments that name files. A segment consists of a `HEAD`,
    its `CHUNK` records, its `BUFFER` records, the pickles and the buffers (`segment_format.py`).
    """
    try:
        _, _, _, chunk_count, buffer_count, size = HEAD.unpack_from(segment)
        start = HEAD.size + CHUNK.size * chunk_count
        # `size` begins as the length of the classes' pickle. `row[0]` is that of a chunk's pickle.
        size += sum(row[0] for row in CHUNK.iter_unpack(segment[HEAD.size : start]))
    except struct.error:
        return None
    start += BUFFER.size * buffer_count
    return bytes(segment[start : start + size]) if start + size <= SEARCHED_BYTES_MAX else None


class FileFingerprint(NamedTuple):
    """The files on which the results in one segment may depend."""

    loose: bytes
    """The start of the function's loose identity."""
    marks: frozenset[int]
    digest: int
    """The XOR of the versions of all files that the tasks may have accessed."""
    samples: Sequence[int]
    """The low 32 bits of the first `SAMPLES_MAX` of those versions."""

    @classmethod
    def of(cls, loose: bytes, marks: Marks, files: Iterable[OwnFile]) -> FileFingerprint:
        """Return the fingerprint of those of the script's `files` that `marks` cover."""
        versions = [version for _, version in used(files, marks)]
        samples = [version & 0xFFFFFFFF for version in versions[:SAMPLES_MAX]]
        digest = functools.reduce(operator.xor, versions, 0)
        return cls(loose[:LOOSE_BYTES], frozenset(marks), digest, samples)

    def encode(self) -> bytes:
        """Return the bytes that follow a segment. They keep its length aligned."""
        numbers = *sorted(self.marks), *self.samples
        data = struct.pack(f"<{len(numbers)}I", *numbers)
        data += _TAIL.pack(self.loose, self.digest, len(self.marks), len(self.samples), _MAGIC)
        return bytes(-len(data) % ALIGNMENT) + data

    @classmethod
    def read(cls, head: bytes, end: bytes) -> FileFingerprint | None:
        """Return the fingerprint of the segment with these first and last bytes, or None."""
        try:
            if not end.endswith(_MAGIC):
                # Field 2 of a segment's head holds its flags.
                is_untouched = HEAD.unpack_from(head)[2] & UNTOUCHED_MASK == UNTOUCHED
                return cls(b"", frozenset(), 0, ()) if is_untouched else None
            loose, digest, mark_count, sample_count, _ = _TAIL.unpack(end[-_TAIL.size :])
            start = -_TAIL.size - 4 * (mark_count + sample_count)
            numbers = struct.unpack(f"<{mark_count + sample_count}I", end[start : -_TAIL.size])
        except struct.error:
            return None
        return cls(loose, frozenset(numbers[:mark_count]), digest, numbers[mark_count:])


def used(files: Iterable[OwnFile], marks: Marks) -> list[tuple[str, int]]:
    """Return the name and version of each file that tasks with these marks may have seen."""
    return [
        (name, version)
        for name, version, is_always_used in files
        if is_always_used or is_marked(name, marks)
    ]
