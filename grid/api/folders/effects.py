"""Defines what a task has done besides returning a value, and how that travels with its result.

A worker fills in a `TaskEffects`, and the task's caller applies it. On the wire it is a flat list
of `Change` records. That type was made for changes to files, and can't be extended, because
logs and kept results have it in their pickles. The other effects therefore borrow its fields, and
are told apart by a negative `kind` or an empty `name`. Only `to_wire` and `from_wire` know this
encoding:

| Effect    | `name`         | `kind`             | `mode`    | `data`           | `before`       |
| --------- | -------------- | ------------------ | --------- | ---------------- | -------------- |
| printed   |                | -1, or `DEFERRED`  |           | text, or a blob  |                |
| warning   |                | -4                 |           | pickle           |                |
| file      | name           | own, or `DEFERRED` | mode      | bytes, or a blob | digest or mark |
| notice    | text or folder | -2                 |           | machine          |                |
| leftover  | name           | -3                 |           | last bytes       | version (JSON) |
| read      |                | -1                 | `Reading` |                  | text           |
| temporary |                | -1                 | 4         | hash and bytes   | report         |
| in TMPDIR |                | -1                 | 10        | a `TmpdirFile`   |                |

- `DEFERRED` means that the data is large, and that `data` is the hash and size of a blob with it.
- A file's `before` helps the caller to merge several tasks' versions. It is the digest of the
  version that the task edited, or a *mark*, which encodes a `Basis`. A basis says whether the task
  might have written something else had the file existed, as when it adds a header to a new CSV.
- A *leftover* is a file that the task left in its sandbox's /tmp or home (see `private.py`).

For example, a task that prints "hi" (without a newline) and writes "x" to a new `a.txt` sends:

    Change(name="", kind=-1, data=b"hi")
    Change(name="a.txt", kind=WHOLE, mode=..., data=b"x")
"""

from __future__ import annotations

import enum
import json
import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from grid.api.folders.changes import APPENDED, DEFERRED, EDIT, WHOLE, Basis, Change, FileChange
from grid.ipc.wire import Buffer

if TYPE_CHECKING:
    from grid.api.folders.private import Leftover

_PRINTED, _NOTICE, _LEFTOVER, _WARNING = -1, -2, -3, -4
MACHINE_PREFIX: Final = "on "
"""A notice that starts with this text is about one machine's configuration. The encoding has no
other mark for such a notice.
"""
_STORED_EDIT: Final = b"new"
"""The mark of an `EDIT` of a new file whose data is a blob. Its `kind` is sent as `DEFERRED`."""
_MARKS: Final = {
    Basis.NONE: b"",
    Basis.UNSURE: b"unsure",
    Basis.LOOKED: b"looked",
    Basis.DAMAGED: b"damaged",
    Basis.HEADER: b"header ",
    Basis.ASSUMED_HEADER: b"header +",
    Basis.FIRST_LINE: b"first line ",
    Basis.ASSUMED_FIRST_LINE: b"assumed line ",
}
"""The encoding of each basis in `Change.before`. A header's size follows, as in b"header 9"."""
_BASES: Final = {mark: basis for basis, mark in _MARKS.items()}


class Reading(enum.IntEnum):
    """The ways in which a task's result may depend on files. The numbers are sent."""

    READ = 1
    MISSED = 2
    """The task looked for a file that didn't exist."""
    LISTED = 3
    """The task listed a folder. `Read.text` is a glob pattern, such as "out/*"."""
    TEMPORARY = 4
    """This number marks a `Temporary` on the wire."""
    READ_ANY = 5
    """Any file may have been read: a subprocess ran without inotify, or the reads are too many."""
    # The number 6 is taken, because stored results of 0.10.0 have it. It is ignored.
    LINKED = 9
    """The task has left a hard link. The text has both names, with "//" between them."""
    TMPDIR_FILE = 10
    """This number marks a `TmpdirFile` on the wire."""
    LOGGED = 7
    """A logging handler has written a file. The text has the handler's number and the name."""


class Read(NamedTuple):
    """A use of files that the task's caller must check. The text is usually a file's name."""

    kind: int
    text: str = ""


class Temporary(NamedTuple):
    """A temporary file on a worker's machine, whose path the script may have passed to the task.

    If the script knows the name, it takes the contents (see `merging/temporary.py`).
    """

    report: str
    """The hash of its name, a space, and a text that identifies the file on its machine."""
    before: str = ""
    """Describes the contents that the task started from. It is "" if the file can't be returned."""
    data: bytes | None = None
    """The new contents, if they have changed."""


class TmpdirFile(NamedTuple):
    """A file in a worker's `$TMPDIR` that may be a result (see `tmpdir_results.py`)."""

    name: str
    """The path below `$TMPDIR`."""
    place: str
    """A text that is equal for the processes which share that folder."""
    folders: tuple[bytes, ...]
    """The paths by which the worker knows that folder."""
    mode: int
    is_printed: bool
    """True if a task has printed the path, and not just returned it."""
    data: bytes | None
    """The content, or None if it can't be sent."""


class Notice(NamedTuple):
    """A warning for the user. If it has a `machine`, the text is a folder on that machine."""

    text: str
    machine: str = ""
    is_about_machine: bool = False
    """True for a warning about one machine's configuration, such as a missing locale."""


@dataclass
class TaskEffects:
    """All that one task sends with its result or its exception."""

    files: list[FileChange] = field(default_factory=list)
    """The changes to the job's folder, in an order in which they can be applied."""
    reads: list[Read] = field(default_factory=list)
    printed: list[Any] = field(default_factory=list)
    """The pieces of the task's stdout. Each is bytes, or text if it mentions the job's folder, or
    the hex hash and the size of a blob.
    """
    warnings: list[bytes] = field(default_factory=list)
    """The pickled warnings of Python, for a caller that intercepts them."""
    notices: list[Notice] = field(default_factory=list)
    leftovers: list[Leftover] = field(default_factory=list)
    """The changes to a sandbox's /tmp and home."""
    temporaries: list[Temporary] = field(default_factory=list)
    tmpdir_files: list[TmpdirFile] = field(default_factory=list)

    def extend(self, later: TaskEffects) -> None:
        """Add further effects of the same task."""
        for name, values in vars(later).items():
            getattr(self, name).extend(values)

    def __bool__(self) -> bool:
        return any(vars(self).values())

    @property
    def size(self) -> int:
        """The number of bytes of data that would travel inside the result, except `tmpdir_files`,
        which must never crowd out anything else.
        """
        pieces = [*self.printed, *self.warnings]
        pieces += [file.data for file in self.files]
        pieces += [leftover.data for leftover in self.leftovers]
        pieces += [each.data for each in self.temporaries if each.data]
        inline = (each for each in pieces if not isinstance(each, tuple))
        return sum(
            len(each) if isinstance(each, str) else memoryview(each).nbytes for each in inline
        )


def to_wire(effects: TaskEffects) -> list[Change]:
    """Return the form in which a task's effects are pickled with its result."""
    records = [
        Change("", DEFERRED if isinstance(text, tuple) else _PRINTED, data=text)
        for text in effects.printed
    ]
    records += [Change("", _WARNING, data=data) for data in effects.warnings]
    records += map(file_to_wire, effects.files)
    records += [Change(each.text, _NOTICE, data=each.machine) for each in effects.notices]
    for name, version, data in effects.leftovers:
        records.append(
            Change(name, _LEFTOVER, 0, data, json.dumps(version).encode() if version else b"")
        )
    records += [
        Change("", _PRINTED, int(kind), b"", os.fsencode(text)) for kind, text in effects.reads
    ]
    for report, *contents in effects.temporaries:
        records.append(Change("", _PRINTED, int(Reading.TEMPORARY), contents, os.fsencode(report)))
    for file in effects.tmpdir_files:
        records.append(Change("", _PRINTED, int(Reading.TMPDIR_FILE), [*file]))
    return records


def file_to_wire(file: FileChange) -> Change:
    """Return the wire form of one change to the job's folder."""
    kind = file.kind
    before = file.digest or _MARKS[file.basis]
    if file.header_bytes:
        before += b"%d" % file.header_bytes
    # `DEFERRED` replaces the real kind, so `_file_from_wire` must infer that from the mark.
    if file.is_stored:
        kind, before = DEFERRED, _STORED_EDIT if kind == EDIT else before
    return Change(file.name, kind, file.mode, file.data, before, file.time_ns)


def from_wire(found: Iterable[Change]) -> TaskEffects:
    """Return the effects that `to_wire` has encoded, in this release or an earlier one."""
    effects = TaskEffects()
    for record in found:
        if record.kind == _WARNING:
            effects.warnings.append(record.data)
        elif record.kind == _NOTICE:
            is_about_machine = record.name.startswith(MACHINE_PREFIX)
            effects.notices.append(Notice(record.name, record.data, is_about_machine))
        elif record.kind == _LEFTOVER:
            # This is imported on demand, because `python job.py` has no sandbox.
            from grid.api.folders.private import Leftover, Version

            version = Version(*json.loads(record.before)) if record.before else None
            effects.leftovers.append(Leftover(record.name, version, record.data))
        # Of the remaining records only files have a name. The others differ in their `mode`.
        elif record.name:
            effects.files.append(_file_from_wire(record))
        elif record.mode == Reading.TEMPORARY:
            effects.temporaries.append(Temporary(os.fsdecode(record.before), *record.data))
        elif record.mode == Reading.TMPDIR_FILE:
            effects.tmpdir_files.append(TmpdirFile(*record.data))
        elif record.mode:
            effects.reads.append(Read(record.mode, os.fsdecode(record.before)))
        else:
            effects.printed.append(record.data)
    return effects


def _file_from_wire(change: Change) -> FileChange:
    name, kind, mode, data, before, time_ns = change
    mark = before.rstrip(b"0123456789")
    if before == _STORED_EDIT:
        return FileChange(name, EDIT, mode, data, time_ns)
    # Anything that is no known mark is a digest.
    if mark not in _BASES:
        return FileChange(name, kind, mode, data, time_ns, digest=before)
    header_bytes = int(before.removeprefix(mark) or 0)
    # A blob holds a whole file, unless its mark has a header's size, which only appends have.
    if kind == DEFERRED:
        kind = APPENDED if header_bytes else WHOLE
    return FileChange(name, kind, mode, data, time_ns, _BASES[mark], header_bytes)


def in_segment(data: Buffer) -> dict[int, TaskEffects]:
    """Return the effects in a segment of results, by the position of their result."""
    # A guarded program loads this module too, and would start a fifth later with this import.
    from grid.api.pickling import serialize

    return {position: from_wire(found) for position, found in serialize.files_in(data).items()}
