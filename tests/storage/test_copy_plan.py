"""Tests the choice of the peers that hold copies of a job's blobs.

Each rule is first tested alone. All rules are then tested together, with peers that come and go.
"""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from blake3 import blake3
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from dht.core.identity import PeerId
from grid.storage import copy_plan
from grid.storage.copy_plan import CopyPlan, Order

ME = PeerId(b"m" * 20)
PEERS = [PeerId(bytes([n]) * 20) for n in range(1, 9)]
A, B, C, D = PEERS[:4]


def name(number: int) -> bytes:
    return blake3(str(number).encode()).digest()


def table(*peers: PeerId) -> CopyPlan:
    made = CopyPlan(ME)
    for peer in peers:
        made.up(peer)
    return made


def asked(orders: Iterable[Order]) -> dict[PeerId, list[bytes]]:
    return {order.peer: [blob for blob, _ in order.blobs] for order in orders}


def obey(plan: CopyPlan, now_s: float = 0.0) -> dict[PeerId, list[bytes]]:
    """Make every peer keep the blobs that it is asked to keep, until the plan asks for no more."""
    found: dict[PeerId, list[bytes]] = {}
    while (orders := plan.plan(now_s)) or plan.wake_s() <= now_s:
        for order in orders:
            for blob, _ in order.blobs:
                plan.kept(order.peer, blob, now_s)
                found.setdefault(order.peer, []).append(blob)
    return found


def short(plan: CopyPlan) -> list[bytes]:
    """Return the blobs that have fewer copies than wanted."""
    return [
        each
        for each, blob in plan._blobs.items()
        if len(blob.holders) < max(blob.copies, len(blob.required))
    ]


def test_the_only_copy_on_a_departing_peer_is_copied_from_there_to_one_that_stays() -> None:
    plan = table(A, B, C)
    plan.set_replicas([B, C])
    plan.add(name(0), 100, 1, unconfirmed=[A])
    assert obey(plan) == {A: [name(0)]}
    plan.set_departing([ME, A, B])
    assert plan.plan(0.0) == [Order(C, ((name(0), 100),), (A,))]


def test_results_are_copied_one_at_a_time_on_a_congested_network() -> None:
    plan = table(A, B, C)
    plan.is_congested = True
    for number in range(6):
        plan.add(name(number), 2_000_000, 2, unconfirmed=[ME])
    orders = asked(plan.plan(0.0))
    assert len(orders.pop(ME)) == 6
    for _ in range(6):
        [(peer, [blob])] = orders.items()
        assert plan.plan(0.0) == []
        plan.kept(peer, blob, 0.0)
        orders = asked(plan.plan(0.0))
    assert plan.uncopied_bytes == 0


def test_congestion_delays_no_copy_that_is_vital_required_or_already_there() -> None:
    plan = table(A)
    plan.is_congested = True
    plan.add(name(0), 2_000_000, 2, unconfirmed=[ME])
    plan.plan(0.0)
    plan.add(name(1), 2_000_000, 2, unconfirmed=[ME], vital=True)
    plan.add(name(2), 2_000_000, 2, unconfirmed=[ME, A])
    plan.add(name(3), 2_000_000, 2, unconfirmed=[ME])
    plan.require(name(3), [A])
    assert asked(plan.plan(0.0))[A] == [name(1), name(2), name(3)]


# ---- what is worth a copy ----


def test_speed_of_copies_is_that_of_the_last_ones() -> None:
    plan = table(A)
    plan.set_replicas([ME, A])
    assert plan.bytes_per_s == copy_plan.COPY_BYTES_PER_S
    for number, took_s in enumerate([0.5, 0.5, 0.5, 4.0]):
        plan.add(name(number), 1_000_000, 2, unconfirmed=(ME,))
        assert asked(plan.plan(10.0 * number)).keys() == {ME, A}
        # This peer already has the blob, so its confirmation says nothing about the network's
        # speed.
        plan.kept(ME, name(number), 10.0 * number)
        plan.kept(A, name(number), 10.0 * number + took_s)
        assert 0.2e6 < plan.bytes_per_s <= 2e6
    assert plan.bytes_per_s == pytest.approx(0.75 * 2e6 + 0.25 * 0.25e6)


def test_copy_that_outlasts_its_timeout_is_still_measured() -> None:
    plan = table(A)
    plan.set_replicas([ME, A])
    plan.add(name(0), 20_000_000, 2, unconfirmed=(ME,))
    plan.plan(0.0)
    plan.kept(ME, name(0), 0.0)
    assert not plan.plan(40.0)
    assert asked(plan.plan(80.0)) == {A: [name(0)]}
    plan.kept(A, name(0), 100.0)
    assert plan.bytes_per_s == 200e3


def test_slow_link_gets_few_copies_at_a_time_and_more_patience() -> None:
    plan = table(A)
    plan.set_replicas([ME, A])
    plan.add(name(0), 1_000_000, 2, unconfirmed=(ME,))
    plan.plan(0.0)
    plan.kept(ME, name(0), 0.0)
    plan.kept(A, name(0), 10.0)
    for number in range(1, 10):
        plan.add(name(number), 1_000_000, 2, unconfirmed=(ME,))
    assert len(asked(plan.plan(10.0))[A]) == 1
    assert len(short(plan)) == 9
    assert plan.uncopied_bytes == 9_000_000
    assert plan.wake_s() > 10.0 + 4 * 10


# ---- whom to ask ----


def test_who_has_the_bytes_already_is_asked_before_anyone_copies() -> None:
    plan = table(A, B, C)
    plan.add(name(1), 10, 2, unconfirmed=(ME, C))
    orders = asked(plan.plan(0.0))
    assert orders == {ME: [name(1)], C: [name(1)]}
    assert plan.plan(0.0) == []
    plan.kept(ME, name(1), 0.0)
    plan.kept(C, name(1), 0.0)
    assert short(plan) == []
    assert plan.holders(name(1)) == [ME, C]


def test_vital_blobs_go_to_replicas_first_then_to_others() -> None:
    plan = table(*PEERS)
    plan.set_replicas([ME, D, B])
    plan.add(name(1), 10, 3, vital=True, unconfirmed=(ME,))
    assert asked(plan.plan(0.0)).keys() == {ME, D, B}
    plan.add(name(2), 10, 5, vital=True, unconfirmed=(ME,))
    assert asked(plan.plan(0.0)).keys() > {ME, D, B}


def test_vital_blobs_are_asked_for_before_results() -> None:
    plan = table(A)
    for number in range(2 * copy_plan.ASKS_MAX):
        plan.add(name(number), 10, 2, unconfirmed=(ME,))
    plan.add(name(-1), 10, 2, vital=True, unconfirmed=(ME,))
    orders = asked(plan.plan(0.0))
    assert name(-1) in orders[A]
    assert name(-1) in orders[ME]


def test_result_copies_lie_on_the_replicas_alone_where_a_later_leader_looks() -> None:
    plan = table(*PEERS)
    replicas = [ME, *PEERS[:4]]
    plan.set_replicas(replicas)
    for number in range(200):
        plan.add(name(number), 10, 2, unconfirmed=(ME,))
    loads = {peer: len(blobs) for peer, blobs in obey(plan).items()}
    assert short(plan) == []
    assert loads.keys() == set(replicas)
    assert max(load for peer, load in loads.items() if peer != ME) < 200 // 2


def test_others_hold_copies_where_the_replicas_do_not_suffice() -> None:
    plan = table(A, B, C)
    plan.set_replicas([ME, A])
    plan.add(name(1), 10, 2, unconfirmed=(ME,))
    orders = plan.plan(0.0)
    assert asked(orders) == {ME: [name(1)], A: [name(1)]}
    plan.refused(A, name(1), 0.0)
    assert asked(plan.plan(0.0)).keys() < {B, C}


def test_in_flight_is_bounded_for_each_peer_and_in_bytes() -> None:
    plan = table(A, B)
    for number in range(500):
        plan.add(name(number), 10, 3, unconfirmed=(ME,))
    orders = asked(plan.plan(0.0))
    assert {peer: len(blobs) for peer, blobs in orders.items()} == dict.fromkeys(
        (ME, A, B), copy_plan.ASKS_PER_PEER_MAX
    )
    large = table(A)
    for number in range(10):
        large.add(name(number), copy_plan.ASKED_BYTES_PER_PEER_MAX - 1, 2, unconfirmed=(ME,))
    assert {peer: len(blobs) for peer, blobs in asked(large.plan(0.0)).items()} == {ME: 1, A: 1}


def test_no_third_peer_copies_what_waits_for_room_at_who_has_it() -> None:
    plan = table(A, B)
    for number in range(100):
        plan.add(name(number), 10, 2, unconfirmed=(ME, A))
    assert obey(plan).keys() == {ME, A}


@pytest.mark.slow
def test_everything_is_asked_for_in_the_end_though_little_at_a_time() -> None:
    plan = table(A, B)
    for number in range(1000):
        plan.add(name(number), 10, 3, unconfirmed=(ME,))
    obey(plan)
    assert short(plan) == []
    assert not plan._asked


def test_required_peers_are_asked_beyond_the_wanted_copies() -> None:
    plan = table(A, B, C)
    plan.add(name(1), 10, 1, vital=True, unconfirmed=(ME,))
    obey(plan)
    plan.require(name(1), [ME, B, D])
    assert asked(plan.plan(0.0)) == {B: [name(1)]}
    plan.kept(B, name(1), 0.0)
    plan.up(D)
    assert asked(plan.plan(0.0)) == {D: [name(1)]}


# ---- losses ----


def test_lost_holder_is_replaced_at_once() -> None:
    plan = table(A, B)
    plan.add(name(1), 10, 2, unconfirmed=(ME, A))
    obey(plan)
    plan.down(A)
    [order] = plan.plan(1.0)
    assert (order.peer, order.blobs) == (B, ((name(1), 10),))


def test_holder_that_returns_is_asked_for_its_word_and_nothing_is_copied() -> None:
    plan = table(A)
    plan.add(name(1), 10, 2, unconfirmed=(ME,))
    obey(plan)
    plan.down(A)
    assert plan.plan(1.0) == []
    plan.up(A)
    assert asked(plan.plan(1.0)) == {A: [name(1)]}


def test_peer_that_refuses_is_left_alone_for_a_while_and_another_asked() -> None:
    plan = table(A)
    plan.add(name(1), 10, 2, unconfirmed=(ME,))
    plan.plan(0.0)
    plan.kept(ME, name(1), 0.0)
    plan.refused(A, name(1), 0.0)
    assert plan.plan(0.0) == []
    plan.up(B)
    assert asked(plan.plan(0.0)) == {B: [name(1)]}
    plan.refused(B, name(1), 1.0)
    while (wake_s := plan.wake_s()) < copy_plan.BLOB_PAUSE_S - 1:
        assert plan.plan(wake_s) == []
    assert asked(plan.plan(copy_plan.BLOB_PAUSE_S)) == {A: [name(1)]}


@pytest.mark.slow
def test_full_peer_is_not_asked_blob_by_blob() -> None:
    plan = table(A)
    for number in range(2000):
        plan.add(name(number), 10, 2, unconfirmed=(ME,))
    count, now_s = 0, 0.0
    while now_s < 60.0:
        for order in plan.plan(now_s):
            for blob, _ in order.blobs:
                if order.peer == A:
                    count += 1
                    plan.refused(A, blob, now_s)
                else:
                    plan.kept(ME, blob, 0.0)
        now_s += 0.5
    assert count < 200


def test_silent_peer_counts_as_refusing_after_a_patience_that_grows_with_the_bytes() -> None:
    plan = table(A)
    plan.add(name(1), 10_000_000, 2, unconfirmed=(ME,))
    plan.plan(0.0)
    plan.kept(ME, name(1), 0.0)
    plan.up(B)
    assert plan.plan(24.0) == []
    assert asked(plan.plan(26.0)) == {B: [name(1)]}
    plan.kept(A, name(1), 0.0)  # A confirms late
    assert plan.keeps(A, name(1))


def test_unasked_word_is_a_place_to_copy_from_and_no_copy() -> None:
    plan = table(A, B)
    plan.add(name(1), 10, 1, unconfirmed=())
    for order in plan.plan(0.0):
        plan.refused(order.peer, name(1), 0.0)
    plan.up(C)
    plan.note_source(C, name(1))
    plan.kept(C, name(1), 0.0)
    assert not plan.keeps(C, name(1))
    assert asked(plan.plan(0.0)) == {C: [name(1)]}
    plan.kept(C, name(1), 0.0)
    assert plan.keeps(C, name(1))


def test_peer_that_comes_back_is_asked_again_though_it_gave_no_answer_before() -> None:
    plan = table(A)
    plan.add(name(1), 10, 2, unconfirmed=(ME,))
    plan.plan(0.0)
    plan.kept(ME, name(1), 0.0)
    assert plan.plan(20.0) == []
    plan.down(A)
    plan.up(A)
    assert asked(plan.plan(21.0)) == {A: [name(1)]}


def test_blob_whose_recorded_holder_is_gone_is_looked_for_at_the_replicas() -> None:
    plan = table(*PEERS[1:])
    plan.set_replicas([ME, D])
    plan.add(name(1), 10, 1, unconfirmed=(A,))
    orders = plan.plan(0.0)
    assert asked(orders) == {ME: [name(1)], D: [name(1)]}
    assert all(order.sources == () for order in orders)
    for order in orders:
        plan.refused(order.peer, name(1), 0.0)
    assert plan.plan(0.0) == []
    plan.up(A)
    assert asked(plan.plan(0.0)) == {A: [name(1)]}


def test_many_blobs_that_nobody_can_take_hold_up_none_that_somebody_can() -> None:
    plan = table(A)
    for number in range(2 * copy_plan.SCAN_MAX):
        plan.add(name(number), 10, 3, unconfirmed=(ME, A))
    obey(plan)
    plan.add(name(-1), 10, 2, unconfirmed=(ME,))
    plan.set_replicas([A])  # this makes the plan recheck every blob
    assert name(-1) in obey(plan)[A]


def test_who_refused_while_nobody_had_the_blob_is_asked_again_once_somebody_has() -> None:
    plan = table(A, B)
    plan.set_replicas([ME, A, B])
    plan.add(name(1), 10, 3, vital=True, unconfirmed=())
    for order in plan.plan(0.0):
        if order.peer == B:
            plan.kept(B, name(1), 0.0)
        else:
            plan.refused(order.peer, name(1), 0.0)
    orders = plan.plan(0.1)
    assert asked(orders) == {ME: [name(1)], A: [name(1)]}
    assert all(order.sources == (B,) for order in orders)


def test_table_of_results_is_bounded_and_vital_blobs_always_fit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plan = table()
    monkeypatch.setattr(copy_plan, "BLOBS_MAX", 3)
    assert [plan.add(name(n), 1, 1, unconfirmed=(ME,)) for n in range(4)] == [
        True,
        True,
        True,
        False,
    ]
    assert plan.add(name(9), 1, 1, vital=True, unconfirmed=(ME,))
    assert plan.add(
        name(0), 1, 1, vital=True, unconfirmed=(ME,)
    )  # this blob becomes vital, which makes room for a result
    assert plan.add(name(5), 1, 1, unconfirmed=(ME,))


# ---- all together ----


class World(RuleBasedStateMachine):
    """Peers with disks, which randomly obey, refuse or lose the plan's requests."""

    @initialize()
    def begin(self) -> None:
        self.plan = CopyPlan(ME)
        self.now_s = 0.0
        self.up = {ME}
        self.disks: dict[PeerId, set[bytes]] = {peer: set() for peer in [ME, *PEERS]}
        self.full: set[PeerId] = set()
        self.waiting: list[tuple[PeerId, bytes, tuple[PeerId, ...]]] = []
        self.wanted: dict[bytes, int] = {}

    # ---- what happens ----

    @rule(
        number=st.integers(0, 11),
        copies=st.integers(1, 4),
        vital=st.booleans(),
        at=st.sampled_from([ME, *PEERS]),
    )
    def add(self, number: int, copies: int, vital: bool, at: PeerId) -> None:
        blob = name(number)
        self.disks[at].add(blob)
        self.wanted[blob] = max(copies, self.wanted.get(blob, 0))
        assert self.plan.add(blob, 1 + number, copies, vital=vital, unconfirmed=(at,))

    @rule(peer=st.sampled_from(PEERS), wiped=st.booleans())
    def toggle(self, peer: PeerId, wiped: bool) -> None:
        if peer in self.up:
            self.up.discard(peer)
            self.waiting = [each for each in self.waiting if each[0] != peer]
            self.plan.down(peer)
            if wiped:
                self.disks[peer].clear()
        else:
            self.up.add(peer)
            self.plan.up(peer)

    @rule(peer=st.sampled_from(PEERS))
    def fill_or_empty(self, peer: PeerId) -> None:
        self.full ^= {peer}

    @rule(peers=st.lists(st.sampled_from([ME, *PEERS]), max_size=3, unique=True))
    def replicas(self, peers: list[PeerId]) -> None:
        self.plan.set_replicas(peers)

    @rule()
    def plan(self) -> None:
        for order in self.plan.plan(self.now_s):
            assert order.peer in self.up
            assert order.peer not in order.sources
            for blob, size in order.blobs:
                assert size == self.plan._blobs[blob].size
                self.waiting.append((order.peer, blob, order.sources))

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def answer(self, data: st.DataObject) -> None:
        self._answer(*self.waiting.pop(data.draw(st.integers(0, len(self.waiting) - 1))))

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def lose_an_answer(self, data: st.DataObject) -> None:
        self.waiting.pop(data.draw(st.integers(0, len(self.waiting) - 1)))

    @rule(seconds=st.sampled_from([0.1, 5.0, 40.0]))
    def pass_time(self, seconds: float) -> None:
        self.now_s += seconds

    def _answer(self, peer: PeerId, blob: bytes, sources: tuple[PeerId, ...]) -> None:
        found = blob in self.disks[peer]
        if not found and peer not in self.full:
            found = any(
                blob in self.disks[source] for source in [*sources, ME] if source in self.up
            )
            if found:
                self.disks[peer].add(blob)
        if found:
            self.plan.kept(peer, blob, self.now_s)
        else:
            self.plan.refused(peer, blob, self.now_s)

    # ---- what must hold ----

    @invariant()
    def in_flight_is_bounded(self) -> None:
        assert len(self.plan._asked) <= copy_plan.ASKS_MAX
        assert all(
            0 <= known.asks <= copy_plan.ASKS_PER_PEER_MAX for known in self.plan._peers.values()
        )
        assert sum(known.asks for known in self.plan._peers.values()) == len(self.plan._asked)

    def teardown(self) -> None:
        """Check that, once the faults end, every blob has its copies if that is possible."""
        if not hasattr(self, "plan"):
            return
        self.full.clear()
        self.waiting.clear()
        for _ in range(400):
            for order in self.plan.plan(self.now_s):
                for blob, _ in order.blobs:
                    self._answer(order.peer, blob, order.sources)
            self.now_s += 1.0
        for blob, copies in self.wanted.items():
            on_disk = [peer for peer in self.up if blob in self.disks[peer]]
            keeping_it = [peer for peer in self.up if self.plan.keeps(peer, blob)]
            assert all(blob in self.disks[peer] for peer in keeping_it)
            if on_disk:
                assert len(keeping_it) >= min(copies, len(self.up)), (
                    f"{len(keeping_it)} of {copies} copies"
                )
        if all(any(blob in self.disks[peer] for peer in self.up) for blob in self.wanted):
            assert not self.plan._asked
            assert all(known.asks == known.asked_bytes == 0 for known in self.plan._peers.values())


World.TestCase.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)
TestWorld = pytest.mark.slow(World.TestCase)


# ---- spread blobs ----


def spreading(count: int, *peers: PeerId, me: PeerId = ME) -> CopyPlan:
    """Return a plan for the files that ME has submitted. The last of PEERS may not run the job."""
    plan = CopyPlan(me, ME, lambda peer: peer != PEERS[-1])
    for peer in peers:
        plan.up(peer)
    for number in range(count):
        plan.add(name(number), 2_000_000, 2, vital=True, spread=True, unconfirmed=[ME])
    return plan


def test_files_go_evenly_to_the_two_peers_that_were_expected_before_any_copy() -> None:
    plan = spreading(700, *PEERS)
    expected = {name(n): {ME, *plan.expected(name(n), 0.0)} for n in range(700)}
    kept = obey(plan)
    assert {blob: {ME, *plan.holders(blob)} for blob in expected} == expected
    assert {plan.counted(blob) for blob in expected} == {2}
    assert PEERS[-1] not in kept
    assert all(150 < len(kept[peer]) < 250 for peer in PEERS[:-1])


def test_files_are_copied_in_the_order_of_the_tasks_that_read_them() -> None:
    plan, wanted = spreading(600, A, B), [name(n) for n in range(599, 199, -1)]
    for blob in wanted:
        plan.hurry(blob)
    assert obey(plan)[A][: len(wanted)] == wanted


def test_a_later_leader_asks_the_same_peers_for_the_files() -> None:
    first = obey(spreading(50, *PEERS))
    later = spreading(50, *reversed(PEERS), me=A)
    assert obey(later) == {peer: blobs for peer, blobs in first.items() if peer != ME}


def test_a_peer_that_refuses_one_file_is_replaced_and_still_asked_for_the_others() -> None:
    plan = spreading(1, A, B, C)
    full, other = plan.expected(name(0), 0.0)
    plan.plan(0.0)
    plan.refused(full, name(0), 0.0)
    plan.kept(other, name(0), 0.0)
    plan.add(name(1), 10, 2, vital=True, spread=True, unconfirmed=[full])
    obey(plan)
    assert plan.counted(name(0)) == 2
    assert not plan.keeps(full, name(0))
    assert plan.keeps(full, name(1))


def test_a_lost_file_is_given_up_once_all_have_refused_and_is_asked_for_again_later() -> None:
    plan = spreading(1, B, C, D, me=A)
    while orders := plan.plan(0.0):
        for order in orders:
            plan.refused(order.peer, name(0), 0.0)
    assert plan.expected(name(0), 0.0) == []
    assert len(plan.plan(plan.wake_s())) == 2
