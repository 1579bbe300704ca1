"""Kills an actor's machine and the job's leader while tasks are calling the actor."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, until
from tests.e2e.survival.jobs import grow

pytestmark = pytest.mark.slow

SCRIPT = """
import os, sqlite3, grid

class Total:
    def __init__(self):
        self.total = self.calls = 0
    def add(self, amount):
        self.total, self.calls = self.total + amount, self.calls + 1
        with open(f"{os.environ['GATE']}.actor", "w") as file:
            file.write(f"{grid.context().peer} {self.calls}")
        return self.calls
    def read(self):
        return self.total

class Table:  # It can't be pickled, so it is rebuilt from all its calls.
    def __init__(self):
        self.db = sqlite3.connect(":memory:")
        self.db.execute("create table seen(amount)")
    def add(self, amount):
        return self.db.execute("insert into seen values (?)", (amount,)).lastrowid

def work(amount):
    if amount >= 160:
        gate(2)
    elif amount >= 100:
        gate(1)
    if amount % 10 == 0:
        table.add(amount)
    return total.add(amount).result()

total = grid.options(tags=["host"]).actor(Total)
table = grid.actor(Table)
tickets, summed = grid.resume(([], 0))
for first in range(len(tickets), 180, 20):
    tickets += grid.map(work, range(first, first + 20))
    summed = total.read().result()
    if first < 40:
        grid.checkpoint((tickets, summed))
print(summed, sorted(tickets) == list(range(1, 181)), table.add(0).result())
"""


@pytest.mark.clocks("failures")
def test_total_is_exact_when_the_actors_machine_and_the_leader_die(
    grid: Grid, tmp_path: Path
) -> None:
    leader, *others = peers = grow(grid, 5)
    for peer in others:
        assert peer("set", "--tag", "host").status == 0
    gate, note = Gate(tmp_path / "gate"), tmp_path / "gate.actor"

    def host_after(calls: int) -> str:
        """Wait until the actor has had this many calls, and return its machine's name."""

        def host() -> str:
            name, _, count = (note.read_text() if note.exists() else "").partition(" ")
            return name if int(count or 0) >= calls else ""

        return until(host, f"the actor has had {calls} calls")

    job = leader.detached(GATE + SCRIPT, *gate.options)
    for number, calls in (1, 50), (2, 110):
        name = host_after(calls)
        victim = next(peer for peer in peers if peer.id == name) if number == 1 else leader
        victim.kill()
        others = [peer for peer in others if peer is not victim]
        gate.open(number)
    assert others[0]("wait", job).status == 0
    assert others[0]("logs", job).out == f"{sum(range(180))} True 19\n"
    assert others[0].show(job)["epoch"] > 1
