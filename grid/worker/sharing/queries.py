"""Leaves a slot to each running query, so that it doesn't wait behind jobs that came after it.

A query has no tasks between two of its stages, and has had more service than any newcomer. By the
ordinary turns (`turns.py`), each stage would lose its slot to a job that may keep it for days.

While a query holds no slot here, one free slot is therefore closed to the jobs that were submitted
later. Other queries and jobs of a higher priority may still take it. A query's further slots follow
the ordinary turns.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from grid.worker.sharing.turns import Demand, Party

PAUSE_S_MAX: Final = 30.0
"""A query loses its claim once it has had no task here for this long. Planning a stage takes far
less, so the query is then waiting for something else, such as a database or another machine.
"""


class Queries:
    """The queries that have a runner on this machine."""

    def __init__(self) -> None:
        self._paused_s: dict[Party, float] = {}
        """The time since which each query has had neither a running nor a queued task here."""

    def claimants(self, has_tasks: dict[Party, bool], now_s: float) -> list[Party]:
        """Return the queries that may claim a slot. `has_tasks` has an entry for every query."""
        self._paused_s = {
            query: self._paused_s.get(query, now_s) for query in has_tasks if not has_tasks[query]
        }
        return [each for each in has_tasks if now_s - self._paused_s.get(each, now_s) < PAUSE_S_MAX]


def leaves_room(demand: Demand, queries: Collection[Party], free_slots: int) -> bool:
    """Return True if a task of `demand` would leave a slot to each of `queries` that it follows."""
    party = demand.party
    rank = -party.priority, party.created_s
    ahead = sum((-query.priority, query.created_s) < rank for query in queries)
    return party.is_query or not ahead or demand.needs.cpus <= max(0, free_slots - ahead)
