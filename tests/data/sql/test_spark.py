"""Tests that a Spark query gets Spark's answer or a refusal (see `spark/`)."""

import contextlib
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


def test_no_query_differs_from_spark() -> None:
    answers = {}
    for query in reference.queries():
        with contextlib.suppress(grid.SqlError):
            answers[query] = ours(query)
    assert answers == {query: ANSWERS[query] for query in answers}
    # Refusing is no way to pass.
    assert len(answers) > 0.5 * len(ANSWERS)


@pytest.mark.parametrize(
    ("sparks", "advised"),
    [
        (r"regexp_extract(path, '(\\d+)', 1)", r"regexp_extract(path, E'(\\d+)', 1)"),
        (r"replace(s, ' ', '\n')", r"replace(s, ' ', E'\n')"),
        ("concat(shop, '-', n)", "shop || '-' || n"),
        ("regexp_replace(s, '[0-9]', '#')", "regexp_replace(s, '[0-9]', '#', 'g')"),
        ("split(s, '[,|]')", "string_split(regexp_replace(s, '[,|]', chr(1), 'g'), chr(1))"),
        ("substr(s, 0, 3)", "substr(substr(s, 0), 1, 3)"),
        ("left(s, -2)", "substr(s, 1, if(-2 < 0, 0, -2))"),
        ("right(s, n)", "reverse(substr(reverse(s), 1, if(n < 0, 0, n)))"),
        ("char(65), chr(321)", "char(65), chr(321 % 256)"),
        ("n / 2", "n::DOUBLE / 2"),
        ("ln(n)", "ln(nullif(greatest(n, 0), 0))"),
        ("log(id)", "ln(nullif(greatest(id, 0), 0))"),
        ("array_append(nums, 1)", "if(nums IS NULL, NULL, list_append(nums, 1))"),
        ("array_sort(nums)", "list_sort(nums, 'ASC', 'NULLS LAST')"),
        (
            "array_position(tags, 'b')",
            "if(tags IS NULL, NULL, coalesce(list_position(tags, 'b'), 0))",
        ),
        (
            "datediff(DAY, ts, TIMESTAMP '2024-04-01 00:00:00')",
            "date_sub('day', ts, TIMESTAMP '2024-04-01 00:00:00')",
        ),
        ("ltrim('O', shop)", "trim(LEADING 'O' FROM shop)"),
        ("trim('O', shop)", "trim(BOTH 'O' FROM shop)"),
        ("to_char(n, '000')", "lpad(abs(n)::TEXT, 3, '0')"),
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
    query = f"SELECT id, {sparks} FROM `t`"
    with pytest.raises(grid.SqlError, match="Spark's"):
        ours(query)
    assert ours(f"SELECT id, {advised} FROM `t`") == ANSWERS[query]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("refused", "advised"),
    [
        (r"s RLIKE E'\\w'", "s RLIKE '[a-zA-Z0-9_]'"),
        ("initcap(s)", "upper(left(s, 1)) || lower(substr(s, 2))"),
        ("typeof(n)", "arrow_typeof(n)"),
        ("to_char(price, '999.99')", "lpad(abs(price)::DECIMAL(38, 2)::TEXT, 6, ' ')"),
        ("timestampdiff(MONTH, day, day)", "date_sub('month', day, day)"),
        ("arrays_overlap(nums, nums)", "list_has_any(nums, nums)"),
        ("flatten([nums])", "flatten(array_compact([nums]))"),
        ("min_by(shop, n)", "first(shop ORDER BY n ASC NULLS LAST)"),
        ("avg(price)", "round(avg(price), 2)"),
        ("substr(s, n, id)", "substr(substr(s, n), 1, id)"),
    ],
)
def test_advice_is_not_refused_again(refused: str, advised: str) -> None:
    with pytest.raises(grid.SqlError, match="Spark's"):
        ours(f"SELECT {refused} FROM `t`")
    assert ours(f"SELECT {advised} FROM `t`")


@pytest.mark.parametrize(
    "query",
    [
        "SELECT n AS id FROM `t` ORDER BY id",
        "SELECT id, n FROM `t` ORDER BY 2",
        "SELECT * FROM (SELECT n + 1 AS v FROM `t`) ORDER BY v",
        "SELECT * FROM (SELECT n FROM `t`) u(id) ORDER BY id",
        "SELECT id FROM `t` ORDER BY nullif(id, 2)",
        "SELECT b.id FROM `t` a LEFT JOIN t b ON a.n = b.id ORDER BY b.id",
        "SELECT id, count(*) FROM t GROUP BY id WITH ROLLUP ORDER BY id",
        "SELECT n FROM `t` ORDER BY ALL",
    ],
)
def test_order_by_what_may_be_null_is_refused(query: str) -> None:
    with pytest.raises(grid.SqlError, match="NULLS FIRST"):
        ours(query)


def test_order_without_nulls_is_answered() -> None:
    assert ours("SELECT -id AS v FROM `t` ORDER BY v LIMIT 2") == "[-4] [-3]"
    assert ours("SELECT count(n) FROM `t` GROUP BY shop ORDER BY 1") == "[0] [1] [2]"


def test_form_that_differs_only_in_duckdb_is_answered(capsys) -> None:
    query = "SELECT id, CAST(x AS LONG) FROM `t`"
    assert ours(query) == ANSWERS[query]
    assert "drops the fraction" in capsys.readouterr().err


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
def test_each_difference_is_told_beside_a_spelling_of_spark(spelling: str) -> None:
    with pytest.raises(grid.SqlError) as error:
        ours(f"SELECT {spelling}, dayofweek(day), tags[1] FROM t")
    said = str(error.value)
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
def test_spelling_counts_across_a_query_that_runs_by_itself(inner: str, outer: str) -> None:
    with pytest.raises(grid.SqlError, match="dayofweek is 0 for Sunday"):
        ours(f"WITH w AS (SELECT *, {inner} AS v FROM t LIMIT 2) SELECT {outer} FROM w a, w b;")
