"""Bringing a job's files home: `grid submit` and `grid result -o`.

- They go where `python job.py` would have left them, also over what an earlier run left, with their
  modes; or all into one folder.
- Names come from other machines: one that leads out of the folders that the job may write to, or
  through a symbolic link out of them, is refused, and the command fails.
- So is what shells, git and editors would run by themselves, unless it goes into a new folder.
- A file appears whole: it is written under a temporary name and moved.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import re
import stat
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from cli.console import console
from cli.errors import GRID_FAILED, Failure
from cli.text import clean, files_line, listed
from grid.api.client import Client
from grid.protocol import limits

OUTPUT_PREFIX = "output/"
STARTUP_NAMES = re.compile(
    r"\.(git|hg|svn|jj|github|husky|ssh|gnupg|config|local|venv|tox|vscode|idea|ipython|jupyter|gitconfig|pre-commit-config\.yaml"
    r"|env|z?login|z?logout|zshenv|[rxz]?profile|bash_\w+|gdbinit|\w+rc)|site-packages|__pycache__|(site|user)customize\.py"
    r"|uv\.toml",
    re.IGNORECASE,
)
"""Files and folders whose content other programs run unasked. In the home folder, all hidden ones count."""
STARTUP_MARKS = "pyvenv.cfg", "conda-meta", "control.sock"
"""What a Python environment or a peer's home holds, whatever its name is."""
PACK_BYTES_MAX = 16 << 20
"""Kept in memory. An honest peer's packs have half of that."""
LINK_BYTES_MAX = 4096


def bring_home(client: Client, job: str, files: Sequence[Mapping[str, Any]], script: Path, arguments: Sequence[str]) -> None:
    """Put the files where the script, started here with these arguments, would have left them. Raises Failure."""
    here = Path.cwd()
    beside = script.resolve().parent
    common = Path(os.path.commonpath([here, beside]))
    named = "\n".join(arguments)
    with contextlib.suppress(OSError):
        named += script.read_text(errors="replace")

    def bounds(name: str) -> Path:
        """Beside these folders only what the user or the script names: other machines can't know what lies there."""
        path = Path(os.path.normpath(here / name))
        while name.startswith("../") and name not in named:
            name = posixpath.dirname(name)
        if name.startswith("../") and not name.endswith("/..") and path.is_relative_to(os.path.normpath(here / name)):
            return common.parent
        if _home().is_relative_to(common):  # all of the user's files are no project
            return beside if path.is_relative_to(beside) and common != here else here
        return common

    _fetch(client, job, {str(file["name"]): file for file in files}, here, bounds, fresh=False)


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
    _fetch(client, job, dict(zip(names, files, strict=True)), into, lambda name: into, fresh=not into.exists())


def _fetch(
    client: Client, job: str, files: Mapping[str, Mapping[str, Any]], into: Path, bounds: Callable[[str], Path], *, fresh: bool
) -> None:
    """Fetch files, named relative to `into`, that lie within their bounds. Raises Failure after fetching all that may be."""
    if sum(abs(int(file.get("size") or 0)) for file in files.values()) > limits.OUTPUT_FILE_BYTES_MAX:
        raise Failure("output", "not written: the job's files are larger than a job can leave", status=GRID_FAILED)
    packs = Packs(client, job)
    written: list[Mapping[str, Any]] = []
    refused: list[str] = []
    startup: list[str] = []

    def may_lead_to(target: Path) -> bool:
        """The bounds are the target's own: a link at a `../` path that the script names must not open up its neighbours."""
        return target.is_relative_to(_real(bounds(os.path.relpath(target, _real(into)))))

    try:
        for name, file in files.items():
            path = _target(into, name, bounds(name))
            mode = int(file.get("mode") or 0o644)
            if path is None or (path.is_dir() and not path.is_symlink() and not stat.S_ISDIR(mode)):
                refused.append(clean(name))
                continue
            if not fresh and _runs_unasked(path, into):
                startup.append(clean(name))
            elif _place(path, mode, int(file.get("time_ns") or 0), packs.bodies(file), may_lead_to):
                written.append({"name": name, "size": file.get("size")})
            else:
                refused.append(clean(name))
    except OSError as error:
        message = f"can't write {clean(str(error.filename or into))}: {error.strerror}"
        raise Failure("output", message, f"fetch the files with: grid result {job[:8]} -o DIR", status=GRID_FAILED) from None
    except (ValueError, OverflowError) as error:
        raise Failure("output", f"the job's list of files is damaged: {clean(str(error))}", status=GRID_FAILED) from None
    if written:
        console.say_line(files_line(written, " in this folder" if into == Path.cwd() else f" in {into}"))
    if startup and not refused:
        message = f"not written: {listed(startup)}, which other programs would run or obey"
        raise Failure("output", message, f"get them with: grid result {job[:8]} -o NEW_FOLDER", status=GRID_FAILED)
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
        if size == whole or whole > PACK_BYTES_MAX:
            return self._fetch(**place | {"start": start}, size=size)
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
    return path if inside and _real(path.parent).is_relative_to(_real(bounds)) else None


def _runs_unasked(path: Path, into: Path) -> bool:
    """Whether a file is or lies in one of STARTUP_NAMES or a folder with STARTUP_MARKS, other than those that `into` lies in."""
    for place, base in ((path, into), (_real(path.parent) / path.name, _real(into))):
        for part in (place, *place.parents):
            if base.is_relative_to(part):
                break
            if STARTUP_NAMES.fullmatch(part.name) or (part.name.startswith(".") and part.parent == _home()):
                return True
            if (part.name == "bin" and part.parent == _home()) or any(os.path.lexists(part / mark) for mark in STARTUP_MARKS):
                return True
    return False


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))  # unlike `resolve`, it raises nothing where links form a loop


def _home() -> Path:
    return _real(Path(os.path.expanduser("~")))


def _place(path: Path, mode: int, time_ns: int, bodies: Iterable[bytes], may_lead_to: Callable[[Path], bool]) -> bool:
    """Make a file, link or empty folder. False: the link leads out of the bounds. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if stat.S_ISDIR(mode):
        path.mkdir(exist_ok=True)
        return True
    if stat.S_ISLNK(mode):
        # With ".." in its middle, a later link could make it lead elsewhere.
        leads = os.path.normpath(os.fsdecode(b"".join(body[:LINK_BYTES_MAX] for body in bodies)))
        target = _real(path.parent / leads)
        if not may_lead_to(target) or _runs_unasked(target, path.parent):
            return False
        path.unlink(missing_ok=True)
        path.symlink_to(leads)
        return True
    allowed = mode & 0o777 & (~_umask() | (path.stat().st_mode if path.exists() else 0))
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
