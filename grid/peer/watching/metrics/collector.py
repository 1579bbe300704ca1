"""Defines the peer's metrics, and reads them from its parts when a scraper asks.

- A label's values are constants of the code. No job, user or machine adds a time series.
- Every series exists from the start, so that `rate` and `increase` see its first change.
- Collecting never awaits, so all values are from one moment. Nothing is done between scrapes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import prometheus_client as prometheus
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

import grid
from grid.protocol.job import CANCELLED, FAILED, FINISHED, PENDING, RUNNING

if TYPE_CHECKING:
    from grid.filesystem.holdings import Holdings
    from grid.peer.job_registry import JobRegistry
    from grid.peer.rest.controller import RestController
    from grid.transport.mesh import Mesh
    from grid.worker.slots import Slots

ENDED_STATES: Final = (FINISHED, FAILED, CANCELLED)


@dataclass(eq=False)
class PeerCollector(Collector):
    """The metrics of one peer. Use it only from the peer's thread."""

    slots: Slots
    jobs: JobRegistry
    mesh: Mesh
    holdings: Holdings
    rest_controller: RestController
    refused: Callable[[], dict[str, dict[str, int]]]
    """A function that returns the counts of refused traffic, by its kind and then by reason."""

    def __post_init__(self) -> None:
        self._registry = prometheus.CollectorRegistry()
        self._registry.register(self)
        prometheus.ProcessCollector(registry=self._registry)
        prometheus.PlatformCollector(registry=self._registry)
        prometheus.GCCollector(registry=self._registry)

    def render(self) -> bytes:
        """Return the metrics of the peer and of its process, in Prometheus's text format."""
        return prometheus.generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        yield _gauge("build_info", "The peer's release.", {grid.__version__: 1}, "version")
        yield from self._work()
        yield from self._jobs()
        yield from self._network()
        yield from self._storage()

    def _work(self) -> Iterator[Metric]:
        slots = self.slots
        totals = self.slots.totals
        yield _gauge("slots", "Slots that this machine offers unless it rests.", slots.total)
        yield _gauge("slots_busy", "Slots that running tasks take.", slots.busy)
        yield _gauge("paused", "1 if grid pause is in effect.", self.rest_controller.is_paused)
        yield _gauge(
            "resting", "1 if this machine rests for any reason.", bool(slots.rests_because)
        )
        tasks = {FINISHED: totals.finished, FAILED: totals.failed}
        yield _counter("tasks", "Runs of tasks that ended on this machine.", tasks, "outcome")
        yield _counter("task_seconds", "Time that those runs took.", totals.elapsed_us / 1e6)
        sizes = [child.used_bytes for child in slots.pool.children() if child.role == "worker"]
        yield _gauge("workers", "Worker processes, busy or idle.", len(sizes))
        yield _gauge("workers_memory_bytes", "Resident memory of all workers.", sum(sizes))
        yield _gauge("memory_offered_bytes", "Memory that all tasks may use.", slots.memory_bytes)

    def _jobs(self) -> Iterator[Metric]:
        jobs = self.jobs
        states = (PENDING, RUNNING, *ENDED_STATES)
        for name, text, counts in (
            ("jobs_led", "Jobs led here.", Counter(run.life.state for run in jobs.runs())),
            (
                "jobs_replicated",
                "Jobs whose log has a replica here.",
                Counter(hosted.life.state for hosted in jobs.hosted_jobs()),
            ),
        ):
            yield _gauge(name, text, {state: counts[state] for state in states}, "state")
        ended = {state: jobs.ended_here[state] for state in ENDED_STATES}
        yield _counter("jobs_ended", "Jobs that ended while they were led here.", ended, "state")
        yield _gauge(
            "jobs_archived", "Ended jobs that this machine keeps.", len(jobs.archived.entries)
        )

    def _network(self) -> Iterator[Metric]:
        traffic = self.mesh.traffic()
        yield _gauge("peers_connected", "Peers with a connection.", len(self.mesh.connected()))
        yield _counter("sent_bytes", "Bytes sent to other peers.", traffic.sent_bytes)
        yield _counter("received_bytes", "Bytes received from other peers.", traffic.received_bytes)
        refused = {layer: sum(reasons.values()) for layer, reasons in self.refused().items()}
        yield _counter("refused", "Refused datagrams, connections and messages.", refused, "kind")

    def _storage(self) -> Iterator[Metric]:
        store = self.holdings.store
        files = self.holdings
        yield _gauge("store_used_bytes", "Size of the blob store.", store.used_bytes)
        yield _gauge("store_quota_bytes", "Limit on the blob store.", store.quota_bytes)
        yield _gauge("files_used_bytes", "Size of the copies for grid://.", files.used_bytes)
        yield _gauge("files_quota_bytes", "Limit on the copies for grid://.", files.quota_bytes)


def _metric(
    family: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    text: str,
    values: float | Mapping[str, float],
    label: str = "",
) -> Metric:
    """Return a metric with one value, or with one for each value of `label`."""
    if not isinstance(values, Mapping):
        return family(f"peergrid_{name}", text, values)
    metric = family(f"peergrid_{name}", text, labels=[label])
    for key, value in values.items():
        metric.add_metric([key], value)
    return metric


_gauge = partial(_metric, GaugeMetricFamily)
_counter = partial(_metric, CounterMetricFamily)
