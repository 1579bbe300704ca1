"""Runs the case of each seed through `grid.sql` and through DuckDB, and compares the answers."""

from __future__ import annotations

import contextlib
import io
import os
import re
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest import mock

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

import grid
from grid.data.sql import PARTITIONS_VARIABLE, planner, query
from grid.data.sql.language import translate
from tests.data.sql.differential import tables
from tests.data.sql.differential.queries import Generator

SEEDS_PER_DATA_SET = 20
"""This many consecutive seeds share their tables, which makes a case cheaper."""
PLANS = (
    ("one thread",) * 4
    + ("two threads",) * 4
    + ("stages", "stages with shuffled joins", "stages with little memory")
)
ROWS_SHOWN = 6
EQUAL, REFUSED, DUCKDB_REFUSED = "equal", "refused by us", "refused by DuckDB"
DIFFERENT, FAILED = "different", "internal error"
_TRANSLATE = translate.translate
_INTERNAL = re.compile(r"(?i)internal error|assertion failed|panic|bug in DataFusion")


class Outcome(NamedTuple):
    seed: int
    verdict: str
    reason: str
    """The error's message without its particulars, or "" if there was no error."""
    report: str
    """The query and what came of it, for a person who wants to reproduce the case."""


def outcomes(seeds: Iterable[int], folder: Path) -> Iterator[Outcome]:
    """Run the cases of `seeds`, and leave their tables in `folder`."""
    loaded, paths = None, {}
    settings = {"threads": 1, "integer_division": True}
    with duckdb.connect(config=settings) as duck:
        for seed in seeds:
            if loaded != (number := seed // SEEDS_PER_DATA_SET):
                loaded, paths = number, load(number, folder / f"tables{number}", duck)
            random = Random(seed)
            text, _, is_sorted = Generator(random).statement()
            plan = random.choice(PLANS)
            verdict, reason, details = compare(text, is_sorted, plan, paths, duck)
            head = f"seed {seed}: {verdict}, in {plan}, with the tables in {paths['a'].parent}"
            yield Outcome(seed, verdict, reason, f"{head}\n  {text}\n  {details}")


def load(number: int, folder: Path, duck: Any) -> dict[str, Path]:
    """Write a data set as Parquet files and load it into DuckDB. Return the files by table."""
    random, paths = Random(f"tables {number}"), {}
    folder.mkdir(parents=True, exist_ok=True)
    for name in tables.NAMES:
        rows, paths[name] = tables.table(random, name), folder / f"{name}.parquet"
        pq.write_table(rows, paths[name], row_group_size=random.choice((2, 5, 100)))
        casts = {"int": "::BIGINT", "wide": "::HUGEINT"}
        items = (
            f"{column}{casts.get(kind, '')} AS {column}"
            for column, kind in tables.columns(name).items()
        )
        duck.register("given", pa.table(rows))
        duck.sql(f"CREATE OR REPLACE TABLE {name} AS SELECT {', '.join(items)} FROM given")
    return paths


def compare(
    text: str, is_sorted: bool, plan: str, paths: dict[str, Path], duck: Any
) -> tuple[str, str, str]:
    """Return the verdict on a query, the reason for it, and its details."""
    try:
        ours = _answer(text, plan, paths)
    except grid.SqlError as error:
        ours = error
        if _INTERNAL.search(str(error)):
            return FAILED, _reason(error), str(error)
    except KeyboardInterrupt:
        raise
    # A panic in Rust arrives as a BaseException.
    except BaseException as error:
        return FAILED, _reason(error), repr(error)
    try:
        theirs = duck.execute(text).fetchall()
    except duckdb.Error as error:
        return DUCKDB_REFUSED, _reason(error), str(error)
    if isinstance(ours, grid.SqlError):
        return REFUSED, _reason(ours), str(ours)
    ours, theirs = ([tuple(map(_comparable, row)) for row in rows] for rows in (ours, theirs))
    extra, missing = Counter(ours) - Counter(theirs), Counter(theirs) - Counter(ours)
    if extra or missing:
        shown = [list(rows.elements())[:ROWS_SHOWN] for rows in (extra, missing)]
        counts = f"{len(ours)} rows, and DuckDB has {len(theirs)}"
        return DIFFERENT, "", f"{counts}. Only ours: {shown[0]}. Only DuckDB's: {shown[1]}"
    if is_sorted and ours != theirs:
        at = next(at for at, row in enumerate(ours) if row != theirs[at])
        return DIFFERENT, "", f"row {at + 1} is {ours[at]}, and DuckDB's is {theirs[at]}"
    return EQUAL, "", ""


def _answer(text: str, plan: str, paths: dict[str, Path]) -> list[tuple[Any, ...]]:
    is_staged = plan.startswith("stages")
    broadcast = 0 if "shuffled" in plan else planner.BROADCAST_BYTES_MAX
    with (
        mock.patch.dict(os.environ, {"GRID_IN_PROCESS": "1", PARTITIONS_VARIABLE: "3"}),
        mock.patch.object(query, "_suits_threads", return_value=not is_staged),
        mock.patch.object(grid, "slots", return_value=1 if plan == "one thread" else 2),
        mock.patch.object(planner, "BROADCAST_BYTES_MAX", broadcast),
        mock.patch.object(translate, "translate", _strict_translate),
        contextlib.redirect_stderr(io.StringIO()),
    ):
        used = {name: path for name, path in paths.items() if re.search(rf"(?i)\b{name}\b", text)}
        if "memory" in plan:
            # `grid.sql` plans like this after a task has run out of memory.
            return list(query._run(text, query._tables(text, used), frugal=True))
        return list(grid.sql(text, **used))


def _strict_translate(*arguments: Any) -> str:
    """Mark a bug in the translator as such. It would otherwise look like a refusal."""
    try:
        return _TRANSLATE(*arguments)
    except grid.SqlError:
        raise
    except Exception as error:
        raise grid.SqlError(f"internal error: {traceback.format_exc()}") from error


def _comparable(value: Any) -> Any:
    """Return `value` in a form in which NaN equals itself, and true doesn't equal 1."""
    return (str(value),) if value != value or isinstance(value, bool) else value


def _reason(error: BaseException) -> str:
    line = str(error).partition("\n")[0]
    return re.sub(r"""["'(\[].*|\S*\d\S*""", "…", line)[:90]
