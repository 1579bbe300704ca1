"""Finds out at the speed of C whether any of many lists, dictionaries and instances has changed.

Checking a table row by row takes several times as long as pickling it, mostly for calls in Python.
A batch instead lists the addresses of all that its objects refer to, in one go. If those are as
before, and none can have been reused for another object, then nothing has changed.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

from _weakref import ref
from collections.abc import Iterator
from itertools import chain, repeat
from operator import call, is_
from typing import Any

from grid.api.settings import contents


@contents.cached_by_class
def can_hold(kind: Any) -> bool:
    """Return True if a batch can read all the state of a plain class's instances."""
    has_only_attributes = contents.native_base(kind) is object and not contents.slot_names(kind)
    has_dict = kind.__dictoffset__
    return kind in (list, dict) or bool(has_only_attributes and has_dict and kind.__weakrefoffset__)


class Batch:
    """The state of some objects at one time. It keeps no instance of the user's classes alive."""

    def __init__(self, objects: list[Any]) -> None:
        self._containers = [each for each in objects if type(each) in (list, dict)]
        self._views = [each.values() for each in objects if type(each) is dict]
        instances = [each for each in objects if type(each) not in (list, dict)]
        self._instances = [*map(ref, instances)]
        self._sizes, (*parts,) = self._read()
        weak = {id(part): ref(part) for part in parts if type(part).__weakrefoffset__}
        self._weak = [*weak.values(), *self._instances]
        self._kept = [part for part in parts if id(part) not in weak] if weak else parts
        self._ids = [*map(id, parts)] if weak else None
        """Comparing with `_kept` is faster, but that lacks the objects which are held weakly."""

    def _read(self) -> tuple[list[int], Iterator[Any]]:
        instances = [*map(call, self._instances)]
        dicts = [*map(object.__getattribute__, instances, repeat("__dict__"))]
        sized = self._containers + dicts
        sources = [*sized, *self._views, *map(dict.values, dicts), map(type, instances)]
        return [*map(len, sized)], chain.from_iterable(sources)

    def is_current(self) -> bool:
        """Return True if each object still refers to the very same objects."""
        if any(map(is_, map(call, self._weak), repeat(None))):
            return False
        sizes, parts = self._read()
        if sizes != self._sizes:
            return False
        return [*map(id, parts)] == self._ids if self._ids else all(map(is_, parts, self._kept))
