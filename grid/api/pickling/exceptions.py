"""Exceptions travel with their attributes, notes, causes and tracebacks.

- No constructor is called, since many take other arguments than they keep. If a class defines how
  it is pickled, that is used.
- A traceback travels as places in files. It is rebuilt from frames in which nothing ever ran,
  without the grid's own.
- What can't be sent, or is too large, is replaced by something that looks like it (`LeftBehind`).
"""

from __future__ import annotations

import ast
import copyreg
import functools
import itertools
import os
import pickle
import sys
import threading
import traceback
import types
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple

from grid.api import patches
from grid.api.errors import RemoteTraceback, TaskError
from grid.api.pickling import paths

FRAMES_MAX = 1000
"""Of a longer traceback the first and the last half of these travel."""
TEXT_MAX = 10_000
"""Characters shown of what was left behind."""
_OWN_CODE = sys.modules["grid"].__path__[0] + os.sep
_HEAP_TYPE = 1 << 9
"""In `type.__flags__`: the class is not one of Python's own."""
_DESCRIPTORS = (types.MemberDescriptorType, types.GetSetDescriptorType)


class LeftBehind:
    """Replaces what an exception held and could not be sent. It looks the same in messages."""

    def __init__(self, value: Any) -> None:
        try:
            self._text = repr(value)[:TEXT_MAX]
            self._names = sorted(dir(value))
        except Exception:
            self._text, self._names = f"<{type(value).__name__} object>", []

    def __repr__(self) -> str:
        return self._text

    def __dir__(self) -> list[str]:
        return self._names  # Python looks here for what a misspelt attribute's name was meant to be


class _Limit(threading.local):
    part_bytes: int | None = None
    """None: all that an exception holds is taken for something that can be sent."""


limit = _Limit()
"""Set by who pickles, after a first try."""


# ---- tracebacks ----------------------------------------------------------------------------------


class Place(NamedTuple):
    """Where a frame of a traceback stands."""

    file: Any
    name: str
    qualified_name: str
    line: int
    end_line: int
    column: int
    """-1: it is not known."""
    end_column: int
    names: tuple[str, ...] = ()
    """What was defined there, if the error is that a name was not."""


def _is_own(trace: types.TracebackType) -> bool:
    return trace.tb_frame.f_code.co_filename.startswith(_OWN_CODE)


def _entries(trace: types.TracebackType | None) -> Iterator[types.TracebackType]:
    while trace is not None:
        yield trace
        trace = trace.tb_next


def _dump_traceback(error: BaseException) -> tuple[Place, ...]:
    traces = [trace for trace in _entries(error.__traceback__) if not _is_own(trace)]
    if len(traces) > FRAMES_MAX:
        traces[FRAMES_MAX // 2 : -FRAMES_MAX // 2] = []
    return tuple(
        _place(trace, isinstance(error, NameError) and trace is traces[-1]) for trace in traces
    )


def _place(trace: types.TracebackType, with_names: bool) -> Place:
    frame = trace.tb_frame
    code = frame.f_code
    _, end, column, end_column = next(
        itertools.islice(code.co_positions(), trace.tb_lasti // 2, None), (None,) * 4
    )
    line = trace.tb_lineno or 1
    names: set[str] = {*frame.f_locals, *frame.f_globals} if with_names else set()
    if end is None or column is None or end_column is None or (line, column) > (end, end_column):
        end, column, end_column = line, -1, -1
    where = line, end, column, end_column
    return Place(
        paths.portable_file(code.co_filename),
        code.co_name,
        code.co_qualname,
        *where,
        tuple(sorted(names)),
    )


def _load_traceback(entries: tuple[Place, ...]) -> types.TracebackType | None:
    trace = None
    for entry in reversed(entries):
        frame, instruction = _frame(*entry)
        trace = types.TracebackType(trace, frame, instruction, entry.line)
    return trace


@functools.lru_cache(maxsize=1024)
def _frame(*entry: Any) -> tuple[types.FrameType, int]:
    """Return a frame whose code stands at this place, and the index of an instruction there."""
    place = Place(*entry)
    tree = ast.parse("lambda: (yield)", mode="eval")
    for node in ast.walk(tree):
        if isinstance(node, ast.expr):
            node.lineno, node.end_lineno = place.line, place.end_line
            node.col_offset, node.end_col_offset = max(0, place.column), max(0, place.end_column)
    code = compile(tree, place.file, "eval").co_consts[0]
    code = code.replace(co_name=place.name, co_qualname=place.qualified_name)
    at = (place.line, place.end_line, place.column, place.end_column)
    index = next(
        (2 * index for index, position in enumerate(code.co_positions()) if position == at), -1
    )
    generator = types.FunctionType(
        code, {name: None for name in place.names if name != "__builtins__"}
    )()
    return generator.gi_frame, index


def without_own_frames(trace: types.TracebackType | None) -> types.TracebackType | None:
    """Take the grid's frames out of a traceback."""
    kept = [entry for entry in _entries(trace) if not _is_own(entry)]
    for entry, following in itertools.zip_longest(kept, kept[1:]):
        entry.tb_next = following
    return kept[0] if kept else None


# ---- pickling ------------------------------------------------------------------------------------


def reduce_exception(error: BaseException, dumps: Callable[[Any], bytes]) -> Any:
    """Reduce an exception for pickle. `dumps` is used to see which of its parts can be sent."""

    def part(value: Any) -> Any:
        return _part(value, dumps)

    kind = type(error)
    cause = None if isinstance(error.__cause__, RemoteTraceback) else error.__cause__
    around = (
        cause,
        error.__context__,
        error.__suppress_context__ and error.__cause__ is cause,
        _dump_traceback(error),
    )
    if limit.part_bytes is None and _says_how(kind):
        reduced = (
            copyreg.dispatch_table[kind](error)
            if kind in copyreg.dispatch_table
            else error.__reduce_ex__(5)
        )
        if type(reduced) is tuple:
            make, arguments, state = (*reduced, None)[:3]
            return (
                make,
                arguments,
                (around, (state, vars(error).get("__notes__"))),
                None,
                None,
                _settle,
            )
    given = (error.message, error.exceptions) if isinstance(error, BaseExceptionGroup) else ()
    held = {name: part(value) for name, value in vars(error).items()}
    return (
        _make,
        (kind, given),
        (around, (tuple(map(part, error.args)), held, _members(error, part))),
        None,
        None,
        _settle,
    )


def _says_how(kind: type[BaseException]) -> bool:
    """Whether the class, not Python, knows how to pickle its instances."""
    methods = [name for base in kind.__mro__ if base.__flags__ & _HEAP_TYPE for name in vars(base)]
    return kind in copyreg.dispatch_table or "__reduce__" in methods or "__reduce_ex__" in methods


def _members(error: BaseException, part: Callable[[Any], Any]) -> dict[tuple[int, str], Any]:
    """Return what is kept outside `__dict__`, by the class's index in the `__mro__` and by name."""
    found = {}
    for depth, base in enumerate(type(error).__mro__):
        if base not in (BaseException, BaseExceptionGroup, object):
            for name, descriptor in vars(base).items():
                if isinstance(descriptor, _DESCRIPTORS) and name not in ("__dict__", "__weakref__"):
                    try:
                        value = descriptor.__get__(error)
                    except AttributeError:
                        continue
                    if value is not None:
                        found[depth, name] = (
                            LeftBehind(value)
                            if base is AttributeError and name == "obj"
                            else part(value)
                        )
    return found


def _part(value: Any, dumps: Callable[[Any], bytes]) -> Any:
    """The value, or what stands for it where that can't be sent."""
    if limit.part_bytes is None or isinstance(value, (int, float, BaseException, type(None))):
        return value
    try:
        data = dumps(value)
        if len(data) <= limit.part_bytes:
            pickle.loads(data)
            return value
    except Exception:  # of the user's methods, too
        pass
    return LeftBehind(value)


def _make(kind: type[BaseException], arguments: tuple[Any, ...]) -> BaseException:
    own = next(base for base in kind.__mro__ if not base.__flags__ & _HEAP_TYPE)
    error: BaseException = own.__new__(kind, *arguments)
    return error


def _settle(error: BaseException, state: Any) -> None:
    """Give the exception what it had. Its own `__setattr__` is not asked: there are frozen ones."""
    (cause, context, suppressed, trace), own = state
    set_attribute = BaseException.__setattr__
    if len(own) == 3:
        arguments, held, members = own
        set_attribute(error, "args", arguments)
        vars(error).update(held)
        for (depth, name), value in members.items():
            vars(type(error).__mro__[depth])[name].__set__(error, value)
    else:
        state, notes = own
        if state is not None:
            error.__setstate__(state)
        if notes is not None:
            vars(error)["__notes__"] = notes
    set_attribute(error, "__cause__", cause)
    set_attribute(error, "__context__", context)
    set_attribute(error, "__suppress_context__", suppressed)
    set_attribute(error, "__traceback__", _load_traceback(trace))


# ---- raising -------------------------------------------------------------------------------------


def _ended() -> Generator[None, None, None]:
    yield


_throwing = _ended()
_throwing.close()
throw = _throwing.throw
"""Raises an exception as it is. A `raise` would change its context."""


def adopt(error: BaseException) -> BaseException:
    """Return a task's exception with what is being handled here as its first context."""
    handled = sys.exception()
    seen = {id(one) for one in _contexts(handled)}
    first = [one for one in _contexts(error) if id(one) not in seen]
    if handled is not None and first and first[-1].__context__ is None:
        BaseException.__setattr__(first[-1], "__context__", handled)
    return error


def _contexts(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        yield error
        seen.add(id(error))
        error = error.__context__


# ---- telling -------------------------------------------------------------------------------------


def tidy(error: BaseException | None) -> None:
    """Make an exception, and what led to it, look as if its tasks had been plain calls."""
    seen: set[int] = set()
    left = [error]
    while left:
        error = left.pop()
        if error is not None and id(error) not in seen:
            seen.add(id(error))
            BaseException.__setattr__(
                error, "__traceback__", without_own_frames(error.__traceback__)
            )
            if isinstance(error.__cause__, RemoteTraceback) and not isinstance(error, TaskError):
                BaseException.__setattr__(error, "__cause__", None)
            left += [error.__cause__, error.__context__]
            if isinstance(error, BaseExceptionGroup):
                left += error.exceptions


def watch_uncaught() -> None:
    """From now on, leave the grid's frames out of the traceback that ends the script."""

    def tidying(tell: Callable[..., None]) -> Callable[..., None]:
        def excepthook(
            kind: type[BaseException], error: BaseException, trace: types.TracebackType | None
        ) -> None:
            tidy(error)
            # Before Python 3.13 the built-in hook formats frames itself, with their full file
            # names.
            show = (
                traceback.print_exception if _renames_files and tell == sys.__excepthook__ else tell
            )
            show(kind, error, error.__traceback__)

        return excepthook

    if sys.excepthook is not patches.installed().get("sys.excepthook"):
        patches.replace("sys.excepthook", tidying)


_renames_files = False


def name_files_as_at_home(folder: str) -> None:
    """Have tracebacks and warnings name files below this folder relative to the working folder."""
    global _renames_files
    _renames_files, work = True, os.getcwd()

    def rename(call: patches.Call, path: Any) -> None:
        if (
            isinstance(call.result, str)
            and isinstance(path, str)
            and path.startswith(folder + os.sep)
        ):
            call.result = call.result.replace(path, os.path.relpath(path, work), 1)

    def in_frame(call: patches.Call) -> None:
        rename(call, getattr(call.argument(1, "frame_summary"), "filename", None))

    patches.observe("traceback.StackSummary.format_frame_summary", after=in_frame)
    patches.observe(
        "warnings.formatwarning", after=lambda call: rename(call, call.argument(2, "filename"))
    )
