"""Finds a job's input files, which the user names with `--file` or in the script's header.

The header is a block of comments in the script that holds the job's settings.

Symbolic links are followed. No pattern matches a dotfile, except Zarr's metadata. A folder has its
dotfiles if the caller passes the `walk` of `named_folders.py`. Anything that is not a regular file
is skipped with a note for the user.
`grid.ipc.patterns.manifest_name` defines the form of the names. `staging.py` then copies the files.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

from grid.ipc import patterns
from grid.ipc.errors import PackError
from grid.packing import libraries, tarball, typed_paths
from grid.packing.credentials import Gate
from grid.packing.terms import ConfinedSpec, FileSpec, InputPaths, Notes, ReadersNote, Sizes

CODE = frozenset({".py", ".pyi", ".so", ".pyd"})
"""The suffixes of code files. Every other file in a local package counts as data."""
MEMBER_BYTES = 2048
"""The space that the headers and the padding of a small file take in the tarball."""
FILES_MAX = 1 << 21
NOTES_MAX = 5
"""The number of skipped files that are reported by name."""
MODEL_SCHEME = "hf://"
"""The beginning of a model's URL. The package `models` handles such inputs."""
Walk = Callable[[str, patterns.Skipped | None], Iterable[tuple[str, os.DirEntry[str]]]]
"""Lists the files of a folder, as `patterns.walk` does."""


def find(
    specs: Collection[FileSpec],
    script_folder: Path,
    notes: Notes,
    gate: Gate,
    walk: Walk = patterns.walk,
) -> InputPaths:
    """Map manifest names to absolute paths, for the files that `specs` match and `gate` admits.

    Each spec pairs a path, folder or pattern with the folder that it is relative to. The names are
    relative to `script_folder`. Models' URLs are skipped. Raises PackError if a spec matches no
    file, or if there are too many files.
    """
    check(specs, walk)
    path_by_name: InputPaths = {}
    for spec, base in specs:
        if spec.startswith(MODEL_SCHEME):
            continue
        for path in expand(spec, base, notes, walk):
            if isinstance(spec, ConfinedSpec) and not spec.holds(path):
                _skip_reporter(notes, "")(os.path.relpath(path), "it leads out of the project")
                continue
            if not gate.admits(path):
                continue
            path_by_name[patterns.manifest_name(_plain_name(path, spec, script_folder))] = path
            if len(path_by_name) > FILES_MAX:
                raise PackError(
                    f"more than {FILES_MAX} input files", "put them into fewer, larger files"
                )
    return path_by_name


def check(specs: Iterable[FileSpec], walk: Walk) -> None:
    """Raise PackError if a spec matches no file. This reads no further than the first match.

    A pattern for a home folder may match nothing. The job has no names to search there, so only
    this option can tell it that its pattern has no match.
    """
    for spec, base in specs:
        folder, pattern = patterns.split(spec)
        is_in_home = pattern and (holds_home(base) or holds_home(base / folder))
        if is_in_home or isinstance(spec, ConfinedSpec):
            continue
        if not spec.startswith(MODEL_SCHEME) and not any(expand(spec, base, [], walk)):
            raise PackError(
                f"no file matches --file {spec}",
                "check the pattern or path: it is relative to the folder you are in, "
                "and a dotfile needs its exact name",
            )


def holds_home(folder: str | Path) -> bool:
    """Return whether the folder is the user's home folder or one above it."""
    return Path.home().resolve().is_relative_to(os.path.realpath(folder))


def models(specs: Iterable[FileSpec]) -> list[str]:
    """Return the specs that `find` skips, because they are URLs of models."""
    return [spec for spec, _ in specs if spec.startswith(MODEL_SCHEME)]


def placed(found: InputPaths) -> Sizes:
    """Return a map from path to size for the input files that have a location relative to the
    script.

    Two kinds of file have no such location:

    - Files of Python's standard library, which the user selects with a pattern that starts with
      "{stdlib}".
    - Files that were given by an absolute path and lie outside the script's folder.
    """
    return {path: os.stat(path).st_size for name, path in found.items() if has_place(name)}


def has_place(name: str) -> bool:
    """Return whether the input file with this name has a location relative to the script."""
    # The name of the file /data/a is "@/data/a" (see `patterns.manifest_name`).
    return not name.startswith(("@/", patterns.STDLIB))


def bulky(sizes: Sizes, folder: Path) -> set[str]:
    """Return those of the files in `sizes` that belong in packs, even if the tarball has room.

    A pack is a blob of input files, which is sent again only if it has changed.

    The tarball is read and sent whole whenever anything in it changes, so it takes only code and
    about one pack of data. Files of one kind stay together, or else adding one would push another
    out. A kind is a suffix and a subfolder of `folder`. Small settings beside a large data set thus
    still reach every machine with the script.
    """
    paths_by_kind: dict[str, list[str]] = {}
    prefix = f"{folder}/"
    for path in sizes:
        suffix = os.path.splitext(path)[1]
        if suffix not in CODE and not libraries.is_compiled(path):
            subfolder = path.removeprefix(prefix).rpartition("/")[0].partition("/")[0]
            paths_by_kind.setdefault(f"{subfolder}/{suffix}", []).append(path)
    weights = {
        kind: sum(sizes[path] + MEMBER_BYTES for path in paths)
        for kind, paths in paths_by_kind.items()
    }
    fitting_kinds, _ = tarball.fit(weights, patterns.PACK_BYTES)
    return {path for kind in paths_by_kind.keys() - fitting_kinds for path in paths_by_kind[kind]}


def _plain_name(path: str, spec: str, script_folder: Path) -> str:
    """Return a file's name relative to the script's folder.

    A file outside that folder keeps its absolute path if `spec` was absolute.
    """
    if spec.startswith(patterns.STDLIB):
        return f"{patterns.STDLIB}/{os.path.relpath(path, patterns.library_folder())}"
    # This shortcut saves seconds for a large data set.
    if path.startswith(prefix := f"{script_folder}/"):
        return path.removeprefix(prefix)
    relative = os.path.relpath(path, script_folder)
    if relative.startswith("..") and os.path.isabs(os.path.expanduser(spec)):
        return path
    return relative


def expand(spec: str, base: Path, notes: Notes, walk: Walk = patterns.walk) -> Iterator[str]:
    """Yield the absolute paths of the regular files that a path, folder or pattern names."""
    if spec == patterns.STDLIB or spec.startswith(patterns.STDLIB + "/"):
        yield from (entry.path for _, entry in patterns.library(spec))
        return
    spec = os.path.expanduser(spec)
    target = typed_paths.direct_if_inside(os.path.normpath(os.path.join(base.absolute(), spec)))
    if os.path.isdir(target):
        yield from (entry.path for _, entry in walk(target, _skip_reporter(notes, target)))
    elif os.path.isfile(target):
        if patterns.is_peer_home(os.path.dirname(os.path.realpath(target))):
            raise PackError(
                f"{spec} can't be sent: it lies in a peer's home folder, which holds a secret key",
                "leave it out",
            )
        if patterns.is_hidden(os.path.basename(target), is_file=True):
            notes.append(
                ReadersNote(
                    f"all members of the grid can read {spec}, which is sent with the job: "
                    "if it holds a password, pass that with --env NAME instead"
                )
            )
        yield target
    elif os.path.lexists(target) and not patterns.has_magic(spec):
        raise PackError(
            f"{spec} is not a regular file"
            if os.path.exists(target)
            else f"{spec} is a broken link",
            "name a regular file or a folder, or leave it out",
        )
    elif patterns.has_magic(spec):
        root, pattern = patterns.split(target)
        matches = patterns.matcher(pattern)
        for relative, _ in patterns.walk(root, _skip_reporter(notes, root)):
            if matches(relative):
                yield os.path.join(root, relative)


def _skip_reporter(notes: Notes, root: str) -> patterns.Skipped:
    """Return a callback for `patterns.walk` that adds a note for each of the first skips."""

    def note(relative: str, why: str) -> None:
        if len(notes) < NOTES_MAX:
            notes.append(f"left out {os.path.join(root, relative)}: {why}")
        elif len(notes) == NOTES_MAX:
            notes.append("left out more files, which are not listed here")

    return note
