"""Pickles exceptions so that a task's failure looks like the failure of a local call.

A task runs in a worker process, and its exception is raised again in the user's script. Plain
pickle would drop the exception's traceback, cause and context. This module preserves them, together
with the exception's attributes and notes.

- Loading does not call the exception's constructor, because many constructors don't accept the
  values in `args`. If a class defines its own pickling method, that method is used instead.
- Frames can't be pickled, so a traceback is sent as a list of source positions, without the frames
  of the grid's own code. The receiver creates a dummy frame for each position.
- An attribute that can't be pickled, or is too large, is replaced with a `LeftBehind` object that
  has the same `repr`.

The last two sections of the file raise a task's exceptions in the script and control how they are
printed.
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
from grid.api.call_types import Args
from grid.api.errors import RemoteTraceback, TaskError
from grid.api.pickling import paths

FRAMES_MAX = 1000
"""The maximum number of frames that are sent. A longer traceback loses frames from its middle."""
TEXT_MAX = 10_000
"""The maximum number of characters that `LeftBehind` keeps of a value's `repr`."""
_OWN_CODE = sys.modules["grid"].__path__[0] + os.sep
_HEAP_TYPE = 1 << 9
"""The bit of `type.__flags__` that marks a class which was created at run time. Built-in exceptions
don't have this bit.
"""
_DESCRIPTORS = (types.MemberDescriptorType, types.GetSetDescriptorType)


class LeftBehind:
    """A substitute for a value in an exception that could not be sent. It has the value's `repr`
    and `dir`, so error messages look the same.
    """

    def __init__(self, value: Any) -> None:
        try:
            self._text = repr(value)[:TEXT_MAX]
            self._names = sorted(dir(value))
        except Exception:
            self._text = f"<{type(value).__name__} object>"
            self._names = []

    def __repr__(self) -> str:
        return self._text

    def __dir__(self) -> list[str]:
        # Python uses this list for the "Did you mean" hint of an AttributeError.
        return self._names


class _Limit(threading.local):
    part_bytes: int | None = None
    """The size limit for the pickle of each argument and attribute of an exception. A value that
    exceeds the limit or can't be pickled becomes a `LeftBehind`. None turns these checks off.
    """


limit = _Limit()
"""The current thread's limit. Checking each argument and attribute is slow. Callers therefore first
try to pickle the exception without a limit, and set one only if that fails.
"""


# ---- tracebacks ----


class Place(NamedTuple):
    """The source position of one frame in a traceback."""

    file: Any
    """The path. The sender may put a `PortablePath` here, which loads as the receiver's path."""
    name: str
    qualified_name: str
    line: int
    end_line: int
    column: int
    """The column at which the failing expression starts, or -1 if it is unknown."""
    end_column: int
    names: tuple[str, ...] = ()
    """The variables that were defined in the frame. They are sent only for the last frame of a
    NameError, where Python uses them for its "Did you mean" hint.
    """


def _is_grid_frame(trace: types.TracebackType) -> bool:
    return trace.tb_frame.f_code.co_filename.startswith(_OWN_CODE)


def _entries(trace: types.TracebackType | None) -> Iterator[types.TracebackType]:
    while trace is not None:
        yield trace
        trace = trace.tb_next


def _dump_traceback(error: BaseException) -> tuple[Place, ...]:
    traces = [trace for trace in _entries(error.__traceback__) if not _is_grid_frame(trace)]
    if len(traces) > FRAMES_MAX:
        traces[FRAMES_MAX // 2 : -FRAMES_MAX // 2] = []
    return tuple(
        _place(trace, isinstance(error, NameError) and trace is traces[-1]) for trace in traces
    )


def _place(trace: types.TracebackType, with_names: bool) -> Place:
    frame = trace.tb_frame
    code = frame.f_code
    # `tb_lasti` is a byte offset, and `co_positions` has one entry for every two bytes of code.
    _, end, column, end_column = next(
        itertools.islice(code.co_positions(), trace.tb_lasti // 2, None), (None,) * 4
    )
    line = trace.tb_lineno or 1
    names: set[str] = set()
    if with_names:
        names = {*frame.f_locals, *frame.f_globals}
    if end is None or column is None or end_column is None or (line, column) > (end, end_column):
        end = line
        column = -1
        end_column = -1
    position = line, end, column, end_column
    return Place(
        paths.portable_file(code.co_filename),
        code.co_name,
        code.co_qualname,
        *position,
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
    """Return a dummy frame for the `Place` with these fields, and the offset of an instruction at
    that position.

    Python has no constructor for frames. We compile a tiny generator with the wanted file name and
    position, and take its frame without ever running it. The offset is -1 if no instruction
    matches.
    """
    place = Place(*entry)
    tree = ast.parse("lambda: (yield)", mode="eval")
    for node in ast.walk(tree):
        if isinstance(node, ast.expr):
            node.lineno, node.end_lineno = place.line, place.end_line
            node.col_offset, node.end_col_offset = max(0, place.column), max(0, place.end_column)
    code = compile(tree, place.file, "eval").co_consts[0]
    code = code.replace(co_name=place.name, co_qualname=place.qualified_name)
    wanted_position = (place.line, place.end_line, place.column, place.end_column)
    instruction = next(
        (
            2 * index
            for index, position in enumerate(code.co_positions())
            if position == wanted_position
        ),
        -1,
    )
    generator = types.FunctionType(
        code, {name: None for name in place.names if name != "__builtins__"}
    )()
    return generator.gi_frame, instruction


def without_own_frames(trace: types.TracebackType | None) -> types.TracebackType | None:
    """Unlink the frames of the grid's own code from a traceback, and return the first remaining
    entry.
    """
    kept = [entry for entry in _entries(trace) if not _is_grid_frame(entry)]
    for entry, following in itertools.zip_longest(kept, kept[1:]):
        entry.tb_next = following
    return kept[0] if kept else None


# ---- pickling ----


def reduce_exception(error: BaseException, dumps: Callable[[Any], bytes]) -> Any:
    """Return the tuple from which pickle rebuilds an exception, in the format of `__reduce__`.

    `dumps` is the pickling function that tests whether an argument or attribute can be sent.
    """

    def part(value: Any) -> Any:
        return _part(value, dumps)

    kind = type(error)
    # An exception from a nested task may have a `RemoteTraceback` that the grid attached. It is
    # dropped, and so is the `__suppress_context__` that attaching a cause has set.
    cause = None if isinstance(error.__cause__, RemoteTraceback) else error.__cause__
    # Both results below end with (state, list items, dict items, state setter). The state is this
    # chain and the exception's contents, which `_settle` unpacks.
    chain = (
        cause,
        error.__context__,
        error.__suppress_context__ and error.__cause__ is cause,
        _dump_traceback(error),
    )
    # A limit means that a first attempt has failed, so the class's own method is not tried again.
    if limit.part_bytes is None and _has_own_pickling(kind):
        reduced = (
            copyreg.dispatch_table[kind](error)
            if kind in copyreg.dispatch_table
            else error.__reduce_ex__(5)
        )
        if type(reduced) is tuple:
            # A reduce tuple may end before its state, so pad it with None.
            make, arguments, own_state = (*reduced, None)[:3]
            return (
                make,
                arguments,
                (chain, (own_state, vars(error).get("__notes__"))),
                None,
                None,
                _settle,
            )
    # These go to `__new__`. An exception group can get its members in no other way.
    new_arguments = (
        (error.message, error.exceptions) if isinstance(error, BaseExceptionGroup) else ()
    )
    attributes = {name: part(value) for name, value in vars(error).items()}
    return (
        _make,
        (kind, new_arguments),
        (chain, (tuple(map(part, error.args)), attributes, _members(error, part))),
        None,
        None,
        _settle,
    )


def _has_own_pickling(kind: type[BaseException]) -> bool:
    """Return True if an exception class has its own pickling method or a copyreg entry."""
    methods = [name for base in kind.__mro__ if base.__flags__ & _HEAP_TYPE for name in vars(base)]
    return kind in copyreg.dispatch_table or "__reduce__" in methods or "__reduce_ex__" in methods


def _members(error: BaseException, part: Callable[[Any], Any]) -> dict[tuple[int, str], Any]:
    """Return the attributes that an exception stores outside its `__dict__`, such as slots.

    Each key holds the index of the defining class in the `__mro__`, and the attribute's name.
    `part` replaces a value that can't be sent (see `_part`). The `obj` of an AttributeError is
    never sent, because the error message needs only that object's `repr` and `dir`.
    """
    members = {}
    for depth, base in enumerate(type(error).__mro__):
        if base not in (BaseException, BaseExceptionGroup, object):
            for name, descriptor in vars(base).items():
                if isinstance(descriptor, _DESCRIPTORS) and name not in ("__dict__", "__weakref__"):
                    try:
                        value = descriptor.__get__(error)
                    except AttributeError:
                        continue
                    if value is not None:
                        members[depth, name] = (
                            LeftBehind(value)
                            if base is AttributeError and name == "obj"
                            else part(value)
                        )
    return members


def _part(value: Any, dumps: Callable[[Any], bytes]) -> Any:
    """Return `value`, or a `LeftBehind` if a limit is set and the value can't be sent within it."""
    if limit.part_bytes is None or isinstance(value, (int, float, BaseException, type(None))):
        return value
    try:
        data = dumps(value)
        if len(data) <= limit.part_bytes:
            # Some values can be pickled but not loaded, which would lose the whole exception.
            pickle.loads(data)
            return value
    except Exception:
        # A user's pickling methods may raise anything.
        pass
    return LeftBehind(value)


def _make(kind: type[BaseException], arguments: Args) -> BaseException:
    """Create an empty exception without calling the constructor of its class. Pickles call this
    function by name.
    """
    builtin_base = next(base for base in kind.__mro__ if not base.__flags__ & _HEAP_TYPE)
    error: BaseException = builtin_base.__new__(kind, *arguments)
    return error


def _settle(error: BaseException, state: Any) -> None:
    """Restore the state of an unpickled exception. Pickles call this function by name.

    The class's own `__setattr__` is bypassed, because some exceptions are frozen.
    """
    (cause, context, suppressed, trace), contents = state
    set_attribute = BaseException.__setattr__
    # `contents` has three parts if `_make` created the exception, and two if the exception's class
    # has its own pickling method.
    if len(contents) == 3:
        arguments, attributes, members = contents
        set_attribute(error, "args", arguments)
        vars(error).update(attributes)
        for (depth, name), value in members.items():
            vars(type(error).__mro__[depth])[name].__set__(error, value)
    else:
        # From here on, `state` is the one that the class's own method has returned.
        state, notes = contents
        if state is not None:
            error.__setstate__(state)
        if notes is not None:
            vars(error)["__notes__"] = notes
    set_attribute(error, "__cause__", cause)
    set_attribute(error, "__context__", context)
    set_attribute(error, "__suppress_context__", suppressed)
    set_attribute(error, "__traceback__", _load_traceback(trace))


IMPORTABLE = (_make, _settle, Place)
"""The functions and classes that the pickle of every exception names."""

# ---- raising ----


def _ended() -> Generator[None, None, None]:
    yield


_throwing = _ended()
_throwing.close()
throw = _throwing.throw
"""A function that raises an exception unchanged. We need it because a `raise` statement would
overwrite the exception's `__context__`, whereas the `throw` method of a closed generator doesn't.
"""


def adopt(error: BaseException) -> BaseException:
    """Chain a task's exception to the exception that this thread is handling, and return it.

    The handled exception becomes the oldest entry in the chain of `__context__`, as it would if the
    task had been a local call.
    """
    handled = sys.exception()
    handled_ids = {id(link) for link in _contexts(handled)}
    task_chain = [link for link in _contexts(error) if id(link) not in handled_ids]
    if handled is not None and task_chain and task_chain[-1].__context__ is None:
        BaseException.__setattr__(task_chain[-1], "__context__", handled)
    return error


def _contexts(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and its chain of contexts. Stop if the chain forms a cycle."""
    seen = set()
    while error is not None and id(error) not in seen:
        yield error
        seen.add(id(error))
        error = error.__context__


# ---- printing ----


def tidy(error: BaseException | None) -> None:
    """Make an exception print as if the tasks had been local calls.

    This removes the grid's own frames. It also removes a cause that is a `RemoteTraceback` (the
    worker's traceback as text), except from a `TaskError`. Causes, contexts and the members of
    exception groups are treated in the same way.
    """
    seen: set[int] = set()
    pending_errors = [error]
    while pending_errors:
        error = pending_errors.pop()
        if error is not None and id(error) not in seen:
            seen.add(id(error))
            BaseException.__setattr__(
                error, "__traceback__", without_own_frames(error.__traceback__)
            )
            # A `TaskError` stands in for an exception that couldn't be sent, so the text is its
            # only record of the task's frames.
            if isinstance(error.__cause__, RemoteTraceback) and not isinstance(error, TaskError):
                BaseException.__setattr__(error, "__cause__", None)
            pending_errors += [error.__cause__, error.__context__]
            if isinstance(error, BaseExceptionGroup):
                pending_errors += error.exceptions


def watch_uncaught() -> None:
    """Install a `sys.excepthook` that hides the grid's own frames when an exception ends the
    script.
    """

    def tidying(original_hook: Callable[..., None]) -> Callable[..., None]:
        def excepthook(
            kind: type[BaseException], error: BaseException, trace: types.TracebackType | None
        ) -> None:
            tidy(error)
            # Before Python 3.13, the built-in hook does not use the `traceback` module. It would
            # miss the patch from `show_relative_paths` and print absolute paths.
            show = (
                traceback.print_exception
                if _renames_files and original_hook == sys.__excepthook__
                else original_hook
            )
            show(kind, error, error.__traceback__)

        return excepthook

    # Do nothing if our wrapper is the hook already. `replace` calls `tidying` with the current
    # hook, and uses the result in its place.
    if sys.excepthook is not patches.installed().get("sys.excepthook"):
        patches.replace("sys.excepthook", tidying)


_renames_files = False
"""True once `show_relative_paths` has been called."""


def show_relative_paths(folder: str) -> None:
    """Make tracebacks and warnings show the files below `folder` relative to the working folder.

    `folder` holds this machine's copy of the job's files, and its absolute path means nothing to
    the user.
    """
    global _renames_files
    _renames_files, workdir = True, os.getcwd()

    def rename(call: patches.Call, path: Any) -> None:
        """Shorten `path` in `call.result`, the text that a formatting function has returned."""
        if (
            isinstance(call.result, str)
            and isinstance(path, str)
            and path.startswith(folder + os.sep)
        ):
            call.result = call.result.replace(path, os.path.relpath(path, workdir), 1)

    def in_frame(call: patches.Call) -> None:
        rename(call, getattr(call.argument(1, "frame_summary"), "filename", None))

    patches.observe("traceback.StackSummary.format_frame_summary", after=in_frame)
    patches.observe(
        "warnings.formatwarning", after=lambda call: rename(call, call.argument(2, "filename"))
    )
