"""The benchmark's adapter for Ray, running on this machine.

It uses Ray's tasks in general, Ray's multiprocessing pool for short tasks, and Ray's object store
for arrays.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from benchmarks.rivals import work
from benchmarks.rivals.engines.base import ALL, BYTES, CALLS, GRAPHS, Engine

STORE_BYTES = 2 << 30
STORE_MANY_BYTES = 100 << 20
NODES_READY_S = 300
ADDRESS = "127.0.0.2"
"""A loopback address. Ray would replace 127.0.0.1 with the address of a network interface."""


def import_ray() -> Any:
    """Return the module `ray`, set up to send no statistics."""
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    # Otherwise Ray builds an environment when the benchmark was started with `uv run`.
    os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    import ray

    return ray


class Ray(Engine):
    """A local Ray cluster without a dashboard."""

    name = "ray"
    modules = ("ray",)
    packages = ("ray",)
    rows = ALL | GRAPHS | {"small_maps", "many_workers"}
    actor_cpus = 0.0

    def start(self) -> None:
        ray = self._import()
        # The address "local" starts a new cluster, even if another program left one running.
        ray.init(
            address="local", num_cpus=self.workers, include_dashboard=False, log_to_driver=False, logging_level="ERROR",
            object_store_memory=STORE_BYTES, _node_ip_address=ADDRESS,
        )  # fmt: skip

    def start_many(self, nodes: int, slots: int) -> None:
        self.start_nodes([slots] * nodes, STORE_MANY_BYTES)

    def start_nodes(self, slots: Sequence[int], store_bytes: int) -> None:
        """Start a node for each number of slots. The driver runs on the first."""
        ray = self._import()
        from ray.cluster_utils import Cluster

        self.nodes = Cluster(
            initialize_head=True,
            head_node_args={
                "num_cpus": slots[0],
                "object_store_memory": store_bytes,
                "include_dashboard": False,
                "node_ip_address": ADDRESS,
            },
        )
        for count in slots[1:]:
            self.nodes.add_node(
                wait=False,
                num_cpus=count,
                object_store_memory=store_bytes,
                node_ip_address=ADDRESS,
            )
        self.nodes.wait_for_nodes(timeout=NODES_READY_S)
        ray.init(address=self.nodes.address, log_to_driver=False, logging_level="ERROR")

    def _import(self) -> Any:
        ray = import_ray()
        self.ray: Any = ray
        self.functions: dict[Any, Any] = {}
        self._pool: Any = None
        return ray

    @property
    def pool(self) -> Any:
        """Ray's multiprocessing pool. Its actors reserve no CPU, so plain tasks can still run."""
        if self._pool is None:
            from ray.util.multiprocessing import Pool

            self._pool = Pool(self.workers, ray_remote_args={"num_cpus": self.actor_cpus})
        return self._pool

    def stop(self) -> None:
        if self._pool is not None:
            self._pool.terminate()
        self.ray.shutdown()

    def submit(self, function: Callable[..., Any], *args: Any) -> Any:
        remote = self.functions.get(function)
        if remote is None:
            remote = self.functions[function] = self.ray.remote(function)
        return remote.remote(*args)

    def result(self, handle: Any) -> Any:
        return self.ray.get(handle)

    def gather(self, handles: Sequence[Any]) -> list[Any]:
        found: list[Any] = self.ray.get(list(handles))
        return found

    def map(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        return self.gather([self.submit(function, item) for item in items])

    def map_quick(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        found: list[Any] = self.pool.map(function, items)
        return found

    def map_integers(self, count: int) -> dict[str, tuple[int, Callable[[], Iterable[int]]]]:
        def lists() -> Iterable[int]:
            for part in self.map(work.increment_all, list(work.chunks(range(count), 10_000))):
                yield from part

        return {
            "Pool": (count, lambda: self.map_quick(work.increment, range(count))),
            "lists by hand": (count, lists),
        }

    def new_total(self) -> Callable[[int], Any]:
        # Ray ends an actor when its handle is dropped.
        self.total = self.ray.remote(work.Total).remote()
        add: Callable[[int], Any] = self.total.add.remote
        return add

    def checksum(self, array: Any) -> int:
        return int(self.result(self.submit(work.checksum, self.ray.put(array))))


class Apart(Ray):
    """Ray with its driver on a node without workers, like a laptop."""

    name = "ray-apart"
    rows = CALLS | GRAPHS | BYTES | {"small_maps"}
    actor_cpus = 0.001
    """Actors that reserve nothing could run on the driver's node."""

    def start(self) -> None:
        self.start_nodes([0, self.workers], STORE_BYTES)

    def stop(self) -> None:
        super().stop()
        self.nodes.shutdown()
