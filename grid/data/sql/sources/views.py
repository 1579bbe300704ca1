"""Stores and looks up views, which are the named queries that the command `grid view` defines.

Each view is a JSON file in the folder `grid://views/` of the grid's shared filesystem. A machine
that belongs to no grid keeps these files in its peergrid home folder instead.

A view's query can use only the tables that were given in its definition, and other views. Those
other views are looked up each time the view is used.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path

import msgspec

from grid.api.extension import command, fs, home_folder
from grid.data.sql import text
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import places

FOLDER = "grid://views"
NAME = re.compile(r"[^\W\d]\w{0,99}")


class View(msgspec.Struct, frozen=True):
    """A view's query, and the paths or URLs of each table that the query uses."""

    query: str
    tables: dict[str, list[str]] = {}
    copies: str = ""
    """The `grid://` folder with copies of the view's local files, which only releases up to 0.14.0
    made. It is removed with the view.
    """

    @property
    def uses(self) -> list[str]:
        """The table names in the query that are not in `tables`, and so must refer to views."""
        return named(self.query, self.tables)


def named(query: str, tables: Iterable[str]) -> list[str]:
    """Return the lower-case names in `query` that may refer to views.

    These are the names that the query uses as tables, except for those in `tables`.
    """
    given = {name.lower() for name in tables}
    return [name for name in text.table_names(query) if name not in given and NAME.fullmatch(name)]


def kinds(query: str, tables: Iterable[str]) -> set[str]:
    """Return the kinds of table, such as "files" or "delta", that `query` reads through views.

    Raises the same exceptions as `Views.closure`.
    """
    used_views = Views().closure(named(query, tables)).values()
    texts = (
        place for view in used_views for locations in view.tables.values() for place in locations
    )
    return {kind for place in texts for kind in places.parse(place).kinds}


def _read_signed(name: str) -> bytes:
    """Read a view's file from the grid.

    Raises SqlError unless the file was signed by a member that is allowed to submit jobs.
    """
    url = f"{FOLDER}/{name}.json"
    info = fs.stat(url)
    if not info.signed:
        copy = f"{name}.view.json"
        how = f"Fetch it ({command('grid', 'get', url, copy)}), read it, then sign it: " + command(
            "grid", "put", copy, url
        )
        raise SqlError(f"the view {name} is not signed by a member that may submit jobs. {how}")
    with info.open() as file:
        return file.read()


class Views:
    """The collection of views that this machine can use.

    On a grid, the methods raise NoPeer if this machine's peer is not running. They may also raise
    OSError.
    """

    def __init__(self, home: str = "") -> None:
        """Find the views. In a process that a peer started, `home` is that peer's home folder."""
        path = home_folder(home)
        self.folder: Path | None = (
            None if home or (path / "membership").exists() else path / "views"
        )
        """The local folder that holds the views, or None if they are in `grid://`."""

    def names(self) -> list[str]:
        """Return the names of all views, sorted."""
        with contextlib.suppress(FileNotFoundError):
            files = (
                os.listdir(self.folder)
                if self.folder
                else [os.path.basename(info.path) for info in fs.ls(FOLDER)]
            )
            return sorted(
                filter(
                    NAME.fullmatch,
                    (file.removesuffix(".json") for file in files if file.endswith(".json")),
                )
            )
        return []

    def get(self, name: str) -> View | None:
        """Return the view `name`, or None if it doesn't exist.

        Raises SqlError if the view's file is damaged, or if it is on the grid and not signed.
        """
        try:
            data = (
                (self.folder / f"{name}.json").read_bytes() if self.folder else _read_signed(name)
            )
            return msgspec.json.decode(data, type=View)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise SqlError(
                f"the view {name} is damaged ({error}). Define it again: "
                + command("grid", "view", name, "QUERY")
            ) from None

    def put(self, name: str, view: View) -> None:
        """Create or replace a view atomically."""
        if self.folder is None:
            fs.write_bytes(f"{FOLDER}/{name}.json", msgspec.json.encode(view))
            return
        self.folder.mkdir(exist_ok=True)
        new = self.folder / f".{os.getpid()}"
        new.write_bytes(msgspec.json.encode(view))
        new.replace(self.folder / f"{name}.json")

    def drop(self, name: str) -> None:
        """Remove a view."""
        if self.folder is None:
            fs.remove(f"{FOLDER}/{name}.json")
        else:
            (self.folder / f"{name}.json").unlink()

    def closure(self, names: Iterable[str], within: tuple[str, ...] = ()) -> dict[str, View]:
        """Return the views in `names` and all views that they use, each listed after its
        dependencies.

        Names that are not views are skipped. `within` names the views that are currently being
        defined, so using one of them counts as a cycle. Raises SqlError if a view uses itself,
        directly or indirectly.
        """
        views: dict[str, View] = {}

        def visit(name: str, path: tuple[str, ...]) -> None:
            if name in path:
                raise SqlError(
                    f"a view can't use itself: {' uses '.join((*path, name))}. "
                    "Define one of these views again: grid view NAME QUERY"
                )
            if name not in views and (view := self.get(name)) is not None:
                for dependency in view.uses:
                    visit(dependency, (*path, name))
                views[name] = view

        for name in names:
            visit(name, within)
        return views
