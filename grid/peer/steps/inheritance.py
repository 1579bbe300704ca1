"""Merges the output files of a job's steps with the files that were sent with the job.

The job should see what it would see if all steps had run in the user's folders, one after another:

- A step's file replaces the sent file of that path, which is probably left from an earlier run. The
  exception is a file that the user has changed since the step ended.
- A later step's file replaces an earlier one's. If neither waited for the other, the user is told.
- A symbolic link becomes a copy of its target, as it does when a file is sent.

Paths are names in the job's archive, whose root stands for "/" on the user's machine. Every file
that a step can have written thus has a place. The functions block, and raise ValueError or OSError.
"""

from __future__ import annotations

import json
import posixpath
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from grid.ipc.answers.following import File
from grid.ipc.answers.jobs import Description
from grid.ipc.patterns import OWN_FILES, STDLIB, manifest_name, plain_name
from grid.ipc.phrases import first_few
from grid.protocol.job import JobSpec, Step
from grid.storage.blobs.blob import BlobId, blob_id_from_hex
from grid.storage.blobs.manifest import TIME_MAX, InputFile, Manifest
from grid.worker.archive import members
from grid.worker.sandbox.mounts import LINKS_MAX

SHOWN_MAX: Final = 5
"""A warning names at most this many files."""
EDITED: Final = "the job uses your version of {}, because it is newer than the earlier job's"
CONTESTED: Final = (
    "two earlier jobs wrote {}, and neither waited for the other. The job gets the version of the "
    "one that --after names last: give each job its own files"
)
DANGLING: Final = (
    "the job lacks {}, which an earlier job left as a link to something that this job doesn't get: "
    "send its target with --file, or use the target's own path"
)


class Ended(NamedTuple):
    """A step that has ended, and what it has left."""

    step: Step
    shown: Description
    files: Sequence[File]
    targets: Mapping[str, str]
    """The target of each symbolic link among `files`, by the link's name."""


class Inheritance:
    """The files of a job with steps. Call `add` for each step in order, and then `manifest`."""

    def __init__(self, spec: JobSpec, archive: Path, manifest: Path | None) -> None:
        """`archive` and `manifest` hold the job's own code and its own list of inputs."""
        self.folders: dict[str, None] = {}
        """The empty folders that the steps have left."""
        self._spec = spec
        self._script_folder = posixpath.dirname(spec.script)
        self._own = {file.name: file for file in _files_in(manifest)}
        self._sent = dict(self._sent_files(archive))
        self._inherited: dict[str, InputFile] = {}
        self._links: dict[str, str] = {}
        self._writers: dict[str, str] = {}
        self._remarks: dict[str, list[str]] = {EDITED: [], CONTESTED: [], DANGLING: []}

    def _sent_files(self, archive: Path) -> Iterator[tuple[str, InputFile]]:
        """Yield each file that was sent with the job, after its path."""
        blob, whole = BlobId(self._spec.code.id), self._spec.code.size
        for _, each in members(archive):
            if each.isreg():
                fields = each.size, blob, each.offset_data, each.mode & 0o777, each.mtime
                yield each.name, InputFile("", *fields, pack_bytes=whole)
        for name, file in self._own.items():
            if name.startswith(OWN_FILES):
                yield _joined(self._spec.cwd, plain_name(name.removeprefix(OWN_FILES))), file
            elif not name.startswith(("@/", STDLIB)):
                yield _joined(self._script_folder, plain_name(name)), file

    def add(self, ended: Ended) -> None:
        """Apply the files of the next step."""
        before = {step.id for step in ended.shown.after or ()}
        ended_s = ended.shown.ended_s or self._spec.created_s
        for file in ended.files:
            path = _joined(self._spec.cwd, ended.step.folder, file.name)
            mode, changed_s = file.mode or 0o644, (file.time_ns or 0) / 1e9
            sent = self._sent.get(path)
            if stat.S_ISDIR(mode):
                self.folders[path] = None
                continue
            if sent is not None and ended_s < sent.changed_s < self._spec.created_s:
                self._remarks[EDITED].append(path)
                continue
            if path in self._writers and self._writers[path] not in before:
                self._remarks[CONTESTED].append(path)
            self._writers[path] = ended.shown.id
            self._links.pop(path, None)
            if stat.S_ISLNK(mode):
                self._links[path] = ended.targets[file.name]
            else:
                fields = file.size, blob_id_from_hex(file.blob), file.start, mode & 0o777
                self._inherited[path] = InputFile("", *fields, changed_s, pack_bytes=file.whole)

    def manifest(self) -> bytes:
        """Return the list of all the job's inputs, in the format of `Manifest`."""
        known = self._sent | self._inherited
        for link in self._links:
            copies = dict(self._behind(link, known))
            self._inherited |= copies
            if not copies:
                self._remarks[DANGLING].append(link)
        files = dict(self._own)
        for path, file in self._inherited.items():
            files[manifest_name(posixpath.relpath(f"/{path}", f"/{self._script_folder}"))] = file
        return json.dumps([_row(name, files[name]) for name in sorted(files)]).encode()

    def _behind(self, link: str, known: Mapping[str, InputFile]) -> Iterator[tuple[str, InputFile]]:
        """Yield the file or the files to which a link leads, each after its path through it."""
        target = link
        for _ in range(LINKS_MAX):
            if target in self._links:
                target = _joined(posixpath.dirname(target), self._links[target])
        if target in known:
            yield link, known[target]
            return
        for path, file in known.items():
            if path.startswith(f"{target}/"):
                yield link + path.removeprefix(target), file

    def warnings(self) -> Iterator[str]:
        """Yield what the user should know about the merge. Call this after `manifest`."""
        for text, paths in self._remarks.items():
            if names := [posixpath.relpath(f"/{path}", f"/{self._spec.cwd}") for path in paths]:
                yield text.format(first_few(names, SHOWN_MAX))


def _files_in(manifest: Path | None) -> Iterator[InputFile]:
    for pack in Manifest.read(manifest).packs.values() if manifest else ():
        yield from (replace(file, pack_bytes=pack.size) for file in pack.files)


def _joined(*parts: str) -> str:
    """Join paths into a name in the archive, which can't lead above the archive's root."""
    return posixpath.normpath(posixpath.join("/", *parts)).lstrip("/")


def _row(name: str, file: InputFile) -> list[object]:
    state = file.mode, min(max(file.changed_s, 0), TIME_MAX - 1)
    place = file.size, file.pack.hex(), file.offset
    return [name, *place, state, file.digest.hex(), file.pack_bytes]
