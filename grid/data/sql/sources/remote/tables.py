"""Finds the files of a table at an `s3://` or `https://` URL, and recognises its format.

In S3, a URL names an object, a folder or a pattern, and the folder's listing shows whether it is a
Delta or Iceberg table. A web server has no listings. Such a table there is recognised by the files
that have fixed names, and its other files are looked up when its metadata mentions them.

A `Place` is a location that the user has named, with its options, such as the secret to use.
"""

from __future__ import annotations

import contextlib
import glob
import json
import re
import urllib.parse

import grid
from grid.api.extension import has_magic, matcher, tagged
from grid.api.extension import split as split_pattern
from grid.data.sql.errors import SqlError
from grid.data.sql.files import listing
from grid.data.sql.sources import access, delta, iceberg, urls
from grid.data.sql.sources.places import Place, checked_lake
from grid.data.sql.sources.remote import objects, s3, web
from grid.data.sql.sources.remote.objects import Object
from grid.data.sql.table import Reader, Table
from grid.data.sql.tables import of_files

OBJECTS_MAX = 200_000
"""The number of objects that are listed for one table. The list is an argument of several tasks."""
_METADATA = re.compile(r"(.*)/(metadata/[^/*]*\.metadata\.json)")
_LOG = "_delta_log/"


class Folder(dict[str, grid.File]):
    """The files of a table by their relative paths. The dict fills itself on demand.

    `files[path]` asks the server for an unknown path, and adds the file or raises KeyError. That is
    how files on a web server are found. In S3, it finds files that were added after the listing.
    """

    def __init__(self, place: Place, url: str) -> None:
        self.place = place
        self.url = url
        self.tags = objects.tags(place)
        """The tags that a machine needs to read the files, such as that of their secret."""
        self.pattern = glob.escape(url)
        """The pattern that the files match."""

    def __missing__(self, path: str) -> grid.File:
        # A table's metadata must not make us send the secret anywhere but to its own folder.
        if not {"", ".."}.isdisjoint(path.split("/")):
            raise KeyError(path)
        escaped = path if self.place.kind == "s3" else urllib.parse.quote(path, safe="/=")
        try:
            self[path] = _file(self.place, f"{self.url}/{escaped}")
        except (FileNotFoundError, web.Missing):
            raise KeyError(path) from None
        return self[path]


def open_table(name: str, given: list[Place], query: str, reader: Reader) -> Table:
    """Return the table `name`, which consists of all places in `given`. This runs as a task.

    The script itself never connects, because it may run on a machine that lacks the secret. The
    tasks that this one starts are sent to machines that have it. `query` and `reader` are as for
    `grid.data.sql.tables.resolve`. Raises FileNotFoundError if a place has no objects, and SqlError
    if the table can't be read.
    """
    data_files: list[listing.Found] = []
    with tagged(objects.tags(*given)):
        for place in given:
            objects.check_machine(place)
            # `place.kind` is the kind of server, "s3" or "web". `table_kind` is what lies there:
            # plain "files", or a lake table ("delta" or "iceberg").
            table_kind, files = _list_bucket(place) if place.kind == "s3" else _probe_server(place)
            if table_kind != "files" and len(given) > 1:
                raise SqlError(f"{place.path} can't be combined with other files. Use UNION ALL")
            if table_kind != "files":
                access.check_package(table_kind, name)
                return _snapshot(table_kind, place, files)
            if place.kind == "web":
                # A web URL names one file, so no folders lie between the table and the file.
                data_files += [listing.Found(file, files.url, ()) for file in files.values()]
            elif time_travel := [key for key in urls.TRAVEL if key in place.options]:
                raise SqlError(
                    f"{place.path} is not the folder of a Delta or Iceberg table, "
                    f"so it has no {time_travel[0]}. Leave that option out of the URL"
                )
            else:
                data_files += listing.data_among(place.path, files.pattern, [*files.values()])
        return of_files(name, data_files, query, reader)


def _snapshot(kind: str, place: Place, files: Folder) -> Table:
    """Return the version of a Delta or Iceberg table that `place` names."""
    # An S3 place has `?version=3` in its options. A web place still has it in its path, because it
    # could have been a parameter for the server.
    url, _, query = place.path.partition("?")
    options = place.options | urls.options_of(query.split("&"))
    time_travel = {key: options[key] for key in urls.TRAVEL if key in options}
    # The part of `url` below the table's folder is empty, or names an Iceberg metadata file.
    lake = checked_lake(Place(kind, files.url, url[len(files.url) :].strip("/"), time_travel))
    try:
        if kind == "delta":
            return delta.snapshot(lake, files)
        return iceberg.snapshot(lake, files)
    except SqlError as error:
        # The library that reads the table names the missing file only in its error's text.
        if place.kind == "web" and "deletion_vector_" in str(error):
            raise SqlError(
                f"{files.url} has deletion vectors, whose files a web server can't list. "
                "Read the table with s3://, or download it"
            ) from None
        raise


def _file(place: Place, url: str) -> grid.File:
    """Look up the file at `url`. The server's answer is (size, version), a whole file, or None."""
    answer = s3.size_and_version(place, url) if place.kind == "s3" else web.look_up(place, url)
    if answer is None:
        raise FileNotFoundError(f"no object matches {url}. Check the path in the URL")
    if isinstance(answer, grid.File):
        return answer
    size, version = answer
    return Object(place, url, version, objects.tags(place)).file(size)


def _list_bucket(place: Place) -> tuple[str, Folder]:
    """Return the kind of table at an S3 URL, which is "files", "delta" or "iceberg", and its files.

    The URL is tried as an object, as a folder and as a pattern, since `a[1]` could be any of them.
    """
    metadata_match = _METADATA.fullmatch(place.path)
    files = Folder(place, url := metadata_match[1] if metadata_match else place.path.rstrip("/"))
    if "*" not in url:
        # 1. Try a single object. The condition excludes a bare `s3://bucket`, and a URL that was
        # shortened above because it ends in a slash or names Iceberg metadata.
        if url.count("/") > 2 and url == place.path:
            with contextlib.suppress(FileNotFoundError):
                # An empty object that has others below it only marks a folder.
                if (file := _file(place, url)).size or not any(s3.below(place, url)):
                    files[file.name] = file
                    return "files", files
        # 2. Try a folder. Its metadata files show whether it is a lake table.
        _add_matches(files, url, "**")
        if metadata_match or any(
            _METADATA.fullmatch(f"/{path}") and path.count("/") == 1 for path in files
        ):
            return "iceberg", files
        if any(path.startswith(_LOG) for path in files):
            return "delta", files
    # 3. Try a pattern, by listing the keys that begin with the text before its first wildcard.
    if not files and has_magic(url):
        files.pattern = url
        _add_matches(files, *split_pattern(url))
    if not files:
        raise FileNotFoundError(f"no object matches {url}. Check the path in the URL")
    return "files", files


def _add_matches(files: Folder, folder: str, pattern: str) -> None:
    """Add the objects below `folder` that match `pattern`, unless they are empty or hidden."""
    matches = matcher(pattern)
    prefix = re.split(r"[*?[]", pattern)[0]
    for count, (url, size, version) in enumerate(s3.below(files.place, folder, prefix), 1):
        if count > OBJECTS_MAX:
            raise SqlError(
                f"over {OBJECTS_MAX:,} objects begin with {folder}/{prefix}. Name a folder, or a "
                "pattern with more text before its first wildcard"
            )
        path = url[len(folder) + 1 :]
        if size and matches(path) and "/." not in f"/{path}":
            files[path] = Object(files.place, url, version, files.tags).file(size)


def _probe_server(place: Place) -> tuple[str, Folder]:
    """Return the kind of table at a web URL, and the files that were found so far.

    The URL is first requested as a data file. If the server refuses or sends a web page, it may be
    a folder, so we look for a Delta log and then for Iceberg's version hint below it. If neither
    exists, the first request's error is raised.
    """
    url = place.path.partition("?")[0]
    if metadata_match := _METADATA.fullmatch(url):
        return "iceberg", Folder(place, metadata_match[1])
    files = Folder(place, url.rstrip("/"))
    if "*" in files.url:
        raise SqlError(
            f"{files.url} is a pattern, but a web server can't list its files. Name each file "
            "with --table NAME=URL, or use s3://"
        )
    try:
        file = _file(place, place.path)
    except web.Unavailable:
        # `kinds` has "delta" and "iceberg" if the URL could name a folder, unlike `…/a.csv`.
        if "delta" not in place.kinds:
            raise
        if _add_delta_log(files):
            return "delta", files
        if hint := _optional(files, "metadata/version-hint.text"):
            number = hint.read_text(errors="replace").strip()
            # The hint is written after the metadata, so it may lag behind.
            if number.isdecimal() and _add_series(files, "metadata/v{}.metadata.json", int(number)):
                return "iceberg", files
        raise
    files[file.name] = file
    return "files", files


def _add_delta_log(files: Folder) -> bool:
    """Add a Delta table's log to `files`, and return whether there is one.

    The log has a numbered JSON file for each commit. A checkpoint sums up the commits up to some
    version, in one or more Parquet files, and `_last_checkpoint` names the newest. We add that
    checkpoint and the commits from its version on, or all commits if there is no checkpoint.
    """
    start = 0
    if pointer := _optional(files, f"{_LOG}_last_checkpoint"):
        try:
            checkpoint = json.loads(pointer.read_bytes())
            start, parts = int(checkpoint["version"]), int(checkpoint.get("parts") or 1)
        except (ValueError, KeyError, TypeError):
            raise SqlError(
                f"the Delta log of {files.url} is damaged. "
                f"Check its file {_LOG}_last_checkpoint on the server"
            ) from None
        for part in range(1, min(parts, OBJECTS_MAX) + 1):
            numbers = f".{part:010}.{parts:010}" if parts > 1 else ""
            if not _optional(files, f"{_LOG}{start:020}.checkpoint{numbers}.parquet"):
                break
    commit = _LOG + "{:020}.json"
    # Only an older version needs the commits before the checkpoint, which may have expired.
    if re.search(r"[?&](version|as_of)=", files.place.path) and _optional(files, commit.format(0)):
        start = 0
    return _add_series(files, commit, start)


def _add_series(files: Folder, template: str, start: int) -> bool:
    """Add the files with the numbers from `start` on, and return whether there are any.

    The series ends when the server says that a file doesn't exist (404 or 410). Any other failure
    within the series is raised, because stopping there would silently read an old version.
    """
    if not _optional(files, template.format(start)):
        return False
    with contextlib.suppress(KeyError):
        for number in range(start, start + OBJECTS_MAX):
            # The look-up adds the file (see `Folder.__missing__`).
            files[template.format(number)]
        raise SqlError(
            f"{files.url} has over {OBJECTS_MAX:,} versions. "
            "Download the table, and use the local folder's path in place of the URL"
        )
    return True


def _optional(files: Folder, path: str) -> grid.File | None:
    """Add the file at `path` to `files` and return it. Return None if it is absent or refused."""
    with contextlib.suppress(KeyError, web.Unavailable):
        return files[path]
    return None
