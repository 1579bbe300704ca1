"""Redirects the tasks' recorded log lines when a restarted script's log file has a new name.

A script's logging handlers are sent to its workers (see `grid.api.settings.loggers`), so a task's
result may append to the script's log, such as `run-0915.log`. If another machine takes the job
over, the script runs again and may log to `run-0920.log`. The recorded results are still valid, but
they name the old file.

A result therefore also identifies the handler, by its position in the list from `find`. A worker
adds that number with `reports`, and the script uses it in `redirect`.
"""

from __future__ import annotations

import copy
import os
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from grid.api.folders.changes import APPENDED
from grid.api.folders.effects import Read, Reading, TaskEffects
from grid.api.patches import exists

_latest: tuple[str, ...] = ()
"""The result of the latest `find` that has found any file."""


def find(root: str) -> tuple[str, ...]:
    """Return the names of the files below `root` to which this process's handlers write."""
    global _latest
    if "logging" not in sys.modules:
        return ()
    from grid.api.settings.loggers import read_logging

    # `read_logging()[2]` maps each logger's name to its settings, which end with its handlers.
    handlers = (
        handler
        for _, (*_, logger_handlers) in sorted(read_logging()[2].items())
        for handler in logger_handlers
    )
    paths = (handler.baseFilename for handler in handlers if _writes_below(handler, root))
    names = tuple(path[len(root) + 1 :] for path in paths)
    _latest = names or _latest
    return names


def _writes_below(handler: Any, root: str) -> bool:
    is_file = isinstance(handler, sys.modules["logging"].FileHandler)
    return is_file and handler.baseFilename.startswith(f"{root}/")


def unnamed(root: str) -> Any:
    """Return the logging configuration, but without the names that `find` returns.

    A restarted script's calls are matched by a hash of this, which a log's name must not affect.
    """
    from grid.api.settings.loggers import read_logging

    def without_name(handler: Any) -> Any:
        if _writes_below(handler, root):
            handler = copy.copy(handler)
            vars(handler).update(baseFilename="", stream=None, mode="a")
        return handler

    *global_settings, loggers = read_logging()
    return *global_settings, {
        name: (*rest, tuple(map(without_name, handlers)))
        for name, (*rest, handlers) in loggers.items()
    }


def reports(effects: TaskEffects, logs: Sequence[str]) -> Iterator[Read]:
    """Yield a report on each of the caller's `logs` that a task has changed."""
    for number, name in enumerate(logs):
        if any(change.name == name for change in effects.files):
            yield Read(Reading.LOGGED, f"{number}:{name}")


def redirect(effects: TaskEffects, root: str) -> None:
    """Make a recorded result append to this run's log files in place of those of its own run."""
    for kind, text in effects.reads:
        number, _, name = text.partition(":")
        is_known = kind == Reading.LOGGED and int(number) < len(_latest)
        if is_known and not exists(os.path.join(root, name)):
            for index, change in enumerate(effects.files):
                if (change.name, change.kind) == (name, APPENDED):
                    effects.files[index] = change._replace(name=_latest[int(number)])
