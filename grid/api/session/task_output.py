"""Shows the printed text of tasks on the calling process's stdout.

A worker captures a task's stdout and sends it with the task's result. It also sends the files that
the task wrote. Both arrive in its `TaskEffects`.
This module keeps the text and passes the files on to `grid.api.folders`. A task is
identified by a `Key`: the number of the `map` or `submit` call, and the task's index in it.

- The text is written just before the caller gets the result, as if the function had run locally.
- Warnings that the caller intercepts arrive in the same way, and are shown after the text.
- The text of unread results is written when the script ends, in the order of the calls.
- The bytes are written unchanged, unless the caller has replaced `sys.stdout` with an object that
  takes only text.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from typing import Any

from grid.api.folders import changes, folder
from grid.api.folders.changes import Key
from grid.api.folders.effects import TaskEffects
from grid.api.settings import warning_hooks

shown_live = False
"""True after `grid.connect`. In that mode, `grid.api.session.callers` shows a task's text as soon
as it is printed. The same text arrives again with the task's result, and this module drops that
second copy.
"""
take_own: Callable[[], bytes] = bytes
"""In a worker, a function that removes and returns what the running task has printed so far."""
_kept: dict[Key, list[tuple[Callable[[Any], None], Any]]] = {}
"""The texts and warnings of each task, each with the function that shows it."""


def arrive(effects: TaskEffects, key: Key) -> None:
    """Write the files of the task `key`, and keep its printed text for `show`.

    Raises GridError if the files can't be written.
    """
    for text in () if shown_live else effects.printed:
        _kept.setdefault(key, []).append((_write, text))
    for warning in effects.warnings:
        _kept.setdefault(key, []).append((warning_hooks.show, warning))
    if (
        effects.files
        or effects.reads
        or effects.notices
        or effects.leftovers
        or effects.temporaries
        or effects.tmpdir_files
    ):
        folder.arrive(effects, key)


class Trail(list[Any]):
    """The dependencies of a call that have text to show, directly or in their own trails.

    Each entry holds a dependency's key and its trail, which may be None. After `b = submit(g, a)`
    and `c = submit(h, b)`, the trail of `c` is `[(b's key, [(a's key, None)])]`. Reading `c` then
    shows what `a` and `b` have printed, although the script never reads their results.
    """


def show_trail(trail: Trail) -> None:
    """Write the printed text of all calls that a call depends on, in the order of the calls."""
    keys = []
    unvisited_trails = [trail]
    while unvisited_trails:
        entries = unvisited_trails.pop()
        while entries:
            key, dependency_trail = entries.pop()
            keys.append(key)
            unvisited_trails.append(dependency_trail)
    for key in sorted(keys):
        show(key)


def holds(key: Key) -> bool:
    """Return whether the task `key` printed text that has not been shown yet."""
    return key in _kept


def show(key: Key) -> None:
    """Write the printed text of the task `key`. Errors of `sys.stdout` are propagated."""
    if _kept:
        for write, data in _kept.pop(key, ()):
            write(data)


def show_all() -> None:
    """Write all remaining text, in the order of the calls.

    Errors of `sys.stdout` are propagated. Raises GridError if a long text can't be fetched.
    """
    for key in sorted(_kept):
        show(key)


def _write(text: Any) -> None:
    out: Any = sys.stdout
    if out is None:
        return
    if isinstance(text, tuple):
        text = changes.read_blob(text)
    data = text.encode("utf-8", "surrogateescape") if isinstance(text, str) else text
    if getattr(type(out), "write", None) is io.TextIOWrapper.write:
        out.flush()
        out.buffer.write(data)
        out.flush()
    # Any other stream must be given text. It may belong to a notebook, be a StringIO, or copy its
    # text to several places.
    else:
        out.write(str(data, getattr(out, "encoding", None) or "utf-8", "surrogateescape"))
