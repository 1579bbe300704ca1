"""Bundles a job's input files, which the user names with `--file` or in the script's header.

The header is a block of comments in the script that holds the job's settings.

The files' contents are streamed into packs in a staging folder. The peer takes the packs from
there. A pack is the unit that machines download. It holds either one large file of any size, or
several small files that total at most `PACK_BYTES`. Small files are packed in the order of their
names, because neighbouring files tend to be read together. The manifest is a JSON list that gives
each file's name, size, pack, offset, mode and modification time.

The size in the manifest is the number of bytes that were actually read, so it matches the pack even
if the file changes meanwhile. Symbolic links are followed and dotfiles are never included. Anything
that is not a regular file is skipped with a note for the user. `grid.ipc.patterns.manifest_name`
defines the form of the names.
"""

from __future__ import annotations

import json
import os
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from blake3 import blake3

from grid.ipc import patterns
from grid.ipc.errors import PackError
from grid.ipc.patterns import PACK_BYTES
from grid.packing.archive import refuse_key

PACK_FILES_MAX = 1000
"""The maximum number of files in one pack. Extracting this many takes about 80 ms."""
COPY_BYTES = 1 << 20
FILES_MAX = 1 << 21
NOTES_MAX = 5
"""The number of skipped files that are reported by name."""
MODEL_SCHEME = "hf://"
"""The beginning of a model's URL. The package `models` handles such inputs."""


Entry: TypeAlias = tuple[str, int, str, int]
"""A file's name and size, the hash of its pack, and its offset in that pack."""


@dataclass
class Staged:
    """The paths of the manifest and the packs that `stage` has written."""

    manifest: Path
    packs: list[Path]


def specs_of(options: Mapping[str, Any], base: Path) -> list[tuple[str, Path]]:
    """Return the specs for `find` in the option "files", whose paths are relative to `base`."""
    return [(spec, base) for spec in options.get("files") or ()]


def find(
    specs: Iterable[tuple[str, Path]], script_folder: Path, notes: list[str]
) -> dict[str, str]:
    """Return a map from manifest name to absolute path for all files that `specs` match.

    Each spec pairs a path, folder or pattern with the folder that it is relative to. The names are
    relative to `script_folder`. Models' URLs are skipped. Raises PackError if a spec matches no
    file, or if there are too many files.
    """
    found: dict[str, str] = {}
    for spec, base in specs:
        if spec.startswith(MODEL_SCHEME):
            continue
        matched = False
        for path in expand(spec, base, notes):
            matched = True
            found[patterns.manifest_name(_plain_name(path, spec, script_folder))] = path
            if len(found) > FILES_MAX:
                raise PackError(
                    f"more than {FILES_MAX} input files", "put them into fewer, larger files"
                )
        if not matched:
            raise PackError(
                f"no file matches --file {spec}",
                "a pattern or path is relative to the folder you are in",
            )
    return found


def models(specs: Iterable[tuple[str, Path]]) -> list[str]:
    """Return the specs that `find` skips, because they are URLs of models."""
    return [spec for spec, _ in specs if spec.startswith(MODEL_SCHEME)]


def placed(found: dict[str, str]) -> dict[str, int]:
    """Return a map from path to size for the input files that have a location relative to the
    script.

    Two kinds of file have no such location:

    - Files of Python's standard library, which the user selects with a pattern that starts with
      "{stdlib}".
    - Files that were given by an absolute path and lie outside the script's folder.
    """
    return {path: os.stat(path).st_size for name, path in found.items() if _has_place(name)}


def _has_place(name: str) -> bool:
    return not name.startswith(("@/", patterns.STDLIB))


def stage(found: dict[str, str], archived: Container[Path], staging: Path) -> Staged:
    """Write the packs and the manifest to the folder `staging`. They cover the files in `found`.

    `archived` lists the files that are already in the archive of the job's code. Such a file is
    skipped if it has a location relative to the script (see `placed`). This avoids uploading it
    twice. Raises PackError.
    """
    found = {
        name: path
        for name, path in found.items()
        if not (_has_place(name) and Path(path) in archived)
    }
    folder = staging / "packs"
    folder.mkdir(parents=True, exist_ok=True)
    writer = _PackWriter(folder)
    for name in sorted(found):
        writer.add(name, found[name])
    writer.finish()
    manifest = staging / "manifest.json"
    with manifest.open("w", encoding="ascii") as out:
        json.dump(_manifest_rows(writer.entries, found), out, separators=(",", ":"))
    return Staged(manifest, list(writer.packs.values()))


def _manifest_rows(entries: list[Entry], found: dict[str, str]) -> list[tuple[Any, ...]]:
    """Return the rows of the manifest, with modes and times."""
    states = {name: os.stat(found[name]) for name, *_ in entries}
    return [
        (*entry, (states[entry[0]].st_mode & 0o777, max(0.0, states[entry[0]].st_mtime)))
        for entry in entries
    ]


def _plain_name(path: str, spec: str, script_folder: Path) -> str:
    """Return a file's name relative to the script's folder.

    A file outside that folder keeps its absolute path if `spec` was absolute.
    """
    if spec.startswith(patterns.STDLIB):
        return f"{patterns.STDLIB}/{os.path.relpath(path, patterns.library_folder())}"
    relative = os.path.relpath(path, script_folder)
    if relative.startswith("..") and os.path.isabs(os.path.expanduser(spec)):
        return path
    return relative


def expand(spec: str, base: Path, notes: list[str]) -> Iterator[str]:
    """Yield the absolute paths of the regular files that a path, folder or pattern names."""
    if spec == patterns.STDLIB or spec.startswith(patterns.STDLIB + "/"):
        yield from (entry.path for _, entry in patterns.library(spec))
        return
    spec = os.path.expanduser(spec)
    target = os.path.normpath(os.path.join(base.absolute(), spec))
    if os.path.isdir(target):
        yield from (
            os.path.join(target, relative)
            for relative, _ in patterns.walk(target, _noter(notes, target))
        )
    elif os.path.isfile(target):
        if os.path.basename(target).startswith("."):
            raise PackError(
                f"{spec} is a dotfile, and dotfiles are never sent with a job",
                "copy it to a name that doesn't start with a dot",
            )
        yield target
    elif os.path.lexists(target) and not patterns.has_magic(spec):
        raise PackError(
            f"{spec} is not a regular file"
            if os.path.exists(target)
            else f"{spec} is a broken link"
        )
    elif patterns.has_magic(spec):
        root, pattern = patterns.split(target)
        matches = patterns.matcher(pattern)
        for relative, _ in patterns.walk(root, _noter(notes, root)):
            if matches(relative):
                yield os.path.join(root, relative)


def _noter(notes: list[str], root: str) -> patterns.Skipped:
    def note(relative: str, why: str) -> None:
        if len(notes) < NOTES_MAX:
            notes.append(f"left out {os.path.join(root, relative)}: {why}")
        elif len(notes) == NOTES_MAX:
            notes.append("left out more files, which are not listed here")

    return note


class _PackWriter:
    """Writes files into packs, and records in `entries` which pack holds each file."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._parts: list[bytes] = []
        self._names: list[tuple[str, int, int]] = []
        self._size = 0
        self.packs: dict[str, Path] = {}
        """The path of each pack, by its hash."""
        self.entries: list[Entry] = []

    def add(self, name: str, path: str) -> None:
        """Add the file at `path` under `name`. A large file gets a pack of its own."""
        try:
            with open(path, "rb", buffering=0) as file:
                refuse_key(file.fileno(), path)
                data = file.read(PACK_BYTES)
                if len(data) == PACK_BYTES or os.fstat(file.fileno()).st_size > len(data):
                    self._add_large(name, data, file)
                    return
        except OSError as error:
            raise PackError(f"the input {path} can't be packed: {error.strerror}") from None
        if self._size + len(data) > PACK_BYTES or len(self._names) == PACK_FILES_MAX:
            self._flush()
        self._names.append((name, len(data), self._size))
        self._parts.append(data)
        self._size += len(data)

    def _add_large(self, name: str, data: bytes, file: object) -> None:
        path = self._next()
        digest = blake3()
        size = 0
        with path.open("wb") as out:
            while data:
                digest.update(data)
                out.write(data)
                size += len(data)
                data = file.read(COPY_BYTES)  # type: ignore[attr-defined]
        self._publish(path, digest.hexdigest(), [(name, size, 0)])

    def _flush(self) -> None:
        if not self._names:
            return
        data = b"".join(self._parts)
        path = self._next()
        try:
            path.write_bytes(data)
        except OSError as error:
            raise PackError(
                f"can't write to {self._folder}: {error.strerror}", "free some space on that disk"
            ) from None
        self._publish(path, blake3(data).hexdigest(), self._names)
        self._parts, self._names, self._size = [], [], 0

    def _next(self) -> Path:
        return self._folder / f"{len(self.packs):06}.pack"

    def _publish(self, path: Path, name: str, members: list[tuple[str, int, int]]) -> None:
        """Record the files in a new pack. `name` is the pack's hash. If an identical pack exists,
        delete the new one.
        """
        if name in self.packs:
            path.unlink()
        else:
            self.packs[name] = path
        self.entries += [(member, size, name, offset) for member, size, offset in members]

    def finish(self) -> None:
        """Write the last pack and sort the entries."""
        self._flush()
        self.entries.sort()
