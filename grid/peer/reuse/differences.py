"""Compares the files and packages that two jobs were submitted with.

`--reuse` needs the differences to decide which of the earlier job's results are still valid. Files
are compared by their path from the working folder, their content and whether they are executable. A
copy of a project in another folder, or on another machine, thus counts as the same. In a job with
dependencies, a file's time counts too, because it decides whether a dependency's file replaces it.
The functions block, so use a thread.
"""

from __future__ import annotations

import os
import posixpath
import tarfile
from pathlib import Path
from typing import NamedTuple

from grid.protocol.job import JobSpec
from grid.storage.blobs.manifest import Manifest


class _Member(NamedTuple):
    """The parts of a tarball's entry that are compared."""

    is_executable: bool
    mtime: float
    """The time of the last change, or 0 if it doesn't count."""
    content: bytes | None
    """None for a folder, a link or a sparse file."""


def in_tarballs(
    old: Path, old_spec: JobSpec, new: Path, new_spec: JobSpec
) -> tuple[bool, dict[str, bytes | None], bool]:
    """Compare two tarballs of code.

    Return three values:

    1. True if a file other than a Python source was edited or removed.
    2. The earlier text of each Python source that differs, or None for a new one (`Book.sources`).
    3. True if anything differs apart from edits of Python sources (`Book.has_more_files`).

    The earlier script counts as the earlier text of the new one, whatever its name. Raises OSError
    or tarfile.TarError.
    """
    old_files = _files(old, old_spec)
    new_files = _files(new, new_spec)
    old_script = _name(old_spec.script, old_spec)
    new_script = _name(new_spec.script, new_spec)
    # A renamed script is compared under its new name.
    if old_script not in new_files and new_script not in old_files and old_script in old_files:
        old_files[new_script] = old_files.pop(old_script)
    differing = [
        name for name in old_files | new_files if old_files.get(name) != new_files.get(name)
    ]
    sources = {
        name: old_files[name].content if name in old_files else None
        for name in differing
        if name.endswith(".py") or name == new_script
    }
    non_sources = [name for name in differing if name not in sources]
    # An empty folder has an entry of its own only until it has files.
    is_edited = any(
        name in old_files and old_files[name].content is not None for name in non_sources
    )
    return is_edited, sources, bool(non_sources) or old_files.keys() != new_files.keys()


def _files(tarball: Path, spec: JobSpec) -> dict[str, _Member]:
    """Return the entries of a job's tarball, by their paths from the job's working folder."""
    entries: dict[str, _Member] = {}
    with tarfile.open(tarball, "r:") as tar:
        for member in tar:
            file = tar.extractfile(member) if member.isreg() and not member.issparse() else None
            has_time = spec.after and file and not member.name.startswith(".grid/")
            entries[_name(member.name, spec)] = _Member(
                is_executable=bool(member.mode & 0o100),
                mtime=member.mtime if has_time else 0,
                content=file.read() if file else os.fsencode(member.linkname) or None,
            )
    return entries


def _name(name: str, spec: JobSpec) -> str:
    # The files that the grid itself adds lie at the tarball's root, wherever the user's folder is.
    return name if name.startswith(".grid/") else posixpath.relpath(f"/{name}", f"/{spec.cwd}")


def in_manifests(old: Path | None, new: Path | None, with_times: bool = False) -> tuple[bool, bool]:
    """Compare two lists of input files.

    Return whether a file was edited or removed, and whether one was added. Raises OSError or
    ValueError.
    """
    old_files = _attributes(old, with_times)
    new_files = _attributes(new, with_times)
    is_edited_or_removed = not old_files.items() <= new_files.items()
    is_added = not new_files.keys() <= old_files.keys()
    return is_edited_or_removed, is_added


def _attributes(manifest: Path | None, with_times: bool) -> dict[str, object]:
    if manifest is None:
        return {}
    return {
        name: (file.size, file.digest, with_times and file.changed_s)
        for name, file in Manifest.read(manifest).files.items()
    }


def in_locks(old: Path | None, new: Path | None) -> bool:
    """Compare two locks, the lists of the jobs' pinned packages.

    Return whether a package has another version or was removed. Raises OSError.
    """
    before, after = (set(path.read_bytes().splitlines() if path else ()) for path in (old, new))
    return not before <= after
