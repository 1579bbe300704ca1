"""Tests the handling of an unreadable copy of the catalogue, the list of files in grid://.

The copy must be kept and reported, and the other replicas must replace it.
"""

from __future__ import annotations

import pytest
import trio

from grid.replication import aside
from grid.replication.journal.journal import Journal
from grid.replication.raft import effects as fx
from grid.replication.raft.messages import Appended, Entry, Kind
from tests.filesystem.world import QuickDisk, World

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("fault", ["garbage", "unknown event"])
async def test_an_unreadable_catalogue_is_kept(world: World, autojump_clock, fault) -> None:
    first, _, third = await world.add(3)
    await first.put({"a": b"a"})
    await trio.sleep(30)
    third.kill()
    await trio.sleep(1)
    (place,) = third.home.glob("files/raft-*")
    if fault == "garbage":
        (place / "log").write_bytes(b"garbage")
    else:
        journal = await Journal.open(place, QuickDisk())
        entry = Entry(
            index=journal.durable.last_index + 1,
            term=journal.durable.hard.term,
            kind=Kind.DATA,
            data=b"garbage",
        )
        await journal.write([fx.Persist(fx.Point.PERSIST_FOUNDING, (Appended((entry,)),))])
        await journal.close()
    await third.start()
    (item,) = aside.unreadable(third.node.group.home)
    assert b"garbage" in await trio.Path(item.path, "log").read_bytes()
    assert await third.files() == {"a": b"a"}
