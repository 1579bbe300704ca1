"""Tests that each clause which our parser accepts has its effect, or is refused."""

import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import grid
from grid.data.sql.language import clauses, dialect
from grid.data.sql.language.dialect import Reader, exp

ARGUMENTS = Path(__file__).with_name("sqlglot_arguments.txt")
"""Has a line for each kind of node: its accepted arguments, and after a bar its refused ones."""
STATEMENTS = {
    "_parse_as_command",
    "_parse_column_constraint",
    "_parse_command",
    "_parse_constraint",
    "_parse_create",
    "_parse_describe",
    "_parse_properties",
    "_parse_property",
    "_parse_statement",
    "_parse_unnamed_constraint",
}
"""The parser's methods for statements that are no queries."""
ROWS = {"id": [1, 2, 3], "g": ["a", "a", "b"], "n": [5, None, 7]}


def _mentioned(value: Any) -> Iterator[Any]:
    """Yield the members of a table of the parser, or all that one of its functions names."""
    if isinstance(value, dict):
        yield from value.values()
    elif inspect.isfunction(value) and value.__name__ not in STATEMENTS:
        yield from (cell.cell_contents for cell in value.__closure__ or ())
        namespaces = [vars(exp), value.__globals__, *map(vars, Reader.__mro__)]
        codes = [value.__code__]
        for code in codes:
            codes += filter(inspect.iscode, code.co_consts)
            for name in code.co_names:
                for found in filter(None, (each.get(name) for each in namespaces)):
                    # Our parser replaces some tables of its base classes.
                    yield getattr(Reader, name, found) if isinstance(found, dict) else found


def kinds_of_node() -> list[type]:
    """Return the classes of node that the parser's code for a query can reach."""
    reached: list[Any] = [Reader._parse_select, Reader._parse_query_modifiers]
    seen = set(map(id, reached))
    for value in reached:
        for each in _mentioned(value):
            is_foreign = inspect.isfunction(each) and "parser" not in each.__module__
            if id(each) not in seen and (not is_foreign or each.__module__ == dialect.__name__):
                seen.add(id(each))
                reached.append(each)
    return [each for each in reached if isinstance(each, type) and issubclass(each, exp.Expr)]


def verdicts() -> list[str]:
    lines = []
    for kind in kinds_of_node():
        accepted = [each for each in kind.arg_types if clauses.is_accepted(kind.__name__, each)]
        refused = [each for each in kind.arg_types if each not in accepted]
        lines.append(" ".join([f"{kind.__name__}:", *accepted, "|", *refused]).removesuffix(" |"))
    return sorted(lines)


def test_every_argument_of_every_node_has_been_judged() -> None:
    """If this fails, try the new argument in a query. Then correct `clauses.py` and the file."""
    assert verdicts() == ARGUMENTS.read_text().splitlines()


def test_heeded_arguments_exist() -> None:
    kinds = {each.__name__: each for each in kinds_of_node()}
    for name, arguments in clauses._HEEDED.items():
        assert set(arguments.split()) <= set(kinds[name].arg_types), name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT g, sum(n) FROM t GROUP BY g WITH ROLLUP", [("a", 5), ("b", 7), (None, 12)]),
        ("SELECT g, sum(n) FROM t GROUP BY 1 WITH CUBE", [("a", 5), ("b", 7), (None, 12)]),
        ("SELECT count(*) FROM (SELECT 1 FROM t GROUP BY g, id WITH CUBE)", [(9,)]),
        (
            "SELECT id, sum(id) OVER (w ORDER BY id) FROM t WINDOW w AS (PARTITION BY g)",
            [(1, 1), (2, 3), (3, 3)],
        ),
        (
            "SELECT id, sum(id) OVER v FROM t WINDOW w AS (PARTITION BY g), v AS (w ORDER BY id)",
            [(1, 1), (2, 3), (3, 3)],
        ),
        (
            "SELECT abs(first(n IGNORE NULLS ORDER BY id)), "
            "abs(first(n ORDER BY id) IGNORE NULLS) FROM t WHERE id > 1",
            [(7, 7)],
        ),
        ("SELECT count(*) FROM t TABLESAMPLE SYSTEM (2 ROWS)", [(2,)]),
        ("SELECT count(*) FROM t TABLESAMPLE BERNOULLI (100 PERCENT)", [(3,)]),
        ("SELECT /*+ BROADCAST(t) */ count(*) FROM t WITH (NOLOCK)", [(3,)]),
        ("WITH w AS MATERIALIZED (SELECT sum(n) s FROM t) SELECT a.s FROM w a, w b", [(12,)]),
        ("SELECT substr('PREWHERE' FROM 2 FOR 1) AS \"FOR UPDATE\"", [("R",)]),
        ("SELECT substr('ab' FROM 2 FOR 1) AS format ORDER BY format DESC", [("b",)]),
    ],
)
def test_clause_has_its_effect(here: Path, query: str, expected: list[Any]) -> None:
    assert sorted(grid.sql(query, t=ROWS), key=repr) == sorted(expected, key=repr)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("SELECT g FROM t GROUP BY g WITH TOTALS", "WITH TOTALS is not"),
        ("SELECT g FROM t GROUP BY ALL WITH ROLLUP", "this GROUP BY is not"),
        ("FROM t FOR UPDATE", "FOR UPDATE is not"),
        ("FROM t TABLESAMPLE BERNOULLI (50)", "this sample is not"),
        ("FROM t USING SAMPLE reservoir(50%)", "this sample is not"),
        ("FROM t TABLESAMPLE (BUCKET 1 OUT OF 2 ON id)", "BUCKET is not"),
        ("FROM t LIMIT 1 BY g", "BY is not"),
        ("FROM t LIMIT 10%", "a limit in percent is not"),
        ("SELECT id FROM t SORT BY id", "SORT BY is not"),
        ("SELECT id FROM t CLUSTER BY id", "CLUSTER BY is not"),
        ("SELECT id FROM t DISTRIBUTE BY id", "DISTRIBUTE BY is not"),
        ("SELECT id FROM t PREWHERE id > 1", "PREWHERE is not"),
        ("SELECT id FROM t SETTINGS a = 1", "SETTINGS is not"),
        ("SELECT id FROM t FORMAT JSON", "FORMAT is not"),
        ("SELECT id FROM t FOR JSON AUTO", "FOR JSON is not"),
        ("SELECT substr(g FROM 1 FOR 1) FROM t TABLESAMPLE (1 ROWS)", "TABLESAMPLE is not"),
        ("SELECT id FROM t CONNECT BY id = PRIOR n", "CONNECT BY is not"),
        ("SELECT id INTO u FROM t", "INTO is not"),
        ("FROM t FOR SYSTEM_TIME AS OF '2024-01-01'", "AS OF is not"),
        ("FROM range(2) WITH ORDINALITY", "WITH ORDINALITY is not"),
        ("FROM (VALUES (1)) v(a TEXT)", "a type in an alias is not"),
        ("FROM t PIVOT (sum(n) FOR g IN ('a') DEFAULT ON NULL (0))", "DEFAULT ON NULL is not"),
        ("FROM t LATERAL VIEW explode([1]) v AS x", "LATERAL VIEW is not"),
        ("SELECT g COLLATE NOCASE FROM t", "COLLATE is not"),
        ("SELECT sum(n) OVER (ROWS 1 PRECEDING EXCLUDE TIES) FROM t", "EXCLUDE is not"),
        ("SELECT sum(n) OVER (w ORDER BY id) FROM t", "no window is named w"),
        ("SELECT listagg(g, ',' ON OVERFLOW ERROR) FROM t", "ON OVERFLOW is not"),
        ("SELECT position('a', g, 2) FROM t", "a third argument of position is not"),
        ("SELECT abs(n) FILTER (WHERE id > 1) FROM t", "abs is not an aggregate"),
        ("SELECT abs(DISTINCT n) FROM t", "abs is not an aggregate"),
        ("SELECT corr(DISTINCT id, n) FROM t", "can't have DISTINCT"),
        ("SELECT percentile(n, 0.1 ORDER BY n DESC) FROM t", "can't have ORDER BY"),
        ("SELECT collect_list(n) RESPECT NULLS FROM t", "can't have RESPECT NULLS"),
        ("SELECT last_value(n, true) OVER (ORDER BY id) FROM t", "can't have a second argument"),
    ],
)
def test_clause_without_an_effect_is_refused(here: Path, query: str, message: str) -> None:
    with pytest.raises(grid.SqlError, match=message):
        grid.sql(query, t=ROWS)
