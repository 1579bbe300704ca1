"""Merges the output files of a job's dependencies with the files that were sent with the job.

A dependency is an earlier job that `grid submit --after` names. A *sent* file is one that was
uploaded from the user's machine at submission. The job should see what it would see if all
dependencies had run in the user's folders, one after another:

- A dependency's file replaces the sent file of that path, which is probably left from an earlier
  run. The exception is a file that the user has changed since the dependency ended.
- A later dependency's file replaces an earlier one's. If neither waited for the other, the two
  versions are `rivals`, and the job fails if they differ (see `waiting.py`).
- Rows that dependencies have appended to a file are joined instead (see `appends.py`).
- What a dependency has removed is gone, with the same exception.
- A symbolic link becomes a copy of its target, as it does when a file is sent.

A dependency that a pattern has matched has a folder of its own instead. It gets all its files, as
with `grid result`, and changes nothing outside.

Paths are names in the job's tarball, whose root stands for "/" on the user's machine. Every file
that a dependency can have written thus has a place. Other names are converted on the way in and
out. For a script "p/src/run.py" that starts in "p", the path "p/out/a.csv" appears as:

- "out/a.csv" in warnings, and among the files of a dependency that also ran in "p";
- "@up1/out/a.csv" in a manifest (a list of inputs), whose names are relative to the script's
  folder. `manifest_name` writes "../" in this way, and `plain_name` reverses that.

No other content is copied, because an `InputFile` only points to a byte range of a blob. The
functions block, and raise ValueError or OSError.
"""

from __future__ import annotations

import glob
import json
import posixpath
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from grid.ipc.answers.following import File
from grid.ipc.answers.jobs import Description
from grid.ipc.patterns import STDLIB, TMPDIR_RESULTS, manifest_name, plain_name, upwards
from grid.ipc.phrases import command, first_few
from grid.ipc.sweeps import is_own_folder, names_inside, without_ids
from grid.peer.steps.appends import Append, Appends
from grid.protocol.job import BlobRef, JobSpec, Origin, Step
from grid.storage.blobs.blob import BlobId, blob_id_from_hex
from grid.storage.blobs.manifest import TIME_MAX, InputFile, Manifest
from grid.worker.sandbox.mounts import LINKS_MAX
from grid.worker.tarball import members

SHOWN_MAX: Final = 5
"""A warning names at most this many files."""
# Each of these warnings has a place for the names of the files that it is about.
EDITED: Final = (
    "the job uses your version of {}, because it is newer than the earlier job's: to use the "
    "earlier job's, move yours away and submit the job again"
)
CONTESTED: Final = (
    "two earlier jobs wrote {}, and neither waited for the other. The job gets the version of the "
    "one that --after names last: give each job its own files"
)
DIFFERENT: Final = (
    "{} and {} wrote different versions of {}, and neither waited for the other. Give each job its "
    "own files, or get each one's files in a folder of their own with: --after {}"
)
DANGLING: Final = (
    "the job lacks {}, which an earlier job left as a link to something that this job doesn't get: "
    "send its target with --file, or use the target's own path"
)
UNKNOWN_REMOVALS: Final = (
    "an earlier job in {} has removed too many files to list, so this job may still see them: "
    "if that matters, have this job remove them first"
)
LEFT_OVER: Final = (
    "the job gets {} from your folder, beside the files that an earlier job has written there: "
    "if that is left from an earlier run, remove it and submit the job again"
)


class Ended(NamedTuple):
    """A dependency that has ended, and what it has left."""

    dependency: Step
    shown: Description
    """The dependency's description, as `grid show` gives it."""
    files: Sequence[File]
    targets: Mapping[str, str]
    """The target of each symbolic link among `files`, by the link's name."""
    removed: Sequence[str] | None
    """The names of the files and folders that it has removed, or None if they are unknown."""
    bases: Mapping[str, int]
    """The size that each submitted file had before the dependency appended to it, by name."""

    def base_bytes(self, file: File) -> int | None:
        """Return where the rows begin, if the dependency is known to have only appended them."""
        origin = Origin.of(file.mode or 0)
        if origin is Origin.BEGUN_BY_APPENDING:
            return 0
        return self.bases.get(file.name) if origin is Origin.APPENDED_TO_SENT else None


class Inheritance:
    """The files of a job with dependencies. Call `add` for each in order, and then `manifest`."""

    def __init__(self, spec: JobSpec, tarball: Path, manifest: Path | None) -> None:
        """`tarball` and `manifest` hold the job's own code and its own list of inputs."""
        self._spec = spec
        self._script_folder = posixpath.dirname(spec.script)
        self._files = dict(_in_tarball(spec, tarball))
        """The job's files so far, by path. An empty `name` marks a file that arrives with the
        tarball, and so needs no row in the manifest.
        """
        self._unplaced: list[InputFile] = []
        """The inputs that have no path in the job's folder, such as the plan of its commands."""
        for file in _files_in(manifest):
            if file.name.startswith(("@/", STDLIB)):
                self._unplaced.append(file)
            else:
                self._files[_joined(self._script_folder, plain_name(file.name))] = file
        self._links: dict[str, str] = {}
        """The target of each symbolic link, by the link's path."""
        self._folders: dict[str, None] = {}
        """The folders that the dependencies list in their output, as an ordered set."""
        self._removed: set[str] = set()
        """The paths that the dependencies have removed."""
        self._writers: dict[str, Description] = {}
        """The dependency that has last written each path. Any other file was sent."""
        self._rivals: dict[str, list[tuple[Description, InputFile]]] = {}
        """The earlier versions of each path whose writers have not waited for each other."""
        self.appends: dict[str, Appends] = {}
        """The appends to each path that has only been appended to since it was last written."""
        self._names_by_warning: dict[str, dict[str, None]] = {}
        """The files that each warning is about, by its template, such as `EDITED`."""

    def add(self, ended: Ended) -> None:
        """Apply the removals and the files of the next dependency."""
        folder = _joined(self._spec.cwd, ended.dependency.folder)
        names = [file.name for file in ended.files]
        if is_own_folder(folder, ended.dependency.name, ended.dependency.job.hex()):
            names = names_inside(names)
        elif ended.removed is None:
            self._add_warning(UNKNOWN_REMOVALS, folder)
        elif ended.removed:
            self._remove({_joined(folder, name) for name in ended.removed}, ended)
        # This dependency has waited for these jobs, so overwriting their files is no conflict.
        predecessors = {dependency.id for dependency in ended.shown.after or ()}
        for name, file in zip(names, ended.files, strict=True):
            path = _joined(folder, name)
            mode = file.mode or 0o644
            if stat.S_ISDIR(mode):
                self._folders[path] = None
                continue
            base_bytes = None if path in self._links else ended.base_bytes(file)
            # Rows that the user has never had can't have been edited away.
            has_new_rows = base_bytes is not None and not ended.shown.is_fetched
            if has_new_rows or not self._is_edited(path, ended):
                earlier = self._writers.get(path)
                appends = self.appends.pop(path, None)
                if earlier is None or earlier.id in predecessors:
                    rivals = self._rivals.pop(path, ())
                    # Waiting for one of the jobs that have appended doesn't settle the others.
                    if appends:
                        self._rivals[path] = [r for r in rivals if r[0].id not in predecessors]
                elif path not in self._files or _may_be_replaced(path, earlier, ended.shown):
                    self._add_warning(CONTESTED, path)
                else:
                    self._rivals.setdefault(path, []).append((earlier, self._files[path]))
                self._writers[path] = ended.shown
                self._links.pop(path, None)
                if stat.S_ISLNK(mode):
                    self._links[path] = ended.targets[file.name]
                else:
                    appends = appends or Appends(self._files.get(path), earlier)
                    # The file begins at byte `start` of its blob, and `whole` is that blob's size.
                    size_blob_offset = file.size, blob_id_from_hex(file.blob), file.start
                    mode_and_mtime = mode & 0o777, (file.time_ns or 0) / 1e9
                    self._files[path] = InputFile(
                        path, *size_blob_offset, *mode_and_mtime, pack_bytes=file.whole
                    )
                    if base_bytes is not None:
                        appends.add(Append(ended.shown, self._files[path], base_bytes))
                        self.appends[path] = appends

    def set_joined(self, path: str, content: BlobRef | None) -> None:
        """Take what `Appends.joined` has made of a file, which is None if it has failed."""
        appends = self.appends[path]
        if content is not None:
            self._files[path] = replace(
                self._files[path],
                size=content.size,
                pack=BlobId(content.id),
                offset=0,
                changed_s=max(each.file.changed_s for each in appends.versions),
                pack_bytes=content.size,
            )
        elif appends.earlier and appends.is_edited():
            self._add_warning(EDITED, path)
            self._files[path] = replace(appends.earlier, name=path)
        else:
            return
        self._rivals.pop(path, None)
        self._names_by_warning.get(CONTESTED, {}).pop(self._shown(path), None)

    def _remove(self, paths: set[str], ended: Ended) -> None:
        """Drop everything at or below `paths`."""
        self._removed |= paths
        for path in [*self._files, *self._links, *self._folders]:
            if not paths.isdisjoint(upwards(path)) and not self._is_edited(path, ended):
                for table in (self._files, self._links, self._folders, self._writers, self._rivals):
                    table.pop(path, None)
                self.appends.pop(path, None)

    def _is_edited(self, path: str, ended: Ended) -> bool:
        """Return True, and tell the user, if the sent file at `path` is newer than a dependency."""
        if path in self._writers or path not in self._files or ended.shown.ended_s is None:
            return False
        # A time after the submission can't be that of a real edit, so it doesn't count.
        if is_edited := ended.shown.ended_s < self._files[path].changed_s < self._spec.created_s:
            self._add_warning(EDITED, path)
            # A name gives the file a row in the manifest. Its copy from the tarball would be lost
            # if `layout` removes the folder around it.
            self._files[path] = replace(self._files[path], name=path)
        return is_edited

    def rivals(self) -> Iterator[tuple[str, InputFile, InputFile]]:
        """Yield two versions of each contested file, after the message for when they differ."""
        for path, versions in self._rivals.items():
            name = self._shown(path)
            for writer, file in versions:
                names = writer.name, self._writers[path].name
                patterns = dict.fromkeys(command(f"{glob.escape(each)}*") for each in names)
                text = DIFFERENT.format(*names, name, " --after ".join(patterns))
                yield text, file, self._files[path]

    def compare(self, dependency: Step, files: Sequence[File]) -> list[str]:
        """Return those `files` of another run of `dependency` that the job lacks.

        The ones that it gets from the user's folder are noted as probably stale.
        """
        folder = _joined(self._spec.cwd, dependency.folder)
        missing_names = []
        for file in files:
            path = _joined(folder, file.name)
            if path in self._writers or stat.S_ISDIR(file.mode or 0):
                continue
            if path in self._files:
                self._add_warning(LEFT_OVER, path)
            else:
                missing_names.append(file.name)
        return missing_names

    def manifest(self) -> bytes:
        """Return the list of all the job's inputs, in the format of `Manifest`."""
        self._find_stale_outputs()
        copies: dict[str, InputFile] = {}
        for link in self._links:
            linked_files = dict(self._resolve_link(link))
            copies |= linked_files
            # Trackers such as wandb leave links to their own logs, which no later job reads.
            if not linked_files and not link.endswith(".log"):
                self._add_warning(DANGLING, link)
        rows = [_row(file.name, file) for file in self._unplaced]
        for path, file in (self._files | copies).items():
            # A file without a name is already in the tarball, and needs no row.
            if file.name or path in copies:
                name = manifest_name(posixpath.relpath(f"/{path}", f"/{self._script_folder}"))
                rows.append(_row(name, file))
        return json.dumps(rows).encode()

    def layout(self) -> bytes:
        """Return the paths to remove and the folders to create, as `Inherited.layout` has them."""
        return json.dumps([sorted(self._removed), [*self._folders]]).encode()

    def _resolve_link(self, link: str) -> Iterator[tuple[str, InputFile]]:
        """Yield (path through the link, file) for a link's target, or for each file below it."""
        target = link
        for _ in range(LINKS_MAX):
            if target in self._links:
                target = _joined(posixpath.dirname(target), self._links[target])
        if target in self._files:
            yield link, self._files[target]
            return
        for path, file in self._files.items():
            if path.startswith(f"{target}/"):
                yield link + path.removeprefix(target), file

    def _find_stale_outputs(self) -> None:
        """Note the sent files that look like output of an earlier run of the dependencies.

        For example, a dependency runs `rm -rf parts` and writes parts/1.csv. An old parts/2.csv on
        the user's machine was never sent to it, so it survives and may be sent with this job. A
        sent file is suspect if a dependency wrote one with the same subfolder and extension.
        """
        written_kinds = {_folder_and_extension(path) for path in self._writers}
        for path in self._files:
            is_in_subfolder = posixpath.dirname(path) != self._spec.cwd
            if (
                is_in_subfolder
                and path not in self._writers
                and _folder_and_extension(path) in written_kinds
            ):
                self._add_warning(LEFT_OVER, path)

    def _add_warning(self, text: str, path: str) -> None:
        self._names_by_warning.setdefault(text, {})[self._shown(path)] = None

    def _shown(self, path: str) -> str:
        return posixpath.relpath(f"/{path}", f"/{self._spec.cwd}")

    def warnings(self) -> list[str]:
        """Return what the user should know about the merge. Call this after `manifest`."""
        return [
            text.format(first_few([*names], SHOWN_MAX))
            for text, names in self._names_by_warning.items()
            if names
        ]


def _may_be_replaced(path: str, earlier: Description, later: Description) -> bool:
    """Return True for a log or a file from `$TMPDIR`, which no later job reads, and for the file of
    a job that was run again.
    """
    is_rerun = earlier.name == later.name and (earlier.ended_s or 0.0) < later.submitted_s
    return is_rerun or path.endswith(".log") or f"/{TMPDIR_RESULTS}/" in f"/{path}"


def _in_tarball(spec: JobSpec, tarball: Path) -> Iterator[tuple[str, InputFile]]:
    """Yield (path, file) for each file in the job's tarball, as a byte range of that blob."""
    for _, member in members(tarball):
        if member.isreg():
            size_blob_offset = member.size, BlobId(spec.code.id), member.offset_data
            mode_and_mtime = member.mode & 0o777, member.mtime
            yield (
                member.name,
                InputFile("", *size_blob_offset, *mode_and_mtime, pack_bytes=spec.code.size),
            )


def _folder_and_extension(path: str) -> tuple[str, str]:
    """Return a path's folder and extension. The folders of a sweep's jobs all count as one."""
    return without_ids(posixpath.dirname(path)), posixpath.splitext(path)[1]


def _files_in(manifest: Path | None) -> Iterator[InputFile]:
    for pack in Manifest.read(manifest).packs.values() if manifest else ():
        yield from (replace(file, pack_bytes=pack.size) for file in pack.files)


def _joined(*parts: str) -> str:
    """Join paths into a name in the tarball, which can't lead above the tarball's root."""
    return posixpath.normpath(posixpath.join("/", *parts)).lstrip("/")


def _row(name: str, file: InputFile) -> list[object]:
    """Return a file's entry in the manifest."""
    mode_and_mtime = file.mode, min(max(file.changed_s, 0), TIME_MAX - 1)
    size_blob_offset = file.size, file.pack.hex(), file.offset
    return [name, *size_blob_offset, mode_and_mtime, file.digest.hex(), file.pack_bytes]
