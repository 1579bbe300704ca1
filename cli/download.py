"""Downloads the files that a job has written, for `grid submit` and `grid result -o`.

`fetch_in_place` puts each file where `python job.py` would have written it, replacing files from
earlier runs. `fetch` puts all files into one folder. Both get the data from this machine's peer.

Other machines choose the file names, so `cli.destination` checks each one before it writes the
file. If it refuses some files, the others are still downloaded, and the command then fails.
Project files, such as `pyproject.toml`, are not refused, but go into a new folder.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cli.destination import Destination, has_content, home_folder, lies_within, new_folder
from cli.display.console import console
from cli.display.text import clean, files_line, listed
from cli.errors import GRID_FAILED, Failure
from cli.project_files import ProjectFiles
from grid.ipc.answers.following import File
from grid.ipc.control_client import Client
from grid.ipc.phrases import bar, plural
from grid.protocol import limits, listing

OUTPUT_PREFIX = "output/"
PACK_BYTES_MAX = 16 << 20
"""A pack is a bundle of small files. Packs up to this size are kept in memory. A correct peer makes
packs of at most half this size.
"""
FILES_BETWEEN_UPDATES = 5_000
"""The number of files between redraws of the progress line, or about half a second's work."""


class FileList:
    """The complete list of a job's output files, built from the peer's reply to `result`.

    If a job has many files, the reply contains placeholder entries that refer to compressed pages
    of the list (see `grid.protocol.listing`). The constructor downloads these pages. They stay
    compressed and are unpacked on each iteration, because a million entries would take half a
    gigabyte.

    The constructor raises Failure if the list is damaged, or is larger than a job may produce.
    """

    def __init__(self, client: Client, job: str, entries: Sequence[File]) -> None:
        self._named = [entry for entry in entries if entry.name != listing.STAND_IN]
        self._pages: list[bytes] = []
        self.names: list[str] = []
        self.size = self._name_chars = 0
        self._count(self._named)
        packs = Packs(client, job)
        for entry in entries:
            # For a page's placeholder, `start` is the page's number of files and `whole` is its
            # size in bytes. A placeholder whose `start` is 0 only keeps a blob of file contents
            # from being deleted. We skip it, because the pages list those files.
            if entry.name == listing.STAND_IN and entry.start:
                if entry.whole > listing.PAGE_BYTES_MAX:
                    raise _damaged(f"one of its pages is too large ({entry.whole} bytes)")
                self._pages.append(
                    b"".join(packs.bodies(replace(entry, start=0, size=entry.whole)))
                )
                try:
                    self._count(listing.unpack_page(self._pages[-1]))
                except ValueError as error:
                    raise _damaged(error) from None

    def _count(self, files: Sequence[File]) -> None:
        self.names += [file.name for file in files]
        self.size += sum(file.size for file in files)
        self._name_chars += sum(len(file.name.lstrip("./")) for file in files)
        if (
            len(self.names) > limits.OUTPUT_FILES_MAX
            or self._name_chars > limits.OUTPUT_NAME_CHARS_MAX
        ):
            raise _damaged("it is longer than the limit for one job")

    def __iter__(self) -> Iterator[File]:
        yield from self._named
        for page in self._pages:
            yield from listing.unpack_page(page)


def _damaged(why: object) -> Failure:
    return Failure(
        "output", f"the job's list of files is damaged: {clean(str(why))}", status=GRID_FAILED
    )


def fetch_in_place(
    client: Client, job: str, entries: Sequence[File], script: Path, arguments: Sequence[str]
) -> None:
    """Download each file to where `script` would have written it if it had run here.

    `entries` is the list of files in the peer's reply to `result`, and `arguments` are the script's
    arguments. Raises Failure if a file is refused or can't be written.
    """
    here, script_folder = os.getcwd(), str(script.resolve().parent)
    common = os.path.commonpath([here, script_folder])
    holds_home = lies_within(home_folder(), common)
    named = "\n".join(arguments)
    with contextlib.suppress(OSError):
        named += script.read_text(errors="replace")

    def bounds(name: str) -> str:
        """Return the folder within which the file `name` must stay.

        Normally that is the common ancestor of the working folder and the script's folder, so that
        a job can't overwrite unrelated files. A path that starts with `../` may reach into that
        ancestor's parent, but only if the script's text or its arguments mention the path.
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
        # If the common ancestor contains the user's whole home folder, a job could overwrite too
        # much. The file is then confined to the working folder or the script's folder.
        if holds_home:
            return script_folder if lies_within(path, script_folder) and common != here else here
        return common

    files = FileList(client, job, entries)
    _fetch(client, job, files, files.names, here, bounds, [here, script_folder])


def fetch(
    client: Client,
    job: str,
    entries: Sequence[File],
    into: Path,
    prefix: str = "",
    script: Path | None = None,
) -> None:
    """Download all files into the folder `into`. Raises Failure if one can't be written.

    Leading `../` components and `prefix` are removed from the names, unless removing them would
    give two files the same name. `script` is the job's script, if its path here is known.
    """
    files, folder = FileList(client, job, entries), os.path.abspath(into)
    names = _inside(files.names, prefix)
    starts = [os.curdir, *([str(script.resolve().parent)] if script else [])]
    _fetch(client, job, files, names, folder, lambda name: folder, starts)


def _inside(given: list[str], prefix: str = "") -> list[str]:
    """Return names that don't lead out of a folder, as `fetch` describes."""
    names = given
    while any(name.startswith("../") for name in names):
        names = [name.removeprefix("../") for name in names]
    shorter = [name.removeprefix(prefix) for name in names]
    if len(set(shorter)) == len(names):
        names = shorter
    # If two names differ only in their leading "../", removing it would make them collide. Each
    # "../" is then replaced by "up/" instead.
    if len(set(names)) < len(names):
        names = [name.replace("../", "up/") for name in given]
    return names


def _fetch(
    client: Client,
    job: str,
    files: FileList,
    names: list[str],
    into: str,
    bounds: Callable[[str], str],
    starts: Sequence[str],
) -> None:
    """Download `files` under `names`, which are relative to the folder `into`.

    `bounds` returns the folder within which a name must stay. If `into` exists already, two kinds
    of files stay out of it. Project files go into a new folder (`ProjectFiles` explains `starts`),
    and files that other programs would run or read as settings are refused. If files are refused,
    Failure is raised after the others have been written.
    """
    packs, destination = Packs(client, job), Destination(into, bounds)
    fresh = not os.path.exists(into)
    written: list[str] = []
    refused: list[str] = []
    startup: list[str] = []
    aside: dict[str, File] = {}
    size = 0
    try:
        projects = ProjectFiles(into, () if fresh else names, starts)
        for done, (name, file) in enumerate(zip(names, files, strict=True), 1):
            path = destination.path_of(name, _mode(file))
            if path is None:
                refused.append(clean(name))
            elif not fresh and any(map(projects.includes, {path, destination.real_path(path)})):
                if not has_content(path, packs.bodies(file)):
                    aside[os.path.relpath(path, into)] = file
            elif not fresh and destination.is_run_automatically(path):
                startup.append(clean(name))
            elif _place(destination, path, file, packs):
                written.append(name)
                size += file.size
            else:
                refused.append(clean(name))
            if done % FILES_BETWEEN_UPDATES == 0:
                count = f"{done:,} of {plural(len(names), 'file')}"
                console.live([[(f"{bar(done, len(names), 20)} {count} fetched", "")]])
        if aside:
            refused += _set_aside(aside, new_folder(os.path.join(into, f"grid-{job[:8]}")), packs)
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
        message = (
            f"not written: {listed(startup)}, which other programs would run or read as settings"
        )
        raise Failure(
            "output",
            message,
            f"get them with: grid result {job[:8]} -o NEW_FOLDER",
            status=GRID_FAILED,
        )
    if refused:
        message = (
            f"not written: {listed(refused)} would be outside of {clean(bounds(''))}, "
            "or a folder is in the way"
        )
        raise Failure(
            "output", message, f"get them with: grid result {job[:8]} -o DIR", status=GRID_FAILED
        )


def _set_aside(files: Mapping[str, File], folder: str, packs: Packs) -> list[str]:
    """Write project files into a new folder, say so, and return the names that were refused."""
    destination = Destination(folder, lambda name: folder)
    written: list[str] = []
    refused: list[str] = []
    for name, (given, file) in zip(_inside(list(files)), files.items(), strict=True):
        path = destination.path_of(name, _mode(file))
        is_written = path is not None and _place(destination, path, file, packs)
        (written if is_written else refused).append(clean(given))
    if written:
        console.say(
            f"{listed(written)} went into the new folder {clean(folder)}, "
            "because a job must not choose the packages of your next submission",
            "yellow",
        )
    return refused


def _place(destination: Destination, path: str, file: File, packs: Packs) -> bool:
    return destination.place(path, _mode(file), file.time_ns or 0, packs.bodies(file))


def _mode(file: File) -> int:
    return file.mode or 0o666


class Packs:
    """Downloads the contents of a job's files.

    Small files are stored together in packs. The most recent pack is cached, so that consecutive
    files need only one download.
    """

    def __init__(self, client: Client, job: str) -> None:
        self._client = client
        self._job = job
        self._blob = ""
        self._data = b""

    def bodies(self, file: File) -> Iterable[bytes]:
        """Return the file's content as an iterable of chunks."""
        # A peer of release 19180a6 tells only the file's name and size.
        if not file.blob:
            return self._fetch(name=file.name)
        blob, start, size, whole = file.blob, file.start, file.size, file.whole
        if not size:
            return []
        place = {"name": file.name, "blob": blob, "start": 0, "whole": whole}
        if size == whole or whole > PACK_BYTES_MAX:
            return self._fetch(**place | {"start": start}, size=size)
        if self._blob != blob:
            self._blob, self._data = blob, b"".join(self._fetch(**place, size=whole))
        return [self._data[start : start + size]]

    def _fetch(self, **where: Any) -> Iterator[bytes]:
        for _, _, body in self._client.stream("result_file", job=self._job, **where):
            yield body
