"""Downloads the files that a job has written, for `grid submit` and `grid result -o`.

`fetch_in_place` puts each file where `python job.py` would have written it, replacing files from
earlier runs. `fetch` puts all files into one folder. Both get the data from this machine's peer.

Large blobs arrive in a staging folder first (`cli.staging`), and small ones through the control
socket. A download that is repeated fetches no large blob that is staged or already in its place.

Other machines choose the file names, and a download must not destroy the user's data or plant code.
`_Download.run` therefore sorts the files as follows. The last three cases make the command fail,
but only after all other files have been written.

- An ordinary file, such as `plot.png`, is compared with the user's (see `cli.comparison`). It is
  then written to its place, or one of the two versions is put *aside* (see `cli.aside`).
- A *project file*, such as `pyproject.toml`, would choose the packages of the next submission. In
  an existing folder it is put aside.
- A *startup* file, such as `.bashrc`, would be run by other programs. It is not written, unless the
  download creates a new folder.
- A file is *refused* if it would leave the permitted folder, its *bounds* (see `cli.destination`).
- A file is *lost* if no reachable machine has its blob.

Once all files have arrived, those that the job has removed leave their places (`cli.removals`).
Every change is recorded before it is made, so a download can be cut anywhere (`cli.download_plan`).

*Early* files are those that `grid result --now` has fetched while the job was still running.
"""

from __future__ import annotations

import contextlib
import errno
import os
import posixpath
import stat
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, groupby
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from cli import cut_uploads, removals
from cli.aside import Aside, Reason
from cli.comparison import Action, Comparison, version_of
from cli.dead_paths import DeadPaths
from cli.destination import (
    Bounds,
    Destination,
    home_folder,
    is_as_old,
    lies_within,
)
from cli.display.console import console
from cli.display.text import clean, files_line, listed
from cli.download_plan import Planner, Stamp, Step, stamp_of
from cli.errors import DETACHED, GRID_FAILED, Failure
from cli.history import ABSENT, History, Kind
from cli.interrupts import termination_raises
from cli.job_files import CACHED_PACKS_MAX, FileList, Packs, damaged, is_staged, read_range
from cli.local_names import LocalNames
from cli.project_files import ProjectFiles
from cli.staging import Staging
from grid.ipc.answers.following import File
from grid.ipc.control_client import Client, ControlError, typed
from grid.ipc.patterns import unfinished_folder
from grid.ipc.phrases import bar, plural
from grid.ipc.sweeps import names_inside
from grid.packing import databases, downloads
from grid.packing.versions import Version, chunks_of, is_at
from grid.protocol import listing

OUTPUT_PREFIX = "output/"
LINK_DEPTH_MAX = 40
"""Linux follows at most this many symbolic links in one path."""
BATCH_FILES_MAX = 5_000
"""The number of files in one plan, and between redraws of the progress line. They take about half a
second, beside which the wait for the record's disk is short.
"""
SET_ASIDE = {
    Action.SET_ASIDE_PART: Reason.PART,
    Action.SET_ASIDE_EDIT: Reason.EDIT,
    Action.SET_ASIDE_ROWS: Reason.ROWS,
    Action.SET_ASIDE_CUT: Reason.CUT,
}
REMEDIES = {
    Reason.ROWS: (
        "the rows of two jobs in {} can't be combined",
        "combine the two versions yourself. Next time, create the file before you submit, and have "
        "the jobs only append to it",
    ),
    Reason.CUT: (
        "it can't be told which of the job's rows {} has already",
        "add the missing rows from the job's version yourself, and then type: {}",
    ),
    Reason.OPEN: ("not written: {}", "close the database, and type: {}"),
}
"""The error and the hint for each reason that fails the download."""
DISPLACED = {Action.DISPLACE_CHANGED: Reason.CHANGED, Action.DISPLACE_UNSENT: Reason.UNSENT}


def history_of(home: Path, client: Client, job: str) -> History:
    """Return the history of an ended job, with its receipts and removals. Raises ControlError."""
    history = History.of(home, client, job)
    stream = client.stream("removals", job=job)
    history.removed = listing.unpack_removed(b"".join(body for *_, body in stream))
    history.receipts = typed(dict[str, int], stream.result)
    return history


def fetch_in_place(
    client: Client,
    job: str,
    entries: Sequence[File],
    script: Path,
    arguments: Sequence[str],
    *,
    history: History,
) -> None:
    """Download each file to where `script` would have written it if it had run here.

    `entries` is the list of files in the peer's reply to `result`, and `arguments` are the script's
    arguments. Raises Failure if a file is refused or can't be written.
    """
    working_folder = os.getcwd()
    script_folder = str(script.resolve().parent)
    ancestor = os.path.commonpath([working_folder, script_folder])
    holds_home = lies_within(home_folder(), ancestor)
    script_and_arguments = "\n".join(arguments)
    with contextlib.suppress(OSError):
        script_and_arguments += script.read_text(errors="replace")

    def bounds(name: str) -> str:
        """Return the folder within which the file `name` must stay.

        Normally that is the common ancestor of the working folder and the script's folder, so that
        a job can't overwrite unrelated files. A path that starts with `../` may reach into that
        ancestor's parent, but only if the script's text or its arguments mention the path.

        For example, `job.py --out ../plots`, run in the script's folder, may write
        `../plots/a.png` but not `../notes.txt`.
        """
        path = os.path.normpath(os.path.join(working_folder, name))
        # Shorten the name until the user has mentioned it: "../plots/a.png" becomes "../plots".
        # Without a mention, ".." remains. A bare "../.." names no folder, and doesn't count either.
        while name.startswith("../") and name not in script_and_arguments:
            name = posixpath.dirname(name)
        if (
            name.startswith("../")
            and not name.endswith("/..")
            and lies_within(path, os.path.normpath(os.path.join(working_folder, name)))
        ):
            return os.path.dirname(ancestor)
        # If the common ancestor contains the user's whole home folder, a job could overwrite too
        # much. The file is then confined to the working folder or the script's folder.
        if holds_home:
            return (
                script_folder
                if lies_within(path, script_folder) and ancestor != working_folder
                else working_folder
            )
        return ancestor

    files = FileList(client, job, entries)
    project_folders = [working_folder, script_folder]
    _fetch(client, job, files, files.names, working_folder, bounds, project_folders, history)


def fetch(
    client: Client,
    job: str,
    entries: Sequence[File],
    into: Path,
    prefix: str = "",
    script: Path | None = None,
    is_early: bool = False,
    *,
    history: History,
) -> None:
    """Download all files into the folder `into`. Raises Failure if one can't be written.

    Leading `../` components and `prefix` are removed from the names, unless removing them would
    give two files the same name. `script` is the job's script, if its path here is known.
    `is_early` is true if the job is still running.
    """
    files = FileList(client, job, entries)
    folder = os.path.realpath(into)
    names = names_inside(files.names, prefix)
    project_folders = [os.curdir, *([str(script.resolve().parent)] if script else [])]
    _fetch(client, job, files, names, folder, lambda _: folder, project_folders, history, is_early)


def _fetch(
    client: Client,
    job: str,
    files: FileList,
    names: list[str],
    into: str,
    bounds: Bounds,
    project_folders: Sequence[str],
    history: History,
    is_early: bool = False,
) -> None:
    """Download `files` under `names`, which are relative to the folder `into`.

    `bounds` returns the folder within which a name must stay. If `into` exists already, two kinds
    of files stay out of it. Project files go into a new folder, and files that other programs would
    run or read as settings are refused. If files are refused, Failure is raised after the others
    have been written.

    `project_folders` has the working folder and the script's folder, from which a later submission
    would look for project files.
    """
    is_working_folder = into == os.getcwd()
    staging = Staging(job, Path(os.curdir if is_working_folder else into), is_early=is_early)
    # `local_names` renames the files whose names this file system can't take as they are.
    local_names = LocalNames(into)
    download = _Download(client, job, into, staging, history, local_names)
    try:
        with termination_raises():
            names = local_names.choose(names)
            download.run(files, names, bounds, project_folders)
    except KeyboardInterrupt:
        message, hint = "the download was interrupted", f"to continue it: {staging.resume}"
        raise Failure("interrupted", message, hint, status=DETACHED) from None
    except OSError as error:
        message = f"can't write {clean(str(error.filename or into))}: {error.strerror}"
        hint = f"fetch the files with: grid result {job[:8]} -o DIR, or continue: {staging.resume}"
        raise Failure("output", message, hint, status=GRID_FAILED) from None
    except ControlError as error:
        hint = f"To continue the download: {staging.resume}"
        if error.hint:
            hint = f"{error.hint}. {hint}"
        elif error.code == "disk":
            hint = f"make room or choose another folder. {hint}"
        raise ControlError(error.code, error.message, hint) from None
    except (ValueError, OverflowError, RecursionError) as error:
        raise damaged(error) from None
    finally:
        console.live([])
        local_names.finish()
        download.aside.report()
    _report(download, job, into, bounds, staging)


def _report(download: _Download, job: str, into: str, bounds: Bounds, staging: Staging) -> None:
    """Say what has been written, and end the download. Raises Failure if files are left out."""
    startup = download.startup
    refused = download.refused
    if download.written:
        where = " in this folder" if into == os.getcwd() else f" in {into}"
        console.say_line(files_line(download.written, download.size, where))
    if download.lost:
        noun = "files" if len(download.lost) > 1 else "file"
        lost = f"{noun} {listed(list(map(repr, download.lost)))}"
        message = f"no machine that can be reached has an intact copy of the {lost}"
        hint = (
            f"submit the job again, or start the grid's other machines and type: {staging.resume}"
        )
        raise Failure("file-unavailable", message, hint, status=GRID_FAILED)
    staging.remove()
    for reason, unplaced in download.unplaced.items():
        message, hint = REMEDIES[reason]
        message, hint = message.format(listed(unplaced)), hint.format(staging.resume)
        raise Failure("output", message, hint, status=GRID_FAILED)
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
        # `bounds` of an empty name gives the folder within which ordinary files must stay.
        message = (
            f"not written: {listed(refused)} would be outside of {clean(bounds(''))}, "
            "or a folder is in the way"
        )
        raise Failure(
            "output", message, f"get them with: grid result {job[:8]} -o DIR", status=GRID_FAILED
        )


class _Decision(NamedTuple):
    """A decision on how to deliver the job's `file`, which is called `name` on this machine."""

    name: str
    file: File
    path: str = ""
    stamp: Stamp = None
    """The state of the user's file on which the decision rests."""
    version: Version = ABSENT
    report_in: list[str] | None = None
    """If the file is not written, its name is added to this list for the final report."""
    reason: Reason | None = None
    """The reason to put a version aside: the user's if there is a `step`, and else the job's."""
    step: Step | None = None


class _Download:
    """Writes the files of one job, and lists the names by what became of them."""

    def __init__(
        self,
        client: Client,
        job: str,
        into: str,
        staging: Staging,
        history: History,
        local: LocalNames,
    ) -> None:
        self.written: list[str] = []
        self.refused: list[str] = []
        """The files that would leave their bounds or replace a folder."""
        self.unsafe_links: list[str] = []
        """The links that lead out of their bounds, or to a startup file. They hold no data."""
        self.startup: list[str] = []
        """The files that were not written because other programs would load them, like .bashrc."""
        self.lost: list[str] = []
        """The files whose blobs no reachable machine has."""
        self.unplaced: dict[Reason, list[str]] = {}
        """The files that went aside for a reason that fails the download."""
        self.size = 0
        self.aside = Aside(job, into)
        self._client = client
        self._job = job
        self._into = into
        self._staging = staging
        self._history = history
        self._results: list[str] = []
        """The paths of the written files that hold only what the job had."""
        self._left: list[str] = []
        """The files that only the user has changed."""
        self._local = local
        """The new names of the files whose own names this file system can't take."""
        self._packs = Packs(client, job, staging)
        self._dead_paths = DeadPaths()
        """Warns of files that contain paths into the job's folder on the grid."""
        self._blob_users = Counter[str]()
        """The number of files that still need each large blob."""
        self._already_placed: set[str] = set()
        """The files in large blobs that an earlier download has put in their places."""

    def run(
        self, files: FileList, names: list[str], bounds: Bounds, project_folders: Sequence[str]
    ) -> None:
        """Write all files that are allowed and available. The arguments are those of `_fetch`."""
        into = self._into
        kind = Kind.EARLY_COPY if self._staging.is_early else Kind.DOWNLOAD
        planner = self._planner = Planner(self._history, into, kind)
        if names and not os.path.exists(into):
            planner.new_folders.add(into)
        self._is_new_folder = into in planner.new_folders
        destination = self._destination = Destination(into, bounds)
        project_names = () if self._is_new_folder else names
        self._project = ProjectFiles(into, project_names, project_folders, planner.new_folders)
        # 1. Fetch the large blobs. To a shell, a file that was sent into it is output.
        if self._history.is_shell and not self._staging.is_early:
            self._settle_uploads(files)
        uploads = self._history.latest(Kind.UPLOAD)
        as_uploaded = {
            name
            for name, file in (zip(names, files, strict=True) if uploads else ())
            if (upload := uploads.get(self._path(name)) or uploads.get(self._source(file)))
            and upload.version == version_of(file, self._packs.bodies)
        }

        def wanted() -> Iterator[tuple[str, File]]:
            return (each for each in zip(names, files, strict=True) if each[0] not in as_uploaded)

        self._lost_blobs = self._stage(wanted(), sum(file.size for _, file in wanted()))
        # 2. Decide on each file. Another download must not come between a decision and its record.
        if self._is_new_folder:
            planner.reserve()
            os.makedirs(into, exist_ok=True)
        above = (self._path(name) for name in names if name.startswith("../"))
        with planner.running(destination, os.path.commonpath([into, *above])):
            self._history.add_descent()
            count = 0
            for batch in _batches(_logs_last(wanted())):
                self._deliver_batch(batch)
                if (count := count + len(batch)) >= BATCH_FILES_MAX:
                    counted = f"{count:,} of {plural(len(names), 'file')}"
                    console.live([[(f"{bar(count, len(names), 20)} {counted} fetched", "")]])
            # 3. Correct the links, now that their targets exist, and carry out the removals.
            if self._local.renamed:
                self._redirect_links(destination)
            is_complete = not (
                self.lost or self.refused or self.startup or self.unplaced or self._staging.is_early
            )
            if is_complete:
                self._remove(names)
            if not self.lost:
                planner.new_folders.clear()
        self._report(names)
        downloads.record(self._results, os.fspath(self._client.home))
        # 4. A fetched job may expire, so the peer is told only once every file has been written.
        if is_complete:
            # If this fails, the job is merely kept for longer.
            with contextlib.suppress(ControlError):
                self._client.call("downloaded", job=self._job)

    def _path(self, name: str) -> str:
        """Return the absolute path of a file."""
        return os.path.normpath(os.path.join(self._into, name))

    def _source(self, file: File) -> str:
        """Return the path from which a file would have been sent, wherever it is downloaded to."""
        name = file.name.replace(unfinished_folder(self._job), "", 1)
        return os.path.normpath(os.path.join(self._history.originals.folder, name))

    def _settle_uploads(self, files: FileList) -> None:
        """Find out which files of an interrupted upload an ended shell has got."""
        outputs = {self._source(file): file for file in files}

        def has(path: str, version: Version) -> bool:
            file = outputs.get(path)
            return version == (version_of(file, self._packs.bodies) if file else ABSENT)

        cut_uploads.settle(self._history, has, outputs)

    def _is_project_file(self, path: str) -> bool:
        spellings = path, self._destination.real_path(path)
        return not self._is_new_folder and any(map(self._project.includes, {*spellings}))

    def _is_startup_file(self, path: str) -> bool:
        return not self._is_new_folder and self._destination.is_run_automatically(path)

    def _deliver_batch(self, batch: list[tuple[str, File]]) -> None:
        """Decide on some files, record the plan, and carry it out."""
        generation = self._destination.generation
        decisions = [self._decide(name, file) for name, file in batch]
        self._planner.announce([each.step for each in decisions if each.step])
        for planned in decisions:
            decision = planned
            # The user may have edited the file since, or an earlier file may be a link above it.
            is_edited = planned.path and stamp_of(planned.path) != planned.stamp
            if is_edited or self._destination.generation != generation:
                decision = self._decide(planned.name, planned.file)
                self._planner.revise(planned.step, decision.step)
            self._deliver(decision)

    def _decide(self, name: str, file: File) -> _Decision:
        """Decide how to deliver a file, without changing any of the user's files."""
        path = self._destination.path_of(name, _mode(file))
        if path is None:
            return _Decision(name, file, report_in=self.refused)
        if file.size and file.blob in self._lost_blobs and name not in self._already_placed:
            return _Decision(name, file, report_in=self.lost)

        def bodies(file: File) -> Iterable[bytes]:
            return chunks_of(path) if name in self._already_placed else self._packs.bodies(file)

        stamp = stamp_of(path)
        comparison = Comparison(path, file, bodies, self._history)
        decided = partial(_Decision, name, file, path, stamp, comparison.version)
        is_project_file = self._is_project_file(path)
        if is_project_file or self._is_startup_file(path):
            # If the user has the same content, there is nothing to put aside or to report.
            if is_at(comparison.version, path):
                return decided()
            if is_project_file:
                return decided(reason=Reason.PROJECT)
            return decided(report_in=self.startup)
        action = comparison.action()
        if action is Action.LEAVE:
            # Appended rows have arrived before, and are among the others.
            return decided(report_in=None if comparison.is_appended else self._left)
        if reason := SET_ASIDE.get(action):
            return decided(reason=reason)
        step = Step(path, stamp, comparison.version, comparison.version, file.time_ns or 0)
        if comparison.is_appended or self._staging.is_early or (stamp and comparison.was_copied):
            self._plan_rows(step, comparison, action)
        return decided(reason=DISPLACED.get(action), step=step)

    def _plan_rows(self, step: Step, comparison: Comparison, action: Action) -> None:
        """Complete the step for a file that may grow: an early copy, or one with appended rows."""
        if comparison.shared and comparison.shared.version == step.version:
            return
        own = comparison.own if os.path.isfile(step.path) else None
        step.before = own or ABSENT
        if own and action is Action.APPEND:
            step.result = Version.of(chain(chunks_of(step.path), comparison.rows()))
            step.time_ns = 0
            step.rows_offset = self._planner.keep_rows(comparison.rows())
        elif own and action is Action.WRITE and comparison.can_grow():
            step.rows_offset = self._planner.keep_rows(comparison.rest())

    def _deliver(self, decision: _Decision) -> None:
        """Bring one file to its place, or aside, or note why that is not done."""
        name, file, path, _, version, report_in, reason, step = decision
        # This test may merge the database's log, so it must come after the comparison.
        if step and databases.is_open(path):
            self._planner.revise(step, None)
            reason, step = Reason.OPEN, None
        if report_in is not None:
            report_in.append(clean(name))
        elif step:
            if reason:
                self.aside.keep_previous(path, file.name, reason)
            if self._take(step, name, file):
                self._planner.done()
                self.written.append(name)
                if step.result == step.version:
                    self._results.append(path)
                self.size += step.result.size
            else:
                self._planner.revise(step, None)
                self.unsafe_links.append(clean(name))
        elif reason and not self.aside.write(path, file, version, reason, self._place):
            self.refused.append(clean(name))
        elif reason in REMEDIES:
            self.unplaced.setdefault(reason, []).append(clean(name))

    def _take(self, step: Step, name: str, file: File) -> bool:
        """Give a file its planned content, or return False for a link that is not allowed."""
        destination = self._destination
        if step.before and step.rows_offset is not None:
            rows = self._planner.rows(step.rows_offset, step.result.size - step.before.size)
            chunks = rows.chunks(position=step.before.size)
            destination.extend(step.path, _mode(file), step.time_ns, chunks)
        elif name not in self._already_placed:
            return self._place(destination, step.path, file)
        # The job may have changed only the mode of one of its inputs.
        if step.result == step.version:
            destination.update_mode(step.path, _mode(file))
        return True

    def _remove(self, names: list[str]) -> None:
        """Carry out the removals of a job that has succeeded, in the folder of its submission."""
        history = self._history
        if not history.has_succeeded or history.originals.folder != self._into:
            return
        if history.removed is None:
            raise Failure(
                "output",
                "the job has removed too many input files to list, so they are still here",
                f"get only its output with: grid result {self._job[:8]} -o NEW_FOLDER",
                status=GRID_FAILED,
            )

        def is_protected(path: str) -> bool:
            return self._is_project_file(path) or self._is_startup_file(path)

        outputs = map(self._path, names)
        if staying := removals.carry_out(
            history.removed, outputs, history, self.aside, self._planner, is_protected
        ):
            shown = listed([clean(os.path.relpath(path, self._into)) for path in staying])
            console.warn(
                f"the job has removed {shown}, but your version stays. It has changed here, lies "
                "outside the working folder, or configures other programs"
            )

    def _report(self, names: list[str]) -> None:
        """Tell the user of the files that have not simply been written."""
        into = self._into
        if self._left:
            console.note(
                f"{listed(self._left)} changed only here, and stayed. To get the job's version: "
                f"grid result {self._job[:8]} -o NEW_FOLDER"
            )
        # `grid result --now` may have copied files that are not in the final output.
        early_paths = () if self._staging.is_early else self._history.latest(Kind.EARLY_COPY)
        if obsolete := [
            clean(os.path.relpath(path, self._into))
            for path in sorted({*early_paths}.difference(map(self._path, names)))
            if lies_within(path, self._into) and self._history.is_unchanged(path)
        ]:
            console.warn(
                f"the job's output lacks {listed(obsolete)}. "
                "The copies from --now are still there: delete them if you don't need them"
            )
        folder = unfinished_folder(self._job)
        if cut_off := sum(folder in name for name in self.written):
            console.warn(
                f"{plural(cut_off, 'file')} may be unfinished, because the program was stopped or "
                "lacked something on the grid. Your versions are unchanged, and the job's are in "
                f"{clean(os.path.join(into, folder))}"
            )
        if self.unsafe_links:
            console.note(
                f"left out: {listed(self.unsafe_links)}, because a job's symbolic link may lead "
                "only to the job's own files"
            )
        self._dead_paths.warn()

    def _redirect_links(self, destination: Destination) -> None:
        """Make the job's symbolic links follow the files and folders that were renamed."""
        paths = (destination.real_path(self._path(name)) for name in self.written)
        links = {path: os.readlink(path) for path in paths if os.path.islink(path)}
        # A target may lead through another link, which must be corrected first. We therefore repeat
        # until no link changes.
        for _ in range(LINK_DEPTH_MAX):
            is_settled = True
            for path, original in links.items():
                if (target := self._local.link_target(path, original)) != os.readlink(path):
                    is_settled = False
                    if not destination.place(path, stat.S_IFLNK, 0, [os.fsencode(target)]):
                        os.unlink(path)
                        why = (
                            "the link would lead to an unsafe place, because files had to be "
                            "renamed for this disk. Download to a disk that accepts their names"
                        )
                        raise OSError(errno.EPERM, why, path)
            if is_settled:
                return

    def _stage(self, files: Iterable[tuple[str, File]], size: int) -> set[str]:
        """Get the large blobs that are needed, and return those that no machine could provide.

        `files` pairs each local name with its entry, and `size` is their total size. The `whole` of
        an entry is the size of its blob.
        """
        blob_sizes: dict[str, int] = {}
        large = ((name, file) for name, file in files if is_staged(file))
        for _, grouped in groupby(large, _group_key):
            group = dict(grouped)
            file = next(iter(group.values()))
            if _are_in_place(group, self._into, file.blob):
                self._already_placed.update(group)
                size -= sum(each.size for each in group.values())
            else:
                blob_sizes[file.blob] = file.whole
                self._blob_users[file.blob] += len(group)
        # `complete` downloads the missing blobs. It first checks that `size` bytes fit on the disk.
        return self._staging.complete(self._client, blob_sizes, size)

    def _place(self, destination: Destination, path: str, file: File) -> bool:
        """Write one file. The last file that needs a staged blob takes it over or deletes it."""
        is_last = False
        if is_staged(file):
            self._blob_users[file.blob] -= 1
            is_last = not self._blob_users[file.blob]
        # A blob that is exactly this file can be renamed into place, which saves a copy.
        staged = self._staging.path(file.blob) if is_last and file.size == file.whole else None
        # The chunks pass through unchanged. Paths into the job's workspace are noted for a warning.
        bodies = self._dead_paths.search(file.name, self._packs.bodies(file))
        is_placed = destination.place(path, _mode(file), file.time_ns or 0, bodies, staged)
        if is_last:
            self._staging.drop(file.blob)
        return is_placed


def _batches(files: Iterable[tuple[str, File]]) -> Iterator[list[tuple[str, File]]]:
    """Group files into batches that are small enough for one plan, and whose packs stay cached."""
    batch: list[tuple[str, File]] = []
    packs: set[str] = set()
    for name, file in files:
        if file.size != file.whole:
            packs.add(file.blob)
        if len(batch) == BATCH_FILES_MAX or len(packs) > CACHED_PACKS_MAX:
            yield batch
            batch, packs = [], {file.blob}
        batch.append((name, file))
    if batch:
        yield batch


def _logs_last(files: Iterable[tuple[str, File]]) -> Iterator[tuple[str, File]]:
    """Yield SQLite's write-ahead logs last. The user's database must never meet the job's log."""
    logs = []
    for name, file in files:
        if name.endswith("-wal"):
            logs.append((name, file))
        else:
            yield name, file
    yield from logs


def _group_key(named_file: tuple[str, File]) -> str:
    """Return the key by which files are grouped for the comparison with the disk.

    Only whole blobs have a hash, so a pack's files form one group. A file with its own blob is
    grouped by its name, since two equal files share that blob.
    """
    name, file = named_file
    return name if file.size == file.whole else file.blob


def _are_in_place(files: Mapping[str, File], into: str, blob: str) -> bool:
    """Return whether these files exist in `into`, with the job's times and the content of `blob`.

    The size and the time spare us from reading an earlier job's files. They can't replace the hash,
    because a script may give its files any time.
    """
    hasher = blake3()
    try:
        for name, file in files.items():
            status = os.lstat(path := os.path.join(into, name))
            is_alike = status.st_size == file.size and is_as_old(status, file.time_ns or 0)
            if not (stat.S_ISREG(status.st_mode) and is_alike):
                return False
            for data in read_range(path, 0, file.size):
                hasher.update(data)
    except (OSError, ValueError):
        return False
    return hasher.hexdigest() == blob


def _mode(file: File) -> int:
    return file.mode or 0o666
