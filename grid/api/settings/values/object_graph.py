"""Records the objects that can be reached from a value, and what each of them refers to.

Python doesn't report that an object has changed. To find out, we make a `Node` for each mutable
object, with the object's contents at that time. The object is unchanged while it refers to the very
same objects. For `TOLL = {(paris, rome): 3}`, there are nodes for the dictionary, the tuple and the
two cities.

The program must not be able to tell that it is watched:

- Containers and the user's own objects are read directly (see `contents.py`), so none of their
  methods run. Only a library's object is pickled (see `checksums.py`).
- A node refers to its object weakly where Python allows that, so an object that the script
  removes from a value is finalized as usual. Only a variable's own object is kept until the end.

The search stops at objects that have a node already, so recording all values takes linear time
however many objects they share.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import gc
import sys
import types
from _weakref import ref
from collections.abc import Iterable
from itertools import chain, filterfalse
from operator import is_
from typing import Any, Final

from grid.api.call_types import FROZENDICT, SCALARS, SENTINEL
from grid.api.pickling.module_origin import is_library_function, is_user_code
from grid.api.settings import contents
from grid.api.settings.contents import Contents
from grid.api.settings.values import batches, checksums
from grid.api.settings.values.checksums import Checksum

CONSTANT: Final = "constant"
"""The role of an object that is immutable or is pickled by name. It gets no node."""
DEFINITION: Final = "definition"
"""The role of a function or class. Only its identity matters here."""
IMMUTABLE: Final = "immutable"
"""The role of a tuple, a frozenset, a frozendict or a bound method, which may lead to mutable
objects. A frozendict's contents are its keys and values in turns. A sentinel has this role too,
because it may have no name, and then needs an address.
"""
PLAIN: Final = "plain"
"""The role of a standard container or of an object of the user's, whose contents we read."""
OPAQUE: Final = "opaque"
"""The role of any other object. Its contents are those of the user's objects that it holds."""

GONE: Final = object()
"""The result of `Node.get` once the object has been freed."""
_REFERENCE_BYTES: Final = 8
_OBJECT_BYTES: Final = 32
"""The sizes that a reference and an object count for, which are roughly those in a pickle."""
BATCH_NODES_MIN: Final = 8
BATCH_NODES: Final = 256
"""A change to one object has this many checked one by one (see `batches.py`)."""
_CONSTANT_NAMES: Final = """
    datetime.date datetime.datetime datetime.time datetime.timedelta datetime.timezone
    decimal.Decimal fractions.Fraction re.Pattern uuid.UUID __future__._Feature _abc._abc_data
    pathlib.PosixPath pathlib.PurePosixPath pathlib.PureWindowsPath
    annotationlib.ForwardRef functools._lru_cache_wrapper functools.cached_property
    typing.NewType typing.ParamSpec typing.TypeAliasType typing.TypeVar typing.TypeVarTuple
""".split()  # noqa: SIM905
"""The classes whose instances are immutable, or are described by their code. A subclass may add
state, and so may any other class of the same module.
"""
_CONSTANT_BASES: Final = {"enum.Enum", "logging.Logger", "typing._Final"}
"""An enum's member is pickled by its name, and `unsent_changes.py` watches its attributes.
`loggers.py` sends the state of loggers. The last is the base of `List[int]` and such.
"""
_CONSTANT_CLASSES: Final = (
    *(types.ModuleType, property, classmethod, staticmethod),
    *(types.MemberDescriptorType, types.GetSetDescriptorType, types.GenericAlias, types.UnionType),
)
_METHODS: Final = types.MethodType, types.BuiltinMethodType
_STANDARD_HOLDERS: Final = frozenset({"builtins", "collections", "types"})


def _name_of(kind: Any) -> str:
    """Return the public name of a class, which may be defined in a submodule of its package."""
    return f"{str(kind.__module__).partition('.')[0]}.{kind.__name__}"


def _find_role(kind: Any) -> str:
    module = kind.__module__
    if kind is types.FunctionType or issubclass(kind, type):
        return DEFINITION
    if (
        kind in SCALARS
        or issubclass(kind, _CONSTANT_CLASSES)
        or (_name_of(kind) in _CONSTANT_NAMES and not is_user_code(module))
        or kind is getattr(types, "LazyImportType", None)
        or any(f"{base.__module__}.{base.__name__}" in _CONSTANT_BASES for base in kind.__mro__)
    ):
        return CONSTANT
    base = contents.native_base(kind)
    is_frozendict = base is FROZENDICT and not contents.slot_names(kind)
    if kind in _METHODS or base in (tuple, frozenset, SENTINEL) or is_frozendict:
        return IMMUTABLE
    is_holder = module in _STANDARD_HOLDERS or (module, kind.__name__) == ("argparse", "Namespace")
    is_readable = is_holder or is_user_code(module)
    return PLAIN if is_readable and contents.is_plain_class(kind) else OPAQUE


class _Roles(dict[Any, str]):
    def __missing__(self, kind: Any) -> str:
        if len(self) >= contents.CLASSES_MAX:
            self.clear()
        role = self[kind] = _find_role(kind)
        return role


ROLES: Final = _Roles()
"""The role of each class's instances. A lookup here is several times faster than a cached call."""


def is_constant(value: Any) -> bool:
    """Return True for a value that is immutable, or that is pickled by name."""
    kind = type(value)
    return ROLES[kind] in (CONSTANT, DEFINITION) or kind is SENTINEL or _is_function(value)


def _is_function(value: Any) -> bool:
    """Return True for a method that is not bound to any data of the user's, such as `len`."""
    is_builtin = type(value) is types.BuiltinMethodType
    return (is_builtin and is_constant(value.__self__)) or is_library_function(value)


def _is_users_class(kind: Any) -> bool:
    return ROLES[kind] is PLAIN and is_user_code(kind.__module__)


def checksum_of(value: Any, may_skip_parts: bool = True) -> tuple[Checksum, list[Any]]:
    """Return the checksum of an opaque object, and the user's objects inside it."""
    return checksums.checksum_of(value, may_skip_parts, _is_users_class)


class Node:
    """An object, with its contents at one time."""

    __slots__ = (
        "_held",
        "address",
        "checksum",
        "contents",
        "has_nodes",
        "kind",
        "may_skip_parts",
        "role",
        "summary",
        "value",
    )
    contents: Contents
    """The object's contents, with a node in the place of each object that has one."""
    checksum: Checksum
    may_skip_parts: bool
    """This and `checksum` are set only for an opaque object."""
    value: Any
    """The `WatchedValue` that first led to this object. Only an original has one."""
    address: int
    summary: int
    """`addresses.py` sets these two when they are first needed."""

    def __init__(self, part: Any, role: str) -> None:
        self.kind = type(part)
        self.role = role
        self.has_nodes = False
        self._held = ref(part) if self.kind.__weakrefoffset__ else part

    def get(self) -> Any:
        """Return the object, or `GONE`."""
        if not self.kind.__weakrefoffset__:
            return self._held
        part = self._held()
        return GONE if part is None else part

    def recorded(self) -> Contents:
        """Return the objects that the object referred to. Any of them may be `GONE`."""
        if not self.has_nodes:
            return self.contents
        return tuple([part.get() if type(part) is Node else part for part in self.contents])

    def children(self) -> list[Node]:
        return [part for part in self.contents if type(part) is Node] if self.has_nodes else []

    def items(self) -> Contents:
        """Return the contents without the class, attributes and slots of a plain object."""
        return (
            contents.split(self.kind, self.contents).items if self.role is PLAIN else self.contents
        )

    def is_mapping(self) -> bool:
        """Return True if the object's items are recorded as keys and values in turns."""
        base = contents.native_base(self.kind)
        return self.role is not OPAQUE and base in (*contents.MAPPINGS, FROZENDICT)

    def is_watched(self) -> bool:
        """Return True if a change to the object can be detected."""
        return self.role is PLAIN or (self.role is OPAQUE and self.checksum.size > 0)

    def is_current(self) -> bool:
        """Return True if a watched object still has the recorded contents, or is gone."""
        part = self._held if self.kind is dict or self.kind is list else self.get()
        if part is GONE:
            return True
        if self.role is PLAIN:
            present: Any = part if self.kind is list else contents.read(part)
        else:
            checksum, present = checksum_of(part, self.may_skip_parts)
            if checksum != self.checksum:
                return False
        recorded = self.recorded() if self.has_nodes else self.contents
        return len(present) == len(recorded) and all(map(is_, present, recorded))


ORIGINALS: Final[dict[int, Node]] = {}
"""The nodes of the *originals*, by id. Those are the objects that an import left in a module."""


def original(part: Any) -> Node | None:
    """Return the node of an original, or None for any other object."""
    node = ORIGINALS.get(id(part))
    # A new object may have the id of one that is gone.
    return node if node is not None and node.get() is part else None


class Graph:
    """The nodes for some objects, and for all that those lead to without passing an original.

    If `variable`, the object that a module holds directly, is a library's, it is not read at all if
    it has a part that can't be pickled, such as a connection. Each process is meant to have its
    own.

    With `enters_functions`, the search includes what a local function or a lambda has captured.
    """

    __slots__ = ("_batches", "_enters_functions", "borrowed", "code", "nodes", "size", "watched")

    def __init__(
        self, objects: Iterable[Any], variable: Any = None, enters_functions: bool = False
    ) -> None:
        self._enters_functions = enters_functions
        self._batches: dict[int, tuple[batches.Batch, list[Node], list[Node]]] | None = None
        """By position in `watched`: a batch, its changed nodes, and those that it can't hold."""
        self.borrowed: dict[Node, None] = {}
        """The originals at which the search has stopped."""
        self.watched: list[Node] = []
        """The nodes of the objects whose changes can be detected."""
        self.code: dict[int, Any] = {}
        """The objects that may lead to code, such as classes, methods and partials, by id."""
        self.size = 0
        found: dict[int, Node] = {}
        pending = list(objects)
        for part in pending:
            found[id(part)] = Node(part, ROLES[type(part)])
        # This is a breadth-first search, and `pending` grows during the loop.
        for part in pending:
            node = found[id(part)]
            children = node.contents = self._read(part, node, part is variable)
            self.size += _OBJECT_BYTES + _REFERENCE_BYTES * len(children)
            if self.size <= checksums.VALUE_BYTES_MAX and not SCALARS.issuperset(
                map(type, children)
            ):
                self._add_children(node, found, pending)
        self.nodes = list(found.values())
        """The nodes, in the order in which they were found."""

    def _add_children(self, node: Node, found: dict[int, Node], pending: list[Any]) -> None:
        """Put nodes into a node's contents, and add the new ones to `found` and `pending`."""
        entries = list(node.contents)
        for position, child in enumerate(entries):
            kind = type(child)
            if kind in SCALARS:
                continue
            role = ROLES[kind]
            key = id(child)
            if role is CONSTANT:
                if callable(child) or issubclass(kind, types.ModuleType):
                    self.code[key] = child
                continue
            child_node = found.get(key)
            if child_node is None:
                if role is DEFINITION or kind in _METHODS:
                    self.code[key] = child
                elif role is not PLAIN and kind is not tuple:
                    self.code[id(kind)] = kind
                if key in ORIGINALS and (child_node := original(child)) is not None:
                    self.borrowed[child_node] = None
                elif needs_node(child):
                    child_node = found[key] = Node(child, role)
                    pending.append(child)
                else:
                    continue
            entries[position] = child_node
            node.has_nodes = True
        node.contents = tuple(entries)

    def _read(self, part: Any, node: Node, is_variable: bool) -> Contents:
        """Return the objects that `part` refers to."""
        if node.role is PLAIN:
            self.watched.append(node)
            return contents.read(part)
        if node.kind is tuple:
            return part  # type: ignore[no-any-return]
        if node.role is DEFINITION:
            return _captured_by(part) if self._enters_functions else ()
        if node.kind in _METHODS:
            return (part.__self__,)
        if node.kind is SENTINEL:
            return (repr(part),)
        if node.role is IMMUTABLE:
            attributes = [contents.attributes_of(part)] if node.kind.__dictoffset__ else []
            if (base := contents.native_base(node.kind)) is FROZENDICT:
                # The attributes of a subclass count as one more value.
                return tuple(chain(*base.items(part), *((None, each) for each in attributes)))
            return *base.__iter__(part), *attributes
        is_container = issubclass(node.kind, (dict, list, set))
        node.may_skip_parts = not is_variable or is_container or is_user_code(node.kind.__module__)
        node.checksum, children = checksum_of(part, node.may_skip_parts)
        self.size += node.checksum.size
        if node.is_watched():
            self.watched.append(node)
        return tuple(children)

    def is_current(self) -> bool:
        """Return True if none of the objects has changed."""
        return not self.changed()

    def changed(self) -> list[Node]:
        """Return the nodes whose objects have changed."""
        # Batches pay off only if there are many objects, and they are checked repeatedly.
        if self._batches is None or len(self.watched) < BATCH_NODES_MIN:
            self._batches = {}
            return list(filterfalse(Node.is_current, self.watched))
        found: list[Node] = []
        for start in range(0, len(self.watched), BATCH_NODES):
            if start not in self._batches or not self._batches[start][0].is_current():
                self._batches[start] = _batch_of(self.watched[start : start + BATCH_NODES])
            _, changed, others = self._batches[start]
            found += *changed, *filterfalse(Node.is_current, others)
        return found


def _batch_of(nodes: list[Node]) -> tuple[batches.Batch, list[Node], list[Node]]:
    held = {
        node: part
        for node in nodes
        if node.role is PLAIN and type(part := node.get()) is node.kind
        if batches.can_hold(node.kind)
    }
    batch = batches.Batch(list(held.values()))
    others = [node for node in nodes if node not in held]
    return batch, list(filterfalse(Node.is_current, held)), others


def _captured_by(definition: Any) -> Contents:
    """Return the defaults and the closure's values of a function that is pickled with its code."""
    if type(definition) is not types.FunctionType:
        return ()
    if "<" not in definition.__qualname__ and definition.__module__ != "__main__":
        return ()
    cells = gc.get_referents(*definition.__closure__ or ())
    return *cells, *(definition.__defaults__ or ()), *(definition.__kwdefaults__ or {}).values()


def needs_node(part: Any) -> bool:
    """Return False for an object that needs no node, although others of its class do."""
    kind = type(part)
    if kind is tuple:
        return not SCALARS.issuperset(map(type, part))
    # The globals of a module are no value, unlike a dictionary that `eval` has used as such.
    if kind is dict and type(name := part.get("__name__")) is str:
        module = sys.modules.get(name)
        return module is None or contents.attributes_of(module) is not part
    return kind not in _METHODS or not _is_function(part)
