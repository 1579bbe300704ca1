"""Bringing a job's files home: `grid submit` and `grid result -o`.

They go where `python job.py` would have left them, also over what an earlier run left, or all into
one folder. `cli.destination` writes them. If it refuses some, the rest are still fetched, and the
command then fails.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from cli.destination import Destination, home_folder, lies_within
from cli.display.console import console
from cli.display.text import bar, clean, files_line, listed, plural
from cli.errors import GRID_FAILED, Failure
from grid.ipc.control_client import Client
from grid.protocol import limits, listing

OUTPUT_PREFIX = "output/"
PACK_BYTES_MAX = 16 << 20
"""Kept in memory. An honest peer's packs have half of that."""
FILES_BETWEEN_UPDATES = 5_000
"""The progress line is redrawn after this many files, which take about half a second."""

Entry: TypeAlias = Mapping[str, Any]
"""A file as `grid.protocol.answers.File` describes it."""


class FileList:
    """All files of a job, given the entries with which the peer has answered `result`.

    The pages of a long list (`grid.protocol.listing`) are fetched once and kept compressed. Each
    iteration unpacks them again, because a million entries would take half a gigabyte. Raises
    Failure if the list is damaged or passes the limits that every leader keeps.
    """

    def __init__(self, client: Client, job: str, entries: Sequence[Entry]) -> None:
        self._named = [entry for entry in entries if entry["name"] != listing.STAND_IN]
        self._pages: list[bytes] = []
        self.names: list[str] = []
        self.size = self._name_chars = 0
        self._count(self._named)
        packs = Packs(client, job)
        for entry in entries:
            if entry["name"] == listing.STAND_IN and entry["start"]:
                if entry["whole"] > listing.PAGE_BYTES_MAX:
                    raise _damaged(f"one of its pages has {entry['whole']} bytes")
                self._pages.append(
                    b"".join(packs.bodies({**entry, "start": 0, "size": entry["whole"]}))
                )
                try:
                    self._count(listing.unpack_page(self._pages[-1]))
                except ValueError as error:
                    raise _damaged(error) from None

    def _count(self, files: Sequence[Entry]) -> None:
        self.names += [str(file["name"]) for file in files]
        self.size += sum(abs(int(file.get("size") or 0)) for file in files)
        self._name_chars += sum(len(str(file["name"]).lstrip("./")) for file in files)
        if self.size > limits.OUTPUT_FILE_BYTES_MAX:
            raise Failure(
                "output",
                "not written: the job's files are larger than a job can leave",
                status=GRID_FAILED,
            )
        if (
            len(self.names) > limits.OUTPUT_FILES_MAX
            or self._name_chars > limits.OUTPUT_NAME_CHARS_MAX
        ):
            raise _damaged("it is longer than a job can leave")

    def __iter__(self) -> Iterator[Entry]:
        yield from self._named
        for page in self._pages:
            yield from listing.unpack_page(page)


def _damaged(why: object) -> Failure:
    return Failure(
        "output", f"the job's list of files is damaged: {clean(str(why))}", status=GRID_FAILED
    )


def bring_home(
    client: Client, job: str, entries: Sequence[Entry], script: Path, arguments: Sequence[str]
) -> None:
    """Put the files where the script, started here with these arguments, would have left them.
    Raises Failure.
    """
    here, beside = os.getcwd(), str(script.resolve().parent)
    common = os.path.commonpath([here, beside])
    holds_home = lies_within(home_folder(), common)
    named = "\n".join(arguments)
    with contextlib.suppress(OSError):
        named += script.read_text(errors="replace")

    def bounds(name: str) -> str:
        """Beside these folders only what the user or the script names: other machines can't know
        what lies there.
        """
        path = os.path.normpath(os.path.join(here, name))
        while name.startswith("../") and name not in named:
            name = posixpath.dirname(name)
        if (
            name.startswith("../")
            and not name.endswith("/..")
            and lies_within(path, os.path.normpath(os.path.join(here, name)))
        ):
            return os.path.dirname(common)
        if holds_home:  # all of the user's files are no project
            return beside if lies_within(path, beside) and common != here else here
        return common

    files = FileList(client, job, entries)
    _fetch(client, job, files, files.names, here, bounds, fresh=False)


def fetch(client: Client, job: str, entries: Sequence[Entry], into: Path, prefix: str = "") -> None:
    """Put all files into one folder; what lies in `prefix` there, at its top. Raises Failure."""
    files = FileList(client, job, entries)
    names = files.names
    while any(name.startswith("../") for name in names):
        names = [name.removeprefix("../") for name in names]
    shorter = [name.removeprefix(prefix) for name in names]
    if len(set(shorter)) == len(names):
        names = shorter
    if len(set(names)) < len(names):  # one beside the script, one where it was started
        names = [name.replace("../", "up/") for name in files.names]
    folder = os.path.abspath(into)
    _fetch(client, job, files, names, folder, lambda name: folder, fresh=not into.exists())


def _fetch(
    client: Client,
    job: str,
    files: FileList,
    names: list[str],
    into: str,
    bounds: Callable[[str], str],
    *,
    fresh: bool,
) -> None:
    """Fetch the files under these names, which are relative to `into`. Raises Failure after
    fetching all that may be.
    """
    packs, destination = Packs(client, job), Destination(into, bounds)
    written: list[str] = []
    refused: list[str] = []
    startup: list[str] = []
    size = 0
    try:
        for done, (name, file) in enumerate(zip(names, files, strict=True), 1):
            mode = int(file.get("mode") or 0o666)
            path = destination.path_of(name, mode)
            if path is not None and not fresh and destination.runs_unasked(path):
                startup.append(clean(name))
            elif path is not None and destination.place(
                path, mode, int(file.get("time_ns") or 0), packs.bodies(file)
            ):
                written.append(name)
                size += int(file.get("size") or 0)
            else:
                refused.append(clean(name))
            if done % FILES_BETWEEN_UPDATES == 0:
                console.live(
                    [
                        [
                            (
                                f"{bar(done, len(names), 20)} {done:,} of {plural(len(names), 'file')} fetched",
                                "",
                            )
                        ]
                    ]
                )
    except OSError as error:
        message = f"can't write {clean(str(error.filename or into))}: {error.strerror}"
        raise Failure(
            "output",
            message,
            f"fetch the files with: grid result {job[:8]} -o DIR",
            status=GRID_FAILED,
        ) from None
    except (ValueError, OverflowError, RecursionError) as error:
        raise _damaged(error) from None
    finally:
        console.live([])
    if written:
        console.say_line(
            files_line(written, size, " in this folder" if into == os.getcwd() else f" in {into}")
        )
    if startup and not refused:
        message = f"not written: {listed(startup)}, which other programs would run or obey"
        raise Failure(
            "output",
            message,
            f"get them with: grid result {job[:8]} -o NEW_FOLDER",
            status=GRID_FAILED,
        )
    if refused:
        message = f"not written: {listed(refused)} would lie outside of {clean(bounds(''))}, or a folder is in the way"
        raise Failure(
            "output", message, f"get them with: grid result {job[:8]} -o DIR", status=GRID_FAILED
        )


class Packs:
    """Fetches files of a job. Small ones lie together in blobs: each of these is fetched once."""

    def __init__(self, client: Client, job: str) -> None:
        self._client = client
        self._job = job
        self._blob = ""
        self._data = b""

    def bodies(self, file: Entry) -> Iterable[bytes]:
        """What a file holds, piece by piece."""
        if "blob" not in file:
            return self._fetch(name=file["name"])
        blob, start, size, whole = (
            str(file["blob"]),
            int(file["start"]),
            int(file["size"]),
            int(file["whole"]),
        )
        if not size:
            return []
        place = {"name": file["name"], "blob": blob, "start": 0, "whole": whole}
        if size == whole or whole > PACK_BYTES_MAX:
            return self._fetch(**place | {"start": start}, size=size)
        if self._blob != blob:
            self._blob, self._data = blob, b"".join(self._fetch(**place, size=whole))
        return [self._data[start : start + size]]

    def _fetch(self, **where: Any) -> Iterator[bytes]:
        for _, _, body in self._client.stream("result_file", job=self._job, **where):
            yield body
