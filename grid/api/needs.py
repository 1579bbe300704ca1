"""Lets a function of the API declare that the running job needs a protocol feature.

The machines of one grid may run different releases, and an older release may lack a feature. An API
function that depends on one calls `need` first. The request goes to the job's leader. From then on,
the leader uses only machines that have the feature.
"""

from __future__ import annotations

from grid.api.session.current import current

GPUS, SETUP = "gpus", "setup"
ACTORS, LIBRARIES, SQL_GUARDS = "actors", "libraries", "sql-guards"
"""The names of features in `grid.protocol.features`. Users' processes don't import that package."""


def need(feature: str) -> None:
    """Wait until all machines that store the job's log or run its tasks have this feature.

    A script or a task must call this function before it sends anything that a machine without the
    feature would ignore or misread. `feature` is a name from `grid.protocol.features`. The first
    call in a job may take some seconds, because the leader may have to move copies of the job's log
    to machines that have the feature. Later calls in the same process return at once.

    Raises GridError if the leader itself lacks the feature and can't hand the job over to another
    machine.
    """
    session = current()
    if session.in_process is None:
        session.requests.need(feature)
