"""Who is part of one run: its machines, its jobs, and the checker of the jobs' logs."""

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
    """A job as the world knows it."""

    number: int
    spec: scenario.Job
    expected: Expected
    host: Host
    id: str = ""
    submitted_s: float = 0.0
    final_s: float = 0.0
    lost: str = ""  # why it was never accepted
    outcomes: dict[str, dict[str, Any]] = field(default_factory=dict)  # by host


class Scene(Setting):
    """What faults act on and checkers look at."""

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
