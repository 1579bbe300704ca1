"""The plan asks the right machines for the right jobs."""

from grid.peer.queue.plan import Entry, in_order, make_plan
from grid.protocol.messages import Offer
from grid.protocol.resources import Resources


def entry(number, owner="ann", priority=0, **needs):
    return Entry((-priority, number), number, owner, Resources(**needs), ("a", "b"))


def offer(free_slots, **more):
    return Offer(slots=4, gpus=1, free_slots=free_slots, free_memory_bytes=10, **more)


def requests(queue, starts_max=8, **offers):
    plan = make_plan(queue, offers, starts_max)
    return {peer: jobs for peer, jobs in plan.requests.items() if jobs}


def test_owners_take_turns_and_priorities_order_each_owners_jobs():
    queue = in_order([entry(1), entry(2), entry(3, priority=1), entry(4, "bob"), entry(5, "bob")])
    assert [each.job for each in queue] == [3, 4, 1, 5, 2]


def test_jobs_fill_the_room_and_the_next_waits_on_every_machine():
    assert requests(map(entry, range(9)), a=offer(2), b=offer(1)) == {"a": [0, 1, 3], "b": [2, 3]}


def test_each_owner_waits_on_a_full_machine():
    assert requests([entry(1), entry(2), entry(3, "bob")], a=offer(0)) == {"a": [1, 3]}


def test_small_job_is_found_behind_many_that_lack_memory_or_a_gpu():
    queue = [entry(0, gpus=1), *(entry(n, memory_bytes=20 + n) for n in range(1, 99)), entry(99)]
    assert requests(queue, a=offer(1)) == {"a": [0, 1, 99]}


def test_job_of_several_cores_keeps_waiting_on_one_machine():
    assert requests([entry(1, cpus=4)], a=offer(1), b=offer(1, pending=(1,))) == {"b": [1]}


def test_job_that_a_machine_with_room_leaves_pending_is_placed_on_the_next():
    assert make_plan([entry(1)], {"a": offer(1, pending=(1,)), "b": offer(1)}, 8).placed == {1: "b"}


def test_spent_budget_adds_no_request_and_withdraws_none():
    queue = [entry(1), entry(2), entry(3, cpus=4)]
    assert requests(queue, starts_max=1, a=offer(3, pending=(3,))) == {"a": [1, 3]}
