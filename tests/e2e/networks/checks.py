"""Checks that the peers of a lab work together, whatever lies between them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Peer, runs, until
from tests.e2e.networks.lab import Machine

TASKS = 40
SPREAD = (
    GATE
    + f"""
import grid

def square(i):
    gate()
    return i * i, grid.context().peer

squares, peers = zip(*grid.map(square, range({TASKS})))
print(sum(squares), *sorted(set(peers)))
"""
)
"""A script whose tasks hold their slots until the gate opens, so that the other tasks must go to
other machines. It prints the sum of the results, and the peers that have supplied them.
"""


def join(first: Peer, machines: Sequence[Machine], *words: str) -> list[Peer]:
    """Start the peers of `machines` together, with an invite from `first`."""
    invite = first("invite", "--json", "--uses", str(len(machines))).json["invite"]
    with ThreadPoolExecutor(len(machines)) as pool:
        return list(pool.map(lambda machine: machine.start(*words, invite), machines))


def all_work_for(submitter: Peer, peers: Sequence[Peer]) -> None:
    """Check that a job of `submitter` gets results from each of `peers`, and is exact."""
    gate = Gate(submitter.home.parent / f"gate-{os.urandom(4).hex()}")
    job = submitter.begin("submit", *gate.options, submitter.script(SPREAD))
    for peer in peers:
        what = f"{peer.home.name} works for {submitter.home.name}"
        until(lambda peer=peer: gate.seen(peer.id), what)  # type: ignore[misc]
    gate.open()
    ids = " ".join(sorted(peer.id for peer in peers))
    runs(job.finish(), f"{sum(i * i for i in range(TASKS))} {ids}\n")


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
        all_work_for(peer, peers)
        all_read_from(peer, peers)
