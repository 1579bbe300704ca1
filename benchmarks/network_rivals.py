"""Runs the jobs of `python -m benchmarks networks` on Dask and Ray, for comparison.

    python -m benchmarks.network_rivals ENGINE HOST ROW BYTES

The engine's cluster must already be running, as the grid's peers are, with its head node on the
submitter's machine. The input file is sent to the workers in the way that each engine documents:
with `Client.upload_file` in Dask, and with a runtime environment's `working_dir` in Ray.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from benchmarks.network_jobs import PEERS, ROWS, SLOTS, Map

PORT = 8786
ENGINES = {"dask": "distributed", "ray": "ray"}
"""The module that each engine needs."""


def daemons(engine: str, head: str, address: str, folder: Path) -> list[list[str]]:
    """Return the commands that make the machine at `address` a part of the cluster."""
    program = str(Path(sys.executable).with_name(engine))
    if engine == "ray":
        role = ["--head", f"--port={PORT}", "--include-dashboard=false", "--disable-usage-stats"]
        common = [
            program,
            "start",
            "--block",
            f"--num-cpus={SLOTS}",
            f"--node-ip-address={address}",
        ]
        return [
            [
                *common,
                f"--object-store-memory={1 << 30}",
                *(role if address == head else [f"--address={head}:{PORT}"]),
            ]
        ]
    common = ["--host", address, "--no-dashboard"]
    worker = [
        program,
        "worker",
        f"{head}:{PORT}",
        *common,
        "--nthreads",
        str(SLOTS),
        "--local-directory",
        str(folder),
    ]
    return (
        [[program, "scheduler", *common, "--port", str(PORT)], worker]
        if address == head
        else [worker]
    )


def dask(head: str, with_file: bool) -> Map:
    """Connect to Dask and return its map."""
    from distributed import Client

    client = Client(f"{head}:{PORT}", timeout=120)
    client.wait_for_workers(PEERS)
    if with_file:
        client.upload_file("input.bin", load=False)
        client.run(lambda dask_worker: os.chdir(dask_worker.local_directory))
    return lambda function, items: (
        future.result() for future in client.map(function, list(items), pure=False)
    )


def ray(head: str, with_file: bool) -> Map:
    """Connect to Ray and return its map."""
    import ray

    ray.init(
        f"{head}:{PORT}",
        runtime_env={"working_dir": "."} if with_file else None,
        _node_ip_address=head,
    )
    while len(ray.nodes()) < PEERS:
        time.sleep(0.1)

    def spread(function: Callable[[Any], Any], items: Iterable[Any]) -> Iterable[Any]:
        remote = ray.remote(function)
        return map(ray.get, [remote.remote(item) for item in items])

    return spread


if __name__ == "__main__":
    name, host, row, size = sys.argv[1:]
    ROWS[row]({"dask": dask, "ray": ray}[name](host, row == "file"), int(size))
