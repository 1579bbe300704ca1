"""Tests the messages between a job's leader and tasks on other peers that submit further tasks.

Some of these messages refer to a blob (a stored file) that must be fetched.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dht.core.identity import PeerId
from grid.protocol.errors import BlobLostError
from grid.protocol.messages import Relay
from grid.storage import nested_calls
from grid.storage.nested_calls import Relays

PEER, OTHER = PeerId(b"p" * 20), PeerId(b"o" * 20)


def frame(token: int, number: int, blob: bytes = b"") -> Relay:
    return Relay(b"job", token, bytes([number]), b"", blob)


class Lab:
    """A fake of a job's storage, in which the test decides when each blob arrives."""

    def __init__(self) -> None:
        self.arrived = trio.Event()
        self.lost = False
        self.told: list[tuple[PeerId, int, int]] = []
        self.failed: list[tuple[PeerId, int, str]] = []
        self.relays = Relays(
            cast(Any, self), self._take, lambda *failure: self.failed.append(failure)
        )

    async def path(self, blob: bytes, size: int, holders: list[PeerId]) -> Path:
        await self.arrived.wait()
        if self.lost:
            raise BlobLostError("nobody has it")
        return Path(blob.decode())

    def _take(self, peer: PeerId, message: Relay, path: Path | None) -> None:
        assert (path is None) == (not message.blob)
        self.told.append((peer, message.token, message.header[0]))


@pytest.fixture
def lab(autojump_clock: MockClock, nursery: trio.Nursery) -> Lab:
    lab = Lab()
    nursery.start_soon(lab.relays.run)
    return lab


async def test_frames_behind_a_blob_wait_and_those_of_other_tasks_do_not(
    autojump_clock: object, lab: Lab
) -> None:
    lab.relays.take(PEER, frame(1, 1))
    lab.relays.take(PEER, frame(1, 2, b"blob"))
    lab.relays.take(PEER, frame(1, 3))
    lab.relays.take(PEER, frame(2, 4))
    lab.relays.take(OTHER, frame(1, 5))
    await wait_all_tasks_blocked()
    assert lab.told == [(PEER, 1, 1), (PEER, 2, 4), (OTHER, 1, 5)]
    lab.arrived.set()
    await wait_all_tasks_blocked()
    lab.relays.take(PEER, frame(1, 6))
    assert lab.told[3:] == [(PEER, 1, 2), (PEER, 1, 3), (PEER, 1, 6)]


async def test_task_whose_frame_is_lost_is_told_so(autojump_clock: object, lab: Lab) -> None:
    lab.lost = True
    lab.relays.take(PEER, frame(1, 1, b"blob"))
    lab.relays.take(PEER, frame(1, 2))
    lab.arrived.set()
    await wait_all_tasks_blocked()
    assert lab.told == []
    assert lab.failed == [(PEER, 1, "nobody has it")]


async def test_task_that_sends_without_end_is_ended(
    autojump_clock: object, lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nested_calls, "WAITING_MAX", 2)
    for number in range(3):
        lab.relays.take(PEER, frame(1, number, b"blob"))
    assert [(peer, token) for peer, token, _ in lab.failed] == [(PEER, 1)]


async def test_tasks_of_a_lost_peer_are_forgotten(autojump_clock: object, lab: Lab) -> None:
    lab.relays.take(PEER, frame(1, 1, b"blob"))
    lab.relays.take(OTHER, frame(1, 2, b"blob"))
    lab.relays.take(PEER, frame(2, 3, b"blob"))
    assert lab.relays.lose(PEER) == [1, 2]
    lab.arrived.set()
    await wait_all_tasks_blocked()
    assert lab.told == [(OTHER, 1, 2)]


async def test_frames_of_a_task_that_was_forgotten_and_came_again_are_handed_on_once(
    autojump_clock: object, lab: Lab
) -> None:
    lab.relays.take(PEER, frame(1, 1, b"blob"))
    lab.relays.forget(PEER, 1)
    for number in (2, 3, 4):
        lab.relays.take(PEER, frame(1, number, b"blob"))
    await wait_all_tasks_blocked()
    lab.arrived.set()
    await wait_all_tasks_blocked()
    assert lab.told == [(PEER, 1, 2), (PEER, 1, 3), (PEER, 1, 4)]
