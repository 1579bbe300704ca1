"""Implements `grid view`, which defines, shows, lists and drops views (named SQL queries).

On a grid, views are stored in the shared file system, grid://, so that every machine can use them.
Otherwise they are stored on this machine. A new definition is first checked by planning its query,
so an invalid query never replaces a working view.
"""

from __future__ import annotations

import contextlib
import os

from cli.commands import sql
from cli.commands.sql_tables import Tables
from cli.display.console import console
from cli.errors import FAILED, Exit, Failure, UsageError
from cli.interrupts import termination_raises
from cli.options import JSON
from cli.parameters import Repeated, argument, option
from cli.records import DroppedView, NamedView, ViewList
from grid.api.remote_files import fs
from grid.data.sql import text
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import places, view_copies, views
from grid.data.sql.sources.views import View, Views
from grid.ipc.phrases import command
from grid.peer.home import Home
from grid.replication import aside

VERBS = ("list", "show", "drop")
"""Words that act as subcommands, as in `grid view drop NAME`. No view may have such a name."""
NAME = "The view's name. Omit it to list all views."
QUERY = "A SELECT, a .sql file, or - for stdin. Omit it to show the view."


def view(
    name: str | None = argument(metavar="[NAME]", help=NAME),
    query: str | None = argument(metavar="[QUERY]", help=QUERY),
    table: Repeated = sql.NAMED_TABLES,
    drop: bool = option(help="Remove the view."),
    json: bool = JSON,
) -> None:
    """Save a query as a view, which queries on every machine can use as a table."""
    if name in VERBS:
        name, query, drop = query, None, name == "drop"
    # The peer's data folder is opened only as a check. The call raises an error if this release of
    # peergrid must not modify the folder.
    Home.open()
    store = Views()
    key = (name or "").lower()
    try:
        if name is None and not drop:
            _list(store)
        elif name is None or not views.NAME.fullmatch(name) or key in VERBS:
            raise UsageError(
                "a view needs a name that consists of letters, digits and _, "
                "and is not list, show or drop",
                'grid view NAME "SELECT …"',
            )
        elif query is not None and not drop:
            _define(store, key, sql.query_text(query), table or [])
        elif drop and key in store.names():
            _drop(store, key)
        elif (definition := store.get(key)) is None:
            raise Failure(
                "no-view", f"no view is named {name}", "list them with: grid view", status=FAILED
            )
        elif json:
            console.record(_record(key, definition))
        else:
            table_comments = [
                "-- " + command("--table", f"{alias}={location}")
                for alias, locations in definition.tables.items()
                for location in locations
                # A table that the query names by its path needs no `--table`.
                if location != alias
            ]
            console.data("\n".join([definition.query, *table_comments]))
    except SqlError as error:
        raise Failure("view", str(error), status=FAILED) from None


def _all(store: Views, but: str = "") -> dict[str, View]:
    """Return the readable views in `store` by name, except the one named `but`."""
    definitions = {}
    for name in store.names():
        try:
            if name != but and (definition := store.get(name)) is not None:
                definitions[name] = definition
        # Any member of the grid can store a broken view, and that must not hide the other views.
        except SqlError as error:
            console.alert(str(error))
    return definitions


def _record(name: str, definition: View) -> NamedView:
    return NamedView(name, definition.query, definition.tables)


def _list(store: Views) -> None:
    """Print the name and the query of each view in `store`."""
    definitions = _all(store)
    if console.json:
        console.record(ViewList([_record(*definition) for definition in definitions.items()]))
        return
    for name, definition in definitions.items():
        console.data(
            f"{name.ljust(max(map(len, definitions)))}  {' '.join(definition.query.split())}"
        )
    if not definitions:
        console.say('There are no views yet. Make one: grid view NAME "SELECT …"')


def _define(store: Views, name: str, query: str, table_options: list[str]) -> None:
    """Check the query and save it as the view `name`, replacing any earlier definition."""
    if text.first_word(query) in ("explain", "describe", "desc", "show"):
        raise UsageError("only a SELECT can be a view", "run this statement with grid sql instead")
    home = Home.open(create=True)
    with termination_raises(), contextlib.ExitStack() as stack:
        tables = Tables(query, table_options, stack, is_view=True)
        # `folder` is None on a grid, whose other machines can't see this one's files.
        if store.folder is None and tables.files:
            raise _local_files_refusal(name, tables, table_options)
        # This raises SqlError if the new view would use itself, however indirectly.
        store.closure(views.named(query, tables.places), within=(name,))
        # Check the query by planning it, and discard the plan.
        if status := sql.run(query, tables, "explain", os.devnull):
            raise Exit(status)
        old_view = None
        with contextlib.suppress(SqlError):
            old_view = store.get(name)
        # A local definition that exists but can't be read is kept under another name.
        if old_view is None and store.folder is not None and name in store.names():
            aside.move(
                home.path,
                store.folder / f"{name}.json",
                "the view's file was damaged, and a new definition replaced it",
            )
        store.put(name, new_view := View(query.strip(), tables.texts))
    # `old_view.copies` is the folder with the old definition's copies. Remove it, unless a location
    # of the new definition lies within it.
    if old_view is not None and not any(
        old_view.copies in location
        for locations in new_view.tables.values()
        for location in locations
    ):
        _remove_copies(old_view)
    where = "This machine is not on a grid, so only this machine" if store.folder else "The grid"
    what = "view" if old_view is None else "new view"
    console.report(
        _record(name, new_view),
        f'{where} keeps the {what} {name}. Try: grid sql "SELECT * FROM {name}"',
    )


def _local_files_refusal(name: str, tables: Tables, table_options: list[str]) -> Failure:
    """Return the error for a view of local files, with the `grid put` for each of them."""
    options = [option.partition("=") for option in table_options]
    steps = []
    for table in tables.places:
        # `tables` has absolute paths and temporary copies, so use what the user has typed.
        for location in [value for key, _, value in options if key == table] or [table]:
            place = places.parse(os.path.expanduser(location))
            if not (place.is_remote or place.kind == "postgresql" or fs.is_url(place.path)):
                steps.append(view_copies.how_to_share(name, place))
    return Failure(
        "view",
        "a view on a grid can't read local files, because other machines would miss their changes",
        "type: " + "; and ".join(dict.fromkeys(steps)),
        status=FAILED,
    )


def _drop(store: Views, name: str) -> None:
    """Remove a view from `store`. Raises Failure if another view uses it."""
    definition = None
    # Errors are ignored, so that even a view that can't be loaded can be dropped.
    with contextlib.suppress(SqlError):
        definition = store.get(name)
    if dependents := [other for other, each in _all(store, but=name).items() if name in each.uses]:
        raise Failure(
            "view-used",
            f"{name} is used by {', '.join(dependents)}",
            f"drop the views that use it first: {command('grid', 'view', dependents[0], '--drop')}",
            status=FAILED,
        )
    store.drop(name)
    if definition is not None:
        _remove_copies(definition)
    if console.json:
        console.record(DroppedView(name))


def _remove_copies(definition: View) -> None:
    """Remove the folder of grid:// that has the copies of this view's local files, if any."""
    if definition.copies:
        with contextlib.suppress(FileNotFoundError):
            fs.remove(definition.copies, recursive=True)
