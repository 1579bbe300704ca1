"""Runs random Raft groups under faults, and checks every step.

The faults are lost, repeated and reordered messages, partitions, stalls, crashes at every point,
lost journals and membership changes. Once all faults are repaired, the group must make progress.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from grid.replication.raft import effects as fx
from grid.replication.raft.base import Role
from grid.replication.raft.effects import Point
from grid.replication.raft.raft import Raft
from simulations.raft_check import matching
from tests.replication.raft.world import HOWS, Chaos, Member, SmallRaft, World

STORM = {
    "loss": 0.1,
    "late": 0.25,
    "crash": 0.03,
    "restart": 0.12,
    "bounce": 0.05,
    "cut": 0.03,
    "heal": 0.06,
}
PROFILES: dict[str, tuple[type[Raft], dict[str, float]]] = {
    "mixed": (Raft, {}),
    "storm": (SmallRaft, STORM),
    "members": (SmallRaft, {**STORM, "change": 0.08, "wipe": 0.01}),
    "snapshots": (SmallRaft, {**STORM, "compact": 0.15}),
    "stalls": (Raft, {"stall": 0.03, "cut": 0.03}),
}


def world_of(seed: int, profile: str, kind: type[Raft] | None = None, rules: bool = True) -> World:
    """Return a simulated group whose size and behaviour are derived from the seed."""
    default, chances = PROFILES[profile]
    chaos = Chaos(grouped=0.3 if seed % 4 == 1 else 0.0, on_wire=seed % 8 == 2, **chances)
    return World(
        seed, voters=(3, 5, 4, 2)[seed % 4], chaos=chaos, kind=kind or default, rules=rules
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("profile", "count"),
    [
        ("storm", 30),
        *(pytest.param(profile, 120, marks=pytest.mark.slow) for profile in sorted(PROFILES)),
    ],
)
def test_random_groups_keep_every_property(profile: str, count: int) -> None:
    points: set[Point] = set()
    killed: set[tuple[Point, str]] = set()
    committed = elections = 0
    for seed in range(count):
        world, in_order = world_of(seed, profile), seed % 3 > 0
        try:
            world.run(300)
            world.finish(in_order=in_order)
        except Exception as error:
            error.add_note(f"replay: world_of({seed}, {profile!r}), run(300), finish({in_order=})")
            raise
        matching(member.raft for member in world.members.values() if member.raft is not None)
        points |= set(world.points)
        killed |= set(world.kills)
        committed += world.checker.committed_last
        elections += len(world.checker.leaders)
    assert committed > count * 10
    assert elections > count * 2
    assert points >= set(Point) - {
        Point.PERSIST_INSTALLED_SNAPSHOT,
        Point.SEND_SNAPSHOT_CHUNK,
        Point.SEND_SNAPSHOT_REPLY,
    }
    assert len(killed) > 15


@pytest.mark.slow
@pytest.mark.parametrize("point", list(Point))
@pytest.mark.parametrize("count", [15])
def test_kill_at_each_point(point: Point, count: int) -> None:
    """Wherever a member dies, no acknowledged entry is lost and no member votes twice."""
    hit = 0
    for seed in range(count):
        for how in HOWS[: 3 if point.startswith("persist") else 2]:
            world = world_of(seed, "snapshots", SmallRaft)
            chaos = world.chaos
            chaos.change, chaos.resign, chaos.compact, chaos.crash, chaos.restart = (
                0.03,
                0.01,
                0.2,
                0.04,
                0.2,
            )
            chaos.crash_at_point, world.kill_at = 0.0, (point, how)
            world.run(250)
            world.finish(in_order=True)
            if (point, how) not in world.kills:
                break  # This seed never reaches the point, so the other ways would repeat the run.
            hit += 1
    # that one is below: it is over before the run begins
    assert hit >= count // 3 or point is Point.PERSIST_FOUNDING


@pytest.mark.slow
@pytest.mark.parametrize("how", HOWS)
def test_kill_at_the_founding(how: str) -> None:
    """A member that dies while writing its founding record promises no more than it has written.
    The other members continue, whether or not it is founded again.
    """

    for seed in range(10):
        world = World(seed, voters=3, kill_at=(Point.PERSIST_FOUNDING, how))
        world.run(200)
        world.finish()
        assert world.kills[0] == (Point.PERSIST_FOUNDING, how)


def trace_hash(seed: int) -> str:
    """Return a hash of all actions in one run."""
    world, trace = world_of(seed, "members"), hashlib.blake2b(digest_size=16)
    carry_out = world._do

    def traced(member: Member, effect: fx.Effect) -> None:
        trace.update(repr((world.now_s, member.id, effect)).encode())
        carry_out(member, effect)

    world._do = traced  # type: ignore[method-assign]
    world.run(400)
    world.finish()
    return trace.hexdigest()


@pytest.mark.slow
def test_same_seed_same_run_under_any_hash_seed() -> None:
    program = "from tests.replication.raft.test_simulation import trace_hash; print(*map(trace_hash, range(6)))"
    runs = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=Path(__file__).parents[3],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(runs) == 1
    assert len(set(runs.pop().split())) == 6


def test_calm_group_has_one_leader_and_few_messages() -> None:
    """Without faults n1 leads term 1 to the end, and an idle follower costs a heartbeat and its
    answer.
    """
    world = World(1, voters=5, chaos=Chaos(**dict.fromkeys(Chaos.__dataclass_fields__, 0.0)))  # type: ignore[arg-type]
    while world.now_s < 60:
        world.step()
    assert world.checker.leaders == {1: world.first.voters[0]}
    leader = world.leader()
    assert leader is not None
    assert leader.raft is not None
    assert leader.raft.role is Role.LEADER
    assert world.points[Point.SEND_HEARTBEAT] == pytest.approx(60 / 0.5 * 4, rel=0.02)
