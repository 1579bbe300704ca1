"""Compares the functions and the syntax that we add to DataFusion with those of DuckDB.

Each query has many expressions, because most of a test's time goes into planning its stages.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import grid
from benchmarks.data.tpch import same
from grid.data.sql import query
from grid.data.sql.text import rows as rows_needed

pytestmark = pytest.mark.slow


ROWS = r"""SELECT i id, i % 3 g, nullif(i * 7 % 11, 6) k, nullif(i * 37 % 101, 37) / 4 f,
['a-b-c', 'Zoë x1y22', '', NULL, 'two' || chr(10) || 'lines 7'][i % 5 + 1] s,
CASE WHEN i % 2 = 0 THEN 0 WHEN i > 9 THEN i END mostly,
CASE WHEN i > 0 THEN '{"b": {"a": "inner", "c": [1, 2.5, {"a": true}]}, "t": "\"a\": 0", '
|| '"a": "q\"\u00e9\\' || i || '", "n": null, "x.y": 12345678901234567890}' END j
FROM range(100) t(i)"""
TOTALS = """count_if(k > 2) {0}, max_by(s, f) {0}, arg_min(k, f) {0}, mode(mostly * 0) {0},
variance(k) {0}, quantile_disc(f, 0.07) {0}, quantile_disc(s, 0.5) {0}"""
SAME = {
    "groups": f"""SELECT g, {TOTALS.format("")}, {TOTALS.format("FILTER (WHERE id > 50)")},
        mode(mostly), list(g ORDER BY id), list(id ORDER BY k, id), first(s ORDER BY f), last(k ORDER BY f), any_value(k ORDER BY f DESC),
        list(k ORDER BY f), group_concat(s ORDER BY f), quantile_disc(DISTINCT k, [0, 0.3, 1]),
        percentile_disc(0.3) WITHIN GROUP (ORDER BY f DESC), mode() WITHIN GROUP (ORDER BY mostly)
        FROM t GROUP BY ALL HAVING count_if(k > 2) > 0 ORDER BY max_by(id, f)""",
    "no rows": f"SELECT {TOTALS.format('')}, list(k), first(k), string_agg(s) FROM t WHERE id < g",
    "an alias named like a column": "SELECT g, min(id) k FROM t GROUP BY g HAVING max_by(k, f) > 4",
    "NaN and the two zeros": """SELECT max_by(id, x), min_by(id, x), quantile_disc(x, 0), mode(z)
        FROM (SELECT id, if(id = 3, (f - f) / 0, f) x, if(id < 40, 1, (id % 2 - 0.5) * 0 * f) z
        FROM t)""",
    "windows": f"""SELECT id, {TOTALS.format("OVER w")}, last(k IGNORE NULLS) OVER w,
        max_by(id, f) FILTER (WHERE g = 1) OVER (ORDER BY id ROWS 3 PRECEDING)
        FROM t WINDOW w AS (PARTITION BY g ORDER BY id)""",
    "scalars": r"""SELECT id, if(k > 2, 'a', s), len(s), len([k, 1]), length([k]), sign(f - 9),
        2 * mod(k - 5, 3), ceiling(f), lcase(s), strlen(s), isfinite(f), suffix(s, 'c'),
        regexp_matches(s, 'ZO', 'i'), regexp_full_match(s, 'a|a-b-c'), regexp_extract(s, '\d+'),
        regexp_extract(s, '(q)?([a-z])(\d\d)', 3), regexp_extract(s, '^z\w', 0, 'i'),
        string_split(s, '-'), split(s, '')[2], substr(s, -3), substring(s, k - 7, 2),
        typeof(f), typeof([k::UBIGINT]), (id::HUGEINT * 9223372036854775807)::TEXT,
        s SIMILAR TO 'a|Z.*', s NOT SIMILAR TO 'b', k = '2.0', k IN ('3.00', '4') FROM t""",
    "the type of a total": "SELECT typeof(max(k)) FROM t",
    "json": """SELECT id, j->>'a', j->'a', j::JSON->'b'->>'a', j->>'b', j->>'$.b.c[#-1].a',
        j->'b'->'c'->>g, j->>'/b/c/1', j->'n', j->>'n', j->>'c', j->>'$."x.y"', j->'a'->0,
        json_array_length(j, '$.b.c'), json_valid(s), try_cast(s AS JSON) FROM t""",
    "pivot": """SELECT p.* FROM (SELECT g, s, k FROM t)
        PIVOT (sum(k) AS total, count(*) AS n FOR s IN ('a-b-c' AS abc, 'none')) p""",
    "pivot statement": """WITH u AS (FROM t)
        PIVOT u ON g IN (0, 2) USING max_by(id, f) GROUP BY k ORDER BY k DESC LIMIT 4""",
    "unpivot": "FROM (SELECT id, g, k FROM t) UNPIVOT (v FOR name IN (G, k AS key))",
    "unpivot with nulls": "SELECT id, n, v FROM t UNPIVOT INCLUDE NULLS (v FOR n IN (k, f))",
    "unpivot statement": "UNPIVOT (SELECT id, g, k FROM t) ON g, k",
    "the tables": "SHOW TABLES",
    "samples": """SELECT count(DISTINCT id), (SELECT count(t.id) FROM t TABLESAMPLE (100 PERCENT)),
        (SELECT count(*) FROM t USING SAMPLE 0%) FROM t USING SAMPLE 7""",
}
OTHERS = {
    "Spark's aggregates": (
        """SELECT count(DISTINCT g, k), collect_list(k ORDER BY id), sort_array(collect_set(k)),
        collect_list(k) FILTER (WHERE id < 0), listagg(s, '|') WITHIN GROUP (ORDER BY id), std(k),
        percentile(k, 0.5), approx_quantile(g * 0, [0.5]), approx_count_distinct(g / 2.0),
        max(id)::LONG FROM t""",
        """SELECT count(DISTINCT (g, k)) FILTER (k NOTNULL), list(k ORDER BY id) FILTER (k NOTNULL),
        list(DISTINCT k ORDER BY k) FILTER (k NOTNULL), [], string_agg(s, '|' ORDER BY id),
        stddev(k), median(k), [0.0], 3, max(id) FROM t""",
    ),
    "TOP and malformed JSON": (
        "SELECT TOP 3 id top, get_json_object(j, '$.b.a'), get_json_object(s, '$.a') FROM t "
        "ORDER BY top",
        "SELECT id, j->>'$.b.a', NULL FROM t ORDER BY id LIMIT 3",
    ),
}
CASES = {name: (text, text) for name, text in SAME.items()} | OTHERS


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Any, Path]]:
    """Provide DuckDB with the table `t`, and a file with the same rows in several row groups."""
    import duckdb
    import pyarrow as pa
    import pyarrow.parquet as pq

    path = tmp_path_factory.mktemp("functions") / "t.parquet"
    with duckdb.connect() as duck:
        duck.sql(f"CREATE TABLE t AS {ROWS}")
        pq.write_table(pa.table(duck.table("t")), path, row_group_size=20)
        yield duck, path


@pytest.mark.parametrize("name", CASES)
def test_rows_are_those_of_duckdb(here: Path, data: Any, capsys: Any, name: str) -> None:
    (duck, path), (text, reference) = data, CASES[name]
    result, expected = grid.sql(text, t=path), duck.sql(reference)
    ours, theirs = (
        sorted(rows, key=lambda row: repr(row[:2])) for rows in (result, expected.fetchall())
    )
    assert same(ours, theirs), (ours, theirs)
    assert "pivot" not in name or result.to_arrow().column_names == expected.columns
    # These cases use `first` without an order, and the class `\w`.
    warned = ("no rows", "scalars")
    assert bool(capsys.readouterr().err) == (name in warned)


def test_functions_in_python_are_divided_among_tasks(here: Path, data: Any) -> None:
    plan = query.explain("SELECT j->>'a', mode(k) FROM t GROUP BY 1", t=data[1])
    assert plan.startswith("Stage 1: scan, up to 4 tasks")


def test_json_paths_lead_through_the_structs_of_a_json_file(here: Path) -> None:
    rows = [{"d": {"n": 1, "l": [{"n": "x"}, {"n": "y"}], "t": '{"n": 5}'}}, {"d": None}]
    Path("t.jsonl").write_text("\n".join(map(json.dumps, rows)))
    text = """SELECT d->>'n', d::JSON->'l'->0->>'n', json_extract_string(d, '$.l[#-1].n'),
        d->>'none', d->'t'->>'n', json_array_length(d->'l') FROM 't.jsonl' ORDER BY 1"""
    assert list(grid.sql(text)) == [("1", "x", "y", None, "5", 2), (None,) * 6]


def test_a_sample_with_a_limit_is_taken_from_the_whole_file() -> None:
    assert rows_needed("SELECT * FROM 'a.csv' TABLESAMPLE (1 PERCENT) LIMIT 5") is None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("SELECT if(k > 1, 2) FROM t", "if takes 3 arguments, not 2"),
        ("SELECT lcase(s) OVER () FROM t", "lcase is not an aggregate"),
        ("SELECT quantile_disc(k, 50) FROM t", "needs a fraction between 0 and 1"),
        ("SELECT s->>'a' FROM t WHERE id = 0", "^the text 'a-b-c' is not JSON. Write try_cast"),
        ("SELECT j->>'$.b.c[*]' FROM t", "without wildcards"),
        ("SELECT id FROM t WHERE j->'a' = 'x'", "Write ->> to compare"),
        ("SELECT {'a': [k]}->>'a' FROM t", "leads to a struct or a list"),
        ("SELECT list_transform([k], x -> x + 1) FROM t", "lambda functions are not supported"),
        ("SELECT 2 IN l FROM (SELECT [k] AS l FROM t)", r"write x = ANY\(list\)"),
        ('FROM t WHERE s = "Oslo"', "For text, write 'Oslo'"),
        ("SELECT listagg(s ORDER BY id), listagg(s ORDER BY f) FROM t", "different ORDER BY"),
        ("PIVOT t ON g USING sum(k)", "PIVOT needs the list of values"),
        ("FROM t ORDER BY g FETCH FIRST 2 ROWS WITH TIES", "Write QUALIFY rank"),
        ("SELECT TOP 1 k FROM t UNION SELECT TOP 1 g FROM t", "Put its SELECT in brackets"),
        ("FROM t USING SAMPLE 10% (bernoulli, 1)", "a sample with a seed"),
        ("FROM t a ASOF JOIN t b ON a.id > b.id", "Use a plain JOIN"),
    ],
)
def test_a_refusal_names_its_cause(
    here: Path, data: Any, capsys: Any, text: str, message: str
) -> None:
    with pytest.raises(grid.SqlError, match=message):
        grid.sql(text, t=data[1])
    assert capsys.readouterr().err == ""
