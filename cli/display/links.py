"""Words for how this machine reaches the others, from a reply to the request `status`.

A peer of an earlier release sends none of these keys. Nothing is then shown.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cli.display.text import Cell, Line, clean, fit, short, wrap_line

RELAY_CHARS_MAX = 16
NAMED_MAX = 3
"""The number of unreachable machines that one line names."""


def link_cell(peer: Mapping[str, Any]) -> Cell:
    """Return "direct", "relayed through NAME" or "unreachable", or "" if it is not known."""
    link = str(peer.get("link") or "")
    if link == "relayed":
        return relayed(peer, RELAY_CHARS_MAX), ""
    return link, "red" if link == "unreachable" else "dim"


def relayed(peer: Mapping[str, Any], name_chars_max: int) -> str:
    name = clean(str(peer.get("relay_name") or short(str(peer.get("relay")))))
    return f"relayed through {fit(name, name_chars_max)}"


def alone_warning(why: str) -> str:
    return f"this machine reaches no other member of its grid yet: {clean(why)}"


def warning_lines(status: Mapping[str, Any], width: int, room: int) -> list[Line]:
    """Return a blank line, and up to `room` lines that say why machines can't be reached."""
    by_reason: dict[str, list[str]] = {}
    for peer in status.get("peers", ()):
        if why := peer.get("unreachable_because"):
            by_reason.setdefault(str(why), []).append(str(peer.get("name", "")))
    texts = [
        f"can't reach {', '.join(names[:NAMED_MAX])}{', …' * (len(names) > NAMED_MAX)}: {why}"
        for why, names in by_reason.items()
    ]
    if alone := status.get("alone"):
        texts = [alone_warning(str(alone))]
    if not texts:
        return []
    lines = [line for text in texts for line in wrap_line([(clean(text), "red")], width)]
    return [[], *lines[: max(room - 1, 1)], [("For a remedy, see: grid doctor", "dim")]]
