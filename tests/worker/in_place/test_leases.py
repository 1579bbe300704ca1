"""A roll call ends only when every other machine has answered or is sure to have stopped.

The machines are real leases on a folder in memory, and the clock is simulated.
"""

import math
import random
from types import SimpleNamespace

import pytest
import trio

from grid.peer.takeover.in_place import QUIET_S, await_other_leaders
from grid.scheduler.tasks.claims import ClaimTable
from grid.scheduler.tasks.fence import Fence
from grid.scheduler.tasks.granted import Granted
from grid.worker.in_place.lease import FolderLease, LeaseLost
from grid.worker.in_place.marker import LEASE_NAME, REVOKED, Holder

pytestmark = pytest.mark.slow


class Mount:
    """One machine's view of a marker, whose `files` map names to times."""

    def __init__(self, files):
        self.files, self.is_down = files, False

    async def _reach(self):
        await trio.sleep(math.inf if self.is_down else 0.01)

    async def holders(self):
        await self._reach()
        return [
            Holder(name, bytes.fromhex(m[2]), m[1] == "leader", name + REVOKED in self.files)
            for name in self.files
            if (m := LEASE_NAME.fullmatch(name))
        ]

    async def write(self, name):
        await self._reach()
        self.files[name] = trio.current_time()

    async def read(self, name):
        await self._reach()
        return b"", self.files.get(name, 0)

    async def renew(self, name):
        await self._reach()
        if is_valid := name in self.files and name + REVOKED not in self.files:
            self.files[name] = trio.current_time()
        return is_valid

    async def discard(self, name):
        await self._reach()
        self.files.pop(name, None)
        self.files.pop(name + REVOKED, None)


class Machine:
    """A machine whose processes run until `until_s`, as its fork server would let them."""

    def __init__(self, files, number, leads=False):
        self.id, self.mount, self.until_s = bytes([number]) * 20, Mount(files), 0.0
        self.lease, self.is_heard = FolderLease(self.mount, self.id, leads), not leads
        self.life = trio.CancelScope()

    async def run(self, claims, task_status):
        def allow(seconds):
            self.until_s = trio.current_time() + seconds

        await self.lease.take()
        task_status.started()
        with self.life:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_heartbeats, claims)
                with pytest.raises(LeaseLost):
                    await self.lease.keep(allow)
                nursery.cancel_scope.cancel()
            self.until_s = trio.current_time()
            await self.lease.give_back()

    async def _send_heartbeats(self, claims):
        while self.is_heard:
            claims.claim(self.id, {}, trio.current_time())
            await trio.sleep(0.5)


@pytest.mark.parametrize("seed", range(20))
async def test_roll_call_outlasts_the_processes_of_every_lost_machine(
    seed, autojump_clock, nursery
):
    rng, files, claims = random.Random(seed), {}, ClaimTable()
    leader = Machine(files, 0, leads=True)
    await nursery.start(leader.run, claims)
    healthy, *lost = (Machine(files, n, leads=n > 1 and rng.random() < 0.3) for n in range(1, 5))
    for machine in (healthy, *lost):
        await nursery.start(machine.run, claims)
    for machine in lost:
        await trio.sleep(rng.random() * 3)
        machine.is_heard = False
        machine.mount.is_down = rng.random() < 0.4
        if rng.random() < 0.4:
            machine.life.cancel()  # The peer freezes, but its processes go on.
    await trio.sleep(0.01)

    scheduler = SimpleNamespace(claims=claims, granted=Granted(b"", leader.id, 0))
    # The leader may be replaced in the middle of a roll call.
    with trio.move_on_after(rng.random() * 30):
        await Fence(scheduler, leader.lease).roll_call()
    await Fence(scheduler, leader.lease).roll_call()
    assert all(machine.until_s <= trio.current_time() for machine in lost)
    assert healthy.until_s > trio.current_time()
    assert sorted(files) == sorted([leader.lease.name, healthy.lease.name])

    await Fence(scheduler, leader.lease).roll_call(stops_all=True)
    assert healthy.until_s <= trio.current_time()


async def test_leader_without_a_majority_waits_while_another_is_at_work(autojump_clock, nursery):
    files = {}
    other = Machine(files, 1, leads=True)
    await nursery.start(other.run, ClaimTable())
    with trio.move_on_after(100 * QUIET_S) as waiting:
        await await_other_leaders(Mount(files))
    assert waiting.cancelled_caught
    other.life.cancel()
    await await_other_leaders(Mount(files))
