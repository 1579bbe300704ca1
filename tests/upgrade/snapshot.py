"""Recorded facts about what releases offered, to which one can only add.

A snapshot maps the name of a fact to its value. Today's code must have each recorded fact with the
same value. Three kinds of fact, told by the last word of their name, may also get more generous:

- "includes" is a list that may grow, such as an option's choices;
- "requires" is a list that may shrink, such as a function's required parameters;
- "range" is [lowest, highest] and may widen. A null is no limit.

A fact whose value is null promises only that it exists.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

RECORDED = Path(__file__).with_name("recorded")
RECORD = "uv run python -m tests.upgrade.record"


def load(name: str) -> dict[str, Any]:
    return json.loads((RECORDED / f"{name}.json").read_text())


def keeps(fact: str, promised: Any, offered: Any) -> bool:
    """Return whether everything that worked with the promised value works with the offered one."""
    if fact.endswith(" includes"):
        return set(offered) >= set(promised)
    if fact.endswith(" requires"):
        return set(offered) <= set(promised)
    if fact.endswith(" range"):
        (low, high), (new_low, new_high) = promised, offered
        starts_as_low = new_low is None or (low is not None and new_low <= low)
        return starts_as_low and (new_high is None or (high is not None and new_high >= high))
    return promised is None or offered == promised


def broken(recorded: Mapping[str, Any], today: Mapping[str, Any]) -> list[str]:
    """Return a line for each recorded fact that today's code has lost or changed."""
    return [
        f"{fact}: was {promised!r}, is {today[fact]!r}" if fact in today else f"{fact}: is gone"
        for fact, promised in recorded.items()
        if fact not in today or not keeps(fact, promised, today[fact])
    ]


def extended(recorded: Mapping[str, Any], offered: Mapping[str, Any]) -> dict[str, Any]:
    """Return the snapshot with the new facts and the more generous values. Nothing is taken
    back.
    """
    better = {
        fact: value
        for fact, value in offered.items()
        # A JSON key that was once null may be null again, whatever it is in this run.
        if fact not in recorded
        or (recorded[fact] is not None and keeps(fact, recorded[fact], value))
    }
    return {**recorded, **better}


def add(name: str, offered: Mapping[str, Any]) -> None:
    """Add to a snapshot's file. It has one fact on each line, so that a diff shows what was
    added.
    """
    path = RECORDED / f"{name}.json"
    recorded = load(name) if path.exists() else {}
    facts = extended(recorded, offered)
    lines = [f"{json.dumps(fact)}: {json.dumps(facts[fact])}" for fact in sorted(facts)]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    print(f"{path.name}: {len(facts) - len(recorded)} added")
