"""Pickles the changes to a job's modules, as a diff or as a copy (see `updates.py`).

A *diff* refers to each original by its address, which is a persistent id in pickle's terms. It is a
pickle of (the new values of names, edits). Each edit is a persistent id too, so the receiver
updates that original as soon as it has loaded the new contents. An object's children come before
it, because a `__setstate__` may read them.

A *copy* is an ordinary pickle of (the values of names, further objects, their `Origin`s), which any
release can load.
"""

from __future__ import annotations

import io
import pickle
import sys
import types
from collections.abc import Callable, Collection
from typing import Any, NamedTuple, TypeAlias

from grid.api.call_types import SENTINEL, Reduced
from grid.api.pickling import function_state, reducers, sentinels
from grid.api.pickling.cloudpickle_private import (
    function_getnewargs,
    function_setstate,
    make_function,
)
from grid.api.pickling.module_origin import is_user_code
from grid.api.pickling.pickler import CloudPickler, cloud_dumps
from grid.api.settings import contents
from grid.api.settings.contents import Contents, Kept
from grid.api.settings.module_snapshot import ModuleSnapshot
from grid.api.settings.sending import hashed_keys
from grid.api.settings.sending.addresses import Address, address_of, is_bulk
from grid.api.settings.values.object_graph import DEFINITION, GONE, ORIGINALS, PLAIN, ROLES, Node
from grid.api.settings.values.watched_values import Target, WatchedValue

Origin: TypeAlias = tuple[Any, Address, Kept]
"""An object in a copy, with the address of the original that it is a copy of."""
Values: TypeAlias = dict[Target, Any]


class Edit(NamedTuple):
    """An instruction to give an original the state of `source`."""

    address: Address
    source: Any
    kept: Kept = ()
    contents: Contents | None = None
    """The contents to send, if they are not the present ones of `source`."""


class Call:
    """An object that is pickled as the result of a call."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._reduced = function, arguments

    def __reduce__(self) -> Reduced:
        return self._reduced


class _Later:
    """An object that is pickled as the list that `compute` returns when the pickler reaches it."""

    def __init__(self, compute: Callable[[], list[Any]]) -> None:
        self._compute = compute

    def __reduce__(self) -> Reduced:
        return list, (self._compute(),)


def is_raw(kind: Any) -> bool:
    """Return True if a class's instances are sent with all their contents, as we have read them."""
    return ROLES[kind] is PLAIN and not contents.has_own_pickling(kind)


class Writer:
    """Makes diffs and copies.

    `address_of` returns the address of an object that the receiver has too, or None. `snapshots`
    are those of this process, by owner.
    """

    def __init__(
        self, address_of: Callable[[Any], Address | None], snapshots: dict[str, ModuleSnapshot]
    ) -> None:
        self.address_of = address_of
        self._snapshots = snapshots
        self.addresses: dict[int, Address] = {}
        """The addresses in the latest diff, by the ids of their objects."""
        self.origins: list[Origin] = []
        """The origins in the latest copy."""
        self.has_code = False
        """True once a function or class was pickled by value, with state that we don't watch."""
        self._pickler: _ModulePickler

    def is_rebound(self, module: str, dotted_name: str) -> bool:
        """Return True if a name has got its object since the import, so a receiver lacks it."""
        owner = module
        for name in dotted_name.split("."):
            snapshot = self._snapshots.get(owner)
            if snapshot is not None and snapshot.read(name) is not snapshot.original(name):
                return True
            owner = f"{owner}:{name}"
        return False

    def diff(self, values: Values, edits: list[Edit]) -> bytes:
        """Return a diff. This raises whatever pickling raises."""
        self.addresses = {}
        return self._dump((values, edits), _DiffPickler)

    def copy(
        self,
        values: Values,
        others: list[Any],
        kept_of: Callable[[Any], Kept],
        shared: Collection[Node] = (),
        only_value: WatchedValue | None = None,
    ) -> bytes:
        """Return a copy. This raises whatever pickling raises.

        Within a bulk value, only the `shared` objects get an origin. If the copy has the originals
        of `only_value` and no others, they need not be sought among all that was written.
        """

        def has_origin(key: int) -> bool:
            node = ORIGINALS[key]
            return not is_bulk(node.value) or node in shared or node.get() is node.value.root

        def written_originals() -> list[Any]:
            if only_value is not None and is_bulk(only_value):
                nodes = [node for node in shared if node.value is only_value]
                parts = (node.get() for node in sorted(nodes, key=lambda node: address_of(node)[1]))
                root = only_value.root
                return [root, *(part for part in parts if part is not GONE and part is not root)]
            # The memo has each object that was written so far, as (its number, the object).
            written = [
                entry
                for key, entry in self._pickler.memo.copy().items()
                if key in ORIGINALS and has_origin(key)
            ]
            return [part for _, part in sorted(written, key=lambda entry: entry[0])]

        def find_origins() -> list[Origin]:
            self.origins = [
                (part, address, kept_of(part))
                for part in written_originals()
                if (address := self._pickler.address_of(part))
            ]
            return self.origins

        return self._dump((values, others, _Later(find_origins)), _ModulePickler)

    def _dump(self, value: Any, kind: type[_ModulePickler]) -> bytes:
        def make_pickler(file: Any) -> CloudPickler:
            self._pickler = kind(file)
            self._pickler.writer = self
            return self._pickler

        try:
            return cloud_dumps(value, make_pickler)
        finally:
            self.has_code |= bool(self._pickler.by_value)
            del self._pickler


class _ModulePickler(CloudPickler):
    """Pickles the values of a job's modules, for a receiver that can import those modules."""

    writer: Writer

    def is_importable(self, definition: Any) -> bool:
        name = getattr(definition, "__module__", ""), getattr(definition, "__qualname__", "")
        return super().is_importable(definition) and not self.writer.is_rebound(*name)

    def _reduce_named(self, obj: Any) -> Any:
        if type(obj) is SENTINEL and self.writer.is_rebound(obj.__module__, sentinels.name_of(obj)):
            return sentinels.by_value(obj)
        reduced = super()._reduce_named(obj)
        # An object without state is pickled as a module's name for it, like a sentinel.
        is_by_name = type(reduced) is tuple and reduced[0] is reducers._find_constant
        return NotImplemented if is_by_name and self.writer.is_rebound(*reduced[1]) else reduced

    def address_of(self, part: Any) -> Address | None:
        is_named = ROLES[type(part)] is DEFINITION and self.is_importable(part)
        return None if is_named else self.writer.address_of(part)

    def _reduce_function(self, func: Any) -> Any:
        """Reduce a function by value. If a module has made it, it uses that module's globals."""
        name = func.__globals__.get("__name__")
        module = sys.modules.get(name)
        if (
            name == "__main__"
            or func.__name__ == "__annotate__"
            or getattr(module, "__dict__", None) is not func.__globals__
            or not (is_user_code(name) and super().is_importable(module))
        ):
            return super()._reduce_function(func)
        self.by_value.append(func)
        code, _, *others = function_getnewargs(self, func)
        arguments = code, Call(vars, module), *others
        state = function_state.state_of(func, {})
        return (
            make_function,
            arguments,
            state,
            None,
            None,
            function_setstate,
        )


class _DiffPickler(_ModulePickler):
    _copied: Any = None
    """The original that is about to be pickled as a copy, and not by its address."""

    def persistent_id(self, part: Any) -> Any:
        kind = type(part)
        if kind is Edit:
            if part.contents is not None or is_raw(type(part.source)):
                raw = contents.read(part.source) if part.contents is None else part.contents
                return part.address, raw, None
            self._copied = part.source
            return part.address, part.source, part.kept
        if kind in _UNADDRESSED or self.writer.address_of(part) is None:
            return None
        if part is self._copied:
            self._copied = None
            return None
        if address := self.address_of(part):
            # Pickle writes a repeated tuple as a short reference.
            return self.writer.addresses.setdefault(id(part), address)
        return None


_UNADDRESSED = frozenset({int, float, str, bytes, bool, tuple, types.NoneType})


def load_diff(
    data: bytes,
    resolve: Callable[[Address], Any],
    edit: Callable[[Address, Any, Kept | None], None],
    keep: Callable[[object], None] = lambda objects: None,
) -> Values:
    """Load a diff, and return the new values of names.

    `resolve` returns the original at an address. `edit` is called with an address, and either with
    the new contents and None, or with a copy of the object and its kept attributes. `keep` gets
    all new objects, of which a weak container may be the only holder.
    """
    edited: list[Address] = []

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, persistent_id: Any) -> Any:
            if len(persistent_id) == 2:
                return resolve(persistent_id)
            edited.append(persistent_id[0])
            return edit(*persistent_id)

    unpickler = Unpickler(io.BytesIO(data))
    values: Values = unpickler.load()[0]
    if any(hashed_keys.is_in_key(ORIGINALS[id(resolve(address))]) for address in edited):
        unpickler = Unpickler(io.BytesIO(data))
        values = unpickler.load()[0]
    keep(unpickler)
    return values
