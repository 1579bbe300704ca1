"""The registry of all functions that the grid replaces in users' processes.

Scripts and tasks should behave as if they ran in one process. The grid must therefore notice when
they call certain functions, such as `os.chdir` or `open`. It wraps those functions.

The page docs/reference/differences.md lists the patches and their reasons. A test compares it
with the patches in real processes. No other module assigns to a function of the standard library or
of a package.

A function gets one wrapper, however many parts of the grid are interested in it. Those parts
register with `notify`, `observe` or `replace`. The wrapper should be indistinguishable from the
original:

- It is an object, not a function, so it binds as a method only if the original does.
- It takes all attributes from the original, including `__class__`. It therefore has the same name,
  docstring and signature, and it is pickled to the same bytes.
- It equals the original and has the same hash, so it is found in sets that hold the original, such
  as `os.supports_fd`.
- Arguments reach the original unchanged, so the original raises the errors for invalid arguments.
- Tracebacks and warnings name the caller's line. Patches from `notify` and `replace` add no frame
  to the stack at all. For patches from `observe`, see `_forwarder`.

Only `is` and `type()` can distinguish a wrapper from its original. Patches last until the process
ends.

`import grid` loads this file, so every script loads whatever this file imports. Those imports must
therefore be fast and must have no side effects on the script.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from types import CodeType, FrameType, FunctionType, MethodType, TracebackType
from typing import Any, Final, cast

CALL_SITES_MAX: Final = 1024
"""The number of call sites for which `_forwarder` caches its code. A cache miss costs a
microsecond.
"""
FORWARDER_NAME: Final = "<patched call>"
"""The name of the frame that calls an observed function. Its variables are `function`, `args` and
`kwargs`.
"""
_NO_CONTEXT: Final = nullcontext()
_ALIASES: Final = {
    "builtins.open": (
        "io.open",
        "_io.open",
        "bz2._builtin_open",
        "tarfile.bltn_open",
        "tokenize._builtin_open",
    ),
    "os.scandir": ("glob._StringGlobber.scandir",),
    "_sqlite3.connect": ("sqlite3.connect", "sqlite3.dbapi2.connect"),
    "_locale.setlocale": ("locale._setlocale",),
    "_csv.field_size_limit": ("csv.field_size_limit",),
    "_csv.register_dialect": ("csv.register_dialect",),
    "_csv.unregister_dialect": ("csv.unregister_dialect",),
}
"""Other names that the standard library has for a patched function. These names may be bound before
the patch is installed, so they are patched too.
"""

exists: Final = functools.partial(os.access, mode=os.F_OK)
"""Return whether a path exists. Unlike `os.path.exists`, this calls no patched function."""


class Call:
    """One call of an observed function, as its hooks see it.

    A hook that runs after the call may replace `result`, or set `error` to None to make the call
    succeed. Any hook may raise an error of its own.
    """

    __slots__ = ("after", "args", "context", "error", "frame", "kwargs", "result")

    def __init__(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], frame: FrameType | None
    ) -> None:
        self.args = args
        self.kwargs = kwargs
        self.frame = frame
        """The caller's frame. It is None if the interpreter itself makes the call, as for
        `atexit`.
        """
        self.result: Any = None
        self.error: BaseException | None = None
        self.after: list[Hook] = []
        """Extra hooks to run after this one call. A hook that runs before the call may add to
        them.
        """
        self.context: AbstractContextManager[None] = _NO_CONTEXT
        """The context in which the function runs. A hook that runs before the call may set it."""

    def argument(self, position: int, name: str, default: Any = None) -> Any:
        """Return an argument, whether it was passed by position or by keyword."""
        return self.args[position] if position < len(self.args) else self.kwargs.get(name, default)

    def callers(self) -> Iterator[FrameType]:
        """Yield the caller's frame and those above it, without the frames of other patches."""
        frame = self.frame
        while frame is not None:
            if frame.f_globals is not globals() and frame.f_code.co_name != FORWARDER_NAME:
                yield frame
            frame = frame.f_back


Hook = Callable[[Call], object]


class _Patch:
    """Everything that is registered for one function."""

    def __init__(self, original: Any) -> None:
        self.original = original
        self.target = original
        """The function that does the work. It is the original, unless `replace` was called."""
        self.listeners: list[Callable[[], object]] = []
        self.before: list[Hook] = []
        self.after: list[Hook] = []

    def resolve(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> Any:
        """Return the callable that receives the arguments of one call."""
        # During shutdown, `__del__` methods may still call the wrapper although the grid's modules
        # are gone, so no hooks are run. `is_finalizing` is a default argument because the global
        # `sys` may be gone too.
        if is_finalizing():
            return self.target
        for listener in self.listeners:
            listener()
        return self._observed if self.before or self.after else self.target

    def _observed(self, /, *args: Any, **kwargs: Any) -> Any:
        frame = sys._getframe().f_back
        call = Call(args, kwargs, frame)
        try:
            for hook in self.before:
                hook(call)
        except Exception as error:
            # The hooks' frames would only distract from the caller's line.
            error.__traceback__ = None
            raise
        after = [*call.after, *self.after]
        call.after = []
        caller = frame or sys._getframe()
        forward = FunctionType(
            _forwarder(caller.f_code.co_filename, caller.f_lineno or 1), caller.f_globals
        )
        # `caller` may be this very frame, which would then refer to itself and outlive the call.
        del caller
        try:
            with call.context:
                call.result = forward(self.target, args, kwargs)
        except Exception as error:
            # The error's traceback refers to this frame, so keeping the error or the traceback in a
            # local variable would create a reference cycle. The cycle would keep all callers'
            # frames alive, and with them files that should have been closed.
            call.error = error
            try:
                for hook in after:
                    hook(call)
                if call.error is None:
                    return call.result
            finally:
                call.error = None
            error.__traceback__ = _without_our_frames(error.__traceback__)
            raise
        for hook in after:
            hook(call)
        return call.result


def _without_our_frames(traceback: TracebackType | None) -> TracebackType | None:
    """Skip the frames of `_Patch._observed` and of its forwarder."""
    return traceback and traceback.tb_next and traceback.tb_next.tb_next


@functools.lru_cache(CALL_SITES_MAX)
def _forwarder(file: str, line: int) -> CodeType:
    """Return the code of a function that forwards a call and appears to be at `file` and `line`.

    When a function warns, Python attributes the warning to the calling frame. The warning shows
    that frame's file and line. The frame's globals decide which filters apply and whether the
    warning was shown before. An observed function is therefore called from a frame with the file,
    line and globals of the real caller.
    """
    code = (lambda function, args, kwargs: function(*args, **kwargs)).__code__
    return code.replace(co_filename=file, co_firstlineno=line, co_name=FORWARDER_NAME)


class _Wrapper:
    """Stands in for a function that doesn't bind as a method, such as a built-in one."""

    __slots__ = ("__weakref__", "_patch")

    def __init__(self, patch: _Patch) -> None:
        object.__setattr__(self, "_patch", patch)

    @property
    def __call__(self) -> Any:
        """The callable that handles this call.

        A `__call__` method would stay on the stack during the call. This property has already
        returned when Python calls its value, so it adds no stack frame.
        """
        return object.__getattribute__(self, "_patch").resolve()

    def __getattribute__(self, name: str) -> Any:
        # Merely reading `wrapper.__call__` must not reach the property, which runs the listeners. A
        # real call looks the property up on the class, and doesn't come through here.
        if name == "__call__":
            return functools.partial(cast(Any, self))
        if name in ("_patch", "__get__", "__reduce__", "__reduce_ex__"):
            return object.__getattribute__(self, name)
        return getattr(self._patch.original, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._patch.original, name, value)

    def __reduce__(self) -> str:
        return str(self._patch.original.__qualname__)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._patch.original

    def __hash__(self) -> int:
        return hash(self._patch.original)

    def __repr__(self) -> str:
        return repr(self._patch.original)


class _BindingWrapper(_Wrapper):
    """Stands in for a function that is written in Python, and binds as a method in the same way."""

    __slots__ = ()

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)


_installed: dict[str, _Wrapper] = {}


def installed() -> dict[str, Any]:
    """Return this process's wrappers, by the dotted names under which they were registered."""
    return dict(_installed)


def is_loaded(name: str) -> bool:
    """Return whether the function with this dotted name exists, without importing anything."""
    owner, attribute = _locate(name)
    return hasattr(owner, attribute)


def original(name: str) -> Any:
    """Return the function with this dotted name, for a call that no hook should notice."""
    return _patch(name).original


def notify(name: str, listener: Callable[[], object]) -> None:
    """Call `listener` just before each call of the function `name`. This is cheaper than
    `observe`.
    """
    _patch(name).listeners.append(listener)


def observe(name: str, *, before: Hook | None = None, after: Hook | None = None) -> None:
    """Run the hooks `before` and `after` around each call of the function `name`.

    Each hook gets a `Call`. Hooks run in the order in which they were registered.
    """
    patch = _patch(name)
    if before is not None:
        patch.before.append(before)
    if after is not None:
        patch.after.append(after)


def replace(name: str, make: Callable[[Any], Callable[..., Any]]) -> None:
    """Redirect all calls of the function `name` to a replacement.

    `make` is called with the current implementation, and returns the replacement.
    """
    patch = _patch(name)
    patch.target = make(patch.target)


def _patch(name: str) -> _Patch:
    """Return the patch of a loaded function, and install its wrapper if it has none yet."""
    owner, attribute = _locate(name)
    original = getattr(owner, attribute, None)
    # If the function is missing, the script has replaced its class, perhaps with a mock. There is
    # then nothing to patch.
    if original is None:
        return _Patch(None)
    if isinstance(original, _Wrapper):
        existing_patch: _Patch = original._patch
        return existing_patch
    patch = _Patch(original)
    wrapper = _installed[name] = (
        _BindingWrapper if hasattr(type(original), "__get__") else _Wrapper
    )(patch)
    setattr(owner, attribute, wrapper)
    # Patch the module that defines the function too, because pickle looks it up there (`os.chdir`
    # is `posix.chdir`). Also patch `__main__`, because the script may have imported the function by
    # name. If the script itself defined the function, its name in `__main__` is left unpatched.
    module = getattr(original, "__module__", None)
    defined_as = getattr(original, "__name__", attribute)
    other_names = (
        () if module == "__main__" else (f"{module}.{defined_as}", f"__main__.{attribute}")
    )
    for holder, alias in map(_locate, (*other_names, *_ALIASES.get(name, ()))):
        if _attribute(holder, alias) is original:
            setattr(holder, alias, wrapper)
    return patch


def _attribute(holder: Any, name: str) -> Any:
    """Return an attribute of `holder`, or None, without calling its `__getattr__`.

    In a worker, the `__getattr__` of `__main__` would load the script's definitions.
    """
    try:
        return cast(Any, type(holder)).__getattribute__(holder, name)
    except AttributeError:
        return None


def _locate(name: str) -> tuple[Any, str]:
    """Return the module or class that owns a dotted name, and the name's last part.

    The owner is None if it is not loaded.
    """
    path, _, attribute = name.rpartition(".")
    if not path or path in sys.modules:
        return sys.modules.get(path), attribute
    owner, part = _locate(path)
    return getattr(owner, part, None), attribute
