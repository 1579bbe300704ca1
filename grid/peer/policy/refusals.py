"""What this peer has refused since it started, for `grid status --json` and `grid doctor`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

ORDINARY: Final = frozenset(
    {"received", "sent", "late", "no_token", "own", "store_unanswered"}
    | {"accepted", "connections", "dials", "joins", "verdict_duplicate"}
)
"""Counters of what is no refusal."""
FLOODS: Final = ("throttled", "handshakes_delayed", "half_open_cut")
"""These stay at 0 unless somebody sends far more than peers do."""


def refusals(**layers: Mapping[str, int]) -> dict[str, dict[str, int]]:
    """Return the counts by layer and reason. Some come about in any grid: a late answer, a peer
    that restarts.
    """
    return {
        layer: {
            _snake_case(reason): count
            for reason, count in sorted(counters.items())
            if count and reason not in ORDINARY
        }
        for layer, counters in layers.items()
    }


def check(refused: Mapping[str, Mapping[str, int]]) -> dict[str, Any]:
    """Return the line of `grid doctor`."""
    counts = ", ".join(f"{layer}: {sum(reasons.values()):,}" for layer, reasons in refused.items())
    if any(reason in reasons for reasons in refused.values() for reason in FLOODS):
        hint = (
            "let only the grid's machines through the firewall; for the reasons: grid status --json"
        )
        return {
            "name": "refused",
            "ok": None,
            "text": f"this peer's port was flooded ({counts})",
            "hint": hint,
        }
    return {"name": "refused", "ok": True, "text": counts, "hint": ""}


def _snake_case(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()
