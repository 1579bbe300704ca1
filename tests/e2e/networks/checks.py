"""Checks that the peers of a lab work together, whatever lies between them."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Peer, runs, until
from tests.e2e.networks.lab import Machine

SPREAD = (
    GATE
    + """
import sys, time
import grid

def square(i):
    gate()
    time.sleep(pause_s)
    return i * i, grid.context().peer

missing, pause_s = set(sys.argv[1:]), 0.0
while missing:
    squares, peers = zip(*grid.map(square, range(40)))
    assert list(squares) == [i * i for i in range(40)], squares
    missing -= set(peers)
    pause_s += 0.02
print("exact")
"""
)
"""A script that ends once each peer in its arguments has supplied a result.

Its tasks hold their slots until the gate opens, so that other tasks must go to other machines. One
round is usually enough, but the tasks of a peer whose lease has lapsed run elsewhere.
"""


def join(first: Peer, machines: Sequence[Machine], *words: str) -> list[Peer]:
    """Start the peers of `machines` together, with an invite from `first`."""
    invite = first("invite", "--json", "--uses", str(len(machines))).json["invite"]
    with ThreadPoolExecutor(len(machines)) as pool:
        return list(pool.map(lambda machine: machine.start(*words, invite), machines))


@contextmanager
def all_working_for(submitter: Peer, peers: Sequence[Peer]) -> Iterator[None]:
    """Run the block while each of `peers` is in the middle of a task of `submitter`.

    Afterwards, check that each of them supplies a result, and that the job is exact.
    """
    gate = Gate(submitter.home.parent / f"gate-{os.urandom(4).hex()}")
    ids = [peer.id for peer in peers]
    job = submitter.begin("submit", *gate.options, submitter.script(SPREAD), *ids)
    until(lambda: gate.seen(*ids), f"all work for {submitter.home.name}")
    yield
    gate.open()
    runs(job.finish(), "exact\n")


def all_read_from(writer: Peer, peers: Sequence[Peer]) -> None:
    """Check that each of `peers` can read a file that `writer` has put into `grid://`."""
    content = os.urandom(300_000)
    name = f"{content[:4].hex()}.bin"
    (writer.folder / name).write_bytes(content)
    done = writer("put", name, "grid://")
    assert done.status == 0, done.err
    for peer in peers:
        done = peer("get", f"grid://{name}", "got.bin")
        assert done.status == 0, done.err
        assert (peer.folder / "got.bin").read_bytes() == content


def work_together(peers: Sequence[Peer]) -> None:
    """Check that every peer runs the tasks and reads the files of every other."""
    for peer in peers:
        with all_working_for(peer, peers):
            all_read_from(peer, peers)


def link(source: Peer, target: Peer) -> str | None:
    """Return how `source` reaches `target`, as `grid status --json` says it."""
    rows = source.status()["peers"]
    return next((row["link"] for row in rows if row["id"] == target.id), None)
