"""Runs the case of each seed through `grid.sql` and through DuckDB, and compares the answers."""

from __future__ import annotations

import contextlib
import io
import os
import re
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest import mock

import duckdb
import pyarrow as pa

import grid
from grid.data.sql import PARTITIONS_VARIABLE, planner, query
from grid.data.sql.engine import session
from grid.data.sql.language import translate
from tests.data.sql.differential import tables
from tests.data.sql.differential.expressions import ZONE
from tests.data.sql.differential.queries import Generator

SEEDS_PER_DATA_SET = 20
"""This many consecutive seeds share their tables, which makes a case cheaper."""
WHOLE = ("one thread", "two threads")
STAGED = ("stages", "stages", "stages with shuffled joins", "stages with little memory")
"""Each case runs in one plan of each kind."""
OPTIONAL_RULES = (
    *("optimize_unions", "unions_to_filter", "eliminate_join", "eliminate_duplicated_expr"),
    *("eliminate_filter", "eliminate_cross_join", "eliminate_limit", "propagate_empty_relation"),
    *("filter_null_join_keys", "eliminate_outer_join", "push_down_filter"),
    *("single_distinct_aggregation_to_group_by", "eliminate_group_by_constant"),
)
"""`push_down_limit` is not among them. Without it, DataFusion drops the sort below a LIMIT."""
UNOPTIMIZED = {
    "execution.collect_statistics": False,
    "execution.parquet.pruning": False,
    "execution.parquet.enable_page_index": False,
    "optimizer.enable_dynamic_filter_pushdown": False,
    "optimizer.enable_distinct_aggregation_soft_limit": False,
    "optimizer.enable_sort_pushdown": False,
}
"""With these settings and without `OPTIONAL_RULES`, DataFusion stands in for DuckDB."""
ROWS_SHOWN = 6
ROWS_MAX = 100_000
"""A query with more rows is left out. A join of long texts could otherwise fill the memory."""
EQUAL, REFUSED, NO_REFERENCE = "equal", "refused by us", "without a reference"
DIFFERENT, FAILED = "different", "internal error"
_TRANSLATE, _OPEN_SESSION = translate.translate, session.open_session
WARNED = "warned, and different under DuckDB's defaults"
_stderr = io.StringIO()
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
            number = seed // SEEDS_PER_DATA_SET
            zone = tables.ZONES[number % len(tables.ZONES)]
            if loaded != number:
                loaded, paths = number, load(number, zone, folder / f"tables{number}", duck)
            random = Random(seed)
            generator = Generator(random)
            text, _, is_sorted = generator.statement()
            text, plans = text.replace(ZONE, zone), (random.choice(WHOLE), random.choice(STAGED))
            _stderr.truncate(_stderr.seek(0))
            reference = _reference(text, paths, None if generator.uses_own else duck)
            if isinstance(reference, list) and len(reference) > ROWS_MAX:
                yield Outcome(seed, NO_REFERENCE, "too many rows", f"seed {seed}: {text}")
                continue
            for plan in plans:
                verdict, reason, details = compare(text, is_sorted, plan, paths, reference)
                if verdict == DIFFERENT and not generator.uses_own:
                    second = _second_opinion(text, duck)
                    if compare(text, is_sorted, plan, paths, second)[0] == EQUAL:
                        verdict, reason = EQUAL, "only without DuckDB's optimizer"
                if verdict in (DIFFERENT, FAILED):
                    break
            if verdict == EQUAL and _differs_by_default(text, is_sorted, paths, reference, duck):
                details = "DuckDB's default settings give other rows"
                is_warned = "SQL engines disagree" in _stderr.getvalue()
                verdict, reason = (EQUAL, WARNED) if is_warned else (DIFFERENT, details)
            head = f"seed {seed}: {verdict}, in {plan}, with the tables in {paths['a'].parent}"
            yield Outcome(seed, verdict, reason, f"{head}\n  {text}\n  {details}")


def _differs_by_default(
    text: str, is_sorted: bool, paths: dict[str, Path], ours: Any, duck: Any
) -> bool:
    """Return whether DuckDB, when it is not set to our dialect, answers with other rows."""
    duck.execute("SET integer_division = false")
    try:
        theirs = duck.execute(_for_duckdb(text)).fetchmany(ROWS_MAX)
        if _difference(ours, theirs, is_sorted) == "":
            return False
        second = _second_opinion(text, duck)
        return compare(text, is_sorted, "one thread", paths, second)[0] == DIFFERENT
    except duckdb.Error:
        return False
    finally:
        duck.execute("SET integer_division = true")


def load(number: int, zone: str, folder: Path, duck: Any) -> dict[str, Path]:
    """Write a data set as Parquet files and load it into DuckDB. Return the folders by table."""
    random, paths = Random(f"tables {number}"), {}
    duck.sql(f"SET TimeZone = '{zone}'")
    for name in tables.NAMES:
        rows, paths[name] = tables.table(random, name, zone), folder / name
        tables.write(random, rows, paths[name])
        casts = {"int": "::BIGINT", "wide": "::HUGEINT", "time": "::TIMESTAMPTZ"}
        items = (
            f"{column}{casts.get(kind, '')} AS {column}"
            for column, kind in tables.columns(name).items()
        )
        duck.register("given", pa.table(rows))
        duck.sql(f"CREATE OR REPLACE TABLE {name} AS SELECT {', '.join(items)} FROM given")
    return paths


def _reference(text: str, paths: dict[str, Path], duck: Any) -> Any:
    """Return DuckDB's rows, or else those of DataFusion without its optional rules, or an error."""
    if duck is not None:
        with contextlib.suppress(duckdb.Error):
            duck.execute(_for_duckdb(text))
            return duck.fetchmany(ROWS_MAX + 1)

    def unoptimized(folder: Path, settings: dict[str, object], *more: Any) -> Any:
        context = _OPEN_SESSION(folder, settings | UNOPTIMIZED, *more)
        assert all(map(context.remove_optimizer_rule, OPTIONAL_RULES))
        return context

    try:
        with mock.patch.object(session, "open_session", unoptimized):
            return _answer(text, "one thread", paths)
    except grid.SqlError as error:
        return error


def _for_duckdb(text: str) -> str:
    """Return the query with the words in its comments, which only DuckDB needs."""
    return re.sub(r"/\*(.*?)\*/", r"\1", text)


def _second_opinion(text: str, duck: Any) -> Any:
    """Return DuckDB's rows without its optimizer, which has bugs too. Seed 4674 shows one."""
    duck.execute("PRAGMA disable_optimizer")
    try:
        return duck.execute(_for_duckdb(text)).fetchmany(ROWS_MAX)
    except duckdb.Error as error:
        return error
    finally:
        duck.execute("PRAGMA enable_optimizer")


def compare(
    text: str, is_sorted: bool, plan: str, paths: dict[str, Path], theirs: Any
) -> tuple[str, str, str]:
    """Return the verdict on a query, the reason for it, and its details."""
    try:
        ours = _answer(text, plan, paths)
    except grid.SqlError as error:
        return FAILED if _INTERNAL.search(str(error)) else REFUSED, _reason(error), str(error)
    except KeyboardInterrupt:
        raise
    # A panic in Rust arrives as a BaseException.
    except BaseException as error:
        return FAILED, _reason(error), repr(error)
    if isinstance(theirs, Exception):
        return NO_REFERENCE, _reason(theirs), str(theirs)
    details = _difference(ours, theirs, is_sorted)
    return DIFFERENT if details else EQUAL, "", details


def _difference(ours: Any, theirs: Any, is_sorted: bool) -> str:
    ours, theirs = ([tuple(map(_comparable, row)) for row in rows] for rows in (ours, theirs))
    extra, missing = Counter(ours) - Counter(theirs), Counter(theirs) - Counter(ours)
    if extra or missing:
        shown = [list(rows.elements())[:ROWS_SHOWN] for rows in (extra, missing)]
        counts = f"{len(ours)} rows, and the reference has {len(theirs)}"
        return f"{counts}. Only ours: {shown[0]}. Only the reference's: {shown[1]}"
    if is_sorted and ours != theirs:
        at = next(at for at, row in enumerate(ours) if row != theirs[at])
        return f"row {at + 1} is {ours[at]}, and the reference's is {theirs[at]}"
    return ""


def _answer(text: str, plan: str, paths: dict[str, Path]) -> list[tuple[Any, ...]]:
    is_staged = plan.startswith("stages")
    broadcast = 0 if "shuffled" in plan else planner.BROADCAST_BYTES_MAX
    with (
        mock.patch.dict(os.environ, {"GRID_IN_PROCESS": "1", PARTITIONS_VARIABLE: "3"}),
        mock.patch.object(query, "_suits_threads", return_value=not is_staged),
        mock.patch.object(grid, "slots", return_value=1 if plan == "one thread" else 2),
        mock.patch.object(planner, "BROADCAST_BYTES_MAX", broadcast),
        mock.patch.object(translate, "translate", _strict_translate),
        contextlib.redirect_stderr(_stderr),
    ):
        used = {name: path for name, path in paths.items() if re.search(rf"(?i)\b{name}\b", text)}
        if "memory" in plan:
            # `grid.sql` plans like this after a task has run out of memory.
            parts = query._with_shared_queries(text, query._tables(text, used))
            return list(query._run(*parts, frugal=True))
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
    if isinstance(value, datetime):
        return value.timestamp(), value.tzinfo is None
    if isinstance(value, str) and len(value) > 100:
        return value[:3], len(value), hash(value)
    return (str(value),) if value != value or isinstance(value, bool) else value


def _reason(error: BaseException) -> str:
    line = str(error).partition("\n")[0]
    return re.sub(r"""["'(\[].*|\S*\d\S*""", "…", line)[:90]
