"""A machine collects requests after its start, and measures the scripts that it runs."""

import time
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from grid.peer.queue.reserving import MEASURE_S, SETTLE_S, Reserving
from grid.platform import resources
from grid.protocol.job import BlobRef, JobSpec, Placement
from grid.protocol.messages import Reserve
from grid.worker.sharing.reservations import LEND_TO_TASKS_S, State
from grid.worker.slots import Slots

SPEC = JobSpec(b"", b"", b"", b"", "", "", (), BlobRef(b"", 0), "", 0, 0.0, placement=Placement())


class Desk:
    """A machine with one slot that has just come up. A job's id is its name."""

    def __init__(self, nursery):
        self.slots = Slots(None, 1)
        self.runs = {}
        services = SimpleNamespace(
            installing={}, slots=self.slots, shares=(), me=b"desk", refusal=lambda _: None
        )
        jobs = SimpleNamespace(is_archived=lambda job: False, run_of=self.runs.get)
        profile = SimpleNamespace(leaving=False, jobs=jobs)
        self._reserving = Reserving(
            services, profile, lambda spec: (spec.name.encode(), spec), lambda *_: None
        )
        wiring = SimpleNamespace(message=lambda *_: None, on_down=[], task=nursery.start_soon)
        self._reserving.declare(wiring)

    def ask(self, peer, name, **fields):
        spec = replace(SPEC, name=name, **fields)
        self._reserving.reserve(peer, Reserve((name.encode(),), (spec,)))

    @property
    def granted(self):
        return [each.party.job for each in self.slots.reservations.in_state(State.GRANTED)]


@pytest.fixture
async def desk(nursery, autojump_clock):
    return Desk(nursery)


async def test_urgent_job_wins_after_a_reboot_although_it_asks_last(desk, autojump_clock):
    desk.ask(b"nas", "ordinary")
    await trio.sleep(SETTLE_S - 1)
    desk.ask(b"laptop", "urgent", priority=9)
    assert (desk.granted, desk.slots.spare) == ([], 0)
    await trio.sleep(2)
    assert desk.granted == [b"urgent"]
    desk.ask(b"laptop", "next", priority=9)
    assert desk.granted == [b"next"], "the machine pauses only once"


async def test_job_that_is_submitted_to_a_new_machine_starts_at_once(desk, autojump_clock):
    desk.ask(b"laptop", "new", created_s=time.time() + 1)
    assert desk.granted == [b"new"]


async def test_script_lends_its_slot_only_while_it_waits(desk, autojump_clock, monkeypatch):
    busy_from_s = trio.current_time() + 60
    monkeypatch.setattr(resources, "parent_of", lambda pid: 2)
    monkeypatch.setattr(
        resources, "tree_cpu_s", lambda pid: max(0.0, trio.current_time() - busy_from_s)
    )
    desk.ask(b"desk", "monitor", created_s=time.time() + 1)
    await trio.sleep(30)
    assert desk.slots.free == 0, "a script that has yet to start is not idle"
    driver = SimpleNamespace(pid=3, exited=trio.Event())
    desk.runs[b"monitor"] = SimpleNamespace(spec=SPEC, script=SimpleNamespace(driver=driver))
    await trio.sleep(LEND_TO_TASKS_S + 2 * MEASURE_S)
    assert desk.slots.free == 1
    await trio.sleep_until(busy_from_s + 3 * MEASURE_S)
    assert desk.slots.free == 0
