"""Reports the paths that change in a project's folders.

On Linux, each folder takes one of the user's limited inotify watches. Only the project's own
folders are therefore watched, and not `.venv`, `.git` or ignored data. Folders are watched, and not
files, because many editors save by renaming a new file over the old one.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Container
from typing import Final

from watchfiles._rust_notify import RustNotify, WatchfilesRustInternalError

from grid.platform.files import watches_whole_trees

QUIET_MS: Final = 50
"""Changes are reported once there has been no further one for this long."""
GATHER_MS: Final = 300
"""They are reported after this long even if more keep coming."""
FEW_REMOVALS: Final = 5
REMOVALS_QUIET_MS: Final = 5000
"""More removals than a few wait for this much quiet, since `rm -r` may pause at a large folder."""
POLL_S: Final = 1.0
"""If the folders can't be watched, all files are compared with this pause in between."""
RENEWALS_MAX: Final = 3
"""The number of attempts to watch all folders, while more of them keep appearing."""
EVERYTHING: Final = frozenset({""})


class Watch:
    """Watches the folders that `folders` returns, from now until `close`."""

    def __init__(self, folders: Callable[[], set[str]], stop: threading.Event) -> None:
        self._list = folders
        self.stop = stop
        self._folders: set[str] = set()
        self._notify: RustNotify | None = None
        self._renew()

    def wait(self, files: Container[str]) -> set[str]:
        """Wait for changes or the stop, and return the changed paths. "" stands for all.

        The removal of a folder or of one of `files` may be the start of `rm -r *`, or of an
        editor's save. It is therefore reported only once no further one follows. After many, the
        wait is long, unless a file is written, as by `git checkout`.
        """

        def removals(paths: set[str]) -> int:
            known = (path for path in paths if path in files or path in self._folders)
            return sum(not os.path.lexists(path) for path in known)

        if self._notify is None:
            self.stop.wait(POLL_S)
            return self._renew() | EVERYTHING
        changed = latest = self._take(0)
        is_long = False
        while removals(latest) or (latest and is_long):
            is_long = removals(changed) > FEW_REMOVALS and not any(map(os.path.isfile, changed))
            if not is_long:
                self.stop.wait(GATHER_MS / 1000)
            latest = self._take(REMOVALS_QUIET_MS if is_long else 1)
            changed = changed | latest
        for path in changed:
            if not path or path in self._folders or os.path.isdir(path) or "/.gitignore" in path:
                return changed | self._renew()
        return changed

    def close(self) -> None:
        """Give the watches back."""
        if self._notify is not None:
            self._notify.close()
        self._notify = None

    def _take(self, timeout_ms: int) -> set[str]:
        """Return the changes so far. With a timeout of 0, wait for some."""
        if self._notify is None:
            return set()
        try:
            events = self._notify.watch(GATHER_MS, QUIET_MS, timeout_ms, self.stop)
        except (WatchfilesRustInternalError, OSError):
            # A name that is not valid Unicode has this effect, for example.
            self.close()
            return {*EVERYTHING}
        return set() if isinstance(events, str) else {path for _, path in events}

    def _renew(self) -> set[str]:
        """Watch the present folders, and return what the former watches have seen meanwhile."""
        changed: set[str] = set()
        folders = self._list()
        for _ in range(RENEWALS_MAX):
            is_recursive = watches_whole_trees() and bool(folders)
            paths = [os.path.commonpath([*folders])] if is_recursive else sorted(folders)
            try:
                notify = RustNotify(paths, False, False, 0, is_recursive, False)  # noqa: FBT003
            except (WatchfilesRustInternalError, OSError, UnicodeError):
                break
            changed |= self._take(1)
            self.close()
            self._notify, self._folders = notify, folders
            folders = self._list()
            if folders and folders <= self._folders:
                return changed
        self.close()
        return {*EVERYTHING}
