"""Summarises the network traffic that this peer has rejected since it started.

Three layers count events by name: the DHT, the connections between peers, and the router that
passes each incoming message to its handler. This module picks out the counters that stand for
rejections, and formats them for `grid status --json` and `grid doctor`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from grid.ipc.answers.machines import Check

ORDINARY: Final = frozenset(
    {"received", "sent", "late", "no_token", "own", "store_unanswered"}
    | {"accepted", "connections", "dials", "joins", "verdict_duplicate"}
)
"""The counters that record normal activity and not a rejection."""
FLOODS: Final = ("throttled", "handshakes_delayed", "half_open_cut")
"""The counters that indicate a flood. They stay at 0 unless some sender produces far more traffic
than a normal peer does.
"""


def refusals(**layers: Mapping[str, int]) -> dict[str, dict[str, int]]:
    """Return the nonzero counts of rejections, by layer and reason.

    Some rejections occur in every healthy grid, for example when an answer is late or a peer
    restarts.
    """
    return {
        layer: {
            _snake_case(reason): count
            for reason, count in sorted(counters.items())
            if count and reason not in ORDINARY
        }
        for layer, counters in layers.items()
    }


def check(refused: Mapping[str, Mapping[str, int]]) -> Check:
    """Return the line of `grid doctor` for these counts. It warns only if the port was flooded."""
    counts = ", ".join(f"{layer}: {sum(reasons.values()):,}" for layer, reasons in refused.items())
    if any(reason in reasons for reasons in refused.values() for reason in FLOODS):
        hint = "let only the grid's machines through the firewall; for details: grid status --json"
        return Check("refused", None, f"this peer's port was flooded ({counts})", hint)
    return Check("refused", ok=True, text=counts)


def _snake_case(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()
