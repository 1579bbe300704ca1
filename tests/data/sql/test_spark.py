"""Tests that a Spark query gets Spark's answer, a warning or a refusal (see `spark/`)."""

import json
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import grid
from tests.data.sql.spark import reference
from tests.data.sql.spark.process import run_with_pyspark
from tests.data.sql.spark.table import ROWS

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]

ANSWERS = json.loads(Path(reference.__file__).with_name("answers.json").read_text())


@pytest.fixture(autouse=True)
def _one_task_for_each_stage(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRID_SQL_PARTITIONS", "1")
    pq.write_table(ROWS, "t.parquet")


def ours(query: str) -> str:
    return reference.answer(query, grid.sql(query, t="t.parquet"))


@pytest.mark.full
def test_kept_answers_are_those_of_pyspark(here: Path) -> None:
    run_with_pyspark(reference.__file__, "t.parquet", "answers.json")
    assert json.loads((here / "answers.json").read_text()) == ANSWERS


def test_no_query_differs_from_spark_silently(capsys) -> None:
    silent = []
    answered = 0
    for query in reference.queries():
        try:
            answer = ours(query)
        except grid.SqlError:
            capsys.readouterr()
            continue
        answered += 1
        if "engines disagree" not in capsys.readouterr().err and answer != ANSWERS[query]:
            silent.append((query, answer, ANSWERS[query]))
    assert silent == []
    # Refusing is no way to pass.
    assert answered > 0.85 * len(ANSWERS)


@pytest.mark.parametrize(
    ("sparks", "advised"),
    [
        (r"regexp_extract(path, '(\\d+)', 1)", r"regexp_extract(path, E'(\\d+)', 1)"),
        (r"replace(s, ' ', '\n')", r"replace(s, ' ', E'\n')"),
        ("concat(shop, '-', n)", "shop || '-' || n"),
        ("regexp_replace(s, '[0-9]', '#')", "regexp_replace(s, '[0-9]', '#', 'g')"),
        ("split(s, '[,|]')", "string_split(regexp_replace(s, '[,|]', chr(1), 'g'), chr(1))"),
        ("substr(s, 0, 3)", "left(substr(s, 0), 3)"),
        ("ltrim('O', shop)", "trim(LEADING 'O' FROM shop)"),
        ("trim('O', shop)", "trim(BOTH 'O' FROM shop)"),
        ("to_char(n, '000')", "substr(to_char(abs(n), '000'), 2)"),
        ("isnan(x)", "x IS NOT DISTINCT FROM 'NaN'::DOUBLE"),
        ("round(CAST(1.005 AS DOUBLE), 2)", "round(1.005::DOUBLE::DECIMAL(38, 10), 2)"),
        ("CAST(ts AS LONG)", "unix_timestamp(ts)"),
        ("CAST(x AS TIMESTAMP)", "timestamp_seconds(x)"),
        ("dayofweek(day)", "isodow(day) % 7 + 1"),
        ("weekday(day)", "isodow(day) - 1"),
        ("extract(SECOND FROM ts)", "microsecond(ts) / 1e6"),
        ("dayname(day)", "date_format(day, 'EEE')"),
        ("date_add(ts, 1)", "date_add(ts::DATE, 1)"),
        ("tags[0]", "list_extract(tags, 0 + 1)"),
        ("array_contains(tags, 'a')", "'a' = ANY(tags)"),
        ("array_remove(tags, 'b')", "array_remove_all(tags, 'b')"),
        ("row_number() OVER (ORDER BY n)", "row_number() OVER (ORDER BY n NULLS FIRST)"),
    ],
)
def test_advice_gives_sparks_answer(capsys, sparks: str, advised: str) -> None:
    assert ours(f"SELECT id, {advised} FROM `t`") == ANSWERS[f"SELECT id, {sparks} FROM `t`"]
    # The advice for a number's pattern still has that call.
    assert capsys.readouterr().err == "" or "to_char" in advised


@pytest.mark.parametrize(
    "spelling",
    [
        "`id`",
        "/*+ BROADCAST(t) */ id",
        "s NOT RLIKE 'a'",
        "n DIV 2",
        "CAST(n AS long)",
        "size(tags)",
        "datediff(day, day)",
        "datediff(DAY, day, day)",
        "date_format(day, 'yyyy')",
        "to_date(stamp, 'yyyy-MM-dd')",
    ],
)
def test_each_difference_is_told_beside_a_spelling_of_spark(capsys, spelling: str) -> None:
    ours(f"SELECT {spelling}, dayofweek(day), tags[1] FROM t")
    said = capsys.readouterr().err
    assert "dayofweek is 0 for Sunday" in said
    assert "the first item of a list" in said


@pytest.mark.parametrize(
    "items",
    [
        "n AS long, id AS size, id AS div, '` RLIKE WITH ROLLUP'",
        "n // 2, s ~ 'a', CAST(n AS STRING), nvl(n, 0)",
        "date_diff('day', day, day), date_format(day, '%Y'), to_char(day, 'YYYY-MM-DD')",
        r"""concat(shop, s), split(s, '.'), "shop", 'a\b' """,
    ],
)
def test_other_queries_hear_nothing_of_spark(capsys, items: str) -> None:
    ours(f"SELECT {items}, dayofweek(day), tags[1] FROM t ORDER BY id")
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("inner", "outer"), [("size(tags)", "dayofweek(a.day)"), ("dayofweek(day)", "size(a.tags)")]
)
def test_spelling_counts_across_a_query_that_runs_by_itself(capsys, inner: str, outer: str) -> None:
    ours(f"WITH w AS (SELECT *, {inner} AS v FROM t LIMIT 2) SELECT {outer} FROM w a, w b;")
    assert "dayofweek is 0 for Sunday" in capsys.readouterr().err
