"""Bringing a job's files home: `grid submit` and `grid result -o`.

- They go where `python job.py` would have left them, also over what an earlier run left, with their
  modes; or all into one folder.
- Names come from other machines: one that leads out of the folders that the job may write to, or
  through a symbolic link out of them, is refused, and the command fails.
- A file appears whole: it is written under a temporary name and moved.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from cli.console import console
from cli.errors import GRID_FAILED, Failure
from cli.text import clean, files_line, listed
from grid.api.client import Client

OUTPUT_PREFIX = "output/"


def bring_home(client: Client, job: str, files: Sequence[Mapping[str, Any]], script: Path, arguments: Sequence[str]) -> None:
    """Put the files where the script, started here with these arguments, would have left them. Raises Failure."""
    here = Path.cwd()
    common = Path(os.path.commonpath([here, script.resolve().parent]))
    named = "\n".join(arguments)
    with contextlib.suppress(OSError):
        named += script.read_text(errors="replace")

    def bounds(name: str) -> Path:
        """Beside these folders only what the user or the script names: other machines can't know what lies there."""
        while name.startswith("../") and name not in named:
            name = posixpath.dirname(name)
        return common.parent if name.startswith("../") else common

    _fetch(client, job, {str(file["name"]): file for file in files}, here, bounds)


def fetch(client: Client, job: str, files: Sequence[Mapping[str, Any]], into: Path, prefix: str = "") -> None:
    """Put all files into one folder; what lies in `prefix` there, at its top. Raises Failure."""
    names = [str(file["name"]) for file in files]
    while any(name.startswith("../") for name in names):
        names = [name.removeprefix("../") for name in names]
    shorter = [name.removeprefix(prefix) for name in names]
    if len(set(shorter)) == len(names):
        names = shorter
    if len(set(names)) < len(names):  # one beside the script, one where it was started
        names = [str(file["name"]).replace("../", "up/") for file in files]
    into = Path(os.path.abspath(into))
    _fetch(client, job, dict(zip(names, files, strict=True)), into, lambda name: into)


def _fetch(client: Client, job: str, files: Mapping[str, Mapping[str, Any]], into: Path, bounds: Callable[[str], Path]) -> None:
    """Fetch files, named relative to `into`, that lie within their bounds. Raises Failure after fetching all that may be."""
    packs = Packs(client, job)
    written: list[Mapping[str, Any]] = []
    refused: list[str] = []
    try:
        for name, file in files.items():
            path = _target(into, name, bounds(name))
            mode = int(file.get("mode") or 0o644)
            if path is None or (path.is_dir() and not path.is_symlink() and not stat.S_ISDIR(mode)):
                refused.append(clean(name))
                continue
            if _place(path, mode, int(file.get("time_ns") or 0), packs.bodies(file), bounds(name)):
                written.append({"name": name, "size": file.get("size")})
            else:
                refused.append(clean(name))
    except OSError as error:
        message = f"can't write {clean(str(error.filename or into))}: {error.strerror}"
        raise Failure("output", message, f"fetch the files with: grid result {job[:8]} -o DIR", status=GRID_FAILED) from None
    if written:
        console.say_line(files_line(written, " in this folder" if into == Path.cwd() else f" in {into}"))
    if refused:
        message = f"not written: {listed(refused)} would lie outside of {clean(str(bounds('')))}, or a folder is in the way"
        raise Failure("output", message, f"get them with: grid result {job[:8]} -o DIR", status=GRID_FAILED)


class Packs:
    """Fetches files of a job. Small ones lie together in blobs: each of these is fetched once."""

    def __init__(self, client: Client, job: str) -> None:
        self._client = client
        self._job = job
        self._blob = ""
        self._data = b""

    def bodies(self, file: Mapping[str, Any]) -> Iterable[bytes]:
        """What a file holds, piece by piece."""
        if "blob" not in file:
            return self._fetch(name=file["name"])
        blob, start, size, whole = str(file["blob"]), int(file["start"]), int(file["size"]), int(file["whole"])
        place = {"name": file["name"], "blob": blob, "start": 0, "whole": whole}
        if size == whole:
            return self._fetch(**place, size=size)
        if self._blob != blob:
            self._blob, self._data = blob, b"".join(self._fetch(**place, size=whole))
        return [self._data[start : start + size]]

    def _fetch(self, **where: Any) -> Iterator[bytes]:
        for _, _, body in self._client.stream("result_file", job=self._job, **where):
            yield body


def _target(into: Path, name: str, bounds: Path) -> Path | None:
    """Where a file of this name goes; None: it leads out of the bounds, or through a link out of them."""
    if not name or name.startswith("/") or "\0" in name:
        return None
    path = Path(os.path.normpath(into / name))
    inside = path.is_relative_to(bounds) and path not in (into, bounds)
    return path if inside and path.parent.resolve().is_relative_to(bounds.resolve()) else None


def _place(path: Path, mode: int, time_ns: int, bodies: Iterable[bytes], bounds: Path) -> bool:
    """Make a file, link or empty folder. False: the link leads out of the bounds. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if stat.S_ISDIR(mode):
        path.mkdir(exist_ok=True)
        return True
    if stat.S_ISLNK(mode):
        leads = os.fsdecode(b"".join(bodies))
        if not (path.parent / leads).resolve().is_relative_to(bounds.resolve()):
            return False
        path.unlink(missing_ok=True)
        path.symlink_to(leads)
        return True
    allowed = mode & 0o777 if path.exists() else mode & 0o777 & ~_umask()
    descriptor, temporary = tempfile.mkstemp(prefix=".grid-", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            for body in bodies:
                file.write(body)
            os.fchmod(file.fileno(), allowed)
        if time_ns:
            os.utime(temporary, ns=(time_ns, time_ns))
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    return True


def _umask() -> int:
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
