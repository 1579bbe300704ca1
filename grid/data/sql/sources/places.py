"""Parses the path or URL that a user gives for a SQL table, which we call the table's place.

A place can name plain files, a table of PostgreSQL or SQLite, or a lake table (Delta or Iceberg).
Only a server can tell which of these an S3 or web URL names, so such URLs are kinds of their own.
The command line and `grid.sql` both use this module, to decide how to read a table and which
packages are needed to read it.

A URL with a password is rejected, and no error message here repeats the password.
"""

from __future__ import annotations

import datetime
import glob
import ipaddress
import re
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass, field

from grid.api.extension import fs, secrets
from grid.data.sql import formats
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import urls

PACKAGES = {
    "postgresql": ("adbc_driver_postgresql", "adbc-driver-postgresql>=1.13,<2"),
    "sqlite": ("adbc_driver_sqlite", "adbc-driver-sqlite>=1.13,<2"),
    "delta": ("deltalake", "deltalake>=1.7,<2"),
    "iceberg": ("pyiceberg", "pyiceberg>=0.12,<1"),
    "s3": ("obstore", "obstore>=0.12.1,<0.13"),
}
"""The module that reads each kind of place, and the requirement that installs that module."""
_SQLITE = re.compile(r"(.*\.(?:sqlite3?|db3?))(?:/([^/]+))?", re.IGNORECASE)
_TRAVEL = re.compile(r"(.*)\?(version|snapshot|as_of)=(.*)")
"""Matches a lake table's path followed by an option that selects an older version."""
_PASSWORD = re.compile(r"\w://[^/:\s']*:[^\s']*@|\w://[^\s']*[?&]\w*password=", re.IGNORECASE)
"""Matches a URL with `USER:PASSWORD@`, or with an option such as `password=` or `sslpassword=`."""


@dataclass(frozen=True)
class Place:
    """The parsed location of a table."""

    kind: str
    """The kind of table, which is "files", "web" or a key of `PACKAGES`."""
    path: str
    """The file, folder or pattern, or the URL of the database."""
    table: str = ""
    """The name of the table in a database, or the path of an explicit Iceberg metadata file."""
    options: dict[str, str] = field(default_factory=dict)
    """The parameters that followed the "?"."""

    def __str__(self) -> str:
        if self.kind == "postgresql":
            options = urllib.parse.urlencode(self.options, quote_via=urllib.parse.quote)
            table = urllib.parse.quote(self.table, safe="")
            return f"{self.path}/{table}?{options}" if options else f"{self.path}/{table}"
        if self.is_remote:
            options = urllib.parse.urlencode(self.options, safe=":/", quote_via=urllib.parse.quote)
            mark = "&" if self.kind == "web" and "?" in self.path else "?"
            return f"{self.path}{mark}{options}" if options else self.path
        if self.kind == "sqlite":
            return f"sqlite://{self.path}/{self.table}"
        return "/".join(filter(None, (self.path, self.table))) + "".join(
            f"?{key}={value}" for key, value in self.options.items()
        )

    @property
    def is_remote(self) -> bool:
        """True for an S3 or web URL."""
        return self.kind in ("s3", "web")

    @property
    def kinds(self) -> set[str]:
        """The place's own kind, and the kinds of lake table that its URL may turn out to name."""
        path, _, query = self.path.partition("?")
        if self.is_remote and path.endswith(".metadata.json"):
            return {self.kind, "iceberg"}
        # A lake table's folder has no wildcard, no file extension that we know, and no options
        # except those that select a version.
        may_be_folder = (
            self.is_remote
            and "*" not in path
            and not formats.of_path(path, "")
            and urls.options_of(query.split("&")).keys() <= {*urls.TRAVEL}
        )
        return {self.kind, "delta", "iceberg"} if may_be_folder else {self.kind}

    @property
    def is_local(self) -> bool:
        """True if the server's host is a local address such as `localhost`. Such a URL refers to a
        different server on each machine.
        """
        url = self.options["endpoint"] if self.kind == "s3" else self.path
        host = (
            self.options.get("hostaddr")
            or self.options.get("host")
            or urllib.parse.urlsplit(url).hostname
            or "/"
        )
        try:
            return (
                ipaddress.ip_address(host).is_loopback or ipaddress.ip_address(host).is_unspecified
            )
        except ValueError:
            # A host that starts with "/" or "@" is a Unix socket.
            return host == "localhost" or urllib.parse.unquote(host)[0] in "/@"

    @property
    def number(self) -> int | None:
        """The requested version or snapshot id of a lake table. Raises ValueError if it is
        malformed.
        """
        text = self.options.get("version", self.options.get("snapshot"))
        return None if text is None else int(text)

    @property
    def as_of_ms(self) -> int | None:
        """The time as of which a lake table is to be read, in milliseconds since 1970, or None.

        A time without a zone is UTC. Raises ValueError if the time is malformed.
        """
        if "as_of" not in self.options:
            return None
        time = datetime.datetime.fromisoformat(self.options["as_of"])
        return round(time.replace(tzinfo=time.tzinfo or datetime.UTC).timestamp() * 1000)


def requirements(kinds: set[str]) -> list[str]:
    """Return the packages that a job needs in order to read places of these kinds."""
    return [requirement for kind, (_, requirement) in PACKAGES.items() if kind in kinds]


def refuse_password(text: str) -> None:
    """Raise SqlError if `text` contains a URL with a password or another credential."""
    if found := re.fullmatch(r"(?is)(?:[^=/]*=)?((s3a?|https?)://.*)", text):
        urls.refuse_credential(found[1])
    elif _PASSWORD.search(text.replace(" ", "_").replace("'", "_")):
        how = (
            "Type: grid secret NAME, "
            "then write postgresql://USER@HOST/DATABASE/TABLE?secret=NAME (or set PGPASSWORD)"
        )
        raise SqlError(
            f"a password in a URL would be kept in the job's record on other machines. {how}"
        )


def matches_here(pattern: str) -> bool:
    """Return whether the glob `pattern` matches anything. A `grid://` URL is looked up in the
    grid's shared file system, and any other pattern on this machine.
    """
    return bool(fs.glob(pattern) if fs.is_url(pattern) else next(glob.iglob(pattern), None))


def parse(text: str, matches: Callable[[str], bool] = matches_here) -> Place:
    """Parse `text` as the place of a table.

    The kind of place can depend on which files exist, and `matches` tells whether a glob pattern
    matches anything. Raises SqlError if `text` is malformed, has an unsupported scheme or contains
    a password.
    """
    refuse_password(text)
    if text.startswith(("postgresql://", "postgres://")):
        return _postgres(text)
    if kind := urls.kind_of(text):
        address, options = urls.split(text)
        return Place(kind, address, "", options)

    def has(path: str, pattern: str = "") -> bool:
        return bool(path) and matches(glob.escape(path) + pattern)

    def is_file(path: str) -> bool:
        return has(path) and not has(path, "/*")

    if text.startswith("sqlite:"):
        location = text.removeprefix("sqlite:").removeprefix("//")
        location = location[1:] if location.startswith("//") else location
        # Also try a relative path, because that is what `sqlite:///path` means in SQLAlchemy.
        for candidate in (location, location.lstrip("/")):
            # The last part of the path names either a table or the database file itself.
            parent, _, last_part = candidate.rpartition("/")
            for path, table in ((parent, last_part), (candidate, "")):
                if is_file(path):
                    return Place("sqlite", path, table)
        raise SqlError(f"{text} names no database file. Write sqlite://FILE/TABLE")
    if (scheme := re.match(r"([\w+]+)://", text)) and scheme[1] != "grid":
        raise SqlError(
            f"tables at {scheme[0]} can't be read. Give a path, or a URL with grid://, "
            "s3://, https://, postgresql:// or sqlite://"
        )
    if (match := _SQLITE.fullmatch(text)) and is_file(match[1]):
        return Place("sqlite", match[1], match[2] or "")
    time_travel = _TRAVEL.fullmatch(text)
    path, options = (
        (time_travel[1], {time_travel[2]: time_travel[3]}) if time_travel else (text, {})
    )
    path = path.rstrip("/")
    if match := re.fullmatch(r"(.*)/(metadata/[^/*]*\.metadata\.json)", path):
        return checked_lake(Place("iceberg", match[1], match[2], options))
    for kind, marker in (("delta", "/_delta_log/*"), ("iceberg", "/metadata/*.metadata.json")):
        if "*" not in path and has(path, marker):
            return checked_lake(Place(kind, path, "", options))
    if time_travel:
        raise SqlError(
            f"{path} is not the folder of a Delta or Iceberg table, so it has no {time_travel[2]}. "
            f"Correct the path, or leave out ?{time_travel[2]}="
        )
    return Place("files", text)


def checked_lake(place: Place) -> Place:
    """Return `place` after checking that its version or time is well-formed."""
    try:
        _ = place.number, place.as_of_ms
    except ValueError:
        raise SqlError(
            f"{place} names no snapshot. Write ?version=3, ?snapshot=ID or ?as_of=2025-01-31T12:00"
        ) from None
    return place


def _postgres(text: str) -> Place:
    """Parse `postgresql://USER@HOST/DATABASE/TABLE?OPTIONS`. Raises SqlError."""
    address, _, query = text.partition("?")
    path, _, table = address.rpartition("/")
    options = dict(urllib.parse.parse_qsl(query))
    # Check the decoded names too, because percent-encoding could hide the word "password".
    refuse_password("postgresql://?" + "".join(f"&{key}=" for key in options))
    if address.count("/") != 4 or not table:
        raise SqlError(f"{address} names no table. Write postgresql://USER@HOST/DATABASE/TABLE")
    try:
        urllib.parse.urlsplit(address)
    except ValueError as error:
        raise SqlError(
            f"{address} is not a valid URL: {error}. Write postgresql://USER@HOST/DATABASE/TABLE"
        ) from None
    # The default is just any valid name, so that a URL without `secret` passes.
    if not secrets.NAME.fullmatch(options.get("secret", "none")):
        raise SqlError(
            "?secret= takes the name of a secret, not the password. Type: grid secret NAME"
        )
    return Place("postgresql", path, urllib.parse.unquote(table), options)
