"""The steps by which a script writes a result as a table. The rows never pass through the script.

1. A task draws an id for the write.
2. Tasks write the rows to Parquet files, whose names contain that id.
3. `targets.py` makes those files the table.

After a takeover, the restarted script gets the same id from the job's log, so an append can tell
that it has happened. The id must be in the log before the table changes. The script therefore
writes the file `_SUCCESS` before step 3, because its changes of `grid://` wait for the log.
"""

from __future__ import annotations

import contextlib
import json
import uuid
import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import grid
from grid.api.extension import fs
from grid.data.sql import formats, progress, shuffle
from grid.data.sql.arrow import pa
from grid.data.sql.engine import local
from grid.data.sql.files.partitions import DECLARED
from grid.data.sql.shuffle import Piece
from grid.data.sql.writing import hive, targets

SHARE_BYTES: Final = 16 << 20
"""Smaller pieces of a result share a task, so that a small table has few files."""


def write(
    schema: Any, pieces: list[Piece], table: str, names: Sequence[str], if_exists: str
) -> None:
    """Write the rows in `pieces` as a table, partitioned by `names`. Raises SqlError or OSError."""
    keys = hive.keys_among(schema, names)
    targets.check(table, keys, if_exists)
    # These tasks have effects, so none may run twice at once, or be answered by `--reuse`.
    once = grid.options(pure=False)
    (write_id,) = once.map(progress.Named("begin", _begin), [table], [if_exists], [schema])
    staging = targets.staging_of(table, write_id) if fs.is_url(table) else ""
    shares = [*_shares(pieces)]
    task = partial(_write_share, schema, keys, write_id, staging)
    results = once.map(progress.Named("write", task), shares, range(len(shares)))
    written = progress.counted(results, "writing the table", len(shares))
    if not staging:
        files = ((name, targets.chunks(file)) for each in written for name, file in each.items())
        if if_exists == targets.DEFERRED:
            _hand_over(table, files)
        else:
            targets.publish_locally(table, keys, if_exists, files)
        return
    try:
        file_count = sum(map(len, written))
        fs.write_bytes(f"{staging}/_SUCCESS", b"")
        publish = partial(targets.publish_in_grid, table, keys, if_exists, write_id)
        list(once.map(progress.Named("publish", publish), [file_count]))
    except (Exception, KeyboardInterrupt):
        with contextlib.suppress(OSError):
            fs.remove(staging, recursive=True)
        raise


def _hand_over(path: str, files: Iterable[tuple[str, Iterable[bytes]]]) -> None:
    """Write `files` as PATH.0, PATH.1 and so on, and the list of their names as PATH."""
    names = []
    for number, (name, content) in enumerate(files):
        names.append(name)
        with open(f"{path}.{number}", "wb") as file:
            file.writelines(content)
    Path(path).write_text(json.dumps(names))


def _begin(table: str, if_exists: str, schema: Any) -> str:
    """Return a new id. For an append, start its staging folder as a copy of the table."""
    columns = sorted(f"{field.name.lower()} {field.type}".replace("large_", "") for field in schema)
    # The job's seed doesn't affect a UUID. The hash lets an append compare the columns by name.
    write_id = f"{uuid.uuid4().hex}-{zlib.crc32(repr(columns).encode()):08x}"
    if fs.is_url(table) and if_exists == "append":
        with contextlib.suppress(FileNotFoundError):
            fs.rename(table, targets.staging_of(table, write_id), copy=True)
    return write_id


def _shares(pieces: list[Piece]) -> Iterator[list[Piece]]:
    """Yield the pieces of each task. An empty result has one task too."""
    share: list[Piece] = []
    for piece in pieces:
        if sum(each.size for each in share) >= SHARE_BYTES:
            yield share
            share = []
        share.append(piece)
    yield share


def _write_share(
    schema: Any, keys: list[str], write_id: str, staging: str, pieces: list[Piece], number: int
) -> dict[str, Any]:
    """Write some rows, and return the files by their names in the table.

    The files go to `staging` in `grid://`. Without that, they are returned as stored files.
    """
    batches = (batch for piece in pieces for batch in shuffle.read(piece, schema))
    # A table without rows still needs a file for its columns.
    empty = hive.folder_of(dict.fromkeys(keys)), schema.empty_table().drop_columns(keys)
    declared = pa.schema(map(schema.field, keys)).serialize().hex()
    with local.scratch() as folder:
        paths = {}
        files = hive.divided(batches, schema, keys) if pieces else [empty]
        for index, (place, rows) in enumerate(files):
            name = f"{place}part-{number:05}-{index:05}-{write_id}.parquet"
            paths[name] = folder / str(index)
            formats.write_parquet(rows.to_reader(), paths[name], {DECLARED: declared})
        if not staging:
            return {name: grid.store(path, move=True) for name, path in paths.items()}
        fs.put((path, f"{staging}/{name}") for name, path in paths.items())
    return dict.fromkeys(paths)
