"""Finds the data files that a path, folder or pattern names.

A pattern such as `*.csv` takes every file that it matches. A folder, or a bare `*`, also holds
things that are not data: `_SUCCESS`, `_temporary/`, checksums or a README. These are skipped, with
a warning if one of them could be data.

The path as the user typed it matters too: it appears in messages, and its folders such as
`year=2024` may become columns. The command line makes paths absolute, so it puts `TYPED` before the
typed part. `sales` becomes `/home/me/./sales`, and the query gives the same result as in a script.
"""

from __future__ import annotations

import glob
import os
import posixpath
import re
import sys
from collections.abc import Sequence
from typing import NamedTuple

import grid
from grid.api.extension import StoredFile, matcher, script_folder
from grid.api.extension import split as split_pattern
from grid.data.sql import formats
from grid.data.sql.errors import SqlError
from grid.data.sql.files import TYPED, UNFINISHED
from grid.data.sql.formats import StrPath

_CHECKSUMS = re.compile(
    r"(?i)((.*[._-])?(md5|sha\d*|b[23]|check|ck)_?sums?|(.*\.)?(md5|sha\d+|crc|sfv))"
    r"(\.(txt|asc|sig|gpg))*"
)
"""Matches the names of lists of checksums, such as `SHA256SUMS`, `md5sum.txt` and `1.csv.md5`."""


class Found(NamedTuple):
    """A file of a table."""

    file: grid.File
    path: str
    """The file's path or URL, beginning as the user wrote it."""
    below: tuple[str, ...]
    """The folders that lead from the table's own folder to the file."""


def find(place: StrPath) -> list[Found]:
    """Return the data files that a path, folder or pattern names.

    A relative path is looked up in the working directory first, and then in the script's folder.
    Raises FileNotFoundError if nothing matches. Raises SqlError if the files include a Delta or
    Iceberg table, whose data files also contain rows that were deleted or replaced.
    """
    if isinstance(place, grid.File):
        path = _path(place)
        return [Found(place, path, _last_partitions(path.split("/")[:-1]))]
    # `typed_path` is for messages and partition columns. `bases` has the paths to look up.
    typed_path = os.path.expanduser(place)
    plain_path = typed_path.replace(TYPED, "/")
    is_relative = not os.path.isabs(plain_path) and "://" not in plain_path
    # `grid.files` starts from the script's folder. The first base leads from there to the path in
    # the working directory. `relpath` refuses an empty path, hence `os.devnull`.
    bases = (
        [os.path.relpath(plain_path or os.devnull, script_folder()), plain_path]
        if is_relative
        else [plain_path]
    )
    # The command line has turned `sales` into a path such as `/home/me/./sales`.
    if not is_relative and TYPED in typed_path:
        typed_path = typed_path.partition(TYPED)[2]
        bases = [plain_path if "://" in plain_path else posixpath.normpath(plain_path)]
    # Try the text as a literal name before trying it as a pattern, since `a[1].csv` could be
    # either.
    for pattern in dict.fromkeys(each for base in bases for each in (glob.escape(base), base)):
        try:
            files = grid.files(pattern)
        except FileNotFoundError as error:
            last_error = error
        else:
            return data_among(typed_path, pattern, files)
    raise last_error


def _path(file: grid.File) -> str:
    """Return a file's path or URL, without downloading the file."""
    return (file.url or file.name) if isinstance(file, StoredFile) else str(file)


def _parts(path: str, folder: str) -> list[str]:
    """Split a URL, or a path that is relative to `folder`, into its components from the root."""
    whole = path.partition("://")[2] if "://" in path else os.path.join(folder, path)
    return [part for part in posixpath.normpath("/" + whole).split("/") if part]


def _last_partitions(folders: Sequence[str]) -> tuple[str, ...]:
    """Return the names of the form `key=value` with which `folders` ends."""
    start = max((at + 1 for at, name in enumerate(folders) if "=" not in name[1:]), default=0)
    return tuple(folders[start:])


def data_among(typed: str, pattern: str, files: list[grid.File]) -> list[Found]:
    """Describe the `files` that `pattern` matched, and leave out those that are not data.

    `typed` is the path as the user wrote it, and `pattern` is the glob that was made from it. A
    file's *tail* is its path below the pattern's fixed start: for `sales/**/*.csv`, the file
    `sales/2024/a.csv` has the tail `("2024", "a.csv")`. A pattern is *bare* if it says nothing
    about file names, like `sales` or `sales/*`.

    If no file looks like data, files that would have been left out are returned after all. Raises
    SqlError if the files include a Delta or Iceberg table.
    """
    # Find each file's tail, and its path as the user would write it. `root` is the folder before
    # the first wildcard. Escapes such as `[*]` are masked, because they are no wildcards.
    root, rest = split_pattern(re.sub(r"\[[*?[]\]", "_", pattern))
    root_depth = len(_parts(root, script_folder()))
    wildcard_parts = _parts(rest, "")
    # `typed` may start differently from `pattern`, but ends alike, so count from the end.
    fixed_parts = typed.rstrip("/").split("/")
    fixed_parts = fixed_parts[: max(0, len(fixed_parts) - len(wildcard_parts))]
    # In `sales/year=2024/*.parquet`, the table's own folder is `sales`.
    fixed_partitions = _last_partitions(fixed_parts) if wildcard_parts else ()
    cwd = os.getcwd()
    tails = [tuple(_parts(_path(file), cwd)[root_depth:]) for file in files]
    # A pattern with "json" is exempt, because it may be meant to read the table's metadata.
    if "json" not in pattern and any(
        "_delta_log" in tail or file.name.endswith(".metadata.json")
        for file, tail in zip(files, tails, strict=True)
    ):
        raise SqlError(
            f"{typed} holds a Delta or Iceberg table, whose files include old rows: "
            "name the table's own folder"
        )
    candidates = [
        Found(file, "/".join([*fixed_parts, *tail]), (*fixed_partitions, *tail[:-1]))
        for file, tail in zip(files, tails, strict=True)
    ]
    data, skipped = _divided(candidates, tails, wildcard_parts)
    # If there is no other data, the skipped files are read instead.
    if data and skipped:
        others = f" and {len(skipped) - 1:,} more" if len(skipped) > 1 else ""
        print(
            f"warning: {typed} is read without {skipped[0].path}{others}, because such a name "
            "usually marks a file that is not data. To read all, use a pattern such as "
            f"'{'/'.join([*fixed_parts, '**', '*' + skipped[0].file.suffix])}'",
            file=sys.stderr,
        )
    # The last resort is every match, even empty files and those without a suffix.
    return data or skipped or candidates


def _divided(
    candidates: list[Found], tails: list[tuple[str, ...]], wildcard_parts: list[str]
) -> tuple[list[Found], list[Found]]:
    """Return the files that are data, and those that are left out although they could be.

    Two kinds of name are suspicious: hidden ones, which begin with `_`, and those of documentation.
    The first rule in the loop below that applies decides.
    """
    is_match = matcher("/".join(wildcard_parts) or "/", whole=True)
    is_bare = not wildcard_parts or not wildcard_parts[-1].strip("*")

    def is_asked_for(tail: tuple[str, ...]) -> bool:
        """Return whether the pattern picks this very file, and not just a folder that holds it."""
        # `of_path` gives the format that a suffix indicates, or here "" for one that we can't read.
        return (
            UNFINISHED not in tail
            and is_match("/".join(tail))
            and (not is_bare or bool(formats.of_path(tail[-1], "")))
        )

    # Ordinary files show which suffixes the table's data has. Among CSV files, `license.csv` is
    # data, and among Parquet files, `_manifest.json` is not.
    data_suffixes = {
        candidate.file.suffix
        for candidate, tail in zip(candidates, tails, strict=True)
        if not _is_hidden(tail) and not _is_documentation(candidate.file)
    }
    data = []
    skipped = []
    for candidate, tail in zip(candidates, tails, strict=True):
        file = candidate.file
        # Excel keeps such a lock file beside a workbook that is open.
        if file.name.startswith("~$") and formats.of_path(file, "") == "xlsx":
            continue
        has_data_suffix = file.suffix in data_suffixes or not data_suffixes
        # A list of checksums is data only if it is alone, or if the pattern picks files by name.
        if is_bare and _CHECKSUMS.fullmatch(file.name) and len(candidates) > 1:
            is_data = False
        elif is_asked_for(tail) and (has_data_suffix or not is_bare):
            # The user's pattern overrides a suspicious name: `*.csv` takes `_old.csv`.
            is_data = True
        elif _is_hidden(tail):
            is_data = False
        else:
            # An ordinary name is data. A name such as `license.csv` is data only if its suffix is
            # the data's and belongs to a format that we read.
            is_data = not _is_documentation(file) or (
                has_data_suffix and bool(formats.of_path(file, ""))
            )
        if is_data:
            data.append(candidate)
        elif has_data_suffix and file.suffix and file.size and UNFINISHED not in tail:
            skipped.append(candidate)
    return data, skipped


def _is_hidden(tail: Sequence[str]) -> bool:
    """Return whether Spark and Hive would skip the file with this path below a table's folder."""
    return any(part.startswith("_") and "=" not in part for part in tail)


def _is_documentation(file: grid.File) -> bool:
    """Return whether `file` is named like documentation or a list of checksums."""
    is_text = file.suffix == ".md" or file.stem.upper() in ("README", "LICENSE")
    return is_text or bool(_CHECKSUMS.fullmatch(file.name))
