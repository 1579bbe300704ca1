"""Named queries: one JSON file each in `grid://views/`, or in the home of a machine that is on no
grid.

A view knows only its own tables and other views, which are looked up each time it is used.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path

import msgspec

from grid.api.remote_files import fs
from grid.data.sql import text
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import places
from grid.ipc.control_client import home_folder

FOLDER = "grid://views"
NAME = re.compile(r"[^\W\d]\w{0,99}")


class View(msgspec.Struct, frozen=True):
    """A query, and the places of each of its tables."""

    query: str
    tables: dict[str, list[str]] = {}
    copies: str = ""
    """The folder in grid:// with copies of local files, which goes when the view does."""

    @property
    def uses(self) -> list[str]:
        """The names in its query that can only be those of views."""
        return named(self.query, self.tables)


def named(query: str, tables: Iterable[str]) -> list[str]:
    """Return the names of tables that a query uses without their being given, in lower case."""
    given = {name.lower() for name in tables}
    return [name for name in text.table_names(query) if name not in given and NAME.fullmatch(name)]


def kinds(query: str, tables: Iterable[str]) -> set[str]:
    """Return the kinds of places that a query reads through views. Raises as `Views.closure`
    does.
    """
    used = Views().closure(named(query, tables)).values()
    return {
        places.parse(place).kind for view in used for each in view.tables.values() for place in each
    }


def _read_signed(name: str) -> bytes:
    url = f"{FOLDER}/{name}.json"
    info = fs.stat(url)
    if not info.signed:
        how = (
            f"Fetch it (grid get {url} {name}.view.json), read it, then sign it: "
            f"grid put {name}.view.json {url}"
        )
        raise SqlError(f"the view {name} is not signed by a member that may submit. {how}")
    with info.open() as file:
        return file.read()


class Views:
    """The views that this machine sees. Methods raise OSError, and NoPeer if its peer is
    stopped.
    """

    def __init__(self, home: str = "") -> None:
        """home: of the peer that runs this process, if one does."""
        path = home_folder(home)
        self.folder: Path | None = (
            None if home or (path / "membership").exists() else path / "views"
        )
        """None on a grid."""

    def names(self) -> list[str]:
        """Return all names, sorted."""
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
        """Return a view, if there is one of this name. Raises SqlError if it is damaged or not
        signed.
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
                f"the view {name} is damaged ({error}). Define it again: grid view {name} QUERY"
            ) from None

    def put(self, name: str, view: View) -> None:
        """Create or replace a view, in one step."""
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
        """Return those of these views that exist, each after all that it uses. Raises SqlError for
        a cycle.
        """
        found: dict[str, View] = {}

        def visit(name: str, path: tuple[str, ...]) -> None:
            if name in path:
                raise SqlError(f"a view can't use itself: {' uses '.join((*path, name))}")
            if name not in found and (view := self.get(name)) is not None:
                for used in view.uses:
                    visit(used, (*path, name))
                found[name] = view

        for name in names:
            visit(name, within)
        return found
