"""Preserves the changes that a set-up (a function passed to `grid.setup`) makes to process
settings.

Before each task, a worker makes its settings equal to the script's (see `process.py`). That would
undo a set-up, or replace its work with the script's copy of it. The copy may be wrong for the
worker, like a variable that holds a process id, or may be impossible to send, like many logging
handlers. Each process therefore records the effect of its own call of each set-up:

- The script sends its settings as if its set-ups had not run.
- A worker applies its own effects on top of what it receives.
- If the script has changed something since a set-up, the script's value wins. The script sends a
  list of these *places* with its settings.

A setting whose value is a dictionary, such as the environment, has one place for each key. Any
other setting is a single place.

For example, a set-up stores the process id in `os.environ["OWNER"]`. Its effect has the one place
`("environment", b"OWNER")`, and each worker keeps its own value there. If the script later assigns
that variable itself, all workers get the script's value.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

Values = dict[str, Any]
"""The value of each setting, by name."""
Place = tuple[Any, ...]
"""The name of a setting, followed by a key if the setting is a dictionary."""
Overridden = dict[str, list[Place]]
"""The places that the caller has changed since each set-up, by the set-up's key."""

_ABSENT: Final = object()


class Effect(NamedTuple):
    """The settings before and after one set-up, and the places at which they differ."""

    before: Values
    after: Values
    places: list[Place]


class Effects:
    """The effects of the set-ups that this process has called, in the order of the calls."""

    def __init__(self) -> None:
        self.version = 0
        """The number of effects that were recorded so far."""
        self._effects: dict[str, Effect] = {}
        self._listed: Mapping[str, object] | None = None
        """In a worker, the keys of the set-ups that the current caller knows of."""

    def add(self, key: str, before: Values, after: Values) -> Values:
        """Record an effect. Return the settings that it changed, with their new values."""
        self._effects.pop(key, None)
        self.version += 1
        effect = self._effects[key] = Effect(before, after, _differences(before, after))
        return {place[0]: after[place[0]] for place in effect.places}

    def without(self, values: Values) -> tuple[Values, Overridden]:
        """Return `values` as they would be without the set-ups, and the places that keep their
        value because they were changed later.
        """
        overridden: Overridden = {}
        for key, effect in reversed(list(self._effects.items())):
            if self._listed is None or key in self._listed:
                changed_later = overridden[key] = _differences(effect.after, values)
                places = [place for place in effect.places if place not in changed_later]
                values = _copied(values, effect.before, places)
        return values, overridden

    def over(self, values: Values, overridden: Overridden) -> tuple[Values, set[str]]:
        """Return a caller's `values` with this worker's effects, and the settings that they touch.

        The caller doesn't know of a set-up that ran after its call, or that a task has started.
        Such an effect applies wherever the caller's value is the one that the set-up found.
        """
        self._listed, names = overridden, set()
        for key, effect in self._effects.items():
            caller_places = (
                overridden[key] if key in overridden else _differences(effect.before, values)
            )
            places = [place for place in effect.places if place not in caller_places]
            values = _copied(values, effect.after, places)
            names |= {place[0] for place in places}
        return values, names


def _differences(one: Values, other: Values) -> list[Place]:
    """Return the places at which the settings differ, in an order that is equal on all machines."""
    places: list[Place] = []
    for name, value in one.items():
        other_value: Any = other.get(name, value)
        if other_value is value or other_value == value:
            continue
        if isinstance(value, dict):
            keys = sorted({**value, **other_value}, key=repr)
            # Lists compare their items by identity first, so a NaN or an array equals itself.
            places += [
                (name, key)
                for key in keys
                if [value.get(key, _ABSENT)] != [other_value.get(key, _ABSENT)]
            ]
        else:
            places.append((name,))
    return places


def _copied(values: Values, source: Values, places: Iterable[Place]) -> Values:
    """Return a copy of `values` that has the values of `source` at these places."""
    values = dict(values)
    for name, *key in places:
        if not key:
            values[name] = source[name]
        elif key[0] in source[name]:
            values[name] = {**values[name], key[0]: source[name][key[0]]}
        else:
            values[name] = {each: part for each, part in values[name].items() if each != key[0]}
    return values
