"""Tests the limits on a query's size, and what users are told when the engine fails."""

import re

import pytest

import grid
from grid.api.errors import with_cause
from grid.data.sql import query
from grid.data.sql.language import parsing
from grid.ipc.attempts import Cause
from grid.worker.worker_handle import BY_STATUS

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]
TABLE = {"id": [1, 2, 3], "city": ["Oslo", "Rome", None]}


def chain(count):
    steps = "".join(f", c{n + 1} AS (SELECT id FROM c{n} WHERE id > 0)" for n in range(count - 2))
    return f"WITH c0 AS (FROM t){steps} SELECT max(id) FROM c{count - 2}"


def nested(count):
    return "SELECT max(id) FROM " + "(SELECT id FROM " * (count - 1) + "t" + ")" * (count - 1)


@pytest.mark.parametrize(
    "text",
    [
        "SELECT max(id) FROM t WHERE " + " OR ".join(f"id = {n}" for n in range(3000)),
        "SELECT max" + "(" * parsing.BRACKETS_MAX + "id" + ")" * parsing.BRACKETS_MAX + " FROM t",
        "SELECT max(id" + " + id - id" * 100 + ") FROM t",
        "SELECT max(id) FROM " + "(SELECT id * 1 + 0 AS id FROM " * 30 + "t" + ")" * 30,
        nested(parsing.SUBQUERIES_MAX),
        chain(parsing.STEPS_MAX),
    ],
    ids=["or", "brackets", "long sum", "steps", "subqueries", "with"],
)
def test_query_at_the_limits_is_answered(text):
    assert list(grid.sql(text, t=TABLE)) == [(3,)]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("SELECT '" + "x" * parsing.LENGTH_MAX + "'", "the limit is 2,000,000"),
        ("SELECT " + "+".join(["id"] * 2000) + " FROM t", "more than 1000 levels"),
        ("SELECT " + "(" * 201 + "1" + ")" * 201, "more than 200 nested brackets"),
        (nested(parsing.SUBQUERIES_MAX + 1), "more than 100 nested subqueries"),
        (chain(parsing.STEPS_MAX + 1), "more than 500 queries"),
    ],
    ids=["length", "operators", "brackets", "subqueries", "with"],
)
def test_query_beyond_a_limit_is_refused_before_any_task(monkeypatch, text, said):
    monkeypatch.delattr(query, "gather")
    with pytest.raises(grid.SqlError, match=said):
        grid.sql(text, t=TABLE)


@pytest.mark.parametrize(("signal", "modes"), [(11, [False]), (6, [False, True])])
def test_crash_is_not_blamed_on_memory(monkeypatch, signal, modes):
    tried = []

    def crash(text, tables, frugal):
        tried.append(frugal)
        error = grid.WorkerDied(f"the worker process died while it ran the task (signal {signal})")
        raise with_cause(error, BY_STATUS.get(-signal, Cause.ERROR))

    monkeypatch.setattr(query, "_run", crash)
    with pytest.raises(grid.SqlError, match=f"crashed.*signal {signal}") as caught:
        grid.sql("SELECT 1")
    assert "memory" not in str(caught.value)
    assert tried == modes


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("SELECT sha(city) FROM t", "no function is named sha. Use"),
        ("SELECT stdev(id) FROM t", "Did you mean stddev"),
        ("SELECT rank() FROM t", "needs OVER"),
        ("SELECT avg(current_date) FROM t", r"avg can't take arguments of the types \(DATE\)"),
        ("SELECT city + 1 FROM t", r"TEXT \+ BIGINT"),
        ('SELECT city COLLATE "C" FROM t', "is not supported. (Rewrite|Write)"),
        ("SELECT substr(city) FROM t", "(?i)substr"),
        ("SELECT id FROM t WHERE rank() OVER () = 1", "use QUALIFY"),
        ("SELECT id * 9223372036854775807 FROM t", "integer overflow.*DECIMAL"),
        ("SELECT x FROM t, unnest([id]) u(x)", r"unnest\(\) among the columns"),
        ("SELECT x FROM t LATERAL VIEW explode([id]) u AS x", r"unnest\(\) among the columns"),
        ("DROP TABLE t", "only queries"),
    ],
)
def test_message_is_in_the_terms_of_sql(text, said):
    with pytest.raises(grid.SqlError) as caught:
        grid.sql(text, t=TABLE)
    message = str(caught.value).splitlines()[0]
    assert re.search(said, message)
    assert not re.search(r"[{}]|Utf8|Int64|Some\(|error:", message)


@pytest.mark.parametrize("cells", [("$1,234.50", "-$4"), ("1.234,50 €", "-4 €")])
def test_advice_for_amounts_with_symbols_gives_their_sum(here, cells):
    (here / "a.csv").write_text("item;amount\n" + "".join(f"x;{cell}\n" for cell in cells), "utf-8")
    with pytest.raises(grid.SqlError) as caught:
        grid.sql("SELECT sum(amount) FROM 'a.csv'")
    advice = str(caught.value).rpartition("write ")[2]
    assert list(grid.sql(f"SELECT sum({advice}) FROM 'a.csv'")) == [(1230.5,)]
