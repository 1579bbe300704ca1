"""The answers that describe a running peer and its grid, for `grid status` and `grid join`."""

from msgspec import UNSET, Struct, field

from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.machines import Machine, Update
from grid.ipc.answers.values import Later


class News(Struct):
    """A recent event in the grid."""

    at_s: float
    """The time at which the event happened."""
    text: str
    """A description of the event, for people."""
    is_loss: bool | None = None
    """True if the event is that a machine is gone without having announced it."""


class Metrics(Struct):
    """The state of the endpoint of `grid join --metrics`."""

    address: str = ""
    """The `HOST:PORT` at which it listens, or `""`."""
    problem: str = ""
    """Why its port can't be opened, or `""`."""


class Ready(Struct, kw_only=True):
    """The object of `grid join`. It is also the answer to "started"."""

    event: str
    """Always `ready`."""
    grid: str | Later = UNSET
    """The grid's id."""
    peer: str
    """This machine's id."""
    name: str = ""
    """This machine's name."""
    role: str = ""
    """This machine's role."""
    owner_label: str = ""
    """This machine's owner, as `grid status` shows it."""
    members: list[str] = []
    """The names of up to 100 other members that this machine knows, running or not."""
    address: str
    """The best `HOST:PORT` at which other machines may reach this one."""
    metrics: Metrics = field(default_factory=Metrics)
    """The endpoint of `--metrics`."""
    invite: str = ""
    """An invite for the next machine, or `""` if the peer made none. It is a secret. If `members`
    is empty, it gives this machine's owner, like `grid invite --same-owner`. Otherwise it gives a
    new owner.
    """
    warning: str = ""
    """Why this machine has no sandbox and whose jobs it runs, or `""` if it has one."""
    alone: str | Later = UNSET
    """Why this machine reaches no other member so far, or `""` if it reaches one or knows of none.
    """
    note: str = ""
    """Remarks for the user, such as why the peer avoided the default port, or `""`."""


class Refused(Struct):
    """The counts of the traffic that a peer has refused."""

    datagrams: dict[str, int] = {}
    """Refused UDP datagrams, by reason."""
    connections: dict[str, int] = {}
    """Refused TCP connections, by reason."""
    messages: dict[str, int] = {}
    """Refused messages of members, by reason."""


class Status(Struct):
    """The answer to "status"."""

    grid: str
    """The grid's id."""
    me: str = field(name="self")
    """This machine's id."""
    peers: list[Machine] = []
    """This machine, and then the others by name."""
    jobs: list[JobRow] = []
    """Up to 100 jobs: running, pending, then ended, each newest first."""
    jobs_known: int = 0
    """The number of jobs that this machine knows, including unlisted and removed ones."""
    alone: str = ""
    """Why this machine reaches no other member, or `""` if it reaches one or knows of none."""
    updates: list[Update] = []
    """The machines that should be updated."""
    news: list[News] = []
    """Recent events in the grid, such as machines that joined or left."""
    metrics: Metrics = field(default_factory=Metrics)
    """This machine's endpoint for Prometheus. Without `grid join --metrics`, both values are
    `""`.
    """
    refused: Refused = field(default_factory=Refused)
    """Counts of what this peer has refused since it started. Small numbers are normal."""
