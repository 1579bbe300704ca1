"""Defines what a resumable program leaves to its next attempt. This module does no I/O.

`grid submit --resumable` says that a program can continue from the files that it has left. Its
worker therefore takes *snapshots* of the changes in the program's folder. It saves a `Progress`,
which names the snapshots and the program's output, as the checkpoint of the program's task. The
job's leader reads that record too, because it has the record's blobs copied and deleted.

Nothing tells the grid whether a snapshot is usable, so a record has several. In
`grid.api.commands.resumable`, `retention.py` decides which are kept, and `trial.py` which of them
an attempt gets. Both refer to a snapshot by its `worked_s`, which they call its *key*.

The leader deletes each blob that `Progress.blobs` doesn't list. Records are stored, and their
fields are encoded by position. A new field therefore goes last, with a default that is safe for a
record that lacks it.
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


class Entry(NamedTuple):
    """A changed file, link or folder. A link's content is its target.

    Stored listings have exactly these fields, so further facts belong in `listing.Detail`.
    """

    name: str
    mode: int = 0
    """The `st_mode`, or 0 if the name was removed."""
    mtime_ns: int = 0
    pieces: list[Piece] = []
    origin: tuple[int, int] | None = None
    """The size and the time of the submitted file that this one has replaced, if any."""

    @property
    def size(self) -> int:
        return sum(piece.size for piece in self.pieces)


def blobs_of(pieces: list[Piece]) -> dict[bytes, int]:
    """Return the sizes of the blobs that hold these pieces, by name."""
    return {piece.data: SALT_BYTES + piece.size for piece in pieces if piece.digest}


class ProgramSnapshot(msgspec.Struct, array_like=True, frozen=True):
    """The changes in a program's folder at one instant."""

    listing: list[Piece]
    """Each piece is an encoded list of changed files (see `grid.api.commands.resumable.folder`)."""
    blobs: dict[bytes, int]
    """The sizes of all blobs that the listing and the files need."""
    files: int
    size: int
    generation: int
    """This exceeds the number of the snapshot before if the program may have saved in between."""
    is_quiet: bool
    """True if no save seemed to be under way."""
    machine: str
    taken_s: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    """The Unix time of the instant."""
    worked_s: float
    """The running time that has led to these files. It orders snapshots without any clock."""
    job: str = ""
    details: list[Piece] = []
    """Each piece has further facts about the files in the same piece of `listing`."""
    open_files: list[str] = []
    """The names of the files that were open for writing, but not for appending."""
    intact_key: float | None = None
    """If a file was only partly rewritten, the key of a snapshot that has its previous version,
    and lacks no other change than the growth of logs.
    """
    was_disturbed: bool = False
    """True if the signal to stop has interrupted a call that the grid had paused."""


class Search(msgspec.Struct, array_like=True):
    """The state of the search for a snapshot from which the program can start."""

    failures: int = 0
    """The number of attempts that have failed with the program's newest files."""
    failed_after_s: float = 0.0
    """The running time of the attempts that have failed."""
    tried: list[float] = []
    """The keys of the snapshots with which they have failed."""
    return_key: float | None = None
    """While older snapshots are being tried, the key of the one to return to if they all fail."""
    last_key: float = 0.0
    """The highest key before the latest attempt with an older snapshot."""
    is_exhausted: bool = False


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
    newest: ProgramSnapshot | None = None
    """The snapshot that the latest attempt has taken last, or else the one that it started from."""
    spare: ProgramSnapshot | None = None
    """The last quiet snapshot before `newest`, if possible of an earlier generation. If the latest
    attempt has none, this is the one that it started from.
    """
    safe: ProgramSnapshot | None = None
    """The last snapshot that two machines have. It may be `newest`."""
    fallbacks: list[ProgramSnapshot] = []
    """All other snapshots that are kept, oldest first."""
    has_fallen_back: bool = False
    """True from a failure for which a snapshot may be to blame until the next attempt's start."""
    has_succeeded: bool = False
    warning: str = ""
    """The reason why the program gets no snapshots at present, for the job's status."""
    pinned: list[float] = []
    """The keys of the spares from before the first and the latest interruption that no attempt has
    survived for long. The first is kept because all attempts since may have had one torn save.
    """
    still_periods: dict[float, tuple[float, float]] = {}
    """By key, the running times between which the folder had a quiet snapshot's generation."""
    origins: list[float] = []
    """The keys of the latest snapshots from which an attempt has started without failing."""
    restart_key: float | None = None
    """The highest key before the attempts that have yet to show that they are at work, if any."""
    missed: tuple[float, float] | None = None
    """The key of a snapshot that an attempt could not reach, and the key from which that attempt's
    own work is worth more.
    """
    search: Search | None = None
    has_given_up: bool = False
    """True if the latest attempt has chosen to exit with an error, and so has used up a retry."""
    unsaved_because: str = ""
    """The sentences that say why the latest attempt could not save when it was stopped."""
    unsaved_path: str = ""
    """A file outside of the folder to which the program seems to save its state, if any."""

    def snapshots(self) -> list[ProgramSnapshot]:
        """Return each kept snapshot once, from the latest to the earliest."""
        kept = filter(None, (self.newest, self.safe, self.spare, *self.fallbacks))
        by_key = {snapshot.worked_s: snapshot for snapshot in kept}
        return [by_key[key] for key in sorted(by_key, reverse=True)]

    def find(self, key: float | None) -> ProgramSnapshot | None:
        """Return the snapshot with this key, if it is still kept."""
        return next((each for each in self.snapshots() if each.worked_s == key), None)

    def output_blobs(self) -> dict[bytes, int]:
        """Return the sizes of the blobs that the output needs."""
        return blobs_of(self.out + self.err)

    def blobs(self) -> dict[bytes, int]:
        """Return the sizes of all blobs that the record needs."""
        blobs = self.output_blobs()
        for snapshot in self.snapshots():
            blobs |= snapshot.blobs
        return blobs


encode: Final = msgpack.Encoder().encode
decode: Final = msgpack.Decoder[Progress](Progress).decode
"""Raises ValueError if the data is no `Progress`."""


def notes_in(notes: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the notes of a job's log that name the checkpoints of programs."""
    return {name: note for name, note in notes.items() if name.startswith(NOTE) and note}
