"""What a script changes in its own modules: `import settings; settings.rate = 3`.

A worker imports a module as it is in its file. What the script has changed since is sent with its
functions (see `grid.api.session.process_state`). Rules:

- this is about modules that travel with a job, beside the script and on PYTHONPATH, never installed
  ones;
- rebound names are noticed by identity; data that can change in place is pickled and compared, up
  to a few megabytes;
- a module that was reloaded travels as its source;
- a module that a task imports later is changed then, and is restored for tasks that expect no
  change.

`import grid` loads this file to notice imports, so it imports nothing that a script would notice.
"""

from __future__ import annotations

import builtins
import copyreg
import io
import pickle
import sys
import types
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from operator import is_
from typing import Any, Final

from grid.api import patches
from grid.api.pickling.module_origin import is_own

QUICK_BYTES_MAX = 16 << 10
"""Of one value that is looked at again at each submit, in some 50 µs. Longer ones are when a
function is sent; those that the function itself names are its own business
(`grid.api.analysis.captures`).
"""
VALUE_BYTES_MAX = 4 << 20
"""Of one that is looked at again at all: to pickle it takes the import some 30 ms."""
_CONSTANT = frozenset(
    {
        int,
        float,
        complex,
        str,
        bytes,
        bool,
        type(None),
        types.FunctionType,
        types.BuiltinFunctionType,
    }
)
_CONSTANTS_OF = frozenset(
    {"datetime", "decimal", "fractions", "functools", "logging", "pathlib", "re", "typing", "uuid"}
)
"""Modules whose objects don't change in place, or travel by name."""
Changes = dict[tuple[str, str], Any]
"""Values by module (or class in it, as "module:Class") and name."""


class _Missing:
    """Stands for the value of a name that is not there, also in pickles."""


class _Imported:
    """A module, or a class in it, as it was when the import had ended."""

    __slots__ = ("data", "holder", "large", "pickled", "source", "values")

    def __init__(self, holder: Any) -> None:
        self.holder = holder
        self.source: bytes | None = None
        """Of a module that was loaded again: what it was made from then."""
        if isinstance(holder, type):
            copyreg._slotnames(holder)  # type: ignore[attr-defined]  # pickle would note them in the class later
        self.values = dict(vars(holder))
        self.data: list[Any] = []
        """What can change in place."""
        self.large: list[tuple[Any, bytes]] = []
        """Such that is long, and its pickle."""
        for name, value in self.values.items():
            if name[:2] != "__" and not _is_constant(value) and (pickled := _dump_bounded(value)):
                if len(pickled) <= QUICK_BYTES_MAX:
                    self.data.append(value)
                else:
                    self.large.append((value, pickled))
        self.pickled = _dump(self.data)

    def is_unchanged(self) -> bool:
        """Whether nothing differs at all."""
        return self.looks_unchanged() and all(
            _dump(value) == pickled for value, pickled in self.large
        )

    def looks_unchanged(self) -> bool:
        """Whether nothing differs, but for large data that was changed in place."""
        values = vars(self.holder)
        return (
            len(values) == len(self.values)
            and all(map(is_, values.values(), self.values.values()))
            and (not self.data or _dump(self.data) == self.pickled)
        )

    def differences(self) -> dict[str, Any]:
        """What was bound anew, and all that can change in place if some of it has."""
        now = vars(self.holder)
        changed = set() if _dump(self.data) == self.pickled else set(map(id, self.data))
        changed |= {id(value) for value, pickled in self.large if _dump(value) != pickled}
        found = dict.fromkeys([name for name in self.values if name not in now], _Missing)
        for name, value in now.items():
            other = self.values.get(name, _Missing) is not value or id(value) in changed
            if (
                other
                and name[:2] != "__"
                and sys.modules.get(f"{self.holder.__name__}.{name}", _Missing) is not value
            ):
                found[name] = value  # and no part of a package, which its import put there
        return found


def _is_constant(value: Any) -> bool:
    kind = type(value)
    return (
        kind in _CONSTANT
        or kind.__module__ in _CONSTANTS_OF
        or isinstance(value, (type, types.ModuleType))
    )


class _BoundedBuffer(io.BytesIO):
    """A file that takes VALUE_BYTES_MAX."""

    def write(self, data: Any) -> int:
        """Raises OverflowError."""
        if self.tell() + len(data) > VALUE_BYTES_MAX:
            raise OverflowError
        return super().write(data)


def _dump_bounded(value: Any) -> bytes:
    """As `_dump`; also b"" if it is too long."""
    out = _BoundedBuffer()
    try:
        pickle.Pickler(out, 5).dump(value)
    except Exception:
        return b""
    return out.getvalue()


def _dump(value: Any) -> bytes:
    """For a look in this process alone; b"": it can't be had."""
    try:
        return pickle.dumps(value, 5)
    except Exception:  # a connection, a lock, or what the user's own methods raise
        return b""


class Modules:
    """The aspect `modules`."""

    name = "modules"

    def __init__(self) -> None:
        self.on_import: Any = None
        """Is told of each import, or reload, that has ended."""
        self._imported: dict[str, _Imported] = {}
        self._last: tuple[bytes | None, list[_Imported]] = None, []
        """What was captured last, and the modules as they were then."""
        self._entered: Changes = {}
        """In a worker: what the function that runs wants otherwise."""
        self._sources: dict[str, bytes] = {}
        """Of modules that it wants as they were when its caller had loaded them again."""
        self._originals: dict[str, dict[str, Any]] = {}
        """What was in such modules before."""

    def note(self, module: types.ModuleType) -> None:
        """A module's import, or reload, has ended."""
        name = module.__name__
        if self.on_import is not None:
            self.on_import(module)
        if not is_own(getattr(module, "__file__", None)):
            return
        before = self._imported.get(name)
        self._note(name, module)
        if before is not None and before.holder is module:
            with open(str(module.__file__), "rb") as file:
                self._imported[name].source = file.read()
        elif name in self._sources:
            self._make(name, self._sources[name])
        self._apply(
            {at: value for at, value in self._entered.items() if at[0].partition(":")[0] == name}
        )

    def _note(self, name: str, module: types.ModuleType) -> None:
        self._imported[name] = _Imported(module)
        for key, value in self._imported[name].values.items():
            if isinstance(value, type) and value.__module__ == name:
                self._imported[f"{name}:{key}"] = _Imported(value)

    def release(self) -> None:
        """The script has ended: let go of its globals."""
        self._imported, self._last = {}, (None, [])

    def large_in(self, module: types.ModuleType) -> dict[str, Any]:
        """What a function that uses this module has to look at itself, by name."""
        imported = self._imported.get(module.__name__)
        large = set() if imported is None else {id(value) for value, _ in imported.large}
        return (
            {name: value for name, value in vars(module).items() if id(value) in large}
            if large
            else {}
        )

    # ---- the caller ------------------------------------------------------------------------------

    def capture(self) -> bytes | None:
        """Return what differs, pickled."""
        changes: Changes = {}
        sources: dict[str, bytes] = {}
        seen = []
        for name, imported in list(self._imported.items()):
            if imported.source is not None:
                sources[name] = imported.source
            if imported.is_unchanged():
                seen.append(imported)
            else:
                seen.append(_Imported(imported.holder))
                changes.update(
                    {(name, key): value for key, value in imported.differences().items()}
                )
        state = self._pickle(changes, sources)
        self._last = state, seen
        return state

    def _pickle(self, changes: Changes, sources: dict[str, bytes]) -> bytes | None:
        if not changes and not sources:
            return None
        from grid.api.pickling.pickler import can_send, cloud_dumps

        try:
            return cloud_dumps((changes, sources))
        except Exception:
            warning = "tasks see {}.{} as it was when its module was imported, for what it is now"
            sent = {
                at: value
                for at, value in changes.items()
                if can_send(value, warning.format(*at).replace(":", "."))
            }
            return cloud_dumps((sent, sources))

    def changed(self, state: bytes | None) -> bool:
        """Whether `capture` would return something else now."""
        last, seen = self._last
        if last == state and len(seen) == len(self._imported):
            for imported in seen:
                if not imported.looks_unchanged():
                    break
            else:
                return False
        return self.capture() != state

    # ---- the worker ------------------------------------------------------------------------------

    def enter(self, state: bytes | None) -> None:
        """Make the modules here what they are for the function's caller."""
        known = [at for at in self._entered if at[0] in self._imported]
        self._apply(
            {(name, key): self._imported[name].values.get(key, _Missing) for name, key in known}
        )
        self._entered, sources = pickle.loads(state) if state is not None else ({}, {})
        for name in {**self._sources, **sources}:
            if self._sources.get(name) != sources.get(name):
                self._make(name, sources.get(name))
        self._sources = sources
        self._apply(self._entered)

    def _make(self, name: str, source: bytes | None) -> None:
        """Run this source in a module that is here; None: let it be what it was."""
        if name not in self._imported:
            return
        module = self._imported[name].holder
        original = self._originals.setdefault(name, dict(vars(module)))
        vars(module).clear()
        vars(module).update(original)
        if source is not None:
            exec(compile(source, module.__file__, "exec", dont_inherit=True), vars(module))
        self._note(name, module)
        self._imported[name].source = source

    def _apply(self, changes: Changes) -> None:
        for (name, key), value in changes.items():
            if name in self._imported:
                holder = self._imported[name].holder
                if value is not _Missing:
                    setattr(holder, key, value)
                elif key in vars(holder):
                    delattr(holder, key)


MODULES = Modules()

_USED: Final = ("hashlib", "json", "pickle", "platform", "subprocess", "time")
"""Scripts replace functions of these modules (`time.time = lambda: 0`) that the grid needs."""


def watch(imported: Callable[[types.ModuleType], None]) -> None:
    """Notice when imports end, and tell `imported`. The grid keeps copies of builtins and of the
    modules in `_USED`.
    """
    execute = SourceFileLoader.exec_module
    functions = dict(vars(builtins))
    copies: dict[str, types.ModuleType] = {}

    def ended(module: types.ModuleType) -> None:
        if module.__name__ in _USED:
            copy = copies[module.__name__] = types.ModuleType(module.__name__)
            vars(copy).update(vars(module))
        MODULES.note(module)
        imported(module)

    def exec_module(self: SourceFileLoader, module: types.ModuleType) -> None:
        own = module.__name__.startswith(
            ("grid.api.", "grid.ipc.", "grid.platform.", "grid.worker.")
        )
        if own:
            vars(module)["__builtins__"] = functions
        execute(self, module)
        if own:
            vars(module).update(
                {name: copy for name, copy in copies.items() if name in vars(module)}
            )
        ended(module)

    # Python leaves frames of its import system out of tracebacks: this is one.
    exec_module.__code__ = exec_module.__code__.replace(
        co_filename="<frozen importlib._bootstrap_external>"
    )
    patches.replace("importlib.machinery.SourceFileLoader.exec_module", lambda _: exec_module)
    for module in list(sys.modules.values()):
        if isinstance(module, types.ModuleType) and module.__name__ != "__main__":
            ended(module)
