"""Recorded facts about what releases offered. One goes only if its removal is announced.

A snapshot maps the name of a fact to its value. Today's code must have each recorded fact with the
same value. Three kinds of fact, told by the last word of their name, may also get more generous:

- "includes" is a list that may grow, such as an option's choices;
- "requires" is a list that may shrink, such as a function's required parameters;
- "range" is [lowest, highest] and may widen. A null is no limit.

A fact whose value is null promises only that it exists.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from tests.upgrade import manual

RECORDED = Path(__file__).with_name("recorded")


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


def without_announced(
    recorded: Mapping[str, Any], today: Mapping[str, Any], names: Collection[str]
) -> dict[str, Any]:
    """Return the snapshot without the broken facts that `names` announce.

    A command, a class or a JSON object that is gone takes all facts about its parts with it.
    """
    dropped = {
        fact
        for fact, promised in recorded.items()
        if not (fact in today and keeps(fact, promised, today[fact]))
        and manual.may_change(fact, promised, today.get(fact), names)
    }
    gone = (fact.removesuffix(" requires") for fact in dropped - today.keys())
    prefixes = tuple(whole + separator for whole in gone for separator in " .([")
    return {
        fact: promised
        for fact, promised in recorded.items()
        if fact not in dropped and (fact in today or not fact.startswith(prefixes))
    }


def save(name: str, facts: Mapping[str, Any]) -> None:
    """Write a snapshot with one fact on each line, so that a diff shows what has changed."""
    before = load(name).keys()
    lines = [f"{json.dumps(fact)}: {json.dumps(facts[fact])}" for fact in sorted(facts)]
    (RECORDED / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
    print(f"{name}: {len(facts.keys() - before)} added, {len(before - facts.keys())} dropped")
