"""Describes whether each machine is reached directly, by a relay or not at all."""

from __future__ import annotations

from cli.display.text import Cell, Lines, clean, fit, short, wrap_line
from grid.ipc.answers.machines import Machine
from grid.ipc.answers.status import Status

RELAY_CHARS_MAX = 16
NAMED_MAX = 3
"""The number of unreachable machines that one line names."""


def link_cell(peer: Machine) -> Cell:
    """Return "direct", "relayed through NAME" or "unreachable", or "" if it is not known."""
    link = peer.link or ""
    if link == "relayed":
        return relayed(peer, RELAY_CHARS_MAX), ""
    return link, "red" if link == "unreachable" else "dim"


def relayed(peer: Machine, name_chars_max: int) -> str:
    name = clean(peer.relay_name or short(peer.relay))
    return f"relayed through {fit(name, name_chars_max)}"


def alone_warning(why: str) -> str:
    return f"this machine reaches no other member of its grid: {clean(why)}"


def warning_lines(status: Status, width: int, room: int) -> Lines:
    """Return a blank line, and up to `room` lines that say why machines can't be reached."""
    by_reason: dict[str, list[str]] = {}
    for peer in status.peers:
        if why := peer.unreachable_because:
            by_reason.setdefault(why, []).append(peer.name)
    texts = []
    for why, names in by_reason.items():
        more = ", …" if len(names) > NAMED_MAX else ""
        texts.append(f"can't reach {', '.join(names[:NAMED_MAX])}{more}: {why}")
    if status.alone:
        texts = [alone_warning(status.alone)]
    if not texts:
        return []
    lines = [line for text in texts for line in wrap_line([(clean(text), "red")], width)]
    return [[], *lines[: max(room - 1, 1)], [("For a remedy, see: grid doctor", "dim")]]
