"""Finds the shared libraries that a job's compiled files need, so that they are sent with it.

An ELF file names the libraries that it needs (`DT_NEEDED`), and may list folders in which to look
for them, its run path. This module repeats the search of the dynamic loader, without executing
anything. There are three outcomes for a needed library:

- It belongs to the system or to an installed package. Every machine has its own, so it stays here.
- It is found relative to the file that needs it (`$ORIGIN`), or to the working folder. It is sent,
  and the libraries that it needs are searched for in turn.
- It is found only through an absolute path or `LD_LIBRARY_PATH`. The job's folder has another path
  on each machine, so sending the library would not help. The user is warned.

The needs of Mach-O files, the format of macOS, are not followed.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from grid.ipc.phrases import command, warning_note
from grid.packing.tarball import first_bytes
from grid.packing.terms import Notes
from grid.platform import executables, loader

LIBRARY: Final = re.compile(r"\.(so(\.\d\w*)*|dylib)\Z")
"""Matches the end of a shared library's name, as in "libcore.so.1"."""
ORIGIN: Final = re.compile(r"\$ORIGIN\b|\$\{ORIGIN\}")
SYSTEM: Final = re.compile(r"(/usr(/local)?)?/lib(32|64)?/|.*/(site|dist)-packages/")
"""Matches the path of a library that belongs to the system or to an installed package."""
HEADER_BYTES: Final = 20
"""The length of a file's beginning that tells its format and its processor."""


class _Needs(NamedTuple):
    """The entries of an ELF file's dynamic section that direct the loader's search."""

    names: list[str]
    rpath: list[str]
    """The older kind of run path. It precedes `LD_LIBRARY_PATH`, and is inherited."""
    runpath: list[str]
    """The newer kind. It follows `LD_LIBRARY_PATH`, isn't inherited, and disables `rpath`."""


class _Place(NamedTuple):
    """A path in the loader's search. `is_portable` is True if it is valid on other machines too."""

    path: str
    is_portable: bool


def _header(path: str | Path) -> bytes:
    return first_bytes(path, HEADER_BYTES)


def _read(path: Path) -> _Needs:
    """Return the needs of an ELF file. A damaged file is just data, and needs nothing."""
    # The import takes 40 ms, and few jobs have compiled files.
    from elftools.elf.dynamic import DynamicSegment
    from elftools.elf.elffile import ELFFile

    try:
        with path.open("rb") as file:
            segments = ELFFile(file).iter_segments()
            tags = [
                tag
                for part in segments
                if isinstance(part, DynamicSegment)
                for tag in part.iter_tags()
            ]
    # pyelftools raises many kinds of errors for damaged files.
    except Exception:
        tags = []
    names, rpath_texts, runpath_texts = (
        [getattr(tag, name) for tag in tags if hasattr(tag, name)]
        for name in ("needed", "rpath", "runpath")
    )
    # Each text lists folders, separated by colons.
    rpath, runpath = (
        [*filter(None, ":".join(texts).split(":"))] for texts in (rpath_texts, runpath_texts)
    )
    return _Needs(names, rpath, runpath)


def _place(text: str, needer: Path, cwd: Path) -> _Place:
    """Resolve a path in the ELF file `needer`. `$ORIGIN` stands for the folder of that file."""
    expanded = ORIGIN.sub(lambda _: str(needer.parent), text)
    return _Place(os.path.join(cwd, expanded), not os.path.isabs(text))


def _candidates(name: str, folders: Iterable[_Place], needer: Path, cwd: Path) -> Iterator[_Place]:
    """Yield the existing files that the loader would try for the library `name`, in its order."""
    places = (
        [_place(name, needer, cwd)]
        if "/" in name
        else [_Place(os.path.join(folder.path, name), folder.is_portable) for folder in folders]
    )
    platform = executables.platform_of(_header(needer))
    for path, is_portable in places:
        header = _header(path)
        if header.startswith(executables.ELF) and executables.platform_of(header) == platform:
            # The tarball has no symbolic links, so ".." after one would lead elsewhere in it.
            normalized = os.path.normpath(path)
            is_same_file = os.path.exists(normalized) and os.path.samefile(path, normalized)
            yield (
                _Place(normalized, is_portable)
                if is_same_file
                else _Place(os.path.realpath(path), is_portable=False)
            )


def _is_installed(path: str) -> bool:
    return bool(SYSTEM.match(path)) or path.startswith(
        os.path.join(sys.base_prefix, "lib/libpython")
    )


def is_compiled(path: str) -> bool:
    """Return whether the file is a program or a shared library in the ELF format."""
    looks_compiled = bool(LIBRARY.search(path)) or os.access(path, os.X_OK)
    return looks_compiled and _header(path).startswith(executables.ELF)


def neighbours(
    files: Iterable[str], cwd: Path, notes: Notes, named: Container[str] = ()
) -> list[str]:
    """Return the user's libraries that `files` need, directly or not, and that aren't among them.

    All paths are absolute. A library has the name under which it is needed, even if that is a
    symbolic link. A warning is added to `notes` for each library that other machines won't find.
    `named` holds the files that the script mentions, and so may load by itself.
    """
    sent = set(files)
    compiled = [*filter(is_compiled, sorted(sent))]
    portable_libraries, local_only = _search(compiled, cwd)
    notes += [_warning(path, needer, cwd) for path, needer in local_only.items()]
    # The tarball turns links into copies, and the loader keeps separate variables for each copy.
    needed_by_real_path = {os.path.realpath(path): path for path in portable_libraries}
    for path in compiled:
        needed_path = needed_by_real_path.get(os.path.realpath(path), path)
        if path in named and needed_path != path:
            notes.append(
                warning_note(
                    f"{os.path.relpath(path, cwd)} is sent as a separate copy of the library "
                    f"{os.path.relpath(needed_path, cwd)}, with its own variables; "
                    "load it by that name instead"
                )
            )
    return [path for path in portable_libraries if path not in sent]


def _search(compiled: list[str], cwd: Path) -> tuple[list[str], dict[str, Path]]:
    """Follow the needs of the `compiled` files breadth first, as the loader does.

    Returns the user's libraries that other machines can find, and those that only this machine
    can find. Each of the latter maps to a file that needs it.
    """
    variable = os.environ.get(loader.LIBRARY_PATH, "")
    from_variable = [
        _Place(str(cwd / folder), is_portable=False) for folder in variable.split(":") if variable
    ]
    portable_libraries: list[str] = []
    local_only: dict[str, Path] = {}
    # Each file waits together with the `rpath` that it inherits. The list grows during the loop.
    queue: list[tuple[Path, list[_Place]]] = [(Path(path), []) for path in compiled]
    for needer, rpath in queue:
        needs = _read(needer)
        if needs.runpath:
            folders = from_variable + [_place(text, needer, cwd) for text in needs.runpath]
        else:
            rpath = [_place(text, needer, cwd) for text in needs.rpath] + rpath
            folders = rpath + from_variable
        for name in needs.names:
            places = list(_candidates(name, folders, needer, cwd))
            if not places or _is_installed(places[0].path):
                continue
            # The loader takes the first place. A later one may reach the same file by a path that
            # is valid on other machines too.
            loaded_path = places[0].path
            portable = [
                path
                for path, is_portable in places
                if is_portable and os.path.samefile(path, loaded_path)
            ]
            if not portable:
                local_only.setdefault(loaded_path, needer)
            elif portable[0] not in portable_libraries:
                portable_libraries.append(portable[0])
                queue.append((Path(portable[0]), rpath))
    return portable_libraries, local_only


def _warning(library: str, needer: Path, cwd: Path) -> str:
    name = os.path.relpath(needer, cwd)
    run_path = f"$ORIGIN/{os.path.relpath(os.path.dirname(library), needer.parent)}"
    return warning_note(
        f"{name} needs {library}, which it finds only through an absolute path or "
        f"{loader.LIBRARY_PATH}, so the job can't load it unless each machine has its own copy; "
        f"to send it, link {name} with -Wl,-rpath,{command(run_path.removesuffix('/.'))}"
    )


def platforms(files: Iterable[str | Path]) -> list[str]:
    """Return the kinds of machine for which the libraries among `files` are compiled.

    The list is empty if none of them suits this machine. The script can't have loaded them then, so
    they are only data, and any machine may run the job.
    """
    headers = (_header(path) for path in files if LIBRARY.search(str(path)))
    targets = {
        executables.platform_of(header)
        for header in headers
        if header.startswith(executables.COMPILED)
    }
    return [] if all(map(executables.why_foreign, targets)) else sorted(targets)
