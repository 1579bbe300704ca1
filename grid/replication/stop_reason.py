"""Names the reasons for which a replica, this peer's member of a job's Raft group, stops.

A *branch* is a separate history of the job, which survivors open when their group has lost its
majority (see `survey.py`).
"""

from __future__ import annotations

from enum import StrEnum, auto


class StopReason(StrEnum):
    """The reason why a replica has stopped, which decides what happens to its files."""

    NONE = ""
    """The replica runs, or has stopped only because its peer has."""
    DORMANT = auto()
    """It is closed until it is needed."""
    FAILED = auto()
    """It has met an error, and is tried again at the peer's next start."""
    BROKEN = auto()
    """Its log holds an entry that can't be applied."""
    ABANDONED = auto()
    """No majority has joined the group that it was founding."""
    EMPTY = auto()
    """It has never received any of the log."""
    DISMISSED = auto()
    """The leader has removed it from the group."""
    REPLACED = auto()
    """A new replica on this peer takes its place."""
    SUPERSEDED = auto()
    """Another branch of the job has won."""
    FINAL = auto()
    """The job has ended, and the replica has learnt that from outside its own log."""
    OVER = auto()
    """Its own log has the job's outcome."""
    REMOVED = auto()
    """The job has been removed from the grid."""
