"""Preserves stored data that a peer cannot read, and lists it for `grid jobs` and `grid doctor`.

A peer's home is the folder in which it stores everything. Unreadable data may be the only copy of a
user's work, and a person or a later release may be able to repair it. It is therefore never deleted
or overwritten. It is moved to the folder `aside/` in the home, under a unique name, so that the
peer can continue without it.

A note in the folder `notes/` records where each item came from and why it was moved. Some data
stays in its place, because the peer will try to read it again. Such data gets a note too. An item
is reported for as long as it exists, so a user ends the report by deleting the item or moving it
back.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from grid.storage.disk import sync_folder, write_file

FOLDER: Final = "aside"
NOTES: Final = "notes"
FAILED: Final = "failed"
"""The name of a marker in a job's folder, which says that loading or running it has failed once."""
UNREADABLE: Final = "it can't be read"
T = TypeVar("T")


class Unreadable(NamedTuple):
    """An unreadable file or folder, with the reason and a hint on what the user can do about it."""

    path: str
    reason: str
    hint: str


class _Note(NamedTuple):
    """The record of one unreadable item.

    `path` is where the item is now, and `origin` is where it was, or "" if that is unknown. Both
    are relative to the home. They are equal if the item has not been moved.
    """

    path: str
    origin: str
    reason: str


# ---- keeping ----


def _warn(text: str, *values: object) -> None:
    # `grid jobs` uses this module too, and would start a third later with this import at the top.
    import logging

    logging.getLogger(__name__).warning(text, *values)


def move(home: Path, path: Path, reason: str) -> Path:
    """Move a file or folder in the home to `aside/`, and return its new path.

    The item must not be open. An empty `reason` means that the data is intact and merely unused, so
    it is not reported. Raises OSError.
    """
    origin = path.relative_to(home)
    name = "-".join(origin.parts).removeprefix("jobs-")
    folder = home / FOLDER
    folder.mkdir(mode=0o700, exist_ok=True)
    names = itertools.chain([name], (f"{name}.{number}" for number in itertools.count(2)))
    target = next(folder / each for each in names if not os.path.lexists(folder / each))
    _write_note(home, _Note(str(target.relative_to(home)), str(origin), reason))
    sync_folder(home)
    path.rename(target)
    sync_folder(folder)
    sync_folder(path.parent)
    # The item may have had a note at its old place, which the new note replaces.
    withdraw(home, path)
    return target


def read(home: Path, path: Path, decode: Callable[[bytes], T]) -> T | None:
    """Return the decoded content of a file, or None if it is missing or had to be moved aside.

    Either way the caller may then write a new file. `decode` raises ValueError for bad content.
    Raises OSError if the file can be neither read nor moved.
    """
    try:
        return decode(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        new_path = move(home, path, f"{UNREADABLE} ({error})")
        _warn(
            "%s can't be read, so this machine continues without it. It is kept in %s "
            "(grid doctor says what to do with it)",
            path,
            new_path,
        )
        return None


def set_aside(folder: Path, reason: str = UNREADABLE) -> Path:
    """Move a job's folder, which must not be open, to `aside/`. Raises OSError."""
    # A job's folder is HOME/jobs/ID.
    return move(folder.parent.parent, folder, reason)


def failed(
    folder: Path, reason: str = "the job's files are damaged or of an unknown version"
) -> None:
    """Record that loading or running the job in `folder` has failed. The job's files must be
    closed.

    The first failure may have a temporary cause, such as a lack of memory, so the job is loaded
    again when the peer next starts. After the second failure, the folder is moved to `aside/`.
    """
    mark = folder / FAILED
    try:
        if not mark.exists():
            mark.touch()
            report(folder.parent.parent, folder, reason)
            return
        new_path = set_aside(folder, reason)
    except OSError as error:
        _warn(
            "the folder of job %s can't be set aside: %s. Check that the disk has room and is "
            "writable, then run: grid doctor",
            folder.name[:8],
            error,
        )
        report(folder.parent.parent, folder, reason)
    else:
        _warn(
            "job %s made this peer fail twice and is not loaded again; its files are in %s "
            "(grid doctor says what to do with them)",
            folder.name[:8],
            new_path,
        )


# ---- reporting ----


def report(home: Path, path: Path, reason: str) -> None:
    """Record a note about unreadable data that stays in its place.

    The data is reported until `withdraw` is called or the peer restarts.
    """
    relative = str(path.relative_to(home))
    _write_note(home, _Note(relative, relative, reason))


def withdraw(home: Path, path: Path) -> None:
    """Stop reporting this path as unreadable, by deleting its note if it has one."""
    with suppress(OSError):
        _note_file(home, str(path.relative_to(home))).unlink()


def reset_reports(home: Path) -> None:
    """Delete all notes except those of items in `aside/`.

    A starting peer calls this, because it is about to try reading all other data again.
    """
    for note in _notes(home):
        if note.path == note.origin or not os.path.lexists(home / note.path):
            withdraw(home, home / note.path)


def unreadable(home: Path) -> list[Unreadable]:
    """Return every item in the home that was unreadable and still exists, sorted by path."""
    # Older releases wrote no notes. If the catalogue of file names was damaged, they renamed it to
    # `damaged-*` in the same folder. Such items are listed too.
    moved = (*home.glob(f"{FOLDER}/*"), *home.glob("files/*/damaged-*"))
    notes = {
        path: _Note(path, "", "it was set aside")
        for path in (str(each.relative_to(home)) for each in moved)
    }
    notes.update((note.path, note) for note in _notes(home) if os.path.lexists(home / note.path))
    return [
        Unreadable(str(home / note.path), note.reason, _hint(home, note))
        for note in sorted(notes.values())
        if note.reason
    ]


def _hint(home: Path, note: _Note) -> str:
    if note.path == note.origin:
        return "repair it or restore it from a backup, then restart the peer: grid set --restart"
    if not note.origin:
        return "copy what you need from it, then delete it"
    return (
        f"repair it and move it back to {home / note.origin} while the peer is stopped, "
        "or delete it if you don't need it"
    )


def _note_file(home: Path, path: str) -> Path:
    return home / NOTES / f"{hashlib.blake2b(os.fsencode(path), digest_size=16).hexdigest()}.json"


def _write_note(home: Path, note: _Note) -> None:
    # The error is ignored, because a full disk must not prevent the data from being moved to
    # safety.
    with suppress(OSError):
        (home / NOTES).mkdir(mode=0o700, exist_ok=True)
        write_file(_note_file(home, note.path), json.dumps(note._asdict()).encode())


def _notes(home: Path) -> list[_Note]:
    notes = []
    for file in home.glob(f"{NOTES}/*.json"):
        # An unreadable note is skipped. If its item is in `aside/`, it gets a generic reason.
        with suppress(OSError, ValueError, TypeError, KeyError):
            fields = json.loads(file.read_bytes())
            notes.append(_Note(*(str(fields[name]) for name in _Note._fields)))
    return notes
