"""Notices when a view would answer from an outdated copy of a local file.

Releases up to 0.14.0 copied a view's local files to the grid. The copy of `/data/a.csv` is at
`data/a.csv` in the folder `View.copies`. Such a view doesn't record the machine that has the
originals, so we compare with whatever this machine has at those paths. A table of which this
machine has no file is not known to have changed.

A submitted script may not see the user's files. `grid submit` therefore makes the comparison for
every view, and passes its findings to the script in the variable `SUBMITTED`.
"""

from __future__ import annotations

import contextlib
import glob
import hashlib
import json
import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from grid.api.extension import command, fs, has_magic, matcher, split, walk
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import places
from grid.data.sql.sources.views import View, Views

CLOCK_ERROR_S = 60
"""The time by which the clock that dated a copy may have been ahead of this machine's."""
SUBMITTED = "GRID_OUTDATED_VIEWS"
"""The variable with the error of each outdated view, as JSON. The keys are `View.copies`."""


def for_submission() -> dict[str, str]:
    """Return the environment that tells a submitted script which views are outdated."""
    store = Views()
    errors = {}
    for name in store.names():
        # A damaged view fails by itself, in the queries that use it.
        with contextlib.suppress(SqlError):
            if view := store.get(name):
                try:
                    check({name: view})
                except (SqlError, OSError) as error:
                    errors[view.copies] = str(error)
    return {SUBMITTED: json.dumps(errors)} if errors else {}


def check_submitted(views: Mapping[str, View]) -> None:
    """Raise SqlError if one of `views` was outdated when this script was submitted."""
    errors = json.loads(os.environ.get(SUBMITTED, "{}"))
    for view in views.values():
        if view.copies in errors:
            raise SqlError(errors[view.copies])


def check(views: Mapping[str, View]) -> None:
    """Raise SqlError if this machine's files differ from the copies that one of `views` reads."""
    for name, view in views.items():
        for locations in view.tables.values():
            for location in locations:
                if view.copies and location.removeprefix("sqlite://").startswith(view.copies):
                    _check_table(name, view.copies, places.parse(location))


def how_to_share(view: str, place: places.Place) -> str:
    """Return the advice to put the local table `place` into grid://, for the view named `view`."""
    path = os.path.normpath(place.path)
    if os.path.exists(path):
        folder, rest = os.path.split(path)
        # The newest rows of a SQLite database may still be in its write-ahead log.
        sources = list(filter(os.path.exists, (path, f"{path}-wal")))
    else:
        folder, rest = split(path)
        sources = sorted(glob.glob(os.path.join(folder, rest.partition("/")[0])))
    # The folder keeps files of the same name apart, and may name a partition.
    target = "grid://" + os.path.join(view, fs.normal(folder), "")
    shared = replace(place, path=target + rest)
    return f"{command('grid', 'put', *sources, target)}, then define the view with '{shared}'"


def _check_table(view: str, folder: str, copy: places.Place) -> None:
    original = replace(copy, path=os.path.normpath(copy.path.removeprefix(folder)))
    # An option selects one version of a lake table, which later writes don't change.
    if copy.options or not (paths := _local_files(original.path)):
        return
    stored = [*fs.glob(copy.path)]
    # The newest rows of a SQLite database may be only in its write-ahead log.
    log = f"{original.path}-wal"
    if copy.kind == "sqlite" and os.path.exists(log) and os.path.getsize(log):
        paths.append(log)
        stored += fs.glob(f"{copy.path}-wal")
    copies = {info.url.removeprefix(folder): info for info in stored}
    for path in sorted({*paths, *copies}):
        if path not in copies or _differs(path, copies[path]):
            raise SqlError(
                f"the view {view} reads a copy of {original.path}, but {path} has changed since "
                f"that was made. Type: {how_to_share(view, original)}"
            )


def _local_files(pattern: str) -> list[str]:
    """Return the files of this machine that a path, a folder or a pattern names."""
    if os.path.isfile(pattern):
        return [pattern]
    is_folder = os.path.isdir(pattern) or not has_magic(pattern)
    root, rest = (pattern, "**") if is_folder else split(pattern)
    matches = matcher(rest)
    return [entry.path for path, entry in walk(root) if matches(path) and entry.name[0] != "."]


def _differs(path: str, copy: fs.Info) -> bool:
    """Return whether the file at `path` is missing, or has another content than `copy`."""
    if not os.path.exists(path) or (status := os.stat(path)).st_size != copy.size:
        return True
    # Every write sets `st_ctime`, so only a file that was touched since needs to be read.
    if status.st_ctime < copy.modified_s - CLOCK_ERROR_S:
        return False
    with open(path, "rb") as original, copy.open() as stored:
        return _digest(original) != _digest(stored)


def _digest(file: Any) -> bytes:
    return hashlib.file_digest(file, "sha256").digest()
