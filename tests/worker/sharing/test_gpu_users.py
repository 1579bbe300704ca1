"""Tests how readings of a GPU decide who gets it, and how its memory is counted."""

import random

import pytest

from grid.ipc import gpu_memory
from grid.peer.gpus import holders
from grid.platform.nvidia import Card
from grid.protocol.resources import Resources
from grid.worker.sharing.gpu_users import HIDDEN_S, IDLE_S, Users
from grid.worker.sharing.gpus import Claim, Gpus
from grid.worker.sharing.turns import Party

GIB = 1 << 30
OWNER, COLLEAGUE = Party(b"owner"), Party(b"colleague")


def card(processes=None, activity=None, utilization=0.0, **fields):
    used_bytes = fields.pop("used_bytes", sum((processes or {}).values()))
    return Card(
        "GPU-0",
        memory_bytes=24 * GIB,
        used_bytes=used_bytes,
        utilization=utilization,
        processes=processes,
        activity=activity,
        **fields,
    )


def users(sees_all=True):
    return Users("0", yields=True, serves_owner=True, sees_all=sees_all)


def withholds(history, reading, now_s, is_ours=(), is_held=False):
    return bool(history.read(reading, dict(is_ours), is_held, now_s).report.withheld_because)


@pytest.mark.parametrize("activity", [{}, None])
def test_process_that_has_been_idle_for_ten_minutes_is_only_memory(activity):
    history, idle = users(), card({7: 5 * GIB}, activity)
    assert withholds(history, idle, 0, {7: False})
    assert withholds(history, idle, IDLE_S - 1, {7: False})
    condition = history.read(idle, {7: False}, is_held=False, now_s=IDLE_S + 1)
    assert (condition.report.withheld_because, condition.attainable_bytes) == ("", 19 * GIB)
    # The grid's own work doesn't wake it.
    shared = card({7: 5 * GIB, 8: GIB}, None if activity is None else {8: 0.9}, 0.9)
    assert not withholds(history, shared, IDLE_S + 2, {7: False, 8: True}, is_held=True)


def test_program_that_draws_counts_only_while_it_works_hard():
    history = users()
    for now_s, work in enumerate([{}, {7: 0.1}, {7: 0.9}]):
        reading = card({7: 54 << 20}, work, drawing={7})
        assert withholds(history, reading, now_s, {7: False}) == (now_s == 2)


def test_idle_process_that_wakes_takes_the_card_back_even_in_a_container():
    history = users(sees_all=False)
    withholds(history, card({7: GIB}, {}), 0)
    assert not withholds(history, card({7: GIB, 8: GIB}, {8: 0.9}), IDLE_S + 1, is_held=True)
    assert withholds(history, card({7: GIB, 8: GIB}, {7: 0.4}), IDLE_S + 2, is_held=True)


def test_idle_process_keeps_an_exclusive_card_from_everybody():
    history, idle = users(), card({7: GIB}, {}, is_exclusive=True)
    withholds(history, idle, 0)
    condition = history.read(idle, {}, is_held=False, now_s=2 * IDLE_S)
    assert condition.report.withheld_because
    assert not condition.serves_owner


def test_without_a_list_of_processes_only_a_card_that_the_grid_does_not_hold_is_judged():
    history, busy = users(sees_all=False), card(utilization=0.9, used_bytes=9 * GIB)
    assert not withholds(history, card(utilization=0.1, used_bytes=GIB), 0)
    use = history.read(busy, {}, is_held=True, now_s=1).report.use
    assert (use.owner_bytes, use.grid_bytes, use.grid_utilization) == (GIB, 8 * GIB, 0.9)
    assert not withholds(history, busy, 2)
    assert withholds(history, busy, 3)
    assert not withholds(history, card(), 4 + HIDDEN_S)


@pytest.mark.parametrize("seed", range(50))
def test_leases_never_exceed_a_cards_parts_or_free_memory(seed):
    rng = random.Random(seed)
    gpus = Gpus("012")
    gpus.owner = OWNER.owner
    for device in gpus.devices:
        foreign = {7: rng.randrange(20) * GIB} if rng.random() < 0.5 else {}
        reading = card(foreign, is_exclusive=rng.random() < 0.2)
        gpus.conditions[device] = users().read(reading, {}, is_held=False, now_s=0)
    for _ in range(40):
        amount = rng.choice([0.25, 0.25, 0.5, 1, 2])
        claim = Claim(rng.choice([OWNER, COLLEAGUE]), amount, rng.choice([0, 4, 10]) * GIB)
        had_room = gpus.has_room(claim)
        assert (gpus.take(claim, 0) is not None) == had_room
        for device, condition in gpus.conditions.items():
            leases = [lease for lease in gpus.leases if device in lease.devices]
            assert sum(min(1, lease.amount) for lease in leases) <= 1
            assert sum(lease.declared_bytes for lease in leases) <= condition.attainable_bytes
            assert len(leases) <= 1 or not condition.is_exclusive
            assert all(lease.party == OWNER for lease in leases) or not condition.has_others
        gpus.release(lease for lease in gpus.leases if rng.random() < 0.2)


def test_memory_that_a_worker_uses_beyond_its_request_is_not_free():
    gpus = Gpus("0")
    gpus.conditions["0"] = users().read(card({}), {}, is_held=False, now_s=0)
    lease = gpus.take(Claim(OWNER, 0.25, 4 * GIB), 0)
    assert gpus.has_room(Claim(OWNER, 0.25, 20 * GIB))
    lease.used_bytes = 5 * GIB
    assert not gpus.has_room(Claim(OWNER, 0.25, 20 * GIB))


def test_machine_needs_as_many_large_cards_as_the_task_has_gpus():
    machine = Resources(gpus=3, tags=frozenset(gpu_memory.offered([8 * GIB, 24 * GIB, 0])))
    large = frozenset(gpu_memory.needed(16 * GIB))
    lacks = [machine.lacks(Resources(gpus=gpus, tags=large)) for gpus in (0, 0.5, 1, 2)]
    assert lacks == [None, None, None, "gpus"]
    assert machine.lacks(Resources(gpus=1, tags=large | {"big"})) == "tags"


@pytest.mark.parametrize(
    ("processes", "lineages", "is_warned"),
    [({}, {}, True), ({9: GIB}, {9: [9, 5]}, False), ({9: GIB}, {}, False), (None, {}, False)],
)
def test_running_holder_is_warned_only_if_it_surely_uses_no_gpu(
    monkeypatch, processes, lineages, is_warned
):
    gpus, reading = Gpus("0"), card(processes)
    lease = gpus.take(Claim(OWNER, 1), 0)
    monkeypatch.setattr(holders.gpu_devices, "card_of", lambda device: reading)
    gpus.conditions["0"] = users().read(reading, {}, is_held=True, now_s=0)
    holder = holders.Holder(lease, 5, is_busy=True, is_program=True)
    for now_s in (500, 500 + holders.UNUSED_S + 1):
        assert not lease.warning
        holders.Reading(gpus, [reading], lineages, (), [holder]).follow(now_s)
    assert bool(lease.warning) == is_warned
