"""Tests the peer's end of the socket to a worker."""

import socket

from grid.ipc import frames, wire
from grid.worker.processes.channel import ChildChannel


async def test_closing_between_two_frames_ends_the_iteration():
    ours, theirs = socket.socketpair()
    with theirs:
        channel = ChildChannel(ours, None)
        theirs.send(frames.encode(wire.Print(0, 0, 2), 0))
        received = []
        async for message, _ in channel.frames:
            received.append(message)
            channel.close()
    assert received == [wire.Print(0, 0, 2)]
