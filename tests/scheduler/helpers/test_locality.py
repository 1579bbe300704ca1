"""Tasks go where their data is, unless waiting would cost more than moving it."""

from __future__ import annotations

from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet
from grid.scheduler.helpers.locality import DELAY_S_MAX, Locality, Read

A, B, C = (PeerId(bytes([n]) * 20) for n in range(3))
SECOND = 100_000_000
"""The number of bytes that take one second to move."""


class World:
    """One stage of tasks. Each blob (input file) is named after the only peer that has it."""

    def __init__(self, *reads: Read, tasks: int = 0) -> None:
        self.locality = Locality(lambda blob: [PeerId(blob)], lambda: SECOND)
        self.locality.declare(0, reads, 0.0)
        self.queued = RangeSet([(0, tasks or reads[-1].task + 1)])
        self.able = [A, B, C]

    def next(self, peer: PeerId, now_s: float = 0.0, wait_s: float = 0.0) -> int | None:
        choice = self.locality.choose(peer, 0, self.queued, 1, self.able, wait_s, now_s)
        if choice is None:
            return None
        self.queued.remove(choice.lo, choice.hi)
        return choice.lo


def at(*peers: PeerId, size: int = SECOND, whole: bool = False) -> list[Read]:
    return [Read(task, peer, size, whole) for task, peer in enumerate(peers)]


def test_peer_gets_its_own_tasks_then_those_that_read_nothing() -> None:
    world = World(*at(A, B, A, B), tasks=5)
    assert [world.next(B) for _ in range(4)] == [1, 3, 4, None]
    assert [world.next(A) for _ in range(2)] == [0, 2]
    assert 0 not in world.locality


def test_task_goes_to_the_peer_with_most_of_its_parts() -> None:
    world = World(
        Read(0, A, 3 * SECOND, whole=False),
        Read(0, B, 2 * SECOND, whole=False),
        Read(0, B, 2 * SECOND, whole=False),
    )
    assert (world.next(A), world.next(B)) == (None, 0)


def test_idle_peer_waits_as_long_as_the_move_takes() -> None:
    world = World(*at(A, A))
    assert world.next(B, 5.0) is None
    assert world.locality.retry_s == 6.0
    assert [world.next(B, now_s) for now_s in (5.9, 6.0, 6.1)] == [None, 1, None]


def test_no_data_is_moved_for_a_peer_that_has_other_work() -> None:
    world = World(*at(A, A))

    def offered(now_s: float) -> bool:
        return bool(
            world.locality.choose(
                B, 0, world.queued, 1, world.able, 100.0, now_s, has_other_work=True
            )
        )

    assert (offered(0.0), offered(DELAY_S_MAX - 1), offered(DELAY_S_MAX)) == (False, False, True)


def test_peer_gets_the_task_whose_data_it_has_copied_meanwhile() -> None:
    holders = {bytes([task]): [A] for task in range(5)}
    locality = Locality(holders.__getitem__, lambda: SECOND)
    locality.declare(0, [Read(blob[0], blob, SECOND, whole=True) for blob in holders], 0.0)
    holders[b"\2"].append(B)
    assert locality.choose(B, 0, RangeSet([(0, 5)]), 1, [A, B], 100.0, 0.0)[:2] == (2, 3)


def test_wait_is_bounded_however_large_the_data() -> None:
    world = World(*at(A, size=1000 * SECOND))
    assert (world.next(B), world.next(B, DELAY_S_MAX)) == (None, 0)


def test_data_moves_at_once_if_its_holder_has_a_longer_queue() -> None:
    world = World(*at(A, A))
    assert (world.next(B, wait_s=0.9), world.next(B, wait_s=1.1)) == (None, 1)


def test_nobody_waits_for_a_holder_that_cannot_run_the_task() -> None:
    world = World(*at(A))
    world.able.remove(A)
    assert world.next(B) == 0


def test_object_that_many_tasks_share_binds_none_of_them() -> None:
    assert 0 not in World(*at(*[A] * 200, whole=True)).locality


def test_small_input_files_go_to_their_packs_but_make_nobody_wait() -> None:
    world = World(*(read._replace(is_input=True) for read in at(A, A, B, B, size=1000)))
    assert [world.next(B) for _ in range(3)] == [2, 3, 1]
