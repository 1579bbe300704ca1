"""Checks that a process pool's call would see the same variables on the grid as in the pool.

With `--as-is`, calls to a standard process pool, such as `multiprocessing.Pool`, run on the grid
instead. That must not change their results. A standard pool sends functions and classes by name, so
they use the variables of the pool's process, as a fork or a fresh import has left them. The grid
sends the present values of the script's variables, and leaves a library's as each worker has them.

For example, a script forks a pool while `SCALE` is 1, and then sets `SCALE = 2`. The pool's
processes would use 1 and the grid would use 2, so calls that read `SCALE` must *stay local*, which
means that they run in the real pool.

Each process therefore computes checksums of the variables that a call can reach, and `router.py`
compares them. The search is a walk over a graph:

1. `_variables` lists the variables that one function or class uses.
2. `Scan` pickles each value to hash it, and notes the functions and classes that it meets inside.
3. `checksums` repeats both steps for those, until it finds no new ones.

The walk follows all of the user's own code. In a library it stays within the module of the function
that it has reached, since any large library has caches that differ between processes.
"""

from __future__ import annotations

import functools
import hashlib
import importlib
import io
import os
import sys
import types
import typing
from collections.abc import Callable, Container, Iterable, Iterator
from pickle import PickleBuffer
from typing import Any, Final, ForwardRef, TypeAlias, TypeVar

import cloudpickle

from grid.api.analysis.hidden_state import _writes_through
from grid.api.as_is import import_settings
from grid.api.cache_names import is_cache_name
from grid.api.call_types import SENTINEL
from grid.api.errors import type_name, warn
from grid.api.module_lookup import if_imported, top_package
from grid.api.pickling import fingerprint, paths, reducers
from grid.api.pickling.cloudpickle_private import extract_code_globals
from grid.api.pickling.definitions import mentioned
from grid.api.pickling.lazy_imports import LazyImport, peek
from grid.api.pickling.module_origin import is_library_function, is_user_code

Checksums: TypeAlias = dict[tuple[str, str], bytes]
"""The checksums of variables, by their module and name."""

LOCAL_NAMES: Final = frozenset(
    {"current_process", "parent_process", "SharedMemory", "ShareableList"}
)
"""Code that names one of these tells the pool's processes apart, or attaches to shared memory."""
_KNOWN_BY_NAME: Final = SENTINEL, TypeVar, getattr(typing, "TypeAliasType", TypeVar)
"""Pickle may not find these objects by their names, or would evaluate their deferred parts."""
_SHARING_PACKAGES: Final = frozenset({"multiprocessing", "multiprocess", "mmap"})


class StaysLocal(Exception):
    """A call could give another result on the grid. The message is a clause that says why."""


class Scan:
    """Computes checksums of values, and collects the functions and classes that they contain."""

    def __init__(self) -> None:
        self.code: dict[object, Any] = {}
        """The functions and the user's classes. Closures with the same code and name count once."""

    def collect(self, value: Any, write: Callable[[Any], object] = id) -> None:
        """Pickle `value` into `write`, and add the functions and classes in it to `code`.

        By default the bytes are discarded. Raises as `reduce` does, and whatever pickling raises.
        """
        policy = fingerprint.Policy(self.reduce, cloudpickle.Pickler.dispatch_table)
        fingerprint.dump(value, policy, write)

    def checksum(self, value: Any) -> bytes:
        """Do the same as `collect`, and return a checksum of the value."""
        digest = hashlib.sha256()
        self.collect(
            paths.portable_file(value), lambda data: digest.update(PickleBuffer(data).raw())
        )
        return digest.digest()

    def collect_call(self, call: Any) -> None:
        """Do the same as `collect`, and warn if pickling the call twice gives different bytes."""
        if self.checksum(call) != self.checksum(call):
            warn(
                "pickling changes an argument of this pool, and the grid pickles it more often "
                "than the pool would. If the results depend on that, omit --as-is",
                about="pickling changes an argument",
            )

    def reduce(self, part: Any) -> Any:
        """Return what is pickled for one object, and record it in `code` if it belongs there.

        The pickle is only hashed and never loaded. Code is therefore replaced with a list of what
        identifies it in every process, such as its name. Results have the format of `__reduce__`,
        and `NotImplemented` pickles the object as usual.

        Raises StaysLocal for an object that local processes share, such as an open text file, a
        `multiprocessing.Queue` or an array in shared memory.
        """
        kind = type(part)
        # Every replacement below names `list`, so replacing that too would recurse for ever.
        if part is list:
            return NotImplemented
        # Below, `list, (items,)` pickles as `list(items)`, and `list, (), None, iterator` as an
        # empty list to which the items are then appended.
        # A closure may contain its own function. Pickle handles that cycle only if it gets the
        # list's items as an iterator, because it then creates the list first.
        if kind is types.FunctionType:
            self.code.setdefault((id(part.__code__), part.__qualname__), part)
            # Only the user's functions count with the values of their closures and defaults.
            # The closure of an `__annotate__` holds all of its class, including Python's caches.
            has_data = _is_users(part) and part.__name__ != "__annotate__"
            captures = (part.__closure__, part.__defaults__) if has_data else ()
            return list, (), None, iter([part.__qualname__.encode(), captures])
        if issubclass(kind, type | types.ModuleType):
            if isinstance(part, type) and _is_users(part):
                self.code[id(part)] = part
            return list, ([part.__name__.encode()],)
        if is_library_function(part) or kind in _KNOWN_BY_NAME:
            return list, ([part.__name__.encode()],)
        # A forward reference holds all globals of its module.
        if kind is ForwardRef:
            return list, ([part.__forward_arg__.encode()],)
        if kind is types.MethodType:
            return list, (), None, iter([part.__func__, part.__self__])
        if kind is functools.cached_property:
            return list, ([part.func],)
        if kind.__name__ == "_lru_cache_wrapper":
            return list, ([part.__wrapped__],)
        # These are harmless, but the checks below would refuse them. The last is a context of
        # multiprocessing, which comes along with functions such as `multiprocessing.cpu_count`.
        if part is sys.stdout or part is sys.stderr or hasattr(kind, "get_start_method"):
            return list, ()
        # cloudpickle would read such a file, and move the position that forked processes share.
        if kind is io.TextIOWrapper:
            raise StaysLocal(f"its calls share the open file {part.name}")
        if _is_shared_array(part):
            raise StaysLocal("its calls can write to an array in shared memory or in a mapped file")
        if any(top_package(base.__module__) in _SHARING_PACKAGES for base in kind.__mro__):
            raise StaysLocal(f"its calls share a {type_name(kind)}")
        return reducers.reduce_compiled(part) or NotImplemented


class _LibraryScan(Scan):
    """Hashes a library's own variable, which each process has made for itself."""

    def reduce(self, part: Any) -> Any:
        # SciPy's distributions refer to NumPy's global generator, whose state `run_on_grid` sets.
        if part is if_imported("numpy.random.mtrand", "_rand", self):
            return list, ()
        return super().reduce(part)


def _is_shared_array(part: Any) -> bool:
    """Return True for a tensor or an array whose changes other processes may see."""
    # This method identifies PyTorch's tensors, which know whether they are shared.
    if hasattr(type(part), "share_memory_"):
        # Every method of a `TypedStorage`, which a tensor's pickle holds, warns that it is
        # outdated.
        return bool(getattr(part, "_untyped_storage", part).is_shared())
    if type(part) is not memoryview and not hasattr(type(part), "__array_interface__"):
        return False
    # An array may be a view. `base` is then the object that has the memory.
    base = part.obj if type(part) is memoryview else getattr(part, "base", None)
    # The arrays of multiprocessing are ctypes objects that don't own their memory.
    is_borrowed = not getattr(base, "_b_needsfree_", True)
    # `_writes_through` is true for a view of a writable, shared `mmap`.
    return is_borrowed or _writes_through(part) or _is_shared_array(base)


def checksums(code: Iterable[Any], loaded: Container[str] = sys.modules) -> Checksums:
    """Return the checksums of the variables that these functions and classes can reach."""
    return walk(code, loaded)[0]


def walk(code: Iterable[Any], loaded: Container[str] = sys.modules) -> tuple[Checksums, list[Any]]:
    """Return the result of `checksums`, and all the functions and classes that it has followed.

    A `LazyImport` stands in for a module that is imported at its first use. It is followed only if
    the module is in `loaded`, the script's imported modules. The script can't have changed others.

    Raises StaysLocal, and whatever pickling one of the user's variables raises.
    """
    # The settings pose as variables of the script, so the user is told which of them differs.
    settings = import_settings.current()
    by_variable = {("__main__", name): os.fsencode(text) for name, text in settings.items()}
    queue = list(code)
    queued_ids = set(map(id, queue))
    for definition in queue:
        scan = Scan()
        for module, name, value in _variables(definition, loaded):
            if (module, name) in by_variable or type(value) is LazyImport:
                continue
            # All of the user's variables are compared. In a library, functions are only followed,
            # and data is compared unless it is a cache or is still empty.
            if is_user_code(module):
                by_variable[module, name] = scan.checksum(value)
            elif type(value) is types.FunctionType:
                scan.collect(value)
            elif not is_cache_name(name) and (checksum := _library_checksum(value)):
                by_variable[module, name] = checksum
        # Go on with the code found in those variables, but don't leave a library's module.
        for dependency in scan.code.values():
            if id(dependency) not in queued_ids and (
                _is_users(definition) or dependency.__module__ == definition.__module__
            ):
                queued_ids.add(id(dependency))
                queue.append(dependency)
    return by_variable, queue


def check_library_variables(names: list[tuple[str, str]]) -> Checksums:
    """Return the checksums of these variables of libraries, which are imported if necessary."""
    return {
        (module, name): _library_checksum(getattr(importlib.import_module(module), name, None))
        for module, name in names
    }


def _library_checksum(value: Any) -> bytes:
    """Return the checksum of a library's variable, or b"" if it holds no data yet, or only code."""
    is_empty = value is None or (type(value) in (dict, list, set) and not value)
    # Modules, classes and compiled or decorated functions have names.
    if is_empty or hasattr(value, "__name__"):
        return b""
    try:
        return _LibraryScan().checksum(sorted(map(repr, value)) if type(value) is set else value)
    except StaysLocal:
        raise
    # A value that can't be pickled, such as a thread's lock, is compared by its type alone.
    except Exception:
        return type(value).__name__.encode()


def _variables(definition: Any, loaded: Container[str]) -> Iterator[tuple[str, str, Any]]:
    """Yield the module, the name and the value of each variable that a function or class uses."""
    # 1. A class uses its own attributes and its bases. "its bases" is a label for messages.
    if isinstance(definition, type):
        for name, value in {**vars(definition), "its bases": definition.__bases__}.items():
            is_internal = name.startswith(("__", "_abc_")) and type(value) is not types.FunctionType
            if not is_internal:
                yield _name_in_script(definition.__module__), f"{definition.__name__}.{name}", value
        return
    # 2. A function uses the globals that its code reads. `names` also has the attributes' names.
    namespace = definition.__globals__
    names = mentioned([definition.__code__])
    module_name = _name_in_script(namespace.get("__name__"))
    if _is_standard(module_name):
        return
    local_only_names = names & LOCAL_NAMES
    if "globals" in names and is_user_code(module_name):
        local_only_names.add("globals()")
    # A program may guard anything with tqdm's lock, of which each worker has its own.
    if "get_lock" in names and is_user_code(module_name):
        local_only_names.add("a lock (get_lock)")
    if local_only_names:
        raise StaysLocal(f"the function {definition.__name__} uses {min(local_only_names)}")
    # `peek` replaces a `LazyImport` with its target, if that comes from a module in `loaded`.
    used_globals = {
        name: peek(namespace[name], loaded)
        for name in extract_code_globals(definition.__code__)
        if name in namespace
    }
    yield from (
        (module_name, name, value) for name, value in used_globals.items() if name[:2] != "__"
    )
    if not is_user_code(module_name):
        return
    # 3. The user's function may also read `module.name`, through a global or an import in its body.
    # Any attribute of such a module counts if the code mentions its name. Submodules are appended
    # to `modules` during the loop, so that `package.module.name` is found too.
    imported = [sys.modules[name] for name in names if name in sys.modules and is_user_code(name)]
    modules = [
        each for each in (*used_globals.values(), *imported) if isinstance(each, types.ModuleType)
    ]
    for module in modules:
        for name in () if _is_standard(module.__name__) else sorted(names & vars(module).keys()):
            value = peek(vars(module)[name], loaded)
            if isinstance(value, types.ModuleType):
                modules += [value] if value not in modules else []
            elif name[:2] != "__":
                yield _name_in_script(module.__name__), name, value


def _name_in_script(module: Any) -> str:
    """Return a module's name as the script knows it. A spawned process renames `__main__`."""
    return "__main__" if module == "__mp_main__" else str(module)


def _is_users(definition: Any) -> bool:
    return is_user_code(_name_in_script(definition.__module__))


def _is_standard(module: str) -> bool:
    """Return True for a module whose variables are not compared, such as the standard library's."""
    package = top_package(module)
    is_known = package in sys.stdlib_module_names or package in ("grid", "multiprocess")
    return is_known or module not in sys.modules
