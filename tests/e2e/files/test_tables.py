"""A table in grid:// appears whole, and an append happens once, whichever machine fails."""

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import runs, until
from tests.examples.harness import INSTALL_S

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

ROWS = "SELECT value AS n, value % {} AS k FROM range({})"
APPENDS = """
import grid
from grid.data.sql.writing import targets

def publish(*arguments, publish=targets.publish_in_grid):
    publish(*arguments)
    gate()

targets.publish_in_grid = publish
grid.sql("SELECT n + 100 AS n, k FROM 'grid://t'").write("grid://t", partition_by="k", if_exists="append")
try:
    grid.sql("SELECT 1").write("local/")
except grid.SqlError as error:
    print('refused' if 'name a folder in grid://' in str(error) else error)
"""


def summary(peer, table):
    return peer("sql", f"SELECT count(*), sum(n), count(DISTINCT k) FROM '{table}'").out.split()[-1]


@pytest.mark.parametrize("table", ["grid://deep/t/", "deep/t/"])
def test_the_command_writes_appends_and_replaces(grid, table):
    peer = grid.found()
    write = "-o", table, "--partition-by", "k"
    runs(first := peer("sql", ROWS.format(3, 10), *write, within_s=INSTALL_S), "")
    assert first.err.splitlines()[-1] == f"Wrote 10 rows to {table}"
    runs(empty := peer("sql", ROWS.format(3, 0), *write, "--append"), "")
    assert empty.err.splitlines()[-1] == f"Appended 0 rows to {table}"
    assert "exists already" in peer("sql", ROWS.format(3, 10), *write).err
    appends = [peer.begin("sql", ROWS.format(4, 10), *write, "--append") for _ in range(3)]
    assert [each.finish().status for each in appends] == [0, 0, 0]
    assert "column n is" in peer("sql", "SELECT 'x' AS n, 1 AS k", *write, "--append").err
    assert summary(peer, table) == "40,180,4"
    runs(peer("sql", f"FROM '{table}' WHERE k = 1", "-o", table, "--replace"), "")
    assert summary(peer, table) == "12,57,1"
    assert "_temporary" not in peer("ls", "grid://deep").out
    runs(peer("sql", "SELECT 1 AS n", "-o", f"{table}mine.parquet"), "")
    assert "it has mine.parquet" in peer("sql", "SELECT 2 AS n", "-o", table, "--replace").err
    assert peer("sql", f"FROM '{table}mine.parquet'").out.split() == ["n", "1"]


def test_an_append_happens_once_although_its_machine_dies_before_it_can_report_that(grid, tmp_path):
    leader = grid.found()
    others = [grid.join(leader) for _ in range(2)]
    until(lambda: len(leader.status()["peers"]) == 3, "the peers see each other")
    write = "-o", "grid://t/", "--partition-by", "k"
    runs(leader("sql", ROWS.format(3, 10), *write, within_s=INSTALL_S), "")
    gate = Gate(tmp_path / "gate")
    job = leader.detached(GATE + APPENDS, "--script-on", "here", *gate.options)
    peers = [leader, *others]
    (victim,) = until(lambda: [each for each in peers if gate.seen(each.id)], "appended", INSTALL_S)
    victim.kill()
    peers.remove(victim)
    gate.open()
    done = peers[0]("result", job, within_s=INSTALL_S)
    runs(done, "refused\n")
    assert summary(peers[0], "grid://t") == "20,1090,3"


@pytest.mark.full
def test_a_table_has_two_thousand_partitions(grid):
    peer = grid.found()
    write = "-o", "grid://t/", "--partition-by", "k"
    runs(peer("sql", ROWS.format(2_000, 10_000), *write, within_s=INSTALL_S), "")
    runs(peer("sql", ROWS.format(2_000, 10_000), *write, "--append"), "")
    assert summary(peer, "grid://t") == "20000,99990000,2000"
