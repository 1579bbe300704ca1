"""Records which files a job creates and removes in its sandbox's /tmp and home.

When a task leaves a file in these folders, `private.py` returns the file to the user. All workers
of a sandbox share the folders, and the kernel doesn't say which process wrote a file. Each worker
therefore returns every file that changed while its task ran.

That would return too much. For example, task A writes the scratch file /tmp/tmpab12 and is about to
remove it, when task B ends and sees the new file. This module therefore hooks Python's file and
subprocess functions, and reports four facts to `outside_writes.current`:

- `hold`: the running task has created or named this path, so other workers must not return it.
- `use_folder`: the task may write in this folder, even if another task holds it.
- `claim`: the job's own code has named this path. It is returned even if it is hidden, whereas
  other hidden paths, such as ~/.cache, are taken to be a library's.
- `removed`: the job has removed this file, so a copy on another machine must not be returned.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
from typing import Any

from grid.api import patches
from grid.api.folders import observer, outside_writes, real_paths, sandbox_messages
from grid.api.folders.observer import Action, Event
from grid.api.patches import exists
from grid.ipc import wire

_PATH_IN_WORD = re.compile(r"(?:[\w-]+=)?((?:~|\$HOME)?/[\w.][^*?[{$:\n]*)")


def guard(setup: wire.Setup) -> None:
    """Subscribe to the events of this process."""
    observer.subscribe(Action.REMOVE, before=_before_removal)
    observer.subscribe(Action.REMOVE_TREE, before=_before_removal)
    observer.subscribe(Action.MAKE_FOLDER, functools.partial(_before_mkdir, setup), _after_mkdir)
    if setup.role == "worker":
        observer.subscribe(Action.OPEN_DESCRIPTOR, after=_after_open)
        observer.subscribe(Action.START, before=lambda event: hold_paths_in(event.given))


def _before_removal(event: Event) -> None:
    """Arrange for a removal to be recorded once it succeeds.

    The file may exist only on another machine, where a task has left it. In that case, we suppress
    the `FileNotFoundError` and record the removal anyway, so that the file is not returned to the
    user.
    """
    path = event.path
    is_elsewhere = outside_writes.current.elsewhere(path)

    def after(call: patches.Call) -> None:
        if is_elsewhere and isinstance(call.error, FileNotFoundError):
            call.error = None
        if call.error is None:
            outside_writes.current.removed(path)

    # With `ignore_errors=True`, `rmtree` succeeds on a missing path. That is not a removal.
    if is_elsewhere or exists(path):
        event.call.after.append(after)


def _before_mkdir(setup: wire.Setup, event: Event) -> None:
    """Record that the running task uses the folder that is about to be created.

    Hidden folders are normally assumed to belong to libraries, and are not returned to the user. If
    the folder's name comes from the job's own code, this function marks the folder to be returned.
    """
    path = event.path
    outside_writes.current.use_folder(path)
    if "/." in path:
        # Claim the path if one of its hidden parts occurs in a string from the job's own code.
        hidden = {part for part in path.split("/") if part.startswith(".")}
        # Converting the job's own objects to paths may raise any exception.
        with contextlib.suppress(Exception):
            if any(
                not hidden.isdisjoint(text.split("/"))
                for text in sandbox_messages.texts_from_job(event.call, setup)
            ):
                outside_writes.current.claim(path)


def _after_mkdir(event: Event) -> None:
    if event.call.error is None:
        # The final slash holds the folder with all its contents.
        outside_writes.current.hold(f"{event.path}/")


def _after_open(event: Event) -> None:
    # `tempfile` creates its files with O_EXCL, so this flag identifies likely scratch files.
    if event.call.error is None and event.flags & os.O_EXCL:
        outside_writes.current.hold(event.path)


def hold_paths_in(command: Any) -> None:
    """Mark the paths that a command line mentions as held by the running task."""
    for path in filter(None, map(_path, observer.words_of(command))):
        outside_writes.current.hold(path)
        outside_writes.current.claim(path)


def _path(word: str) -> str:
    """Return the absolute path in a command's word, up to the first wildcard, or "" if none."""
    # The path may follow an option's name, and may start in the home: "--out=/tmp/a*.csv" gives
    # "/tmp/a", and "$HOME/x" is expanded.
    match = _PATH_IN_WORD.match(word)
    return real_paths.expanded(match[1].replace("$HOME", "~")) if match else ""
