"""Files that tasks write outside the job's folder, on another machine than the submitter's.

They stay there, so the script says so: one line for each folder and machine. Only what Python opens
is seen. Temporary files may well stay, as may what libraries keep beside their code and in folders
such as ~/.cache.

In a sandbox, /tmp and the home are the job's own and end with it. What is left there comes home
(`private.py`, `leftovers.py`).
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from grid.api.folders.changes import LEFTOVER, OUTSIDE, Change
from grid.ipc import wire

# imported when needed: `python job.py` has no sandbox, and most jobs leave nothing
if TYPE_CHECKING:
    from grid.api.folders.leftovers import Leftovers
    from grid.api.folders.private import Journal, Private

FOLDERS_MAX: Final = 5
"""Told of by one process: who has read so many lines knows."""
REMOVED_MAX: Final = 10_000
"""Paths whose removal a process remembers, only to spare the user a hint."""
_SYSTEM: Final = ("/dev/", "/proc/", "/sys/")


class Outside:
    """The folders that this process, or a task that it called, has written to."""

    def __init__(self) -> None:
        self.new: list[Change] = []
        """In a worker: what the caller of its tasks hasn't heard."""
        self._known: set[Change] = set()
        self._setup: wire.Setup | None = None
        self._private: Private | None = None
        self._journal: Journal | None = None
        self._leftovers: Leftovers | None = None
        self._removed: set[str] = set()
        self._lock = threading.Lock()

    def begin(self, setup: wire.Setup, private: Private | None, journal: Journal | None) -> None:
        """This process is a job's. private: in a sandbox. journal: in a worker there."""
        self._setup, self._private, self._journal = setup, private, journal

    def warn(self, text: str) -> None:
        """Have the script print this warning, once."""
        self._add(Change(text, OUTSIDE, data=""))

    def note(self, path: str) -> None:
        """A task has opened the file at this absolute path for writing."""
        if self._setup is None or not path:
            return
        if (
            path.startswith(
                (f"{self._setup.code}/", f"{self._setup.spool}/", f"{sys.prefix}/", *_SYSTEM)
            )
            or "/." in path
        ):
            return
        if not self.hold(path) and self._setup.away:
            import tempfile

            if not path.startswith(f"{tempfile.gettempdir()}/"):
                self._add(Change(os.path.dirname(path), OUTSIDE, data=self._setup.name))

    def hold(self, path: str) -> bool:
        """The running task may write to this absolute path. Return whether that is in a private
        folder.
        """
        if self._private is None or self._journal is None or not self._private.name(path):
            return False
        self._journal.hold(path)
        return True

    def use_folder(self, path: str) -> None:
        """The running task has made sure of this folder, and may write there whoever has made
        it.
        """
        if (
            self._private is not None
            and self._journal is not None
            and path.startswith(tuple(self._private.roots))
        ):
            self._journal.use_folder(path)

    def claim(self, path: str) -> None:
        """The job's own code has named this absolute path, so hidden folders on the way there are
        its own.
        """
        for folder in self._private.claim(path) if self._private is not None else ():
            if self._journal is not None:
                self._journal.rescan(folder)

    def removed(self, path: str) -> None:
        """This process has removed what was at or below this absolute path."""
        if self._private is None or not (name := self._private.name(path)):
            return
        if len(self._removed) >= REMOVED_MAX:
            self._removed.clear()
        self._removed.add(path)
        if self._journal is not None:
            self._journal.removed(path)
        elif self._leftovers is not None:
            self._leftovers.remove(name)

    def has_removed(self, path: str) -> bool:
        """Return whether this process has removed that from a private folder: it would be gone
        without a sandbox, too.
        """
        return path in self._removed

    def skip(self) -> None:
        """See `Journal.skip`."""
        if self._journal is not None:
            self._journal.skip()

    def take(self) -> list[Change]:
        """Return what the caller hasn't heard, as of the last look at the job's folders."""
        new, self.new = self.new, []
        return new if self._journal is None else new + self._journal.take()

    def elsewhere(self, path: str) -> bool:
        """Return whether tasks have left something at or below this absolute path that only other
        machines have.
        """
        if (
            self._leftovers is None
            or self._private is None
            or not (name := self._private.name(path))
        ):
            return False
        below = (each[len(name) :] for each in self._leftovers.names(name))
        return not all(os.access(path + rest, os.F_OK) for rest in below)

    def left(self) -> list[str]:
        """Return the names of the files that would come home now."""
        return [*self.own(), *(self._leftovers.names() if self._leftovers else ())]

    def deliver_leftovers(self) -> None:
        """The script ends: put what is left in sandboxes into its working folder. Raises
        GridError.
        """
        own = self.own()
        if own or self._leftovers is not None:
            leftovers, self._leftovers = self.leftovers(), None
            leftovers.deliver(own, os.getcwd() if self._setup is None else self._setup.workdir)

    def own(self) -> dict[str, str]:
        """Return the paths of this sandbox's files that would come home now, by name."""
        private, leftovers = self._private, self._leftovers
        own = (
            {}
            if private is None
            else {
                private.name(path): path for root in private.roots for path in private.files(root)
            }
        )
        return {
            name: path
            for name, path in own.items()
            if leftovers is None or not leftovers.is_scratch(name, path)
        }

    def path(self, name: str) -> str:
        """Return where the script looks for the file of this name, also on a machine without a
        sandbox.
        """
        roots = (
            {}
            if self._private is None
            else {start: root for root, start in self._private.roots.items()}
        )
        return (
            roots.get("home", os.path.expanduser("~")) + name[4:]
            if name.startswith("home/")
            else f"/{name}"
        )

    def leftovers(self, has_file: bool = False) -> Leftovers:
        """Return what other sandboxes hold. has_file: news of a file is about to be added."""
        from grid.api.folders.leftovers import FOLDER, Leftovers

        with self._lock:
            if self._setup is None and has_file:  # a notebook may go on for days
                self.warn(
                    f"what tasks leave in their sandbox's /tmp or ~ is put into {FOLDER}/ when the connection closes"
                )
            self._leftovers = self._leftovers or Leftovers(sandboxed=self._private is not None)
            return self._leftovers

    def arrive(self, found: Iterable[Change], call: int) -> list[Change]:
        """Take in what a task of this call brought along, and return all else of it."""
        rest = []
        for change in found:
            if change.kind == OUTSIDE:
                self._add(change)
            elif change.kind != LEFTOVER:
                rest.append(change)
            elif self._setup is not None and self._setup.role == "worker":
                self.new.append(change)
            else:
                self.leftovers(bool(change.before)).arrive(
                    change, self._private.sandbox.id if self._private else "", call
                )
        return rest

    def _add(self, place: Change) -> None:
        if place in self._known or len(self._known) >= FOLDERS_MAX:
            return
        self._known.add(place)
        if self._setup is not None and self._setup.role == "worker":
            self.new.append(place)
        else:
            print(line(place), file=sys.stderr)


def line(place: Change) -> str:
    """Return what the user is told of a change of the kind OUTSIDE."""
    if not place.data:
        return f"grid: {place.name}"
    return f"grid: what tasks wrote to {place.name} stays on {place.data}: only relative paths come home"


current = Outside()
"""This process's."""
