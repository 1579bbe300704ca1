"""The answers with which `grid ui`, `grid stack` and `grid tasks` look into the running grid.

The command line sends a request, such as "stack", to this machine's peer. The peer may send named
*events*, with a *body* of raw bytes, before its one *answer*. A job's *trace* is the record of what
each machine did for it.
"""

from msgspec import Struct

from grid.ipc.answers.jobs import Description, JobRow
from grid.ipc.answers.machines import MachineChange


class MachineLoad(Struct):
    """The use of a machine's cores and memory by all its programs, and its peer's traffic."""

    cpu: float
    """The share of time for which the cores were busy, from 0 to 1."""
    memory_used: int
    memory_total: int
    sent_bytes_per_s: int
    received_bytes_per_s: int
    grid_cpu: float | None = None
    """The part of `cpu` that the grid causes."""
    disk_free: int | None = None
    runs: dict[str, int] = {}
    """The slots that each job uses on the machine, by the job's id."""


class Pulse(Struct):
    """The answer to "pulse", with which a live display polls for what changes quickly.

    `loads` and `peers` are keyed by the machines' ids.
    """

    loads: dict[str, MachineLoad]
    peers: dict[str, MachineChange]
    jobs: list[JobRow]
    """The rows that may have changed."""
    paused: bool
    """True while `grid pause` is in effect on this machine."""
    gone: list[str] = []
    """The ids of the machines that were lost recently."""


class Tail(Struct):
    """The answer to "tail": the end of a job's stdout or stderr, from `offset` to `end`."""

    offset: int
    data: bytes
    """Those bytes, without the overwritten states of progress bars."""
    end: int


class Place(Struct):
    """The event "stacks", whose body has the stacks on this machine."""

    peer: str
    """The machine's id."""
    machine: str
    """The machine's name."""


class Unstacked(Place):
    """A machine of a job that sent no stacks."""

    reason: str
    """`silent`, because it did not answer."""
    leads: bool
    """True if it runs the script."""


class Stacked(Struct):
    """The answer to "stack"."""

    name: str
    """The job's name."""
    state: str
    """The job's state."""
    missing: list[Unstacked]
    """The job's machines that sent no stacks."""


class Traced(Struct):
    """The answer to "trace", which follows the events that carry the machines' records."""

    job: Description
