"""Pickles each of the script's classes once, however many values use the class.

A worker can't import a class that the user's script defines, so the class must be sent with its
instances. Arguments and results are sent in segments, each of which holds the values of many
consecutive tasks (see `serialize.py`). Repeating the class in every value would waste space and
time. A value's pickle therefore holds only a key, which is a hash of the pickled class. The
segment's header holds the pickled classes for all keys that occur in the segment.
"""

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
    """A table of the pickled classes for a series of values. Each class is pickled on first use.

    If the values are arguments, `script` describes the `__main__` module that the receiving tasks
    will have. If the values are results, `script` is None, because the receiver already has the
    script's definitions.

    With `capture`, the table detects changes in its classes. `capture` takes a class and returns a
    snapshot of the class. The snapshot must have a `changed(class_)` method.
    """

    joins_arrays = False
    """True if arrays within one value keep sharing their memory, as they would in a plain call. A
    process pool separates the arguments of its calls, and programs for pools rely on that.
    """

    def __init__(
        self, script: main_module.Script | None = None, capture: Callable[[type], Any] | None = None
    ) -> None:
        self._script = script
        self.keys: dict[type, bytes] = {}
        """The key of each class in the table."""
        self._rows: dict[bytes, tuple[str, bytes]] = {}
        """The identifier (see `classes.py`) and the pickle of each class, by its key."""
        self._dumped: tuple[tuple[bytes, ...], bytes] = ((), b"")
        """The sorted keys and the result of the latest `dump`."""
        self.prefers_cloudpickle = False
        """True if the previous value used a class from this table, or a function of the script.
        Such a value needs cloudpickle. The next probably does too, so `pickle_value` starts there.
        """
        self.saw_instances = False
        """True if the standard pickler has met anything other than built-in data in a value."""
        self._capture = capture
        self._watched: list[tuple[type, Any]] = []
        """Each class with the snapshot that `capture` took of it."""

    def changed(self) -> bool:
        """Return True if a watched class has changed since it was added to the table."""
        return bool(self._watched) and any(
            captured.changed(class_) for class_, captured in self._watched
        )

    def receiver_has(self, name: str, thing: Any) -> bool:
        """Return True if the receiver's `__main__` module has `thing`, unchanged, under `name`.

        Such an object can be pickled as its name alone.
        """
        module = main_module.current()
        # An object that the running task created itself is unknown to the receiver.
        if module is not None and module.named.get(name) is not thing:
            return False
        if self._script is None:
            return module is not None
        return name in self._script.names and DEFINITIONS.capture() is self._script

    def key(self, class_: type) -> bytes:
        """Add a class to the table if it is new, and return its key."""
        digest = self.keys.get(class_)
        if digest is None:
            data = cloud_dumps(class_)
            digest = hashlib.blake2b(data, digest_size=16).digest()
            self._rows[digest] = (identify(class_), data)
            digest = self.keys.setdefault(class_, digest)
            if self._capture is not None:
                self._watched.append((class_, self._capture(class_)))
        return digest

    def dump(self, keys: Iterable[bytes]) -> bytes:
        """Return the classes with these keys as one pickle for a segment's header.

        The same set of keys always gives the same bytes.
        """
        sorted_keys = tuple(sorted(keys))
        if self._dumped[0] != sorted_keys:
            self._dumped = (
                sorted_keys,
                pickle.dumps({key: self._rows[key] for key in sorted_keys}, 5),
            )
        return self._dumped[1]
