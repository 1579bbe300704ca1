"""Reports the paths that change in a project's folders.

On Linux, each folder takes one of the user's limited inotify watches. Only the project's own
folders are therefore watched, and not `.venv`, `.git` or ignored data. Folders are watched, and not
files, because many editors save by renaming a new file over the old one.

Some edits cause no event, such as one through a memory map or from another machine. All files are
therefore also compared from time to time.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Container
from typing import Final

from watchfiles._rust_notify import RustNotify, WatchfilesRustInternalError
from watchfiles.main import _default_force_polling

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
LOOK_S: Final = 3.0
"""Otherwise, they are compared with at least this pause."""
LOOK_SHARE: Final = 0.02
"""In a large project, the pause grows until comparing takes at most this share of the time."""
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
        self._look_due_s = time.monotonic() + LOOK_S
        self._look_began_s: float | None = None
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
        now_s = time.monotonic()
        if self._look_began_s is not None:
            self._look_due_s = now_s + max(LOOK_S, (now_s - self._look_began_s) / LOOK_SHARE)
            self._look_began_s = None
        changed = latest = self._take(max(1, round(1000 * (self._look_due_s - now_s))))
        is_long = False
        while removals(latest) or (latest and is_long):
            is_long = removals(changed) > FEW_REMOVALS and not any(map(os.path.isfile, changed))
            if not is_long:
                self.stop.wait(GATHER_MS / 1000)
            latest = self._take(REMOVALS_QUIET_MS if is_long else 1)
            changed = changed | latest
        if time.monotonic() >= self._look_due_s and not self.stop.is_set():
            self._look_began_s = time.monotonic()
            return changed | self._renew() | EVERYTHING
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
        """Return the changes so far, or else the first within the timeout."""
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
        # The library knows where disks have no events, as under WSL.
        polls = _default_force_polling(None)
        for _ in range(RENEWALS_MAX):
            is_recursive = watches_whole_trees() and bool(folders)
            paths = [os.path.commonpath([*folders])] if is_recursive else sorted(folders)
            try:
                notify = RustNotify(paths, False, polls, GATHER_MS, is_recursive, False)  # noqa: FBT003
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
