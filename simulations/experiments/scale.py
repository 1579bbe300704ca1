"""Measures how load grows with the number of peers, by simulating one job on 100 and on 1,000.

The work per machine is the same in both runs, and machines come and go as in an office. The traffic
and the state of an ordinary peer may grow no faster than log n. The messages of the job's leader
may grow at most threefold. Its bytes grow with the number of completed tasks.

- The simulations are checked and replayable, like all others.
- Figures cover the time from the job's submission to its end.
- A request and its answer count as two messages.
- Rates, and the mean numbers of connections and table entries, cover only a peer's uptime.
- A bundle of combined messages counts as one, and pings don't count.
- A peer is ordinary if no sample found it leading the job or holding a replica. Hubs are ordinary.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

import msgspec
import trio

from grid.peer.peer import Peer
from simulations import scenario, world
from simulations.setting import Meter

SAMPLE_S = 0.5
BUSY_SHARE = 0.9
KINDS_SHOWN = 8
UP_SHARE_MIN = 0.25
"""A machine that was up for less than this share of the job's time is left out of the maxima."""


@dataclass
class Figures:
    """The results of one simulation.

    Rates are in messages per second. The numbers of connections and entries are means.
    """

    peers: int
    report: world.Report
    sent: float = 0.0
    received: float = 0.0
    received_most: float = 0.0
    connections: float = 0.0
    connections_most: float = 0.0
    dials: float = 0.0
    remembered: float = 0.0
    replica_sent: float = 0.0
    replica_received: float = 0.0
    leader_sent: float = 0.0
    leader_received: float = 0.0
    leader_sent_bytes: float = 0.0
    leader_received_bytes: float = 0.0
    leader_result_bytes: float = 0.0
    leader_overhead_bytes: float = 0.0
    leader_kind_bytes: dict[str, float] = field(default_factory=dict)
    leader_kinds: dict[str, float] = field(default_factory=dict)
    busy_s: float = math.nan
    job_s: float = 0.0


@dataclass
class Seen:
    """The samples taken of one machine."""

    samples: int = 0
    connections: int = 0
    remembered: int = 0
    dials: int = 0
    role: int = 0  # 1: held a replica, 2: led

    def look(self, peer: Peer) -> None:
        """Take one sample. This is called every SAMPLE_S while the job runs."""
        self.samples += 1
        self.connections += len(peer.mesh.connected())
        self.remembered += (
            len(peer.mesh._remotes.addresses) + len(peer.mesh._remotes) + len(peer.board)
        )
        leads = any(lead.life.outcome is None for lead in peer.jobs.runs())
        if leads:
            self.role = max(self.role, 2)
        elif peer.replicas.all():
            self.role = max(self.role, 1)


class ScaleWorld(world.World):
    """A simulation that samples its machines while it runs."""

    def __init__(self, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, **options)  # type: ignore[arg-type]
        self.busy_s = math.nan
        self.measured = self.meter
        """The counts of messages up to the first sample after the job's end."""
        self.seen: dict[str, Seen] = {}
        self._dials: dict[str, tuple[Peer, int]] = {}

    async def _begin(self) -> None:
        await super()._begin()
        self.nursery.start_soon(self._sample)

    async def _sample(self) -> None:
        while True:
            await trio.sleep(SAMPLE_S)
            up = {
                host.name: host.peer
                for host in self.hosts
                if host.ready.is_set() and host.up and host.peer is not None
            }
            if not self.jobs:
                self.meter.reset()
                self._dials = {
                    name: (peer, peer.mesh.counters["dials"]) for name, peer in up.items()
                }
                continue
            if self.jobs[0].final_s:
                self.meter = Meter()
                return
            for name, peer in up.items():
                seen = self.seen.setdefault(name, Seen())
                seen.look(peer)
                before = self._dials.get(name)
                dials = peer.mesh.counters["dials"]
                seen.dials += dials - (before[1] if before is not None and before[0] is peer else 0)
                self._dials[name] = peer, dials
            busy = sum(1 for peer in up.values() if peer.services.slots.busy)
            if math.isnan(self.busy_s) and busy >= BUSY_SHARE * len(up):
                self.busy_s = trio.current_time() - self.jobs[0].submitted_s


def measure(peers: int, tasks: int, seed: int) -> Figures:
    """Run one world."""
    of = scenario.load("scale")
    of = msgspec.structs.replace(
        of, peers=peers, job=(msgspec.structs.replace(of.job[0], tasks=tasks),)
    )
    made: list[ScaleWorld] = []

    def make(*arguments: object) -> world.World:
        made.append(ScaleWorld(*arguments))
        return made[0]

    report = world.run(of, seed, make=make)
    this = made[0]
    figures = Figures(peers, report)
    if not this.jobs or not this.jobs[0].final_s:
        return figures
    job = this.jobs[0]
    figures.job_s = job.final_s - job.submitted_s
    figures.busy_s = this.busy_s
    _rates(figures, this)
    return figures


def _rates(figures: Figures, this: ScaleWorld) -> None:
    sent, received = this.measured.sent, this.measured.received
    groups: tuple[list[str], ...] = ([], [], [])
    for name, seen in this.seen.items():
        groups[seen.role].append(name)
    ordinary, replicas, leaders = groups

    def samples(names: list[str]) -> int:
        return sum(this.seen[name].samples for name in names)

    def rate(counter: Counter[str], names: list[str]) -> float:
        return (
            sum(counter[name] for name in names) / (samples(names) * SAMPLE_S)
            if samples(names)
            else math.nan
        )

    def mean(what: str) -> float:
        return sum(int(getattr(this.seen[name], what)) for name in ordinary) / max(
            1, samples(ordinary)
        )

    long = [
        name
        for name in ordinary
        if this.seen[name].samples * SAMPLE_S >= UP_SHARE_MIN * figures.job_s
    ]
    figures.sent, figures.received = rate(sent, ordinary), rate(received, ordinary)
    figures.received_most = max((rate(received, [name]) for name in long), default=math.nan)
    figures.connections, figures.remembered, figures.dials = (
        mean("connections"),
        mean("remembered"),
        mean("dials") / SAMPLE_S,
    )
    figures.connections_most = max(
        (this.seen[name].connections / this.seen[name].samples for name in long), default=math.nan
    )
    figures.replica_sent, figures.replica_received = rate(sent, replicas), rate(received, replicas)
    leader = max(leaders, key=lambda name: received[name], default="")
    if leader:
        figures.leader_sent, figures.leader_received = (
            rate(sent, [leader]),
            rate(received, [leader]),
        )
        figures.leader_sent_bytes = rate(this.measured.sent_bytes, [leader])
        figures.leader_received_bytes = rate(this.measured.received_bytes, [leader])
        figures.leader_result_bytes = rate(this.measured.result_bytes, [leader])
        figures.leader_overhead_bytes = figures.leader_received_bytes - figures.leader_result_bytes
        figures.leader_kind_bytes = {
            kind: size / (samples([leader]) * SAMPLE_S)
            for (name, kind), size in this.measured.kind_bytes.most_common()
            if name == leader
        }
        figures.leader_kinds = {
            kind: count / (samples([leader]) * SAMPLE_S)
            for (name, kind), count in this.measured.kinds.most_common()
            if name == leader
        }


def compare(
    seed: int, tasks_each: int = 100, sizes: tuple[int, int] = (100, 1000)
) -> list[Figures]:
    """Run a small and a large simulation, with the same work per machine."""
    return [measure(size, tasks_each * size, seed) for size in sizes]


def table(found: list[Figures]) -> str:
    """Format the figures as a table, with each figure's growth and the growth of log n."""
    small, large = found[0], found[-1]
    allowed = math.log(large.peers) / math.log(small.peers)
    lines = [f"{'':34}" + "".join(f"{figures.peers:>12}" for figures in found) + f"{'growth':>10}"]
    rows = {
        "job, s": "job_s",
        "submit to 90 % of peers busy, s": "busy_s",
        "a peer sends, messages/s": "sent",
        "a peer receives, messages/s": "received",
        "the busiest peer receives": "received_most",
        "a peer's connections": "connections",
        "the most connections": "connections_most",
        "a peer dials, a second": "dials",
        "entries a peer remembers": "remembered",
        "a replica sends, messages/s": "replica_sent",
        "a replica receives, messages/s": "replica_received",
        "the leader sends, messages/s": "leader_sent",
        "the leader receives, messages/s": "leader_received",
        "the leader sends, bytes/s": "leader_sent_bytes",
        "the leader receives, bytes/s": "leader_received_bytes",
        "  of which results": "leader_result_bytes",
        "  of which overhead": "leader_overhead_bytes",
    }
    columns = {text: [getattr(each, name) for each in found] for text, name in rows.items()}
    for kind in list(large.leader_kinds)[:KINDS_SHOWN]:
        columns[f"{kind}/s at the leader"] = [each.leader_kinds.get(kind, 0.0) for each in found]
    for kind in list(large.leader_kind_bytes)[:KINDS_SHOWN]:
        sizes = [each.leader_kind_bytes.get(kind, 0.0) for each in found]
        columns[f"bytes/s of {kind}"] = sizes
    for text, values in columns.items():
        growth = values[-1] / values[0] if values[0] else math.nan
        lines.append(
            f"{text:34}" + "".join(f"{value:12.2f}" for value in values) + f"{growth:10.2f}"
        )
    lines.append(f"log n grows by {allowed:.2f}")
    return "\n".join(lines)
