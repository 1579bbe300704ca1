"""Describes what a job's leader may ask its peer about the grid's machines.

A request for tasks tells the leader what an idle machine offers. A busy or resting machine sends
none, but may still be the best place for a task that runs again (see `retries.py`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

import trio

from dht.core.callbacks import NameOf, PeerPredicate
from dht.core.identity import PeerId, short_id
from grid.protocol.messages import Resting
from grid.protocol.resources import Resources


@dataclass(frozen=True)
class MachineFacts:
    """Functions that describe the machines, including the leader's. By default, all work."""

    survey: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Brings `offers` up to date, which takes a few seconds at most."""
    offers: Callable[[], Mapping[PeerId, Resources]] = dict
    """Returns the resources of the connected machines that may run the job, as far as known."""
    absent: Callable[[], Mapping[PeerId, Resources]] = dict
    """Returns the resources of the members that are off, but could run the job."""
    missing_shares: Callable[[PeerId], str] = lambda peer: ""
    """Names the job's shared folders that a machine lacks, or returns ""."""
    state_of: Callable[[PeerId], Resting | None] = lambda peer: Resting(rests=False)
    """Returns None for a machine that is not connected."""
    is_steady: PeerPredicate = lambda peer: True
    """Returns False for a machine that rests at certain hours, or whenever its owner uses it."""
    name_of: NameOf = short_id
    job: bytes = b""
    """The job's id, for messages."""
    idle: Callable[[], list[PeerId]] = list
    """Returns those machines in `offers` that work, but have all their slots free."""
    lacks_targets: PeerPredicate = lambda peer: False
    """Returns True if a machine lacks shared folders that the job needs, and another has them."""
    can_watch: Callable[[], Mapping[PeerId, bool]] = dict
    """Says which of the job's machines can watch placeholders. It is empty unless that matters."""
    needs: Resources = Resources()  # noqa: RUF009
    """The resources of a task that asks for none itself."""
