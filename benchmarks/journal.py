"""Measures how fast this machine's disk writes journals, the files that hold jobs' logs.

    python benchmarks/journal.py [--folder DIR] [--seconds 2]

Each line of output covers one number of jobs and one record size. Every job writes a record and
waits for it to reach the disk before writing the next. The line shows the writes per second, and
the latency and processor time of a write. It also shows the rate of a plain loop of `write` and
`fsync` on the same disk, because ratios are more comparable between machines than absolute rates.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from pathlib import Path

import trio

from dht.core.identity import Identity
from grid.protocol.branches import Branch
from grid.protocol.job import SignedSpec
from grid.replication.journal.journal import Journal, ReplicaInfo
from grid.replication.raft.effects import Persist, Point
from grid.replication.raft.messages import Appended, Entry, HardState, NodeId
from grid.storage.blobs.disk import RealDisk

ME = NodeId(Identity(b"b" * 32).id)
INFO = ReplicaInfo(b"j" * 32, Branch(), ME, SignedSpec(b"spec", b"s" * 64, ()))
CASES = ((1, 200), (10, 200), (100, 200), (1, 64 << 10), (10, 64 << 10))
"""Pairs of the number of jobs and the size of a record in bytes."""


def plain(folder: Path, size: int, seconds: float) -> float:
    """Return the rate per second of a plain loop of `write` and `fsync`."""
    data, count = bytes(size), 0
    fd = os.open(folder / "plain", os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            os.pwrite(fd, data, count * size)
            os.fsync(fd)
            count += 1
    finally:
        os.close(fd)
    return count / seconds


async def measure(folder: Path, jobs: int, size: int, seconds: float) -> tuple[list[float], float]:
    """Return the duration of each write, and the total processor time."""
    disk = RealDisk()
    journals = [await Journal.create(folder / str(number), INFO, disk) for number in range(jobs)]
    data, times_s = os.urandom(size), []

    async def write(journal: Journal) -> None:
        await journal.write([Persist(Point.PERSIST_VOTE, (HardState(1, ME),))])
        index = 0
        while (begun := time.perf_counter()) < end:
            index += 1
            await journal.write(
                [Persist(Point.PERSIST_LEADER_ENTRIES, (Appended((Entry(index, 1, data=data),)),))]
            )
            times_s.append(time.perf_counter() - begun)

    cpu_s, end = time.process_time(), time.perf_counter() + seconds
    async with trio.open_nursery() as nursery:
        for journal in journals:
            nursery.start_soon(write, journal)
    cpu_s = time.process_time() - cpu_s
    for journal in journals:
        await journal.close()
    return times_s, cpu_s


async def reopen(place: Path) -> tuple[int, float]:
    """Return the size of a journal, and how long `open` takes to read, verify and rewrite it."""
    size, begun = (place / "log").stat().st_size, time.perf_counter()
    journal = await Journal.open(place, RealDisk())
    took_s = time.perf_counter() - begun
    await journal.close()
    return size, took_s


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--folder", type=Path, default=Path.cwd(), help="where to write (its disk is measured)"
    )
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement")
    options = parser.parse_args()
    print("jobs  record B  writes/s  ms p50    p99  CPU us  plain/s  ratio")
    with tempfile.TemporaryDirectory(dir=options.folder, prefix=".journal-") as name:
        for place, (jobs, size) in enumerate(CASES):
            folder = Path(name) / str(place)
            before = plain(Path(name), size, options.seconds / 2)
            times_s, cpu_s = trio.run(measure, folder, jobs, size, options.seconds)
            base = (before + plain(Path(name), size, options.seconds / 2)) / 2
            rate, percentiles = (
                len(times_s) / options.seconds,
                statistics.quantiles(times_s, n=100, method="inclusive"),
            )
            print(
                f"{jobs:4}  {size:8}  {rate:8.0f}  {percentiles[49] * 1000:6.2f}  {percentiles[98] * 1000:5.1f}"
                f"  {cpu_s / len(times_s) * 1e6:6.0f}  {base:7.0f}  {rate / base:5.2f}"
            )
        size_bytes, took_s = trio.run(reopen, folder / "0")
        print(
            f"open: {size_bytes / 1e6:.1f} MB read, verified and rewritten in {took_s * 1000:.0f} ms"
        )


if __name__ == "__main__":
    main()
