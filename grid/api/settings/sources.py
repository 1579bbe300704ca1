"""Makes tasks run the same version of the user's modules as their caller.

A worker imports a module from its file, and that file may have been edited since the caller
imported it. The caller may also have reloaded the module, while a worker still has the old version.
The caller therefore remembers the source code that each of its own modules runs, and a worker runs
that code in place of the file.

- A script sends a module's source only if it has reloaded the module or the file has changed.
- An interactive process, such as a notebook's kernel, always sends it. Its user may save a file
  at any moment, such as in the middle of a map, before a new worker imports that file.
- IPython's `%autoreload` may patch functions in place without an import. If a module's file and its
  functions have both changed, the module counts as reloaded from that file.
- A worker runs a module again only if its source differs, or if it depends on such a module. It
  then has the same code as a worker that starts later.

Source code reaches a worker by one of two routes:

1. `Modules.capture` (in `modules.py`) includes `Sources.reloaded`. This suffices for a script that
   has only reloaded modules. Like `importlib.reload`, the worker leaves their dependents alone.
2. In all other cases, `Sources.capture` returns the code, and the worker keeps it in
   `Sources.sent`. This route takes precedence, and dependent modules are run again too.

Either way, `Modules.enter` passes the code to `Sources.run`, which updates the loaded modules. For
a module that is imported later, the import hook asks `Sources.source_for`.

`import grid` loads this file, so its top-level imports must be fast.
"""

from __future__ import annotations

import io
import sys
import types
from collections.abc import Iterable
from itertools import chain, count
from operator import attrgetter, is_
from posix import stat
from typing import Any, Final, TypeAlias

from grid.api.module_lookup import if_imported
from grid.api.pickling.module_origin import is_interactive

_patchable: Final = attrgetter("__code__", "__closure__")
"""Returns the parts of a function that are watched for patches by `%autoreload`."""

_Texts: TypeAlias = dict[str, bytes]
"""The source code of modules, by the module's name."""


def on_cell_end(callback: Any) -> None:
    """Have `callback` called with the result of each cell, if this process runs IPython."""
    if shell := if_imported("IPython", "get_ipython", lambda: None)():
        shell.events.register("post_run_cell", callback)


def _stamp(path: str) -> tuple[int, int] | None:
    """Return a value that changes when the file is edited, or None if the file is gone."""
    try:
        return (status := stat(path)).st_mtime_ns, status.st_size
    except OSError:
        return None


def _read(path: str) -> bytes | None:
    """Return the contents of a source file, or None if it can't be read."""
    try:
        with io.open_code(path) as file:
            return file.read()
    except OSError:
        return None


def functions_in(values: Iterable[Any], module: str) -> list[types.FunctionType]:
    """Return the functions among `values`, in classes of `module`, and inside decorators."""
    import gc

    # Search breadth first: the loop appends to the list that it iterates over. A decorator keeps
    # the original function in a closure or in a wrapper object. `gc.get_referents` looks inside
    # both without running the user's code.
    by_id = {id(value): value for value in values if callable(value)}
    for value in (queue := list(by_id.values())):
        if not issubclass(type(value), type):
            is_function = type(value) is types.FunctionType
            parts = gc.get_referents(*(value.__closure__ or ()) if is_function else (value,))
        else:
            parts = list(vars(value).values()) if value.__module__ == module else []
        queue += [
            by_id.setdefault(id(part), part)
            for part in parts
            if id(part) not in by_id
            and (callable(part) or issubclass(type(part), (property, classmethod)))
        ]
    return [value for value in queue if type(value) is types.FunctionType]


def is_outdated(old: Any, new: Any) -> bool:
    """Return True if a function or class has code that its reloaded version `new` lacks."""
    old_codes, new_codes = (
        {function.__code__ for function in functions_in([value], old.__module__)}
        for value in (old, new)
    )
    return not old_codes <= new_codes


class _Version:
    """The source code that a module runs, and the module's names and functions at that time."""

    def __init__(self, module: types.ModuleType, source: bytes) -> None:
        self.module = module
        self.source = source
        self.is_reloaded = False
        self.path = str(module.__file__)
        self.stamp = _stamp(self.path)
        """The file counts as edited once its stamp differs from this one."""
        self.values = dict(vars(module))
        """The module's globals, as they were when `source` had just run."""
        self.functions = (
            functions_in(self.values.values(), module.__name__) if is_interactive() else []
        )
        self.parts = list(chain.from_iterable(map(_patchable, self.functions)))
        """The code and the closure of each function, alternating in one flat list."""

    def is_patched(self) -> bool:
        """Return True if the code of one of the functions has been replaced in place."""
        return not all(map(is_, chain.from_iterable(map(_patchable, self.functions)), self.parts))

    def own_code(self) -> set[int]:
        """Return the ids of the code objects that the module itself had defined."""
        return {
            id(code)
            for function, code in zip(self.functions, self.parts[::2], strict=True)
            if function.__globals__.get("__name__") == self.module.__name__
        }


class Sources:
    """Tracks the modules' source code. It implements `grid.api.session.process_state.Aspect`."""

    name = "sources"

    def __init__(self) -> None:
        self.versions: dict[str, _Version] = {}
        """The version of each module, in the order in which their imports ended."""
        self.reloaded: _Texts = {}
        """The source code of each module that this process has reloaded."""
        self.borrowed: dict[tuple[str, str], tuple[types.ModuleType, str]] = {}
        """The names that were imported from a module before its reload, as by `from a import b`.
        Each (module's name, name) maps to the reloaded module and the name in it.
        """
        self.given: _Texts = {}
        """In a worker, the sources that `run` last applied, by whichever route they came."""
        self.sent: _Texts = {}
        """In a worker, the sources that came by route 2, as the caller's result of `capture`. This
        is empty on route 1, and if the caller had nothing to send.
        """
        self._reloads = count()
        self.on_run: Any = None
        """`Modules.note`, which `run` calls with each module that it has run again. That in turn
        calls `note`, and so updates `versions`.
        """

    def source_for(self, module: types.ModuleType) -> bytes | None:
        """Return the code to run in place of the file of a module that is about to be imported.

        None means that the file is to be run, as it is for every reload.
        """
        version = self.versions.get(module.__name__)
        if version is None or version.module is not module:
            return (self.sent or self.given).get(module.__name__)
        # We know this module object, so it is being reloaded. If that succeeds, `note` records the
        # new code. If it fails, workers need the old code, and the new stamp keeps `refresh` from
        # taking the edited file for the module's code.
        version.stamp = _stamp(version.path)
        self.reloaded[module.__name__] = version.source
        return None

    def note(self, module: types.ModuleType, source: bytes | None = None) -> None:
        """Record that a module has run `source`, or else its file."""
        name = module.__name__
        path = str(module.__file__)
        if not path.endswith(".py") or (text := _read(path) if source is None else source) is None:
            return
        old_version = self.versions.get(name)
        self.versions[name] = _Version(module, text)
        # The same module object has run its file again, so this is a reload.
        if old_version is not None and old_version.module is module and source is None:
            # A reload of the same text may have other effects, as when a variable of the
            # environment has changed. Workers may have been sent this text already, by an
            # interactive process or after an earlier reload. A numbered comment at its end makes it
            # differ, so that they run it again.
            may_repeat_text = is_interactive() or old_version.is_reloaded
            comment = b"\n# Reload %d\n" % next(self._reloads) if may_repeat_text else b""
            self.versions[name].is_reloaded = True
            self.reloaded[name] = self.versions[name].source = text + comment
            # Find the globals of other modules that hold one of the old version's objects. The
            # reload has not updated them (see `modules._left_behind`).
            old_names = {
                id(value): key for key, value in old_version.values.items() if key[:2] != "__"
            }
            self.borrowed.update(
                ((importer, key), (module, old_names[id(value)]))
                for importer, version in list(self.versions.items())
                for key, value in version.values.items()
                if importer != name and key[:2] != "__" and id(value) in old_names
            )

    def release(self) -> None:
        """Drop all references to the script's objects, so that they can be freed when it ends."""
        self.versions = {}
        self.borrowed = {}

    # ---- the caller ----

    def refresh(self, _cell: object = None) -> None:
        """Record the source of the modules that `%autoreload` has patched in place.

        This also runs after each notebook cell, before the user can edit their files again.
        """
        for name, version in list(self.versions.items()) if is_interactive() else ():
            is_edited = _stamp(version.path) != version.stamp
            if is_edited or version.is_patched():
                live_version = _Version(version.module, version.source)
                if is_edited and live_version.own_code() != version.own_code():
                    self.note(version.module)
                else:
                    # An edit alone or a patch alone is no reload. The old stamp is kept, so that
                    # the edit still counts if `%autoreload` applies it later.
                    live_version.stamp, live_version.values, self.versions[name] = (
                        version.stamp,
                        version.values,
                        live_version,
                    )

    def capture(self) -> _Texts | None:
        """Return the source code of each module whose file a worker can't rely on, or None."""
        self.refresh()
        sources = {
            name: version.source
            for name, version in list(self.versions.items())
            if is_interactive() or name in self.reloaded or _stamp(version.path) != version.stamp
        }
        # A task that makes calls of its own passes on the code that its caller has sent.
        sources = self.given | sources
        # If a script has only reloaded modules to send, `modules.py` sends them (route 1).
        return sources if sources and (is_interactive() or sources != self.reloaded) else None

    def changed(self, state: _Texts | None) -> bool:
        """Return True if a module no longer runs the code in `state`, a result of `capture`."""
        return is_interactive() and any(
            version.is_patched() or (state or {}).get(name) != version.source
            for name, version in list(self.versions.items())
        )

    # ---- the worker ----

    def enter(self, state: _Texts | None) -> None:
        """Use the code in `state` for later imports. `Modules.enter` updates the other modules."""
        self.sent = state or {}

    def run(self, sources: _Texts) -> None:
        """In a worker, re-execute the loaded modules whose code differs from the caller's.

        `sources` has the caller's source code, by module. A module for which only the previous
        caller sent code goes back to the code in its file. If `sent` is not empty, the modules that
        hold values from a re-executed module are executed again too.
        """
        previous_sources, self.given, rerun_modules = self.given, sources, set[str]()
        # The caller's order comes first, in which a module follows those that it imports.
        for name in {**sources, **self.versions} if sources != previous_sources else ():
            if (module := sys.modules.get(name)) is None:
                continue
            running_source = self.versions[name].source if name in self.versions else None
            # Use this caller's code if there is any. Otherwise go back to the file if the previous
            # caller had replaced it, or else keep what is running.
            wanted_source = sources.get(
                name, _read(str(module.__file__)) if name in previous_sources else running_source
            )
            # On route 1, a changed entry stands for a reload, which is repeated here even if the
            # module already runs that text.
            caller_has_reloaded = not self.sent and sources.get(name) != previous_sources.get(name)
            if wanted_source is not None and (
                wanted_source != running_source
                or caller_has_reloaded
                or (rerun_modules and rerun_modules & _source_modules(module))
            ):
                # On route 1 this set stays empty, so that no dependent module is run again.
                rerun_modules.update([name] if self.sent else [])
                self.execute(module, wanted_source)
                self.on_run(module, source=wanted_source)

    @staticmethod
    def execute(module: types.ModuleType, source: bytes) -> None:
        """Run `source` as the code of `module`."""
        exec(compile(source, str(module.__file__), "exec", dont_inherit=True), vars(module))


def _source_modules(module: types.ModuleType) -> set[str]:
    """Return the names of the modules from which the values of `module` come."""
    names = set()
    for value in vars(module).values():
        if type(value) is types.ModuleType:
            names.add(value.__name__)
        elif issubclass(type(value), (type, types.FunctionType)):
            names.add(value.__module__)
        else:
            names.add(type(value).__module__)
    return names


SOURCES = Sources()
