"""Makes a folder of finished files a table, so that readers see all of them or none.

The files wait in a *staging* folder beside the table, which one rename then puts in its place. For
an append, the staging folder first gets the table's present files too, without their contents
being copied. Writers of one table take turns for that, or one would drop the other's files.

That needs hard links, and would take a colleague's folders from their owner. In those two cases, a
local append moves its finished files into the table one by one, and takes them back if that fails.

A replacement deletes only files that we have written. Their names show that, because each contains
the random id of its write in a form that no other program uses. An append deletes no rows, so it
also accepts the tables of other programs.

The command line uses this module too, so it doesn't need pyarrow.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import posixpath
import re
import shutil
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from grid.api.extension import fs
from grid.data.sql import formats
from grid.data.sql.errors import SqlError
from grid.data.sql.files import UNFINISHED

MODES: Final = "fail", "replace", "append"
DEFERRED: Final = "deferred"
"""With this mode, the script of `grid sql` only hands the files to the command, which writes the
local table. The disk on which the script runs then has no say in the partitions' names.
"""
ROW_COUNT: Final = "row-count"
"""The file in which the script of `grid sql` tells the command how many rows it has written."""
OWN_FILE: Final = re.compile(
    r"([^/]+=[^/]*/)*"
    r"((\._)?part-\d{5,}-\d{5,}-[0-9a-f]{32}-[0-9a-f]{8}\.parquet|_SUCCESS|\.DS_Store)"
)
"""Matches the path of one of our files within its table. It also matches `._*` and `.DS_Store`,
which macOS adds by itself, and which only describe those files.
"""
BYPRODUCT: Final = re.compile(r"_SUCCESS|_common_metadata|\..*\.crc|\.DS_Store")
PLACEHOLDER: Final = "part-000000-000000-"
"""The start of the name of a file without rows, which only keeps the columns of an empty table."""
LOCK_S: Final = 120.0
"""A lock in `grid://` that is older than this belongs to a writer that has died."""
LOCK_POLL_S: Final = 0.2
COPY_BYTES: Final = 1 << 20


class Model(NamedTuple):
    """The parts of an existing table that show its columns."""

    name: str
    """The path of the table's first file."""
    footer: bytes
    """The end of that file, which holds its schema."""
    partitions: dict[str, list[str]]
    """The values of each partition column, as the folders spell them."""


def model_of(table: str) -> Model | None:
    """Return the model of a table that has passed `check`, or None if it has no file yet."""
    found = _files_in(table) if fs.is_url(table) else _parquet_files(Path(table))
    names = sorted(filter(_is_data, found))
    if not names:
        return None
    path = posixpath.join(table, names[0])
    with fs.open(path) if fs.is_url(table) else open(path, "rb") as file:
        # A Parquet file ends with its footer, four bytes for the footer's length, and "PAR1".
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - 8))
        length = int.from_bytes(file.read(4), "little") + 8
        file.seek(size - length if length <= size else size)
        footer = file.read()
    levels = zip(*(name.split("/")[:-1] for name in names), strict=False)
    partitions = {
        folders[0].partition("=")[0]: sorted({each.partition("=")[2] for each in folders})
        for folders in levels
    }
    return Model(path, footer, partitions)


def _is_data(name: str) -> bool:
    *folders, file = name.split("/")
    return file.endswith(".parquet") and file[0] not in "._" and UNFINISHED not in folders


def check(table: str, keys: Collection[str], if_exists: str) -> None:
    """Raise SqlError unless a table with these partition columns may be written to this place."""
    if fs.is_url(table):
        names = [*_files_in(table)]
        is_possible = bool(fs.normal(table))
    else:
        path = Path(table).resolve()
        names = [
            str(each.relative_to(path))
            for each in path.rglob("*")
            # Only an append keeps a link to a folder.
            if not each.is_dir() or (each.is_symlink() and if_exists != "append")
        ]
        is_file = path.exists() and not path.is_dir()
        is_possible = not (is_file or Path.cwd().is_relative_to(path))
        if if_exists == "append" and path.is_dir() and not os.access(path, os.R_OK | os.W_OK):
            raise SqlError(f"can't append to {table}: you may not write to that folder")
    if not is_possible or (formats.of_path(table, "") and not (names or table.endswith("/"))):
        raise SqlError(
            f"{table} can't become a table: name a folder of its own, such as out/. "
            "To write one file, leave out the options for tables"
        )
    if if_exists == "append":
        _check_layout(table, names, keys)
    elif foreign := [name for name in names if not OWN_FILE.fullmatch(name)]:
        raise SqlError(
            f"{table} exists already and can't be replaced: it has {min(foreign) or 'data'}, "
            "so it is no table that peergrid has written. "
            "Name another folder, or move such files away first"
        )
    elif names and if_exists == "fail":
        raise SqlError(
            f"{table} exists already. To change it, add --replace or --append "
            '(in a script: if_exists="replace" or "append")'
        )


def _check_layout(table: str, names: Iterable[str], keys: Collection[str]) -> None:
    """Raise SqlError unless the files with these names are one table, partitioned by `keys`."""
    for name in names:
        *folders, file = name.split("/")
        if BYPRODUCT.fullmatch(file) or UNFINISHED in folders:
            continue
        if file == "_metadata":
            raise SqlError(
                f"can't append to {table}: Dask would read only the files that {name} lists. "
                "Remove that index first"
            )
        if not file.endswith(".parquet") or not all("=" in folder for folder in folders):
            raise SqlError(f"{table} is no table of Parquet files, since it has {name or 'data'}")
        present_keys = [folder.partition("=")[0] for folder in folders]
        if [*map(str.lower, present_keys)] != [*map(str.lower, keys)]:
            raise SqlError(
                f"{table} is partitioned by {', '.join(present_keys) or 'no column'}: "
                "append with the same partition columns"
            )


def _check_columns(table: str, model: Model | None, new_name: str) -> None:
    """Raise SqlError if another write has given the table other columns since `model` was read.

    `new_name` is the name of one of the new files, or their id. It ends with a hash of the columns.
    """
    current = model_of(table)
    if not current or (model and current.footer == model.footer):
        return
    if not current.name.endswith(new_name.removesuffix(".parquet")[-9:] + ".parquet"):
        raise SqlError(
            f"{table} got other columns or types while the query ran, so nothing was appended. "
            "Run the append again"
        )


def _needless(names: Collection[str]) -> list[str]:
    """Return the placeholders among a table's files if it has rows. pandas can't read past them."""
    empty = [name for name in names if PLACEHOLDER in name and OWN_FILE.fullmatch(name)]
    return empty if any(_is_data(name) and name not in empty for name in names) else []


def _files_in(folder: str) -> dict[str, fs.Info]:
    """Return the files below a folder of `grid://` by their relative paths."""
    with contextlib.suppress(FileNotFoundError):
        start = len(fs.normal(folder)) + 1
        return {info.path[start:]: info for info in fs.ls(folder, recursive=True)}
    return {}


def staging_of(table: str, write_id: str) -> str:
    """Return the path in `grid://` of a write's staging folder, which readers of tables skip."""
    parent, name = posixpath.split(fs.normal(table))
    return posixpath.join(parent, UNFINISHED, f"{name}.{write_id}")


def publish_in_grid(
    table: str, keys: list[str], if_exists: str, write_id: str, model: Model | None, file_count: int
) -> None:
    """Make the staging folder the table. Raises SqlError or OSError.

    This task may run twice if a machine fails. The names of the new files contain `write_id`, by
    which a second run sees that the first has succeeded.
    """
    staging = staging_of(table, write_id)
    with _locked(staging_of(table, "lock"), write_id):
        present = _files_in(table)
        if any(write_id in name for name in present):
            return
        check(table, keys, if_exists)
        staged = _files_in(staging)
        if sum(write_id in name for name in staged) != file_count:
            raise SqlError(f"files were removed from grid://{staging}: write {table} again")
        if if_exists == "append":
            _check_columns(table, model, write_id)
            # The folder began as a copy of the table, which may have changed since.
            gone = [name for name in staged.keys() - present.keys() if name.endswith(".parquet")]
            fs.remove(*(staged[name].path for name in gone if write_id not in name))
            for name, info in present.items():
                if name not in staged or staged[name][1:4] != info[1:4]:
                    fs.rename(info.path, f"{staging}/{name}", copy=True)
            fs.remove(*(f"{staging}/{name}" for name in _needless(_files_in(staging))))
        fs.rename(staging, table, replace=if_exists != "fail")


@contextlib.contextmanager
def _locked(path: str, write_id: str) -> Iterator[None]:
    while True:
        try:
            fs.write_bytes(path, write_id.encode(), overwrite=False)
        except FileExistsError:
            with contextlib.suppress(FileNotFoundError):
                is_stale = time.time() > fs.stat(path).modified_s + LOCK_S
                if is_stale or fs.read_bytes(path) == write_id.encode():
                    fs.remove(path)
            time.sleep(LOCK_POLL_S)
            continue
        # While most machines are away, no name can be taken exclusively. The merge of the two sides
        # then keeps the files of both.
        except BlockingIOError:
            pass
        break
    try:
        yield
    finally:
        with contextlib.suppress(FileNotFoundError):
            fs.remove(path)


def chunks(file: Any) -> Iterator[bytes]:
    """Yield the content of a `Path` or a `grid.File`."""
    with file.open("rb") as source:
        yield from iter(lambda: source.read(COPY_BYTES), b"")


def publish_locally(
    table: str,
    keys: Collection[str],
    if_exists: str,
    files: Iterable[tuple[str, Iterable[bytes]]],
    model: Model | None = None,
) -> None:
    """Make `files`, which are pairs of a name and a content, the local `table`, or append them.

    The folder keeps its group and its permissions. Raises SqlError or OSError, and then leaves the
    table as it was.
    """
    target = Path(table).resolve()
    is_fixed = os.path.ismount(target) or not os.access(target.parent, os.W_OK)
    is_inside = is_fixed and model is not None
    home = target / UNFINISHED if is_inside else target.parent
    work = home / f".{target.name}.{os.urandom(8).hex()}"
    staging, earlier = work / "new", work / "earlier"
    staging.mkdir(parents=True)
    parent = os.open(target.parent, os.O_RDONLY)
    try:
        names = _stage(files, staging, target)
        if not names:
            return
        # Some network file systems can't lock a folder.
        with contextlib.suppress(OSError):
            fcntl.flock(parent, fcntl.LOCK_EX)
        check(table, keys, if_exists)
        _check_values(table, names, staging)
        if if_exists == "append" and target.exists():
            _check_columns(table, model, names[0])
            if is_inside or not _link_into(staging, target):
                _move_into(table, names, staging)
                return
            _check_values(table, [*names, *_parquet_files(target)], staging)
            _remove_needless(staging)
        with contextlib.suppress(FileNotFoundError):
            target.rename(earlier)
        staging.rename(target)
    finally:
        if earlier.exists() and not target.exists():
            earlier.rename(target)
        os.close(parent)
        shutil.rmtree(work)
        if is_inside:
            with contextlib.suppress(OSError):
                home.rmdir()


def _stage(files: Iterable[tuple[str, Iterable[bytes]]], staging: Path, target: Path) -> list[str]:
    """Write `files` below `staging`, and return their names."""
    # This comes first, because new files inherit from their folder. There may be no table yet, and
    # some disks have no groups or modes.
    with contextlib.suppress(OSError):
        os.chown(staging, -1, target.stat().st_gid)
    with contextlib.suppress(OSError):
        shutil.copystat(target, staging)
    names = []
    for name, content in files:
        # The names come from other machines, and must not lead out of the folder.
        if not OWN_FILE.fullmatch(name):
            raise SqlError(f"the query has returned {name!r}, which is no file of a table")
        names.append(name)
        (staging / name).parent.mkdir(parents=True, exist_ok=True)
        with (staging / name).open("wb") as file:
            file.writelines(content)
    return names


def _link_into(staging: Path, target: Path) -> bool:
    """Link the table's files into `staging`. Return False if that can't replace the table."""
    for folder, _, _ in os.walk(target):
        if os.stat(folder).st_uid != os.getuid() or not os.access(folder, os.W_OK):
            return False
    try:
        shutil.copytree(target, staging, symlinks=True, copy_function=os.link, dirs_exist_ok=True)
    except OSError:
        return False
    return True


def _move_into(table: str, names: list[str], staging: Path) -> None:
    """Move the new files into the table's own folders. Raises SqlError, and then undoes that."""
    target = Path(table)
    with contextlib.ExitStack() as undo:
        try:
            for name in names:
                for folder in (target / each for each in reversed(Path(name).parents)):
                    if not folder.exists():
                        folder.mkdir()
                        undo.callback(folder.rmdir)
                        # The table's other writers need the same rights here.
                        with contextlib.suppress(OSError):
                            shutil.copymode(target, folder)
                undo.callback((target / name).unlink, missing_ok=True)
                (staging / name).rename(target / name)
        except OSError as error:
            raise SqlError(f"can't append to {table}: {folder}: {error.strerror}") from None
        _check_values(table, names, target)
        undo.pop_all()
    _remove_needless(target)


def _remove_needless(folder: Path) -> None:
    for name in _needless(_parquet_files(folder)):
        # A colleague's file may have to stay.
        with contextlib.suppress(OSError):
            (folder / name).unlink()
            os.removedirs((folder / name).parent)


def _parquet_files(folder: Path) -> list[str]:
    return [str(path.relative_to(folder)) for path in folder.rglob("*.parquet")]


def _check_values(table: str, names: Iterable[str], staging: Path) -> None:
    """Raise SqlError unless readers would find each of these files under its own partition values.

    Only the folders' names hold those values. A disk may take `k=TP53` and `k=Tp53` for one folder,
    or respell a name, and the rules differ from disk to disk. We therefore compare its listing with
    the names that it was given.
    """

    def values(name: str) -> str:
        # The case of a column's name, or of an escape such as %2F, means nothing to readers.
        return unquote(re.sub(r"[^/=]*=", "", name))

    listed = set(map(values, _parquet_files(staging)))
    for name in names:
        if values(name) not in listed:
            raise SqlError(
                f"can't write {table}: its disk can't tell {posixpath.dirname(name)} from names "
                "that differ only in case or spelling, so rows would get another value. "
                "Write to another disk or to grid://, or partition by a column in lower case"
            )
