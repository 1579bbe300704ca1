"""The steps by which a script writes a result as a table. The rows never pass through the script.

1. A task draws an id for the write, and decides the columns.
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
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import grid
from grid.api.extension import fs
from grid.data.sql import formats, progress, shuffle
from grid.data.sql.engine import local
from grid.data.sql.shuffle import Piece
from grid.data.sql.writing import columns, hive, targets
from grid.data.sql.writing.columns import Columns
from grid.data.sql.writing.targets import Model

SHARE_BYTES: Final = 16 << 20
"""Smaller pieces of a result share a task, so that a small table has few files."""


def write(
    schema: Any,
    rows: Callable[[dict[str, str]], tuple[Any, list[Piece]]],
    table: str,
    names: Sequence[str],
    if_exists: str,
    model: Model | None = None,
) -> None:
    """Write a result as a table, partitioned by `names`. Raises SqlError or OSError.

    `rows` returns its schema and pieces, given the SQL types that some columns should rather have.
    `model` comes from the command, if it will append the files to a local table.
    """
    keys = hive.keys_among(schema, names)
    targets.check(table, keys, if_exists)
    if if_exists == "append" and not fs.is_url(table):
        model = targets.model_of(table)
    # These tasks have effects, so none may run twice at once, or be answered by `--reuse`.
    once = grid.options(pure=False)
    begin = progress.Named("begin", partial(_begin, table, if_exists, schema, keys))
    ((write_id, model, wanted),) = once.map(begin, [model])
    staging = targets.staging_of(table, write_id) if fs.is_url(table) else ""
    try:
        schema, pieces = rows(columns.demanding(schema, wanted) if model else {})
    except Exception:
        if staging:
            _discard(staging)
        raise
    pieces = [piece for piece in pieces if piece.rows]
    shares = [*_shares(pieces)] if pieces or not model else []
    task = partial(_write_share, schema, wanted, model is not None, write_id, staging)
    results = once.map(progress.Named("write", task), shares, range(len(shares)))
    written = progress.counted(results, "writing the table", len(shares))
    if not staging:
        files = ((name, targets.chunks(file)) for each in written for name, file in each.items())
        if if_exists == targets.DEFERRED:
            _hand_over(table, files)
        else:
            targets.publish_locally(table, keys, if_exists, files, model)
        return
    try:
        if file_count := sum(map(len, written)):
            fs.write_bytes(f"{staging}/_SUCCESS", b"")
            publish = partial(targets.publish_in_grid, table, keys, if_exists, write_id, model)
            list(once.map(progress.Named("publish", publish), [file_count]))
    except (Exception, KeyboardInterrupt):
        _discard(staging)
        raise
    if not file_count:
        _discard(staging)


def _discard(staging: str) -> None:
    with contextlib.suppress(OSError):
        fs.remove(staging, recursive=True)


def _hand_over(path: str, files: Iterable[tuple[str, Iterable[bytes]]]) -> None:
    """Write `files` as PATH.0, PATH.1 and so on, and the list of their names as PATH."""
    names = []
    for number, (name, content) in enumerate(files):
        names.append(name)
        with open(f"{path}.{number}", "wb") as file:
            file.writelines(content)
    Path(path).write_text(json.dumps(names))


def _begin(
    table: str, if_exists: str, schema: Any, keys: list[str], model: Model | None
) -> tuple[str, Model | None, Columns]:
    """Return a new id, the table's model and its columns. Raises SqlError if the columns differ.

    An append to `grid://` finds its model here, so that a restarted script gets the same one. Its
    staging folder starts as a copy of the table.
    """
    appends_in_grid = fs.is_url(table) and if_exists == "append"
    if appends_in_grid:
        model = targets.model_of(table)
    if model:
        wanted = columns.of_table(model)
        columns.matched(schema.names, wanted)
    else:
        wanted = columns.of_result(schema, keys)
    described = sorted(f"{field.name} {field.type}" for field in wanted.fields)
    # The job's seed doesn't affect a UUID. The hash lets simultaneous writes compare their columns.
    write_id = f"{uuid.uuid4().hex}-{zlib.crc32(repr(described).encode()):08x}"
    if appends_in_grid and model:
        with contextlib.suppress(FileNotFoundError):
            fs.rename(table, targets.staging_of(table, write_id), copy=True)
    return write_id, model, wanted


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
    schema: Any,
    wanted: Columns,
    is_append: bool,
    write_id: str,
    staging: str,
    pieces: list[Piece],
    number: int,
) -> dict[str, Any]:
    """Write some rows, and return the files by their names in the table.

    The files go to `staging` in `grid://`. Without that, they are returned as stored files.
    """
    keys = wanted.keys.names
    chunks = hive.chunks(batch for piece in pieces for batch in shuffle.read(piece, schema))
    if is_append:
        chunks = (columns.fitted(rows, wanted) for rows in chunks)
    files = (file for rows in chunks for file in hive.divided(rows, keys, wanted.stored))
    # A table without rows still needs a file for its columns.
    empty = hive.folder_of(dict.fromkeys(keys)), wanted.stored.empty_table()
    with local.scratch() as folder:
        paths = {}
        for index, (place, rows) in enumerate(files if pieces else [empty]):
            start = f"part-{number:05}-{index:05}-" if pieces else targets.PLACEHOLDER
            path = paths[f"{place}{start}{write_id}.parquet"] = folder / str(index)
            formats.write_parquet(
                rows.to_reader(),
                path,
                wanted.stored.metadata,
                use_deprecated_int96_timestamps=wanted.has_int96,
            )
        if not staging:
            return {name: grid.store(path, move=True) for name, path in paths.items()}
        fs.put((path, f"{staging}/{name}") for name, path in paths.items())
    return dict.fromkeys(paths)
