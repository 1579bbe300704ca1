"""Joins names into a phrase for a message to the user."""

from __future__ import annotations

from collections.abc import Iterable


def series(words: Iterable[str], most: int | None = None, conjunction: str = "and") -> str:
    """Return the words as a phrase, such as "a", "a and b" or "a, b and c", or "" for no words.

    The words after the first `most` are only counted, as in "a, b and 7 more".
    """
    items = list(words)
    if most is not None and len(items) > most:
        items[most:] = [f"{len(items) - most} more"]
    if len(items) < 2:
        return "".join(items)
    return f"{', '.join(items[:-1])} {conjunction} {items[-1]}"
