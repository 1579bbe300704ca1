"""Tests SQL views.

Each view has its own tables, and other machines can use the view. A password never leaves the
machine that stores it.
"""

from __future__ import annotations

import contextlib
import json
import sqlite3
from pathlib import Path

import pytest

import grid
from grid.data.sql.query import explain
from grid.data.sql.sources.views import View, Views
from tests.data.sources.conftest import PASSWORD, Server, rows
from tests.data.sources.test_databases import sqlite
from tests.data.sources.test_lakes import write_delta
from tests.e2e.gates import GATE
from tests.e2e.grids import runs, until
from tests.e2e.survival import jobs
from tests.examples.conftest import three_peers as three_peers
from tests.examples.harness import INSTALL_S, ThreePeers
from tests.homes import files_with

pytestmark = pytest.mark.slow


TWICE = """
import grid
rows = grid.sql("SELECT n FROM total").to_arrow().to_pylist()
print(rows, flush=True)
gate()
print(rows)
"""


def test_view_sees_only_its_own_tables(here: Path) -> None:
    sqlite(
        "CREATE TABLE t (id int, Price int, note text); INSERT INTO t VALUES (1, 10, ''), (2, 20, ''), (3, 30, '')"
    )
    (here / "home").mkdir()
    views = Views()
    views.put("dear", View("SELECT * FROM t WHERE price > 10; -- why", {"t": ["shop.db/t"]}))
    views.put("twice", View("SELECT id, 2 * price AS Total FROM Dear"))
    query = "SELECT total FROM TWICE JOIN t USING (id) JOIN dear USING (id)"
    assert rows(query, t={"id": [1, 2]}, dear={"id": [1, 2, 3]}) == [(40,)]
    assert rows("WITH dear AS (SELECT 7 AS n) SELECT sum(n) FROM dear, twice") == [(14,)]
    asked = explain("SELECT total FROM twice WHERE id = 3").splitlines()[0]
    assert all(part in asked for part in ('SELECT "id", "Price" FROM', '"id" = 3', '"Price" > 10'))
    views.put("dear", View("SELECT 1 AS id"))
    with pytest.raises(grid.SqlError, match="in the view twice: no column is named price"):
        rows("SELECT * FROM twice")
    views.put("dear", View("SELECT * FROM twice"))
    with pytest.raises(grid.SqlError, match="twice uses dear uses twice"):
        rows("SELECT * FROM twice")


def test_sum_in_a_view_goes_beyond_64_bits(here: Path) -> None:
    (here / "home").mkdir()
    (here / "a.csv").write_text("n\n" + f"{1 << 62}\n" * 3)
    Views().put("total", View("SELECT sum(n) AS s FROM t", {"t": ["a.csv"]}))
    assert rows("SELECT s FROM total") == [(3 << 62,)]


@pytest.mark.clocks("failures")
def test_password_stays_on_its_machine_and_rows_outlive_it(
    postgres: Server, three_peers: ThreePeers
) -> None:
    postgres.run("CREATE TABLE clients AS SELECT generate_series(1, 4) AS id")
    first, second, third = three_peers.whole()
    url, query = postgres.url("clients"), "SELECT sum(id) AS n FROM c"
    refused = first("sql", query, "--table", "c=" + url.replace("ada", "ada:sesame"))
    assert "grid secret NAME" in refused.error
    assert "sesame" not in refused.err
    runs(
        third("sql", query, "--table", f"c={url}", PGPASSWORD=PASSWORD, within_s=INSTALL_S),
        "n\n10\n",
    )
    runs(first("secret", "shop", stdin=PASSWORD + "\n"), "")
    runs(first("view", "total", query, "--table", f"c={url}?secret=shop"), "")
    postgres.run("INSERT INTO clients VALUES (5)")
    if not first.trusts_all:
        assert f"grid trust {second.id[:16]}" in second("sql", "SELECT n FROM total").err
        assert first("trust", second.id).status == 0
    runs(second("sql", "SELECT n FROM total"), "n\n15\n")
    assert (
        "grid secret"
        in first.job("import grid\ngrid.sql('FROM c', c='postgresql://ada:sesame@db/shop/c')").error
    )
    job = jobs.submit(first, three_peers.peers, GATE + TWICE, "--network")
    until(lambda: job.stdout() or job.over, "the rows are on record")
    postgres.run("DROP TABLE clients")
    job.kill(first)
    job.gate.open()
    assert three_peers.result(job).out == "[{'n': 15}]\n" * 2
    places = [place for peer in three_peers.peers for place in (peer.log, peer.home)]
    holding = files_with(b"sesame", *places)
    assert holding == [first.home / "secrets" / "shop"]
    runs(second("view", "drop", "total"), "")


def test_stored_view_with_copies_fails_where_its_files_have_changed(
    three_peers: ThreePeers,
) -> None:
    first = three_peers.whole()[0]
    (folder := first.folder / "days").mkdir()
    one, two, other = folder / "1.csv", folder / "2.csv", folder / "3.csv"
    for path in (one, two):
        path.write_text("n\n10\n")
    copies = "grid://views/old.0123abcd"
    view = {"query": "FROM t", "tables": {"t": [f"{copies}{folder}/*.csv"]}, "copies": copies}
    assert first("put", str(folder), f"{copies}{folder}").status == 0
    assert first("put", "-", "grid://views/old.json", stdin=json.dumps(view)).status == 0

    def check(changed: Path | None) -> None:
        done = first("sql", "SELECT sum(n) AS n FROM old", within_s=INSTALL_S)
        if changed is None:
            runs(done, "n\n20\n")
        else:
            assert done.status == 1
            assert f"{changed} has changed" in " ".join(done.err.split())

    one.write_text("n\n11\n")
    check(one)
    script = "import grid\nprint(len(grid.sql('SELECT 1')))\nprint(len(grid.sql('FROM o' + 'ld')))"
    refused = first.job(script)
    assert (refused.status, refused.out) == (1, "1\n")
    assert f"{one} has changed" in " ".join(refused.err.split())
    one.write_text("n\n10\n")
    runs(first.job(script), "1\n2\n")
    (folder / "notes.txt").touch()
    check(None)
    other.write_text("n\n1\n")
    check(other)
    other.unlink()
    two.unlink()
    check(two)
    one.unlink()
    check(None)
    runs(first("view", "old", "--drop"), "")
    assert "views" not in first("ls").out


def test_stored_view_with_a_copy_of_sqlite_sees_rows_in_the_log(three_peers: ThreePeers) -> None:
    first = three_peers.whole()[0]
    path, copies = first.folder / "shop.db", "grid://views/shop.0123abcd"
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t AS SELECT 1 AS n")
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        place = f"sqlite://{copies}{path}/t"
        view = {"query": "FROM t", "tables": {"t": [place]}, "copies": copies}
        assert first("put", str(path), f"{copies}{path}").status == 0
        assert first("put", "-", "grid://views/shop.json", stdin=json.dumps(view)).status == 0
        runs(first("sql", "FROM shop", within_s=INSTALL_S), "n\n1\n")
        database.execute("INSERT INTO t VALUES (2)")
        assert "shop.db-wal has changed" in " ".join(first("sql", "FROM shop").err.split())
    assert "shop.db has changed" in " ".join(first("sql", "FROM shop").err.split())
    runs(first("view", "shop", "--drop"), "")


@pytest.mark.clocks("failures")
def test_view_outlives_the_machine_that_had_its_files(three_peers: ThreePeers) -> None:
    first, second, _ = three_peers.whole()
    write_delta({"id": [1, 2, 2], "cents": [5, 6, 7]}, first.folder / "sales", partition_by=["id"])
    (first.folder / "rates.csv").write_text("rate\n10\n")
    with contextlib.closing(sqlite3.connect(first.folder / "crm.db")) as open_database:
        open_database.executescript(
            "PRAGMA journal_mode=WAL; CREATE TABLE c AS SELECT 2 AS id, 'Ada' AS name"
        )
        query = "SELECT name, cents * rate AS paid FROM 'sales' JOIN c USING (id), 'rates.csv'"
        refusal = first("view", "payments", query, "--table", "c=crm.db/c")
        assert refusal.status == 1
        for sources in ("sales", "crm.db crm.db-wal", "rates.csv"):
            assert f"grid put {sources} grid://payments/" in " ".join(refusal.err.split())
            assert first("put", *sources.split(), "grid://payments/").status == 0
        query = query.replace(" '", " 'grid://payments/")
        database = "c=grid://payments/crm.db/c"
        runs(first("view", "payments", query, "--table", database, within_s=INSTALL_S), "")
        runs(
            first.job(
                "import grid\nprint(len(grid.sql('SELECT * FROM s, c', s='sales?version=0', c='crm.db/c')))"
            ),
            "3\n",
        )
    runs(second("view", "sums", "SELECT name, sum(paid) AS paid FROM payments GROUP BY name"), "")
    assert (
        "payments uses sums uses payments" in first("view", "payments", "SELECT * FROM sums").error
    )
    assert "used by sums" in first("view", "payments", "--drop").error
    first.kill()
    runs(second("sql", "SELECT * FROM sums"), "name,paid\nAda,130\n")
    assert [view["name"] for view in second("view", "--json").json["views"]] == ["payments", "sums"]
    assert second("view", "payments").out.startswith(query)
    for name in ("sums", "payments"):
        runs(second("view", name, "--drop"), "")
    assert "views" not in second("ls").out
