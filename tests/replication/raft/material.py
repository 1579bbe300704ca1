"""Building blocks for the Raft tests: members, their disks, and the faults that can occur."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from grid.replication.raft import effects as fx
from grid.replication.raft.log import Durable
from grid.replication.raft.messages import NodeId
from grid.replication.raft.raft import Raft


def node(number: int, incarnation: int = 0) -> NodeId:
    """Return the id of the member that is named n1, n2 and so on."""
    return NodeId(b"n%d" % number, incarnation)


@dataclass
class Chaos:
    """The probabilities of faults and other actions, per message or per step of a simulation."""

    loss: float = 0.03
    duplicate: float = 0.03
    # A late message is delayed by up to 2 s, so hundreds of others may overtake it.
    late: float = 0.05
    propose: float = 0.15
    crash: float = 0.008
    crash_at_point: float = 0.02
    restart: float = 0.03
    # A bounce is a crash that is followed by an immediate restart.
    bounce: float = 0.01
    cut: float = 0.012
    heal: float = 0.02
    resign: float = 0.006
    change: float = 0.02
    wipe: float = 0.003
    compact: float = 0.01
    stall: float = 0.003
    grouped: float = 0.0
    on_wire: bool = False


ACTIONS = (
    "propose",
    "crash",
    "crash_at_point",
    "restart",
    "bounce",
    "cut",
    "heal",
    "resign",
    "change",
    "wipe",
    "compact",
    "stall",
)
HOWS = ("before", "after", "torn")
CALM = Chaos(**dict.fromkeys(("loss", "duplicate", "late", *ACTIONS), 0.0))  # type: ignore[arg-type]


@dataclass
class Member:
    """One member of the group, with its disk. `raft` is None while the member is down."""

    id: NodeId
    disk: Durable = field(default_factory=Durable)
    raft: Raft | None = None
    wake_s: float = math.inf
    held: list[fx.Effect] = field(default_factory=list)
    applied: list[int] = field(default_factory=list)
    stalled_until_s: float = 0.0


class SmallRaft(Raft):
    """A Raft that sends very small batches of entries, and splits snapshots into several chunks.

    Large messages would deliver everything at once, and so hide bugs that depend on the order.
    """

    append_entries_max = 1
    snapshot_chunk_bytes = 3

    def _start(self) -> None:
        self.log.trail_bytes_max = 0
        super()._start()


class CrashedError(Exception):
    """The member died while it carried out effects."""
