"""Holds the participants of one simulation: its machines, its jobs, and the checker of job logs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from simulations import scenario
from simulations.host import Host
from simulations.ledger import Groups
from simulations.programs import Expected
from simulations.setting import Setting


@dataclass
class SimJob:
    """The simulation's record of one job."""

    number: int
    spec: scenario.Job
    expected: Expected
    host: Host
    id: str = ""
    submitted_s: float = 0.0
    final_s: float = 0.0
    lost: str = ""  # why it was never accepted
    can_close: bool = False  # what `grid submit -d` said
    may_fail: bool = False  # its tasks failed for lack of a network while it ran nowhere else
    is_cancelled: bool = False
    outcomes: dict[str, dict[str, Any]] = field(default_factory=dict)  # by host


class Scene(Setting):
    """The state of a simulation, which injected faults change and checkers inspect."""

    def __init__(
        self,
        of: scenario.Scenario,
        seed: int,
        folder: Path,
        show: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(of, seed, folder, show)
        self.hosts: list[Host] = []
        self.followers: list[Host] = []
        self.jobs: list[SimJob] = []
        self.groups = Groups(self)
