"""The life cycle of a job, as one peer sees it. docs/design/life-cycle.md draws it.

The state has two axes. The *phase* says how far the job has come, and the *role* says what this
peer does for it. `step` is the only function that changes either, by `PHASES` and `ROLES`.

Events come from this peer's own run, from the job's log and from announcements, so they may arrive
late or twice. `WITHOUT_EFFECT` lists the states in which that is to be expected. Any other event
that has no transition is *illegal*, and shows a fault in the code that sent it. It too leaves the
state as it is. In particular, no event leads out of `Phase.ENDED`.
"""

from __future__ import annotations

import math
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple


class Phase(StrEnum):
    """The progress of a job. The values appear in its log and in JSON."""

    AWAITING_DEPENDENCIES = "awaiting-dependencies"
    QUEUED = "queued"
    """Some machine fits the job, but other jobs come first."""
    AWAITING_MACHINE = "awaiting-machine"
    STARTING = "starting"
    """Nothing is known to hold the job up. Every job begins in this phase."""
    RUNNING = "running"
    INTERRUPTED = "interrupted"
    """The job has run, and waits for a machine that can continue it."""
    FINISHING = "finishing"
    """The script has exited, and its files and its outcome are being stored."""
    ENDED = "ended"


class Role(Enum):
    """The part that this peer plays for a job."""

    DORMANT = auto()
    """The job is waiting, and its replica here is closed (see `grid.replication.dormant`)."""
    WAKING = auto()
    """The dormant replica is being opened."""
    OPENING = auto()
    FOLLOWER = auto()
    LEADER = auto()
    CLOSING = auto()
    """The replica is being closed in order to become dormant."""
    ARCHIVED = auto()


class Event(Enum):
    """Something that has happened to a job, or to this peer's replica of it."""

    DEPENDENCY_PENDING = auto()
    DEPENDENCIES_ENDED = auto()
    NO_ROOM = auto()
    NO_MACHINE_FITS = auto()
    ADMITTED = auto()
    START_FAILED = auto()
    SCRIPT_STARTED = auto()
    SCRIPT_EXITED = auto()
    OUTCOME_STORED = auto()
    WOKEN = auto()
    OPENED = auto()
    ELECTED = auto()
    DEPOSED = auto()
    PUT_TO_SLEEP = auto()
    CLOSED = auto()
    ARCHIVED = auto()


WAITING: Final = Phase.AWAITING_DEPENDENCIES, Phase.QUEUED, Phase.AWAITING_MACHINE
BEGUN: Final = Phase.RUNNING, Phase.INTERRUPTED, Phase.FINISHING
"""Announcements and the JSON key `state` call these phases running, and earlier ones pending."""
_LIVE: Final = *WAITING, Phase.STARTING, *BEGUN
ASLEEP: Final = Role.DORMANT, Role.WAKING
"""The roles in which this peer knows only what its replica had when it was closed."""
_OPEN: Final = Role.FOLLOWER, Role.LEADER
"""The roles in which this peer's replica takes part in Raft."""

# For each event, these tables map the old phase or role to the new one.
PHASES: Final[dict[Event, dict[Phase, Phase]]] = {
    Event.DEPENDENCY_PENDING: {Phase.STARTING: Phase.AWAITING_DEPENDENCIES},
    Event.DEPENDENCIES_ENDED: {Phase.AWAITING_DEPENDENCIES: Phase.STARTING},
    # A script that loses its machine before its first call returns to the queue.
    Event.NO_ROOM: dict.fromkeys(_LIVE, Phase.QUEUED),
    Event.NO_MACHINE_FITS: dict.fromkeys(_LIVE, Phase.AWAITING_MACHINE),
    Event.ADMITTED: dict.fromkeys(WAITING, Phase.STARTING) | dict.fromkeys(BEGUN, Phase.RUNNING),
    Event.START_FAILED: {
        Phase.STARTING: Phase.AWAITING_MACHINE,
        **dict.fromkeys(BEGUN, Phase.INTERRUPTED),
    },
    Event.SCRIPT_STARTED: dict.fromkeys(_LIVE, Phase.RUNNING),
    Event.SCRIPT_EXITED: {Phase.RUNNING: Phase.FINISHING},
    Event.OUTCOME_STORED: dict.fromkeys(_LIVE, Phase.ENDED),
    Event.ARCHIVED: dict.fromkeys(_LIVE, Phase.ENDED),
}
ROLES: Final[dict[Event, dict[Role, Role]]] = {
    Event.WOKEN: {Role.DORMANT: Role.WAKING},
    Event.OPENED: dict.fromkeys((*ASLEEP, Role.OPENING, Role.CLOSING), Role.FOLLOWER),
    Event.ELECTED: dict.fromkeys((Role.WAKING, Role.OPENING, Role.FOLLOWER), Role.LEADER),
    Event.DEPOSED: {Role.LEADER: Role.FOLLOWER},
    Event.PUT_TO_SLEEP: dict.fromkeys(_OPEN, Role.CLOSING),
    # A peer that starts finds the records of its dormant replicas, and doesn't open them.
    Event.CLOSED: dict.fromkeys((Role.CLOSING, Role.WAKING, Role.OPENING), Role.DORMANT),
    Event.ARCHIVED: dict.fromkeys(Role, Role.ARCHIVED),
}
WITHOUT_EFFECT: Final[dict[Event, tuple[Phase | Role, ...]]] = {
    # A follower repeats its log's latest event whenever it looks, and the log may lag behind what
    # announcements and this peer's own queue have shown.
    Event.DEPENDENCY_PENDING: tuple(Phase),
    Event.DEPENDENCIES_ENDED: tuple(Phase),
    Event.NO_ROOM: (Phase.ENDED,),
    Event.NO_MACHINE_FITS: (Phase.ENDED,),
    Event.ADMITTED: (Phase.STARTING, Phase.ENDED),
    # A run goes on for a moment after this peer has learned the outcome of another history.
    Event.START_FAILED: (Phase.AWAITING_MACHINE, Phase.ENDED),
    Event.SCRIPT_STARTED: (Phase.ENDED,),
    Event.SCRIPT_EXITED: (Phase.ENDED,),
    # A peer may have a replica of each of two histories.
    Event.OPENED: (*_OPEN, Role.ARCHIVED),
    # A run begins and ends in a trio task of its own, by when the replica may have been closed.
    Event.ELECTED: (Role.CLOSING, Role.DORMANT, Role.ARCHIVED),
    Event.DEPOSED: tuple(Role),
    Event.PUT_TO_SLEEP: (Role.CLOSING, Role.ARCHIVED),
    Event.CLOSED: (Role.DORMANT, Role.ARCHIVED),
}
"""Maps each event to the phases or roles in which it is late or repeated, and so has no effect."""


class Life(NamedTuple):
    """The state of one job on one peer."""

    phase: Phase = Phase.STARTING
    role: Role = Role.OPENING
    since_s: float = -math.inf
    """The time at which the role began. A replica hears nothing more once it begins to close, so a
    dormant one keeps that time. It is minus infinity if that was before this peer started.
    """


def is_legal(life: Life, event: Event) -> bool:
    """Return True if an event has a transition from this state, or is merely late or repeated."""
    states = *PHASES.get(event, ()), *ROLES.get(event, ()), *WITHOUT_EFFECT.get(event, ())
    return life.phase in states or life.role in states


def step(life: Life, event: Event, now_s: float) -> Life:
    """Return the state that follows from `event`."""
    phase = PHASES.get(event, {}).get(life.phase, life.phase)
    role = ROLES.get(event, {}).get(life.role, life.role)
    since_s = life.since_s if role in (life.role, Role.DORMANT) else now_s
    return Life(phase, role, since_s)
