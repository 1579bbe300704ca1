"""Tests that starting a script leaves the peer with only the descriptors that it reads."""

import os
from types import SimpleNamespace

import msgspec
import pytest

from grid.scheduler.driver import start_driver


class Setup(msgspec.Struct):
    env: dict[str, str] = {}
    shared_bytes: int = 0


async def test_failed_start_closes_both_ends_of_the_pipes(monkeypatch):
    opened, pipe = [], os.pipe

    def recorded_pipe():
        opened.extend(ends := pipe())
        return ends

    async def refuse(*args, **options):
        raise OSError("the fork server is gone")

    reservations = SimpleNamespace(devices_of=lambda job: ())
    place = SimpleNamespace(
        job=b"",
        setup=Setup(),
        runner=SimpleNamespace(slots=SimpleNamespace(reservations=reservations)),
        processes=SimpleNamespace(start_driver=refuse),
    )
    monkeypatch.setattr(os, "pipe", recorded_pipe)
    with pytest.raises(OSError, match="fork server"):
        await start_driver(place, SimpleNamespace(stdin=None, is_placed_script=False))
    assert len(opened) == 4
    for descriptor in opened:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(descriptor)
