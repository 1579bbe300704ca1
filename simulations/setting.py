"""The state that all parts of a simulation run share: its seed, folder, network and report."""

from __future__ import annotations

import random
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio

from simulations import scenario
from simulations.doubles.children import MAINS
from simulations.doubles.directory import Directory
from simulations.doubles.network import MemoryNetwork
from simulations.trace import Trace

STEP_S = 0.5
"""The interval at which `Setting.until` checks its condition."""


@dataclass
class Meter:
    """Counts the messages between peers, by host. Requests and answers count at both ends."""

    sent: Counter[str] = field(default_factory=Counter)
    received: Counter[str] = field(default_factory=Counter)
    sent_bytes: Counter[str] = field(default_factory=Counter)
    received_bytes: Counter[str] = field(default_factory=Counter)
    kinds: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The messages that a host has sent or received, by host and type."""
    kind_bytes: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The bytes that a host has received, by host and type of message."""
    result_bytes: Counter[str] = field(default_factory=Counter)
    """The part of `received_bytes` that is the pickled results of tasks."""

    def reset(self) -> None:
        """Set all counts to zero."""
        for counter in vars(self).values():
            counter.clear()

    def add(self, by: str, to: str, kind: str, size: int) -> None:
        """Count one message of `size` bytes from the host `by` to the host `to`."""
        self.sent[by] += 1
        self.received[to] += 1
        self.sent_bytes[by] += size
        self.received_bytes[to] += size
        self.kind_bytes[to, kind] += size
        self.kinds[by, kind] += 1
        self.kinds[to, kind] += 1


class Setting:
    """The shared state of one simulation run. Each simulated machine and checker receives it."""

    def __init__(
        self,
        of: scenario.Scenario,
        seed: int,
        folder: Path,
        show: Callable[[str], None] | None = None,
    ) -> None:
        self.scenario = of
        self.seed = seed
        self.folder = folder
        self.rng = random.Random(f"{of.name} {seed}")
        self.trace = Trace(show)
        link = {name: getattr(of.link, name) for name in scenario.Link.__struct_fields__}
        self.network = MemoryNetwork(random.Random(f"network {seed}"), **link)
        for number, site in enumerate(of.site):
            hosts = [f"h{host}" for host in site.hosts]
            self.network.add_site(f"site{number}", hosts, keeps_ports=site.keeps_ports)
        for host in of.without_udp:
            self.network.host(f"h{host}").has_udp = False
        self.directory = Directory(self.network)
        self.violations: list[str] = []
        self.counters: dict[str, float] = {}
        self.meter = Meter()
        self.mains: dict[str, Any] = MAINS
        self.healed = False
        self.points: dict[str, int] = {}
        self.dies_at: Callable[[Any, str], bool] = lambda host, point: False
        """A hook that is called at each named crash point. It returns True if it has crashed the
        host. A fault in `faults.py` assigns it.
        """
        self.nursery: trio.Nursery

    def violation(self, text: str, error: BaseException | None = None) -> None:
        """Record that an invariant was violated."""
        if error is not None:
            text += "\n" + "".join(traceback.format_exception(error))
        try:
            at_s = trio.current_time()
        except RuntimeError:
            at_s = 0.0
        self.violations.append(f"[{at_s:.3f} s] {text}")

    def count(self, name: str, number: float = 1) -> None:
        """Add `number` to the counter `name` in the run's report."""
        self.counters[name] = self.counters.get(name, 0) + number

    async def until(self, condition: Callable[[], bool], within_s: float) -> bool:
        """Poll `condition` for up to `within_s`, and return whether it became true."""
        with trio.move_on_after(within_s):
            while not condition():  # noqa: ASYNC110
                await trio.sleep(STEP_S)
        return condition()
