"""Tests queries over database tables.

A query must return the same rows as it would over a copy of the whole table, while fetching less
data from the database.
"""

from __future__ import annotations

import contextlib
import datetime
import math
import sqlite3
from decimal import Decimal
from pathlib import Path

import pytest

import grid
from grid.data.sql.query import explain
from tests.data.sources.conftest import PASSWORD, Server, rows

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]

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
    "day::date >= timestamp '2024-03-01 00:00'",
    "name IN ('é', '日本') OR weight IS NULL",
    "price IS NULL",
    "id = 1 UNION ALL SELECT length(name) FROM t WHERE id = 4",
    "id < 3 AND price = (SELECT max(price) + 1 FROM t WHERE id > 4)",
    "id NOT IN (SELECT id + 1 FROM t WHERE weight > 0)",
]


def sqlite(statements: str) -> None:
    with contextlib.closing(sqlite3.connect("shop.db")) as connection:
        connection.executescript(statements)


@pytest.fixture(params=["sqlite", "postgres"])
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


def check_filters(place: str, *conditions: str) -> None:
    """Check that each filter selects some rows, and the same ones as from a Parquet copy."""
    whole = grid.sql("SELECT * FROM t", t=place)
    for condition in conditions:
        query = f"SELECT id FROM t WHERE {condition} ORDER BY 1"
        assert rows(query, t=place) == rows(query, t=whole) != [], condition


def test_sqlite_empty_strings_among_numbers_are_null() -> None:
    sqlite("""CREATE TABLE t (id INTEGER, price REAL, n INTEGER, none REAL, note TEXT);
        INSERT INTO t VALUES (1, 9.5, ' ', '', ''), (2, 100, 7, '', ''), (3, '', 10, '', NULL)""")
    query = "SELECT max(price), sum(n), sum(none), count(note) FROM t"
    assert rows(query, t="shop.db") == [(100.0, 17, None, 2)]
    check_filters("shop.db", "price > 50", "price IS NULL", "n != 7", "note = ''")
    assert rows("SELECT id FROM t WHERE price != '' ORDER BY price", t="shop.db") == [(1,), (2,)]
    assert rows("SELECT id FROM t WHERE '' = n", t="shop.db") == [(1,)]


def test_sqlite_booleans_and_times_without_seconds() -> None:
    sqlite("""CREATE TABLE t (id int, paid BOOLEAN, at DATETIME);
        INSERT INTO t VALUES (1, 1, '2024-03-31 02:30:00'), (2, 0, NULL), (3, NULL, NULL)""")
    for condition, wanted in {
        "paid": 1,
        "NOT paid": 2,
        "paid = true AND id": 1,
        "paid != true": 2,
        "at::timestamp = '2024-03-31 02:30'": 1,
        "at::timestamp = timestamptz '2024-03-31 04:30+02:00'": 1,
    }.items():
        assert rows(f"SELECT id FROM t WHERE {condition}", t="shop.db") == [(wanted,)], condition


def test_sqlite_says_why_numbers_are_text_or_rounded(capsys: pytest.CaptureFixture[str]) -> None:
    sqlite("""CREATE TABLE t (price REAL, big NUMERIC);
        INSERT INTO t VALUES (9.5, 9007199254740993), ('', 1), ('ask', 0.5), (100, 2)""")
    assert rows("SELECT count(price) FROM t", t="shop.db/t") == [(4,)]
    assert "warning" not in capsys.readouterr().err
    rows("SELECT max(price), sum(big) FROM t", t="shop.db/t")
    said = capsys.readouterr().err
    assert "warning: price is ordered alphabetically: the column price of shop.db/t" in said
    assert "holds 'ask'" in said
    assert "its integer 9007199254740993 is rounded" in said


def test_sqlite_file_of_a_program_with_its_own_collation_and_function() -> None:
    with contextlib.closing(sqlite3.connect("shop.db")) as connection:
        connection.create_collation("LOCALIZED", lambda a, b: (a < b) - (a > b))
        connection.create_function("own", 1, str, deterministic=True)
        connection.executescript("""
            CREATE TABLE t (id int COLLATE LOCALIZED, s text COLLATE "LOCALIZED");
            CREATE INDEX by_s ON t (s); CREATE VIEW v AS SELECT * FROM t;
            INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, NULL);
            CREATE TABLE g (id int, twice AS (2 * id), other AS (own(id)));
            INSERT INTO g VALUES (4)""")
    check_filters("shop.db/t", "s = 'a'", "s > 'a'", "s IN ('a', 'x', 'y', 'z')", "s IS NULL")
    with pytest.raises(grid.SqlError, match=r"LOCALIZED.* Read the tables behind the view"):
        rows("SELECT * FROM 'shop.db/v'")
    assert rows("SELECT count(*) FROM t", t="shop.db/t") == [(3,)]
    assert rows("SELECT twice FROM g", g="shop.db/g") == [(8,)]
    with pytest.raises(grid.SqlError, match=r"shop.db/g: .*function: own"):
        rows("SELECT * FROM g", g="shop.db/g")


def test_sqlite_text_with_other_bytes(capsys: pytest.CaptureFixture[str]) -> None:
    sqlite("""CREATE TABLE t (id int, s text);
        INSERT INTO t VALUES (1, CAST(x'e9' AS text)), (2, 'é'), (3, 'a' || char(0) || 'b')""")
    assert rows("SELECT s FROM t", t="shop.db") == [("é",), ("é",), ("a\0b",)]
    assert "warning: the column s of shop.db has text that is not UTF-8" in capsys.readouterr().err
    check_filters("shop.db", "s = 'é'", "s LIKE '%b'", "s > 'a'")


def test_postgres_numbers_are_exact_or_a_warning_says_why_not(
    postgres: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    postgres.run("""CREATE TABLE numbers (id numeric, amount numeric, wide numeric(78), odd numeric,
            round numeric(5,-2), price numeric(9,2), rough numeric, f float8);
        INSERT INTO numbers VALUES
            (9007199254740993, 0.1, -1e50 - 1, 'NaN', 12300, 'NaN', 1 / 3.0, 'NaN'),
            (9007199254740992, 0.25, 1, 1.5, 0, 1.5, 'NaN', -('NaN'::float8)),
            (3, NULL, NULL, NULL, NULL, NULL, NULL, -1)""")
    place = postgres.url("numbers?secret=SHOP")
    query = "SELECT count(DISTINCT id), sum(amount), min(wide), max(round), min(odd) FROM t"
    assert rows(query, t=place) == [(3, Decimal("0.35"), -(10**50) - 1, 12300, 1.5)]
    assert math.isnan(rows("SELECT odd FROM t WHERE odd > 2", t=place)[0][0])
    assert rows("SELECT sum(amount) FROM t", t=place + "&numeric=float") == [(0.35,)]
    assert "warning" not in capsys.readouterr().err
    assert rows("SELECT sum(price), min(rough) FROM t", t=place) == [(Decimal("1.5"), 1 / 3)]
    said = capsys.readouterr().err
    assert all(part in said for part in ("column price", "read as NULL", "rough", "is rounded"))
    check_filters(place, "id = 9007199254740993", "price IS NULL", "price > 1", "f < 0", "wide < 0")


def test_postgres_arrays_and_domains(postgres: Server, capsys: pytest.CaptureFixture[str]) -> None:
    values = {
        "'{{1,2,3},{4,5,NULL}}'::int[]": [[1, 2, 3], [4, 5, None]],
        "'[0:1][1:1][1:1]={{{0.5}},{{2}}}'::numeric[]": [[[Decimal("0.5")]], [[Decimal(2)]]],
        "'{1.5,NaN}'::numeric(5,2)[]": [Decimal("1.5"), None],
        "'{2020-01-01,infinity}'::date[]": [datetime.date(2020, 1, 1), datetime.date.max],
        "'{10.1.1.1,10.0.0.0/8}'::inet[]": ["10.1.1.1", "10.0.0.0/8"],
        "'{low}'::mood[]": ["low"],
        "'{ab}'::varchar(3)[]": ["ab"],
        "'{9}'::outer_id[]": [9],
        "'{1.25}'::prices": [Decimal("1.25")],
        "10::outer_id": 10,
        "'10.1.1.1'::inet": "10.1.1.1",
        "'24:00'::time": datetime.time.max,
        "'low'::mood": "low",
    }
    selected = ", ".join(f"{value} AS c{at}" for at, value in enumerate(values))
    postgres.run(f"""CREATE DOMAIN inner_id AS int; CREATE DOMAIN outer_id AS inner_id;
        CREATE DOMAIN prices AS numeric(5,2)[]; CREATE TYPE mood AS ENUM ('low', 'high');
        CREATE TABLE "a.b" AS SELECT 1 AS id, {selected};
        INSERT INTO "a.b" (id, c0) VALUES (2, '{{}}'), (3, NULL), (4, '{{{{7}}}}');
        CREATE TABLE uneven AS VALUES ('{{{{1}}}}'::int[]), ('{{2}}')""")
    place = postgres.url("a.b?secret=SHOP")
    first, *others = rows("SELECT * FROM t", t=place)
    assert first == (1, *values.values())
    assert [row[1:3] for row in others] == [([], None), (None, None), ([[7]], None)]
    check_filters(place, "c10 = '10.1.1.1'", "c9 > 9", "c0 IS NULL")
    assert rows("SELECT * FROM t", t=postgres.url("uneven?secret=SHOP")) == [("{{1}}",), ("{2}",)]
    assert "alphabetically" not in capsys.readouterr().err
    for query in ("max(c12) FROM t", "id FROM t ORDER BY c12", "id FROM t WHERE c12 > 'high'"):
        rows(f"SELECT {query}", t=place)
        assert "warning: c12 is ordered alphabetically" in capsys.readouterr().err


@pytest.mark.parametrize("encoding", ["latin1", "sql_ascii"])
def test_postgres_in_another_encoding(postgres: Server, encoding: str) -> None:
    postgres.run(f"CREATE DATABASE {encoding} ENCODING {encoding} TEMPLATE template0")
    postgres.run(
        r"""CREATE TABLE t (id int, s text, a text[]);
        INSERT INTO t VALUES (1, 'é', '{é}'), (2, 'e', NULL), (3, convert_from('\xe9', 'LATIN1'), NULL);
        UPDATE t SET a = ARRAY[s]""".replace("LATIN1", encoding),
        encoding,
    )
    place = postgres.url("t?secret=SHOP", encoding)
    assert rows("SELECT s, a FROM t ORDER BY id", t=place) == [(s, [s]) for s in "éeé"]
    check_filters(place, "s IN ('é', '€')", "s != '日本'", "s LIKE '_'", "s > 'e'")


def test_postgres_types_and_errors(postgres: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    values = {
        "12345678901234567890.12::numeric(30,2)": Decimal("12345678901234567890.12"),
        "1.5::numeric": Decimal("1.5"),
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
