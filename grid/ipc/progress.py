"""Defines what a resumable program leaves to its next attempt. This module does no I/O.

`grid submit --resumable` says that a program can continue from the files that it has left. Its
worker therefore takes *snapshots* of the changes in the program's folder. It saves a `Progress`,
which names the snapshots and the program's output, as the checkpoint of the program's task. The
job's leader reads that record too, because it has the record's blobs copied and deleted.

The problem. Nothing tells the grid whether a snapshot is usable. The program may have been halfway
through a save, or may have deleted its files at SIGTERM. Only the next attempt finds out.

The approach. A snapshot is *quiet* if no save seemed to be under way. It begins a new *generation*
unless its files have merely grown since the snapshot before, as logs do. Beside the newest
snapshot, the record keeps a quiet one of an earlier generation, which has the program's previous
save. After an interruption, that one is the *fallback* for an attempt that fails early.

For example, a program saves at 10:00 and 10:05, and writes a log all the time. At 10:07 the newest
snapshot is seconds old, and the spare is the last quiet one from before 10:05. Each has one version
of the saved state, and they share the blobs of the log.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple

import msgspec

from grid import msgpack

NOTE: Final = "program-checkpoint:"
"""The start of the keys of the notes that hold a `Saved`. A key is reused once it is empty."""
SALT_BYTES: Final = 16
"""Each blob begins with this many random bytes, which are the same for all attempts of a program.
The blob is then no other program's, and no output file, so it can be deleted without a search.
"""


class Piece(NamedTuple):
    """A part of a file. `data` is the bytes themselves, or with a `digest` the name of a blob."""

    size: int
    data: bytes
    digest: bytes = b""
    """A hash of the bytes. A job's processes lack the library that computes the names of blobs."""


def blobs_of(pieces: list[Piece]) -> dict[bytes, int]:
    """Return the sizes of the blobs that hold these pieces, by name."""
    return {piece.data: SALT_BYTES + piece.size for piece in pieces if piece.digest}


class Snapshot(msgspec.Struct, array_like=True, frozen=True):
    """The changes in a program's folder at one instant."""

    listing: list[Piece]
    """Each piece is an encoded list of changed files (see `grid.api.commands.resumable.folder`)."""
    blobs: dict[bytes, int]
    """The sizes of all blobs that the listing and the files need."""
    files: int
    size: int
    generation: int
    is_quiet: bool
    machine: str
    taken_s: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    """The Unix time of the instant."""
    worked_s: float
    """The running time that has led to these files. It orders snapshots without any clock."""
    job: str = ""


class Progress(msgspec.Struct, array_like=True):
    """The snapshots and the output of all attempts of one program."""

    salt: bytes = b""
    job: str = ""
    command: list[str] = []
    """The job of the latest attempt, and its item and words if that job has items. In a job with
    `--reuse`, another item may have the same position.
    """
    out: list[Piece] = []
    err: list[Piece] = []
    opens: list[tuple[str, str, int]] = []
    """The log of how the program has opened its files, which tells appends from overwrites."""
    newest: Snapshot | None = None
    spare: Snapshot | None = None
    """The last quiet snapshot before `newest`, if possible of an earlier generation."""
    safe: Snapshot | None = None
    """The last snapshot that two machines have. It may be `newest`."""
    fallbacks: list[Snapshot] = []
    """The spares from before the first and the latest interruption that no attempt has survived
    for long. The first is kept because the attempts since may all have had the same torn save.
    """
    has_fallen_back: bool = False
    """True from the failure of an attempt until the start of the one that tries a fallback."""
    has_succeeded: bool = False
    warning: str = ""
    """The reason why the program gets no snapshots at present, for the job's status."""

    def snapshots(self) -> list[Snapshot]:
        """Return the kept snapshots, newest first. One may be listed twice."""
        kept = filter(None, (self.newest, self.safe, self.spare, *self.fallbacks))
        return sorted(kept, key=lambda snapshot: snapshot.worked_s, reverse=True)

    def output_blobs(self) -> dict[bytes, int]:
        """Return the sizes of the blobs that the output needs."""
        return blobs_of(self.out + self.err)

    def blobs(self) -> dict[bytes, int]:
        """Return the sizes of all blobs that the record needs."""
        blobs = self.output_blobs()
        for snapshot in self.snapshots():
            blobs |= snapshot.blobs
        return blobs

    def add(self, snapshot: Snapshot) -> None:
        """Make `snapshot` the newest, and drop those that are no longer worth keeping."""
        last = self.newest
        if last is not None and last.is_quiet:
            has_earlier_save = self.spare is not None and self.spare.generation < last.generation
            if last.generation < snapshot.generation or not has_earlier_save:
                self.spare = last
        self.newest = snapshot

    def resume_from(self, snapshot: Snapshot | None) -> None:
        """Begin an attempt from one of the kept snapshots or from none, and drop all later ones."""
        worked_s = snapshot.worked_s if snapshot else 0.0
        earlier = [
            each for each in (*self.fallbacks, self.spare) if each and each.worked_s < worked_s
        ]
        self.fallbacks = earlier[:1] + earlier[1:][-1:]
        if self.safe and self.safe.worked_s > worked_s:
            self.safe = None
        self.newest = snapshot
        self.spare = None
        self.has_fallen_back = self.has_succeeded = False
        self.warning = ""

    def fall_back(self) -> None:
        """Have the next attempt start from the latest fallback, which is tried only this once."""
        self.resume_from(self.fallbacks[-1])
        self.has_fallen_back = True


encode: Final = msgpack.Encoder().encode
decode: Final = msgpack.Decoder[Progress](Progress).decode
"""Raises ValueError if the data is no `Progress`."""


def notes_in(notes: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the notes of a job's log that name the checkpoints of programs."""
    return {name: note for name, note in notes.items() if name.startswith(NOTE) and note}
