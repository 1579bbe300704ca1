"""Names the object that makes a pickle fail to load.

Some objects can be pickled but not unpickled. The usual case is a proxy whose `__getattr__`
recurses while the object is still empty, as inside a tqdm bar. The error then says nothing about
the object, and the original is in another process.

We therefore load the pickle again with Python's own unpickler, whose steps we can watch. After the
step that fails, no further code of the pickle is run. The remaining steps only show where the
broken object would have been stored, such as in another object's attribute or a function's global.

Suppose that a function `f` uses the global `bar`, which has a broken proxy as an attribute. Pickle
completes inner objects first, so `_Tracer` collects these *holders* in this order:

1. The proxy, whose step fails.
2. `bar`, because its state contains the proxy.
3. `f`, because its state contains `bar`, under the keys (1, "__globals__", "bar").

`_describe` turns them into "f uses the global bar, a tqdm, which can't be unpickled (...)".
"""

from __future__ import annotations

import io
import pickle
import traceback
import types
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Final, NamedTuple

from grid.api.errors import GridError, type_name
from grid.api.module_lookup import frame_module
from grid.api.pickling.cloudpickle_private import FUNCTION_SETSTATE_NAME
from grid.api.pickling.unsendable import ADVICE, DEPTH_MAX, SHARING_ADVICE, add_note, advice
from grid.ipc.wire import Buffer

PICKLE_BYTES_MAX: Final = 8 << 20
"""A larger pickle is not examined, because Python's own unpickler would take many seconds."""
_STEPS: Final[dict[int, Callable[[Any], None]]] = pickle._Unpickler.dispatch


def explain(
    error: Exception,
    what: str,
    data: Buffer,
    buffers: Iterable[Any] = (),
    kind: type[Exception] = TypeError,
) -> None:
    """Add a note to `error`, which loading the pickle `data` has raised, if it has one culprit.

    `what` describes the pickled value, as in "the task's result". A RecursionError says nothing
    by itself, so this function raises an exception of type `kind` in its place. It raises
    GridError if the culprit is a proxy that can't reach its `multiprocessing.Manager`.
    """
    if _is_from_manager(error):
        raise GridError(
            f"{what} uses an object of a multiprocessing.Manager, which only the processes that "
            f"multiprocessing starts can reach. {SHARING_ADVICE}"
        ) from None
    if isinstance(error, GridError | MemoryError | ImportError) or len(data) > PICKLE_BYTES_MAX:
        return
    tracer = _Tracer(io.BytesIO(data), buffers=buffers)
    try:
        root = tracer.load()
        if not tracer.holders:
            return
        # The last holder stands for the pickle as a whole.
        tracer.note(None, root)
        text = _describe(what, tracer.holders, type(error).__name__)
    # The data may be damaged, or a stand-in may not support one of the remaining steps.
    except Exception:
        return
    if isinstance(error, RecursionError):
        raise kind(text) from None
    add_note(error, text)


def _is_from_manager(error: Exception) -> bool:
    """Return True if a manager's proxy raised `error` when it tried to connect.

    The error itself depends on the machine: the socket may be missing, or may reject our key.
    """
    return any(
        frame_module(frame) == "multiprocessing.managers"
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


class _Unbuilt:
    """A stand-in for an object that was not created. It ignores the items that are added to it."""

    def __init__(self, maker: Any) -> None:
        self.kind = maker if isinstance(maker, type) else None

    def __setitem__(self, key: Any, value: Any) -> None:
        pass

    def append(self, value: Any) -> None:
        pass

    add = append


class _Holder(NamedTuple):
    """An object, and the keys that lead from its pickled state to the next object inside it."""

    thing: Any
    keys: tuple[Any, ...]


class _Tracer(pickle._Unpickler):
    """An unpickler that goes on after an error, and records the holders of the broken object."""

    stack: list[Any]

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.holders: list[_Holder] = []
        """The broken object, followed by the objects that contain it, from the inside out."""

    def note(self, thing: Any, state: Any) -> None:
        """Record `thing` as the next holder if its `state` contains the previous one."""
        keys = _keys_to(self.holders[-1].thing, state, DEPTH_MAX, set())
        if keys is not None and thing is not self.holders[-1].thing:
            self.holders.append(_Holder(thing, keys))

    def find_class(self, module: str, name: str) -> Any:
        try:
            return super().find_class(module, name)
        except Exception:
            if not self.holders:
                raise
            return _Unbuilt(None)

    def _run(self, opcode: int, count: int) -> None:
        """Run a step that replaces the top `count` items of the stack and may call any code.

        BUILD takes an object and its state, and leaves the object. Other opcodes take a callable
        or class and its arguments, and leave a new object. Once a step has failed, a stand-in takes
        the place of each new object, and we only note which object holds the failed one.
        """
        target, *arguments = self.stack[-count:]
        stack_base = len(self.stack) - count
        failed_before = bool(self.holders)
        if not failed_before:
            try:
                _STEPS[opcode](self)
                return
            except Exception:
                pass
        # `result` goes onto the stack, and `thing` is the object that receives `state`. An opcode
        # such as `pickle.BUILD` is a bytes object, so `[0]` gives its number.
        result = thing = target if opcode == pickle.BUILD[0] else _Unbuilt(target)
        state = arguments[0]
        # A function or class gets its state from a call with the arguments (object, state).
        if opcode == pickle.REDUCE[0] and len(state) == 2 and _sets_state(target):
            thing, state = state
        self.stack[stack_base:] = [result]
        if failed_before:
            self.note(thing, state)
        else:
            self.holders.append(_Holder(thing, ()))

    dispatch: ClassVar[dict[int, Callable[[Any], None]]] = {
        **_STEPS,
        pickle.BUILD[0]: lambda self: self._run(pickle.BUILD[0], 2),
        pickle.REDUCE[0]: lambda self: self._run(pickle.REDUCE[0], 2),
        pickle.NEWOBJ[0]: lambda self: self._run(pickle.NEWOBJ[0], 2),
        pickle.NEWOBJ_EX[0]: lambda self: self._run(pickle.NEWOBJ_EX[0], 3),
    }


def _sets_state(function: Any) -> bool:
    """Return True if our pickler or cloudpickle calls this to fill in a function or class."""
    names = ("settle_function", FUNCTION_SETSTATE_NAME, "settle_class")
    return isinstance(function, types.FunctionType) and function.__name__ in names


def _keys_to(wanted: Any, value: Any, depth: int, seen: set[int]) -> tuple[Any, ...] | None:
    """Return the keys that lead through built-in containers to `wanted`, or None if none do."""
    if value is wanted:
        return ()
    if depth and issubclass(type(value), dict | list | tuple) and id(value) not in seen:
        seen.add(id(value))
        for key, part in dict.items(value) if issubclass(type(value), dict) else enumerate(value):
            if (keys := _keys_to(wanted, part, depth - 1, seen)) is not None:
                return key, *keys
    return None


def _describe(what: str, holders: list[_Holder], error: str) -> str:
    """Return a sentence that names the variable, and the outermost and innermost objects in it."""
    # Walk outwards from the broken object, and collect the types up to the first function.
    # `kinds[0]` is then the culprit's type, and `kinds[-1]` that of the value which the user knows.
    kinds: list[type] = []
    variable = place = ""
    for thing, keys in holders[:-1]:
        if type(thing) is types.FunctionType:
            # A function's state is (`__dict__`, slots). `keys[1]` is the slot, and `keys[2]` is the
            # name of a global or the index of a closure's cell.
            if keys[1:2] == ("__globals__",):
                variable = keys[2]
                place = f"the global {keys[2]}"
            elif keys[1:2] == ("__closure__",):
                variable = thing.__code__.co_freevars[keys[2]]
                place = f"{variable} from the enclosing function"
            else:
                place = "the default of an argument"
            place = f"{thing.__name__} uses {place}"
            break
        kind = thing.kind if type(thing) is _Unbuilt else type(thing)
        if kind is not None:
            kinds.append(thing if issubclass(kind, type) else kind)
    # No function holds the object. Name it by the innermost string key that leads to it from the
    # pickle's root, such as the name of a keyword argument.
    if not place:
        names = [key for key in holders[-1].keys if isinstance(key, str)]
        place = f"{what} holds {repr(names[-1]) if names else 'a value'}"
    if kinds:
        place += f", a {type_name(kinds[-1])}"
    cause = f"{error} in a {type_name(kinds[0])}" if len(kinds) > 1 else error
    remedy = advice(variable) if variable else ADVICE
    return f"{place}, which can't be unpickled ({cause}): {remedy}"
