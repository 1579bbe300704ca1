"""Tests queries over database tables.

A query must return the same rows as it would over a copy of the whole table, while fetching less
data from the database.
"""

from __future__ import annotations

import contextlib
import datetime
import sqlite3
from decimal import Decimal
from pathlib import Path

import pytest

import grid
from grid.data.sql.query import explain
from tests.data.sources.conftest import PASSWORD, Server, rows

pytestmark = pytest.mark.usefixtures("here")

VALUES = r"""(1, 'a', 0.1, '2024-01-05', 1.5), (2, 'B', 0, '2023-12-31', 3), (3, 'A', -2.5, NULL, -7.25),
    (4, 'it''s \', NULL, '2024-03-01', NULL), (5, NULL, 1e30, '1999-01-01', 0), (6, 'é', 3, '2999-01-01', 2)"""
FILTERS = [
    "name < 'a'",
    "name <> 'a' AND id NOT IN (2, 7, 8, 9)",
    r"name IN ('é', 'it''s \', 'x', 'y') OR name IS NULL",
    "name NOT LIKE 'a%'",
    "name ILIKE 'b%'",
    "name LIKE '_' AND price >= 1.5",
    "weight = 0.1 OR weight > 1e29",
    "id = 1 OR upper(name) = 'É'",
    "day < '2024-01-06' AND 2 >= id",
    "day > current_date",
    "id = 1 UNION ALL SELECT length(name) FROM t WHERE id = 4",
    "id < 3 AND price = (SELECT max(price) + 1 FROM t WHERE id > 4)",
    "id NOT IN (SELECT id + 1 FROM t WHERE weight > 0)",
]


def sqlite(statements: str) -> None:
    with contextlib.closing(sqlite3.connect("shop.db")) as connection:
        connection.executescript(statements)


@pytest.fixture(
    params=["sqlite", pytest.param("postgres", marks=[pytest.mark.real, pytest.mark.long])]
)
def table(request: pytest.FixtureRequest, here: Path) -> str:
    create = 'CREATE TABLE "Items" (id int, "Name" text COLLATE {}, weight float, day date, price decimal(9,2));'
    create += f'INSERT INTO "Items" VALUES {VALUES}'
    if request.param == "sqlite":
        sqlite(create.format("NOCASE"))
        return "shop.db/items"
    server = request.getfixturevalue("postgres")
    server.run('DROP TABLE IF EXISTS "Items";' + create.format('"und-x-icu"'))
    return str(server.url("public.Items?secret=SHOP"))


def test_filters_mean_the_same_as_on_files(table: str) -> None:
    whole = grid.sql("SELECT * FROM t", t=table)
    for condition in FILTERS:
        query = f"SELECT id FROM t WHERE {condition} ORDER BY 1"
        assert rows(query, t=table) == rows(query, t=whole) != [], condition
    assert rows("SELECT count(*) FROM t", t=table) == [(6,)]
    assert rows("SELECT * FROM t WHERE id > 99", t=table) == []
    assert len(rows("SELECT id FROM t LIMIT 2 OFFSET 3", t=table)) == 2
    assert rows("SELECT id FROM t ORDER BY id DESC LIMIT 1", t=table) == [(6,)]


def test_only_needed_columns_and_rows_are_asked_for(table: str) -> None:
    def asked(query: str) -> str:
        return (
            explain(query, t=table, other={"id": [1]})
            .splitlines()[0]
            .partition(": ")[2]
            .replace('"', "")
            .lower()
        )

    assert (
        asked("SELECT name FROM t JOIN other USING (id) WHERE t.id > 4 AND t.id % 2 = 0")
        == "select id, name from items where id > 4"
    )
    assert (
        asked("SELECT id FROM t WHERE name = 'a'") == "select id, name from items where name = 'a'"
    )
    assert asked("SELECT id FROM t LIMIT 3") == "select id from items limit 3"


def test_sqlite_types_follow_from_all_rows(here: Path) -> None:
    sqlite("""CREATE TABLE t (late, mixed INTEGER, number, raw BLOB);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) INSERT INTO t SELECT NULL, 9, 1, NULL FROM n;
        INSERT INTO t VALUES ('x', 'n/a', 0.5, x'ff')""")
    query = "SELECT max(late), min(mixed), sum(number), max(raw) FROM t WHERE mixed > '10'"
    for place in ("shop.db", "sqlite:///shop.db/t", f"sqlite://{here}/shop.db/t"):
        assert rows(query, t=place) == [("x", "9", 20000.5, b"\xff")]
    with pytest.raises(grid.SqlError, match=r"has no table u\. .* one of: t"):
        rows("SELECT * FROM 'shop.db/u'")


@pytest.mark.real
@pytest.mark.long
def test_postgres_types_and_errors(postgres: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    values = {
        "12345678901234567890.12::numeric(30,2)": Decimal("12345678901234567890.12"),
        "1.5::numeric": 1.5,
        "'2.50'::money": Decimal("2.5"),
        "'ab'::char(5)": "ab",
        "'[1]'::jsonb": "[1]",
        "ARRAY[1, NULL]": [1, None],
        "'infinity'::date": datetime.date.max,
        "'2024-01-01 12:00+02'::timestamptz(3)": datetime.datetime(
            2024, 1, 1, 10, tzinfo=datetime.UTC
        ),
        "'12:30'::time": datetime.time(12, 30),
        "'1 day'::interval": "1 day",
        "true": True,
    }
    postgres.run(
        f"CREATE VIEW kinds AS SELECT {', '.join(f'{value} AS c{at}' for at, value in enumerate(values))}"
    )
    query = "SELECT * FROM t WHERE c3 = 'ab' AND c7 = '2024-01-01T10:00:00Z' AND c10"
    assert rows(query, t=postgres.url("kinds?secret=SHOP")) == [tuple(values.values())]
    monkeypatch.setenv("WRONG", PASSWORD + "!")
    for place, said in {
        "nothing?secret=SHOP": "has no table nothing",
        "kinds": "no password supplied. Type: grid secret NAME",
        "kinds?secret=WRONG": "authentication failed",
        "kinds?secret=SHOP&odd=1": "odd",
        "kinds?secret=other": "Type: grid secret other",
    }.items():
        with pytest.raises(grid.SqlError, match=said) as caught:
            rows("SELECT * FROM t", t=postgres.url(place))
        assert "sesame" not in str(caught.value)
    with pytest.raises(grid.SqlError) as caught:  # libpq repeats a URL that it can't parse
        rows("SELECT * FROM t", t="postgresql://[::1]x/shop/t?secret=SHOP")
    assert "sesame" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        "ada:sesame@db/a/t",
        "ada:ses/ame#?@db/a/t",
        "db/a/t?password=sesame",
        "db/a/t?%70assword=sesame",
    ],
)
def test_password_in_a_url_is_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(grid.SqlError, match="Type: grid secret NAME") as caught:
        rows(f"SELECT * FROM 'postgresql://{url}'")
    assert "ses" not in str(caught.value)
