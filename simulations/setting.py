"""What all parts of a run share: seed, folder, network, what is written down about it."""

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
"""How often `until` looks."""


@dataclass
class Meter:
    """Messages between peers, by host; a request counts at both ends, its answer too."""

    sent: Counter[str] = field(default_factory=Counter)
    received: Counter[str] = field(default_factory=Counter)
    kinds: Counter[str] = field(default_factory=Counter)

    def reset(self) -> None:
        """Begin anew."""
        for counter in (self.sent, self.received, self.kinds):
            counter.clear()

    def add(self, by: str, to: str, kind: str, answered: bool) -> None:
        """One message."""
        self.sent[by] += 1
        self.received[to] += 1
        self.kinds[kind] += 1
        if answered:
            self.sent[to] += 1
            self.received[by] += 1


class Setting:
    """One run's. Machines and checkers are given it."""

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
        self.directory = Directory(self.network)
        self.violations: list[str] = []
        self.counters: dict[str, float] = {}
        self.meter = Meter()
        self.mains: dict[str, Any] = MAINS
        self.healed = False
        self.points: dict[str, int] = {}
        self.dies_at: Callable[[Any, str], bool] = lambda host, point: False
        """Asked at each named point of the ledger; True: it has crashed the host."""
        self.nursery: trio.Nursery

    def violation(self, text: str, error: BaseException | None = None) -> None:
        """Something that must not be."""
        if error is not None:
            text += "\n" + "".join(traceback.format_exception(error))
        try:
            at_s = trio.current_time()
        except RuntimeError:
            at_s = 0.0
        self.violations.append(f"[{at_s:.3f} s] {text}")

    def count(self, name: str, number: float = 1) -> None:
        """For the report."""
        self.counters[name] = self.counters.get(name, 0) + number

    async def until(self, condition: Callable[[], bool], within_s: float) -> bool:
        """Wait for something that many parts decide; returns whether it came."""
        with trio.move_on_after(within_s):
            while not condition():  # noqa: ASYNC110
                await trio.sleep(STEP_S)
        return condition()
