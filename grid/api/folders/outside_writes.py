"""Tracks the files that a job writes outside its own folder, so that none is lost unnoticed.

Only the job's folder is synchronized between machines. A write to any other path is handled in one
of two ways:

- A sandbox has its own /tmp and home, called its *private folders*, which are deleted with it. The
  files that remain there (*leftovers*) are returned to the user. Each has a *name* that is the same
  on every machine, such as "tmp/a.csv" or "home/a.csv".
- Any other file stays on the machine where the task ran. If that isn't the submitter's machine, the
  script prints a warning (a `Notice`) for each folder and machine. Only files that Python opens are
  noticed. There is no warning for temporary files, for the Python environment, or for hidden paths
  such as ~/.cache.

Each process has one `Outside`, called `current`. For example, a task writes /tmp/plot.png:

1. In the worker, `note` learns that the task has opened the file. A `Journal` (`private.py`)
   watches the private folders for changes.
2. When the task ends, `take` returns the file and any notices as `TaskEffects`, which travel with
   the task's result.
3. In the script's process, `arrive` prints the notices, and adds the file to a `Leftovers`
   collection (`leftovers.py`).
4. When the script ends, `deliver_leftovers` copies the file into the working folder, together with
   those in the script's own private folders.

`current` also carries the failures that a job can't catch. If the grid knows that a result differs
from the one at home, as when a write is lost, the job fails at its end (`fail_later`).
"""

from __future__ import annotations

import os
import sys
import threading
from typing import TYPE_CHECKING, Final, NoReturn, Protocol

from grid.api.errors import GridError, fresh_line
from grid.api.folders import opens, real_paths
from grid.api.folders.effects import MACHINE_PREFIX, Notice, TaskEffects, TmpdirFile
from grid.api.patches import exists
from grid.ipc import wire

# These modules are imported on demand, because `python job.py` has no sandbox and most jobs leave
# no files.
if TYPE_CHECKING:
    from grid.api.folders.leftovers import Leftovers
    from grid.api.folders.private import Journal, Private

FOLDERS_MAX: Final = 5
"""The maximum number of folders that one process warns of. Further ones would tell the user nothing
new.
"""
WARNINGS_MAX: Final = 100
"""The maximum number of warnings about machines, and of other warnings, from one process."""
FAILURES_MAX: Final = 5
"""The number of failures that are shown, so that one more submission can mend several."""
REMOVED_MAX: Final = 10_000
"""The maximum number of removed paths that a process remembers. Forgetting one is harmless: at
worst, an error about that path gets a needless hint that the sandbox hides it.
"""
FAILURE: Final = "error: "
"""A notice that begins like this makes the job fail."""
DROPPED: Final = Notice(
    f"{FAILURE}the files that a failed task wrote are lost: catch its error in the task"
)
ON_MACOS: Final = Notice("commands ran on macOS, whose programs may differ from those of Linux")
"""A Mac sends this notice with each shell command's result, and the script counts them instead of
printing them. Stored results have its text, which therefore must not change.
"""
_SYSTEM_FOLDERS: Final = ("/dev/", "/proc/", "/sys/")


class TmpdirReceiver(Protocol):
    """The script's side of `tmpdir_results.py`, which depends on this module."""

    def arrive(self, file: TmpdirFile) -> None: ...
    def deliver(self) -> None: ...


class Outside:
    """Tracks what this process, and the tasks that it calls, write outside the job's folder."""

    def __init__(self) -> None:
        self.new: TaskEffects | None = None
        """The notices and leftovers that a worker has yet to send to the caller of its tasks, or
        None. `unsent` returns them for adding to, and `take` removes them.
        """
        self.has_left_files = False
        """True once a task of this worker has changed a file in a private folder."""
        self.macos_results = 0
        """The number of results with `ON_MACOS` that this process has seen."""
        self._known: dict[tuple[bool, bool], set[Notice]] = {}
        """The notices reported so far, in three groups that `_add` tells apart."""
        self._setup: wire.Setup | None = None
        """The settings of this process's job. It is None until `begin`, and so in a program that
        uses `grid.connect()`.
        """
        self._private: Private | None = None
        """The sandbox's private folders, or None if this process has no sandbox. Its method `name`
        returns a path's name, or "" for a path outside them. `roots` maps each folder to its name.
        """
        self._journal: Journal | None = None
        """The watcher of the private folders. Only a worker in a sandbox has one."""
        self._leftovers: Leftovers | None = None
        """The files that tasks have sent. Only the script's process has any."""
        self.tmpdir: TmpdirReceiver | None = None
        """The receiver of the results in `$TMPDIR`. Only a submitted script's process has one."""
        self._removed: set[str] = set()
        """The paths that this process has removed from the private folders."""
        self.failures: dict[str, None] = {}
        """The messages with which the job fails when its script ends."""
        self._lock = threading.Lock()

    def begin(self, setup: wire.Setup, private: Private | None, journal: Journal | None) -> None:
        """Start tracking in a process of a job.

        `private` describes the sandbox's private folders, and is None outside a sandbox. `journal`
        records the changes that tasks make in those folders, and is given only to a worker in a
        sandbox.
        """
        self._setup = setup
        self._private = private
        self._journal = journal
        if private is not None:
            private.warn = self.warn

    @property
    def machine(self) -> bytes:
        """The name of this process's machine."""
        return b"" if self._setup is None else os.fsencode(self._setup.name)

    def warn(self, text: str) -> None:
        """Make the script print this warning, unless this process has already reported it."""
        self._add(Notice(text))

    def has_advised(self, remedy: str) -> bool:
        """Return True if this process has reported a warning that ends with `remedy`."""
        return any(each.text.endswith(remedy) for each in self._known.get((False, False), ()))

    def is_private(self, path: str) -> bool:
        """Return True if an absolute path lies in one of the sandbox's own folders."""
        return self._private is not None and bool(self._private.name(path))

    def warn_about_machine(self, name: str, text: str) -> None:
        """Make the script print a warning about the configuration of the machine `name`."""
        self._add(Notice(f"{MACHINE_PREFIX}{name}, {text}", is_about_machine=True))

    def fail(self, text: str) -> NoReturn:
        """Raise GridError, and make the job fail at its end even if that error is caught."""
        self.fail_later(text)
        raise GridError(text) from None

    def fail_later(self, text: str) -> None:
        """Make the job fail with this message when its script ends."""
        self._add(Notice(FAILURE + text))

    def note_missed(self, text: str) -> None:
        """Make the job fail because a task has read an unsent file. A command fails by itself."""
        if self._setup is not None and self._setup.kind is not wire.JobKind.COMMANDS:
            self.fail_later(text)

    def note(self, path: str) -> None:
        """Record that a task has opened the file at this absolute path for writing."""
        setup = self._setup
        if setup is None or not path:
            return
        # A job "in place" works directly in the user's folder, which its machines share.
        if setup.in_place and path.startswith(f"{real_paths.real(setup.workdir)}/"):
            return
        # A resumable program's folder has moved, and has left a link in its place.
        if setup.is_resumable and path.startswith(f"{os.path.realpath(setup.code)}/"):
            return
        # Ignore the job's code, the grid's own spool files, the Python environment, system folders
        # and hidden paths.
        if (
            path.startswith(
                (
                    f"{setup.code}/",
                    f"{setup.spool}/",
                    f"{sys.prefix}/",
                    *_SYSTEM_FOLDERS,
                )
            )
            or "/." in path
        ):
            return
        # A file in a private folder will be returned. Any other stays on this machine, which
        # deserves a warning unless the machine is the submitter's or the file is temporary.
        if not self.hold(path) and setup.is_remote:
            import tempfile

            folders = filter(None, (tempfile.gettempdir(), setup.machine_tmpdir))
            if not path.startswith(tuple(f"{real_paths.real(each)}/" for each in folders)):
                self._add(Notice(os.path.dirname(path), setup.name))

    def hold(self, path: str) -> bool:
        """Mark the file at an absolute path as belonging to the running task.

        The workers of a sandbox share its private folders, and inotify doesn't say who wrote a
        file. Each worker therefore sends every file that changed while its task ran, except those
        that another task has marked.

        Return True if the file was marked. That happens only in a worker, and only for a path in a
        private folder.
        """
        if self._journal is None or not self.is_private(path):
            return False
        self._journal.hold(path)
        return True

    def use_folder(self, path: str) -> None:
        """Record that the running task may write in this folder, whichever task created it."""
        if (
            self._private is not None
            and self._journal is not None
            and path.startswith(tuple(self._private.roots))
        ):
            self._journal.use_folder(path)

    def claim(self, path: str) -> None:
        """Record that the job's own code has used this absolute path.

        Files under hidden names, such as ~/.cache, are normally not returned. The hidden names in
        this path count as the job's own from now on, so the files under them are returned.
        """
        for folder in self._private.claim(path) if self._private is not None else ():
            if self._journal is not None:
                self._journal.rescan(folder)

    def removed(self, path: str) -> None:
        """Record that this process has removed the file or folder at this absolute path."""
        if self._private is None or not (name := self._private.name(path)):
            return
        if len(self._removed) >= REMOVED_MAX:
            self._removed.clear()
        self._removed.add(path)
        # A worker reports the removal with its next result. The script's process instead drops the
        # files that tasks have sent for this path, so that they are not delivered.
        if self._journal is not None:
            self._journal.removed(path)
        elif self._leftovers is not None:
            # The folder may have been scratch space. An unedited program more likely relied on it.
            if self._leftovers.names(name) and wire.AS_IS in os.environ:
                self.fail_later(
                    f"what tasks on other machines wrote to {path} is lost: use a relative path"
                )
            self._leftovers.remove(name)

    def has_removed(self, path: str) -> bool:
        """Return True if this process has removed `path` from a private folder.

        Callers use this to avoid blaming the sandbox for a path that the job itself has removed.
        """
        return path in self._removed

    def skip(self) -> None:
        """Ignore what other processes changed in the private folders while this worker was idle."""
        if self._journal is not None:
            self._journal.skip()

    def take(self) -> TaskEffects:
        """Return the effects to attach to a task's result: warnings, and files from private
        folders.

        The files are found through inotify events, which are read together with those of the job's
        folder. The caller must therefore have polled the job's folder first.
        """
        leftovers = [] if self._journal is None else self._journal.take()
        self._name_omitted()
        effects = self.new or TaskEffects()
        self.new = None
        effects.leftovers += leftovers
        self.has_left_files |= bool(effects.leftovers)
        return effects

    def _name_omitted(self) -> None:
        """Warn of the contents of this sandbox's home that are not returned."""
        if self._private is None:
            return
        self._private.check_cache()
        if names := self._private.take_omitted():
            from grid.api.folders.leftovers import left_behind

            self.warn(left_behind(names))

    def elsewhere(self, path: str) -> bool:
        """Return True if a task has left a file at or below `path` that this machine lacks.

        Error messages use this to explain why the script can't open a file that a task has written.
        """
        if (
            self._leftovers is None
            or self._private is None
            or not (name := self._private.name(path))
        ):
            return False
        # With the path /tmp/out, the name "tmp/out/a.csv" gives the suffix "/a.csv".
        suffixes = (remote_name[len(name) :] for remote_name in self._leftovers.names(name))
        return not all(exists(path + suffix) for suffix in suffixes)

    def left(self) -> list[str]:
        """Return the names of the files that would be delivered if the script ended now."""
        names = list(self.own())
        if self._leftovers:
            names += self._leftovers.names()
        return names

    def deliver_leftovers(self) -> None:
        """Copy the files from all private folders into the working folder, as the script ends.

        Raises GridError if a file is lost or can't be written.
        """
        local_files = self.own(is_final=True)
        self._name_omitted()
        if local_files or self._leftovers is not None:
            leftovers = self.leftovers()
            self._leftovers = None
            leftovers.deliver(
                local_files, os.getcwd() if self._setup is None else self._setup.workdir
            )

    def deliver_tmpdir(self) -> None:
        """Deliver the results in `$TMPDIR` as the script ends, but before its session closes."""
        tmpdir, self.tmpdir = self.tmpdir, None
        if tmpdir is not None:
            tmpdir.deliver()

    def own(self, is_final: bool = False) -> dict[str, str]:
        """Return the files to deliver from this process's own sandbox, as a map of name to path.

        `is_final` is as in `Private.all_files`.
        """
        private = self._private
        leftovers = self._leftovers
        if private is None:
            return {}
        # `is_scratch` is true for a file that is gone, or that a task has removed since.
        return {
            name: path
            for name, path in private.all_files(is_final).items()
            if leftovers is None or not leftovers.is_scratch(name, path)
        }

    def path(self, name: str) -> str:
        """Return the local path for a name such as "home/a.csv", even if there is no sandbox.

        Files in private folders have such names, which are the same on every machine.
        """
        # Invert `_private.roots`, to find the sandbox's home. Every name outside the home is simply
        # its path without the leading slash.
        roots = (
            {}
            if self._private is None
            else {root_name: root for root, root_name in self._private.roots.items()}
        )
        return (
            roots.get("home", os.path.expanduser("~")) + name[4:]
            if name.startswith("home/")
            else f"/{name}"
        )

    def leftovers(self, has_file: bool = False) -> Leftovers:
        """Return the collection of files from other sandboxes, creating it if necessary.

        `has_file` means that a file is about to be added to the collection.
        """
        from grid.api.folders.leftovers import FOLDER, Leftovers

        with self._lock:
            # A session of `grid.connect` may last for days, so say when the files will appear.
            if self._setup is None and has_file:
                self.warn(
                    f"files that tasks leave in their sandbox's /tmp or ~ are put into {FOLDER}/ "
                    "when the connection closes: to close it, call grid.connect().close()"
                )
            self._leftovers = self._leftovers or Leftovers(sandboxed=self._private is not None)
            return self._leftovers

    def arrive(self, effects: TaskEffects, call: int) -> None:
        """Handle the notices, leftovers and temporary files among a task's effects.

        `call` is the number of the call that started the task. This process may itself be a worker,
        whose task has submitted further tasks. It then forwards their effects to its own caller.
        """
        for notice in effects.notices:
            if notice == ON_MACOS:
                self.macos_results += 1
            else:
                self._add(notice)
        # `temporaries` are temporary files whose paths the script may have passed to a task. They
        # are only forwarded here. `merging/temporary.py` handles them in the script.
        if self._is_worker and effects.temporaries:
            self.unsent().temporaries += effects.temporaries
        for file in effects.tmpdir_files:
            if self._is_worker:
                self.unsent().tmpdir_files.append(file)
            elif self.tmpdir is not None:
                self.tmpdir.arrive(file)
        for leftover in effects.leftovers:
            if self._is_worker:
                self.unsent().leftovers.append(leftover)
            else:
                # A file from this process's own sandbox is here already, and needs no copy.
                sandbox = self._private.sandbox.id if self._private else ""
                # A leftover without a `version` reports that its file was removed.
                self.leftovers(leftover.version is not None).arrive(leftover, sandbox, call)

    @property
    def _is_worker(self) -> bool:
        return self._setup is not None and self._setup.role == "worker"

    def unsent(self) -> TaskEffects:
        """Return the effects that this worker will send with its next result."""
        self.new = self.new or TaskEffects()
        return self.new

    def _add(self, notice: Notice) -> None:
        """Print a new notice or, in a worker, queue it for the next result."""
        # A notebook or a REPL has no status, so it shows a failure at once.
        if notice.text.startswith(FAILURE) and (self._is_worker or not hasattr(sys, "ps1")):
            # Each result has its own failure, because an earlier result may have been discarded.
            if not self._is_worker:
                opens.note_failure()
                if len(self.failures) < FAILURES_MAX:
                    self.failures[notice.text.removeprefix(FAILURE)] = None
            elif not any(each.text.startswith(FAILURE) for each in self.unsent().notices):
                self.unsent().notices.append(notice)
            return
        # There are three groups of notices, which are counted apart so that none crowds out the
        # others. A notice with a `machine` has as its text a folder whose files stay on that
        # machine. One that `is_about_machine` warns of a machine's configuration. The rest are
        # plain warnings.
        limit = FOLDERS_MAX if notice.machine else WARNINGS_MAX
        reported = self._known.setdefault((bool(notice.machine), notice.is_about_machine), set())
        if notice in reported or len(reported) >= limit:
            return
        reported.add(notice)
        if self._is_worker:
            self.unsent().notices.append(notice)
        else:
            fresh_line()
            print(line(notice), file=sys.stderr)


def line(notice: Notice) -> str:
    """Return the warning to print for a notice."""
    if not notice.machine:
        return f"grid: {notice.text}"
    return (
        f"grid: what tasks wrote to {notice.text} stays on {notice.machine}: "
        "only files with relative paths are returned. If you need those files, use such a path"
    )


current = Outside()
"""The tracker for this process."""
