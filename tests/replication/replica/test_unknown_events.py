"""Tests that a replica stops reading a job's log at an event that it can't handle.

Such an event either has an unknown type, or says that the job needs a later release.
"""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from grid.protocol import codec
from grid.replication.raft import effects as fx
from grid.replication.state import events
from tests.replication.replica.world import Host, output

UNKNOWN = (999, "an event of a later release")


def applied(host):
    return [said[2] for said in host.said if said[0] == "applied"]


async def test_a_replica_stops_before_an_entry_with_an_unknown_event(peers, autojump_clock):
    async with peers(3) as world:
        job = await world.found()
        _, leader = await world.led(job)
        await world.say(leader, 0, b"a")
        follower = world[2].replica(job)
        with pytest.MonkeyPatch.context() as patch:  # Only the leader is of the later release.
            apply = leader._apply

            async def apply_known(entries):
                await apply(
                    tuple(entry for entry in entries if UNKNOWN[1].encode() not in entry.data)
                )

            patch.setattr(leader, "_apply", apply_known)
            payloads = codec.encode((output(1, b"b"), UNKNOWN)), events.encode([output(2, b"c")])
            leader.loop.push(fx.Propose(payloads))
            await world.until(follower.closed.is_set)
            assert follower.stop_reason == "broken"
            assert applied(world[2]) == [output(0, b"a")]


@pytest.mark.parametrize("from_snapshot", [False, True])
async def test_a_replica_stops_at_the_need_of_a_later_release_and_keeps_its_journal(
    peers, autojump_clock, monkeypatch, from_snapshot
):
    hello = Host.hello
    monkeypatch.setattr(
        Host,
        "hello",
        lambda *pair: (told := hello(*pair)) and replace(told, version="99.0.0"),
    )
    async with peers(3) as world:
        job = await world.found()
        _, leader = await world.led(job)
        await world.say(leader, 0, b"a")
        for host in world.hosts:
            host.replica(job).needs.own_release = "99.0.0"
        await leader.committed(
            leader.propose([events.Needed(("release-99.0.0",)), output(1, b"b")])
        )
        follower = world[2].replica(job)
        await world.until(lambda: follower.job_state.output_length[1] == 2)
        if from_snapshot:
            await follower._snapshot()
            await world.until(lambda: follower.raft.log.snapshot.index == follower.applied_index)
        await trio.sleep(0.1)
        await world.kill(2)
        world[2].said.clear()
        await world.start(2)  # It has this release again.
        await world.until(lambda: ("gone", b"", "failed") in world[2].said)
        assert applied(world[2]) == ([] if from_snapshot else [output(0, b"a")])
        assert world[2].disk.names
