"""Lets a function of the API declare that the running job needs a protocol feature.

The machines of one grid may run different releases, and an older release may lack a feature. An API
function that depends on one calls `need` first. The request goes to the job's leader, the machine
that runs the script and hands out its tasks. From then on, the leader uses only machines that have
the feature.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from grid.api.channel.requests import Requests
from grid.api.session.current import current
from grid.ipc import wire

_granted: WeakKeyDictionary[Requests, set[str]] = WeakKeyDictionary()
"""The features that the leader has confirmed, for each session. A process may run several jobs."""


def need(feature: str) -> None:
    """Return once all machines that keep the job's log or get its tasks have this feature.

    Call this before sending anything that a peer without the feature would ignore or misread, in a
    script or in a task. `feature` is a name from `grid.protocol.features`. The first call in a job
    may take some seconds, because the leader may have to replace replicas. Later calls in the same
    process return at once.

    Raises GridError if the machine that leads the job lacks the feature and can't pass the job on.
    """
    session = current()
    granted = _granted.setdefault(session.requests, set())
    if feature not in granted and session.in_process is None:
        session.requests.ask(lambda number: wire.Need(number, feature))
        granted.add(feature)
