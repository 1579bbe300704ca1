"""Resolves the tables that a query uses, for `grid sql` and `grid view`.

A query runs as a job, possibly on other machines. This module determines each table's location (a
`Place`), the local files that must be sent with the job, and the packages and options that the job
needs.
"""

from __future__ import annotations

import contextlib
import glob
import os
import shutil
import sqlite3
import stat
import sys
from dataclasses import replace
from pathlib import Path

from cli.commands.secrets import temporary_secret
from cli.display.console import console
from cli.errors import FAILED, Exit, UsageError
from grid.api.remote_files import fs
from grid.data.sql import REQUIREMENTS, errors, text
from grid.data.sql.files import TYPED
from grid.data.sql.sources import libpq, places, urls, views
from grid.data.sql.sources.places import Place
from grid.ipc import secrets
from grid.ipc.control_client import home_folder
from grid.ipc.errors import PackError
from grid.ipc.patterns import ZARR_METADATA
from grid.ipc.temporary import TemporaryFolder
from grid.packing.terms import Notes
from grid.platform.files import names_descriptor

STDIN = ("-", "/dev/stdin")
"""The paths that name the command's standard input."""

Locations = dict[str, list[str]]
"""The paths or URLs of each table, by the table's name."""


class Tables:
    """The tables of one query. The constructor raises UsageError if a table is invalid.

    `given` holds the values of `--table`. Temporary resources, such as a copy of a SQLite file, are
    released when `stack` closes. `is_view` is true if the query is being saved as a view. A
    password in the shell's environment is then ignored, because it would not be available when the
    view is used. `has_stdin` is false if the query itself was read from standard input.
    """

    def __init__(
        self,
        query: str,
        given: list[str],
        stack: contextlib.ExitStack,
        is_view: bool = False,
        has_stdin: bool = True,
    ) -> None:
        self._query = query
        self._stack = stack
        self._is_view = is_view
        self._has_stdin = has_stdin
        self._pipe_copies: dict[str, str] = {}
        """The path of the copy of each pipe, which can be read only once."""
        self._temporary_secrets: dict[str, str] = {}
        """The name of the temporary secret for each credential from the environment."""
        self.files: list[str] = []
        """The absolute paths and patterns of the local files to send with the job."""
        try:
            self.places = {
                name: list(map(self._place, texts)) for name, texts in _used(query, given).items()
            }
            all_places = [place for table_places in self.places.values() for place in table_places]
            # These are the kinds of source, such as "s3" or "delta", that the query may read,
            # directly or through views. They decide the job's packages and its network access.
            kinds = views.kinds(query, self.places).union(*(place.kinds for place in all_places))
        except errors.SqlError as error:
            raise UsageError(str(error)) from None
        must_run_here = any(place.kind == "postgresql" for place in all_places)
        self.options = {"network": bool(kinds & {"postgresql", "s3", "web"}), "here": must_run_here}
        """The job's options. The option `here` makes the job's script run on this machine. It is
        set for a PostgreSQL table, because other machines may lack access to the database or its
        password.
        """
        self.requirements = [*REQUIREMENTS, *places.requirements(kinds)]
        for name, table_places in self.places.items():
            if len(table_places) > 1 and any(
                place.kind not in ("files", "s3", "web") for place in table_places
            ):
                raise UsageError(
                    f"--table {name} is given twice, but only files can be combined in one table",
                    "use two names and UNION ALL",
                )

    @property
    def texts(self) -> Locations:
        """Each table's locations as strings, in the form that `grid.sql` accepts."""
        return {name: list(map(str, each)) for name, each in self.places.items()}

    def _place(self, given: str) -> Place:
        """Resolve one path or URL of a table. A local file is also added to `files`."""
        given = os.path.expanduser(given)
        if _is_piped(given):
            return Place("files", self._copy_of_pipe(STDIN[0] if given in STDIN else given))
        place = places.parse(given)
        if place.kind == "postgresql":
            return self._postgres(place)
        if place.is_remote:
            # `is_remote` means an S3 or web URL, and `is_local` that its host is `localhost` or the
            # like. That is a different server on each machine, so the URL must name this machine.
            machine_option = {urls.MACHINE: secrets.machine()} if place.is_local else {}
            is_signed = place.kind == "s3" and "anonymous" not in place.options
            place = replace(place, options=machine_option | place.options)
            return self._with_secret(place, secrets.aws_keys() if is_signed else "")
        # Every machine can read grid://, so nothing has to be sent.
        if fs.is_url(place.path):
            return place
        path = _absolute(place.path, self._query)
        # Mark where the relative part of the path begins (see `_mark_typed_part`). A view outlasts
        # the working folder, so its paths get no marker. The exception is a working folder that
        # could be mistaken for a Hive partition, such as `year=2024`.
        if place.kind == "files" and (not self._is_view or "=" in os.getcwd()):
            path = _mark_typed_part(path, place.path)
        # On a grid, the database is sent with the job, so it must be one consistent file.
        if place.kind == "sqlite" and (home_folder() / "membership").exists():
            path = self._backup(path)
        self.files.append(path)
        return replace(place, path=path)

    def _copy_of_pipe(self, pipe: str) -> str:
        """Save all that comes through `pipe` in a temporary file, and return the file's path."""
        is_stdin = pipe in STDIN
        if self._is_view:
            raise UsageError("a view can't read piped input", "save the input to a file first")
        if is_stdin and not self._has_stdin:
            raise UsageError(
                "the query and a table can't both come from stdin",
                "give the query as an argument, or in a .sql file",
            )
        if is_stdin and (sys.stdin is None or sys.stdin.isatty()):
            raise UsageError(
                "the query reads stdin, but nothing is piped into it",
                "cat FILE | grid sql \"FROM '-'\"",
            )
        if pipe not in self._pipe_copies:
            folder = self._stack.enter_context(TemporaryFolder())
            name = "stdin" if is_stdin else os.path.basename(pipe).lstrip(".")
            path = self._pipe_copies[pipe] = f"{folder}{TYPED}{name}"
            with (
                contextlib.nullcontext(sys.stdin.buffer) if is_stdin else open(pipe, "rb") as data,
                open(path, "wb") as copy,
            ):
                shutil.copyfileobj(data, copy)
            self.files.append(path)
        return self._pipe_copies[pipe]

    def _postgres(self, place: Place) -> Place:
        # Other machines lack the user's libpq settings, such as PGHOST, so they become options of
        # the URL. "machine" says whose `localhost` is meant.
        options = {"machine": secrets.machine(), **libpq.completed(place).options}
        return self._with_secret(replace(place, options=options), libpq.password(place))

    def _with_secret(self, place: Place, env_credential: str | None) -> Place:
        """Return `place` with the name of the stored secret that holds its password, if it has one.

        If `place` names a secret that isn't stored, the environment variable of that name is used.
        If it names none, `env_credential` is used, which comes from the user's environment.
        Either value is stored as a temporary secret, except for a view. Raises UsageError if a
        named secret is not found.
        """
        options = dict(place.options)
        name = options.get("secret")
        if name not in secrets.names(home_folder()):
            value = os.environ.get(name) if name else env_credential
            if value and not self._is_view:
                if value not in self._temporary_secrets:
                    self._temporary_secrets[value] = self._stack.enter_context(
                        temporary_secret(value)
                    )
                options["secret"] = self._temporary_secrets[value]
            elif name:
                raise UsageError(
                    f"this machine has no secret {name}", f"type: {secrets.how_to_set(name)}"
                )
        return replace(place, options=options)

    def _backup(self, path: str) -> str:
        """Make a consistent copy of a SQLite database, including its write-ahead log.

        Return the path of the copy.
        """
        folder = self._stack.enter_context(TemporaryFolder())
        copy = os.path.join(folder, os.path.basename(path))
        try:
            with (
                contextlib.closing(
                    sqlite3.connect(f"{Path(path).as_uri()}?mode=ro", uri=True)
                ) as source,
                contextlib.closing(sqlite3.connect(copy)) as target,
            ):
                # The backup would wait forever for a locked database. We therefore first run a
                # query, which fails if the database is locked.
                source.execute("SELECT count(*) FROM sqlite_master").fetchall()
                source.backup(target)
        except sqlite3.Error as error:
            raise UsageError(
                f"can't read {path}: {error}",
                "check that it is an intact SQLite database, and that no program has locked it",
            ) from None
        return copy


def _used(query: str, given: list[str]) -> Locations:
    """Return the locations of each table that the query uses, by the table's name.

    `given` holds the values of `--table`. A table that none of them names is its own path.
    """
    tables: Locations = {}
    for word in given:
        places.refuse_password(word)
        name, _, location = word.partition("=")
        if not name or not location or "://" in name:
            raise UsageError(
                f"--table {word} doesn't give a name and a path", "write --table NAME=PATH"
            )
        tables.setdefault(name, []).append(location)
    return {name: tables.get(name, [name]) for name in text.tables(query, tables)}


def _is_piped(path: str) -> bool:
    """Return whether `path` is a pipe, or a file descriptor that only this process has."""
    try:
        return path in STDIN or stat.S_ISFIFO(os.stat(path).st_mode) or names_descriptor(path)
    except (OSError, ValueError):
        return False


def _mark_typed_part(absolute: str, typed_path: str) -> str:
    """Return `absolute` with the marker `TYPED` before the relative path that the user typed.

    For example, `sales/a.csv` in the folder /home/ada becomes `/home/ada/./sales/a.csv`. The
    engine recovers the relative path from that, so the query gives the same result as in a script.
    """
    if os.path.isabs(typed_path):
        return absolute
    cwd = os.getcwd() if os.path.exists(absolute) else glob.escape(os.getcwd())
    return cwd.rstrip("/") + TYPED + os.path.normpath(typed_path)


def table_files(pattern: str, notes: Notes) -> list[str]:
    """Return the local files that a query may read for a path or pattern. Raises PackError."""
    from grid.packing.inputs import expand

    found = expand(pattern, Path(), notes)
    return [path for path in found if os.path.basename(path) not in ZARR_METADATA]


def _absolute(place: str, query: str) -> str:
    """Return a local path or pattern in absolute form. Exit with an error if no file matches."""
    path = os.path.abspath(place)
    if not os.path.exists(path):
        path = os.path.normpath(os.path.join(glob.escape(os.getcwd()), place))
    notes: Notes = []
    try:
        count = len(table_files(path, notes)) if place else 0
    except PackError as error:
        raise UsageError(error.message, error.hint) from None
    for note in notes:
        console.warn(note)
    if not count:
        console.say(f"error: {errors.at_word(f'no file matches {place!r}', query, place)}")
        raise Exit(FAILED)
    return path
