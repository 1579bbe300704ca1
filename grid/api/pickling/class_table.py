"""The script's own classes that a stage's values use. Each segment brings them along once."""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Callable, Iterable
from typing import Any

from grid.api.pickling import main_module
from grid.api.pickling.classes import identify
from grid.api.pickling.definitions import DEFINITIONS
from grid.api.pickling.pickler import cloud_dumps


class ClassTable:
    """Classes as they were when they were first used.

    `script`: what the stage's tasks have as `__main__`; None: the values are results, for a process
    that has the script.
    """

    def __init__(self, script: main_module.Script | None = None) -> None:
        self._script = script
        self._keys: dict[type, bytes] = {}
        self._rows: dict[bytes, tuple[str, bytes]] = {}
        self._dumped: tuple[tuple[bytes, ...], bytes] = ((), b"")
        self.wanted = False
        """Whether the last value needed cloudpickle: the next one probably does too."""
        self.instances = False
        """Whether a value was more than plain data: an exception could be in the next one."""
        self._capture: Callable[[type], Any] | None = None
        self._watched: list[tuple[type, Any]] = []

    def watch(self, capture: Callable[[type], Any]) -> None:
        """Notice from now on when a class in the table changes. `capture` notes what one is
        like.
        """
        self._capture = capture

    def changed(self) -> bool:
        """Whether a class is not what it was when it came into the table."""
        return bool(self._watched) and any(
            captured.changed(class_) for class_, captured in self._watched
        )

    def at_home(self, name: str, thing: Any) -> bool:
        """Whether the receiver's `__main__` has this object under its name, unchanged."""
        module = main_module.current()
        if module is not None and module.named.get(name) is not thing:
            return False  # the task made it
        if self._script is None:
            return module is not None
        return name in self._script.names and DEFINITIONS.capture() is self._script

    def key(self, class_: type) -> bytes:
        """Name the class by its content."""
        known = self._keys.get(class_)
        if known is None:
            data = cloud_dumps(class_)
            known = hashlib.blake2b(data, digest_size=16).digest()
            self._rows[known] = (identify(class_), data)
            known = self._keys.setdefault(class_, known)
            if self._capture is not None:
                self._watched.append((class_, self._capture(class_)))
        return known

    def dump(self, keys: Iterable[bytes]) -> bytes:
        """Pickle these classes for a segment's head: the same keys give the same bytes."""
        order = tuple(sorted(keys))
        if self._dumped[0] != order:
            self._dumped = order, pickle.dumps({key: self._rows[key] for key in order}, 5)
        return self._dumped[1]
