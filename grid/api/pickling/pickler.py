"""Extends cloudpickle. That library pickles the script's functions and classes by value, which
means with their code.

The main addition is determinism. A restarted script reuses recorded results only if its calls match
the recorded calls. The restart may happen on another machine. A value must therefore give the same
bytes in every process that runs the same script:

- Pickles hold no machine-specific paths. A path in the job's folder is made *portable*: the loading
  process inserts its own location of that folder (see `paths.py`).
- Classes have no random identifiers (see `classes.py`).
- Nothing is ordered by memory address or by the order of imports.

The pickler also connects the script's functions to a worker's `__main__` module (see
`main_module.py`). It uses `exceptions.py` and `reducers.py` for objects that cloudpickle rejects or
copies incompletely.

How one of the script's top-level functions or classes is written depends on the pickle's purpose:

    The pickle holds               Setting             Function               Class
    a task's function              part = CALLED       code and its globals   by value
    all the script's definitions   part = DEFINITIONS  code only              by value
    one of the script's variables  part = DATA         name                   name
    an argument or a result        a `table` is given  name, if the receiver  key in the table
                                                       has it, or by value

Several methods return the long form of a `__reduce__` value: (make, arguments, state, None, None,
set_state). Loading calls `obj = make(*arguments)`, and later `set_state(obj, state)`. The object
exists before its state is loaded, so the state may refer back to it.
"""

from __future__ import annotations

import copyreg
import io
import linecache
import operator
import os
import pathlib
import sys
import types
import typing
from collections import ChainMap
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from cloudpickle import cloudpickle

from grid.api.call_types import SENTINEL, Reduced
from grid.api.errors import warn
from grid.api.pickling import (
    arrays,
    classes,
    deferred,
    exceptions,
    foreign,
    function_state,
    lazy_imports,
    libraries,
    main_module,
    own_variables,
    paths,
    reducers,
    sentinels,
)
from grid.api.pickling.cloudpickle_private import (
    BUILTIN_TYPE_NAMES,
    cell_reduce,
    code_reduce,
    dynamic_class_reduce,
    extract_code_globals,
    function_getnewargs,
    function_setstate,
    make_function,
    make_skeleton_enum,
    module_reduce,
    should_pickle_by_reference,
)
from grid.api.pickling.layouts import FUNCTION_SLACK_BYTES
from grid.api.pickling.module_origin import is_library_function

_NAMELESS = frozenset(
    {
        types.CodeType,
        types.CellType,
        types.ModuleType,
        types.MethodType,
        paths.PortablePath,
        main_module.Globals,
    }
)
"""Types that are frequent in pickled functions and are never pickled as a global of the script. For
objects of these types, the pickler doesn't search `__main__` for a name.
"""
_METHODS = frozenset({types.MethodType, types.BuiltinFunctionType})
_BUILTIN = frozenset({*BUILTIN_TYPE_NAMES, type(None), type(...), type(NotImplemented)})
_RECORD_BASES = (object, tuple)
"""The bases of records, such as dataclasses and named tuples. No array has such a simple class."""
_HOOKS = (
    classes.class_at,
    main_module.define,
    main_module.settle_function,
    make_function,
    paths.resolve,
)
_BY_NAME = frozenset(map(id, (*_HOOKS, *exceptions.IMPORTABLE)))
"""The ids of common functions and classes that every process can import. Finding that out again
would take most of the time of pickling an exception.
"""


def _make_values_portable(values: main_module.Namespace) -> None:
    """Replace the paths among a dictionary's values with portable paths, in place."""
    for name, value in values.items():
        if type(value) is str:
            values[name] = paths.portable(value)


def _portable(value: Any) -> Any:
    """Return the portable form of a module's `__file__` (a string) or `__path__` (a list)."""
    return (
        [paths.portable_file(entry) for entry in value]
        if type(value) is list
        else paths.portable_file(value)
    )


class _Source:
    """The file name of a notebook cell, together with the cell's source code.

    The source exists only in `linecache`. Unpickling adds it to the receiver's `linecache`, so that
    tracebacks can show it, and returns the name.
    """

    def __init__(self, name: str, lines: list[str]) -> None:
        self.name = name
        self.lines = lines

    def __reduce__(self) -> Reduced:
        return _add_source, (self.name, "".join(self.lines))


def _add_source(name: str, text: str) -> str:
    linecache.cache[name] = len(text), None, text.splitlines(keepends=True), name
    return name


_sources: dict[str, _Source] = {}


def _file_of(code: types.CodeType) -> Any:
    """Return the object to pickle as a code object's file name: a portable path, a `_Source`, or
    the plain name.
    """
    name = code.co_filename
    portable_name = paths.portable_file(name)
    if portable_name is not name or name not in linecache.cache or os.path.exists(name):
        return portable_name
    lines = linecache.getlines(name)
    source = _sources.get(name)
    if source is None or source.lines is not lines:
        # All functions of a cell share one `_Source`, so that a pickle holds the source only once.
        source = _sources[name] = _Source(name, lines)
    return source if lines else name


def _reduce_code(code: types.CodeType) -> Any:
    make, parts = code_reduce(code)
    # Pickle writes a shared object only once. Two fields may share one tuple in this process. In a
    # process that unpickled the code, the same fields may have separate tuples. Copying the tuples
    # gives the same bytes in both cases.
    fields = list(parts)
    for index, part in enumerate(parts):
        if type(part) is tuple:
            fields[index] = (*part,)
    # Field 10 is `co_filename`, through which tracebacks and `inspect` find the source.
    fields[10] = _file_of(code)
    return make, tuple(fields)


def _reduce_cell(cell: types.CellType) -> Any:
    """Reduce a closure's variable. If it holds a path in the job's folder, make that portable."""
    reduced = cell_reduce(cell)
    return reduced[0], tuple(map(paths.portable, reduced[1]))


def _reduce_type_parameter(parameter: Any, is_trial: bool = False) -> Any:
    """Reduce a `TypeVar` or the like, so that a receiver that has it already makes no copy."""
    reduction = (
        deferred.reduce_declaration(parameter)
        if _stays_deferred(parameter, is_trial)
        else reducers.reduce_type_parameter(parameter)
    )
    if not reduction:
        return parameter.__reduce__()
    return classes.find_definition, (classes.identify(parameter), *reduction[:2]), *reduction[2:]


def _reduce_alias(alias: Any, is_trial: bool = False) -> Any:
    """Reduce the result of a `type` statement."""
    if reducers.is_importable(alias, alias.__name__):
        return alias.__name__
    if _stays_deferred(alias, is_trial):
        return deferred.reduce_declaration(alias)
    return reducers.reduce_alias(alias)


def _stays_deferred(thing: Any, is_trial: bool) -> bool:
    """Return True if an alias or a type parameter can't be rebuilt from its expressions' values.

    An expression may fail, carry out a lazy import, or lead back to `thing`. Only a trial pickle
    shows the last. In that trial everything stays deferred, so it starts no further trials.
    """
    if not (expressions := deferred.expressions_of(thing)):
        return False
    if is_trial or lazy_imports.LazyImport in map(type, deferred.scope_of(thing).values()):
        return True
    trial = _TrialPickler(io.BytesIO())
    try:
        # The argument 1 is annotationlib's `Format.VALUE`.
        trial.dump([evaluate(1) for evaluate in expressions.values()])
    except Exception:
        return True
    return id(thing) in trial.memo.copy()


_TYPE_REDUCERS: dict[Any, Any] = {
    typing.TypeVar: _reduce_type_parameter,
    typing.ParamSpec: _reduce_type_parameter,
    typing.TypeVarTuple: _reduce_type_parameter,
    typing.NewType: _reduce_type_parameter,
    getattr(typing, "TypeAliasType", None): _reduce_alias,  # Python 3.12
}


def _reduce_path(path: Any) -> Any:
    text = str(path)
    portable_text = paths.portable(text)
    if portable_text is text and not paths.needs_rewriting(os.fsencode(text)):
        return path.__reduce__()
    return type(path), (portable_text,)


class CloudPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A deterministic variant of cloudpickle's pickler.

    A `ClassTable` lets many pickles share one copy of a class (see `class_table.py`). If `table` is
    such a table, each class that is pickled by value goes into the table, and the pickle holds only
    its key. If `table` is None, such classes are written into the pickle itself.
    """

    dispatch_table: ChainMap[type, Any] = ChainMap(
        {
            types.CodeType: _reduce_code,
            types.CellType: _reduce_cell,
            **_TYPE_REDUCERS,
            SENTINEL: sentinels.reduce,
            # Before Python 3.14, a forward reference is only a string.
            **(
                {typing.ForwardRef: deferred.reduce_reference}
                if sys.version_info >= (3, 14)
                else {}
            ),
            pathlib.PosixPath: _reduce_path,
            lazy_imports.LazyImport: lambda each: lazy_imports.describe(each)[1].__reduce__(),
        },
        reducers.TABLE,
        *cloudpickle.Pickler.dispatch_table.maps,
    )

    copies_generics = False
    """True if classes such as `Box[int]` are copied, and not requested from their library again."""

    def __init__(self, file: Any, buffer_callback: Any = None, table: Any = None) -> None:
        super().__init__(file, 5, buffer_callback)
        self._table = table
        self.arrays = arrays.Arrays()
        self.used: dict[bytes, None] = {}
        """The keys of the table's classes that the pickle refers to."""
        self.has_script_function = False
        """True if the pickler has met a function of `__main__`."""
        self.exceptions = False
        """True if the pickler has met an exception object."""
        self.part = main_module.CALLED
        """The part of the script's `__main__` that is being pickled: a called function with its
        globals (`CALLED`), all functions without their globals (`DEFINITIONS`), or data (`DATA`).
        """
        self._globals: main_module.Globals | None = None
        self.by_value: list[Any] = []
        """The functions and classes that were written with their code, because no other process can
        import them.
        """

    def is_importable(self, definition: Any) -> bool:
        """Return True if the receiver can find a function, class or module by its name."""
        return bool(should_pickle_by_reference(definition))

    def reducer_override(self, obj: Any) -> Any:
        """Choose how to pickle `obj`.

        NotImplemented leaves the object to `dispatch_table`, and then to pickle's own rules.
        """
        # 1. Take shortcuts for frequent objects, which need none of the searches below.
        if id(obj) in _BY_NAME:
            return NotImplemented
        # A `Place` is the source position of one frame of a traceback.
        if type(obj) is exceptions.Place or type(obj) is paths.PortablePath:
            return obj.__reduce_ex__(5)
        if self._table is not None and (reduced := self._reduce_record(obj)):
            return reduced
        # This is a bound method that a library offers as a function, such as `random.randint`.
        if type(obj) in _METHODS and is_library_function(obj):
            return reducers.reduce_library_function(obj)
        # For these types, only a bound class method needs special treatment.
        if type(obj) in _NAMELESS:
            if (
                self._table is None
                and type(obj) is types.MethodType
                and isinstance(obj.__self__, type)
            ):
                return self._reduce_class_method(obj)
            return NotImplemented
        # 2. Handle everything else that is not a class. `foreign` covers the objects of ctypes.
        if isinstance(obj, BaseException):
            self.exceptions = True
            return exceptions.reduce_exception(obj, cloud_dumps)
        # This is an instance of a subclass of ModuleType, such as the mpmath module.
        if isinstance(obj, types.ModuleType):
            return module_reduce(obj)
        if isinstance(obj, foreign.KINDS):
            return foreign.reduce_object(obj)
        if not isinstance(obj, type):
            if isinstance(obj, types.FunctionType) and self.is_importable(obj):
                return NotImplemented
            # The first four return None unless `obj` is an array or tensor that needs special
            # treatment, a function of Boost.Python, pydantic's validator, or a lazy container.
            return (
                self.arrays.reduce(obj)
                or reducers.reduce_compiled(obj)
                or libraries.reduce_validator(obj)
                or (self._table is None and reducers.reduce_lazy_container(obj))
                or self._reduce_named(obj)
            )
        # 3. Handle classes. Copying is the last resort, because a copy is a different class. A
        # metaclass of ctypes can't be imported, so it is written as `type(ctypes.Structure)`, say.
        if obj in foreign.NAMELESS_TYPES:
            return type, (foreign.NAMELESS_TYPES[obj],)
        # A class that a library made for `Box[int]` is written as that expression, whose `parts`
        # are (Box, int). Loading would fail if `Box` itself refers to `Box[int]`, because `Box`
        # would be subscripted while still empty. A trial pickle of `parts` detects that cycle. The
        # trial sets `copies_generics`, so that it doesn't start a trial of its own.
        parts = None if self.copies_generics else libraries.generic_parts(obj)
        if parts and obj not in _classes_in(parts, copies_generics=True):
            return operator.getitem, parts
        if obj in _BUILTIN or self.is_importable(obj):
            return super().reducer_override(obj)
        return foreign.reduce_type(obj) or deferred.reduce_base(obj) or self._reduce_class(obj)

    def _reduce_record(self, obj: Any) -> Any:
        """Reduce a class that the table has already, or an ordinary instance of such a class.

        Return None for any other object. A map may have millions of such records.
        """
        kind = type(obj)
        if kind is type and (key := self._table.keys.get(obj)):
            self.used[key] = None
            return classes.class_at, (key,)
        is_record = kind.__module__ == "__main__" and kind.__base__ in _RECORD_BASES
        if is_record and kind not in copyreg.dispatch_table and not main_module.name_of(obj):
            return obj.__reduce_ex__(5)
        return None

    def _reduce_class(self, obj: type[Any]) -> Any:
        """Reduce a class that other processes can't import, as this module's docstring lays out.

        To write it by value, we take cloudpickle's reduction and correct it. That reduction makes
        an empty class with `make(*arguments)`, and then sets its `attributes`.
        """
        # `identity` is the same in every run, and lets a receiver that has the class reuse it.
        identity = classes.identify(obj)
        # `name` is the global under which the script has the class, or "" if there is none.
        name = obj.__qualname__
        if main_module.namespace().get(name) is not obj:
            name = ""
        if name and self.part is main_module.DATA:
            return main_module.named, (name,)
        if self._table is not None:
            key = self._table.key(obj)
            self.used[key] = None
            return classes.class_at, (key,)
        self.by_value.append(obj)
        # We add our own entries to `extras`, and `classes.settle_class` reads them.
        make, arguments, state, _, _, _ = dynamic_class_reduce(obj)
        attributes, extras = state
        # copyreg adds this attribute when the first instance is pickled. Remove it, because the
        # bytes would otherwise depend on what was pickled earlier.
        attributes.pop("__slotnames__", None)
        _make_values_portable(attributes)
        # On Python 3.14 cloudpickle drops the annotations, because it assumes that Python will
        # compute them again. We put them back explicitly.
        if sys.version_info >= (3, 14):
            attributes.pop("__annotations_cache__", None)
            attributes |= function_state.annotations_entry(obj)
        # A nested class keeps its full name. `join` copies the string, so that the bytes don't
        # depend on whether pickle has already met that very string object.
        if "." in obj.__qualname__:
            attributes["__qualname__"] = "".join(obj.__qualname__)
        # A reducer that the script has registered with `copyreg.pickle` travels with its class.
        if obj in copyreg.dispatch_table:
            extras["reduce"] = copyreg.dispatch_table[obj]
        # For an enum, `arguments[3]` holds the members. For any other class, `arguments` begins
        # with the metaclass, the name, the bases and the initial namespace.
        if make is make_skeleton_enum:
            members: Mapping[str, Any] = obj.__members__
            arguments = (
                *arguments[:3],
                {name: member.value for name, member in members.items()},
                *arguments[4:],
            )
            extras["members"] = {name: vars(members[name]) for name in members}
            for name in members:
                # An alias of a member would otherwise remain as a class attribute.
                attributes.pop(name, None)
        elif "__slots__" in attributes and typing.NamedTuple not in arguments[2]:
            # `__slots__` takes effect only if it is present when the class is created.
            arguments[3]["__slots__"] = attributes.pop("__slots__")
            for name in [
                name
                for name, part in attributes.items()
                if type(part) is types.MemberDescriptorType
            ]:
                # Python recreates slot descriptors, so they must not be pickled. cloudpickle
                # removes most of them, but misses those with private names.
                del attributes[name]
        # This is a class of ctypes, such as a subclass of `Structure`.
        if isinstance(obj, tuple(foreign.NAMELESS_TYPES)):
            foreign.prepare_class(attributes)
        # cloudpickle lists the classes from `ABC.register` here, in an order set by addresses.
        virtual_subclasses = attributes.get("_abc_impl")
        if virtual_subclasses:
            virtual_subclasses.sort(key=lambda class_: (class_.__module__, class_.__qualname__))
        return (
            classes.find_class,
            (identity, make, arguments, name),
            state,
            None,
            None,
            classes.settle_class,
        )

    def _reduce_class_method(self, method: types.MethodType) -> Any:
        """Reduce a bound class method to its function and its class.

        A class that is pickled by value gets its attributes late during unpickling. Looking the
        method up by name could therefore fail.
        """
        by_name = self.is_importable(method.__self__)
        return NotImplemented if by_name else (types.MethodType, (method.__func__, method.__self__))

    def _reduce_named(self, obj: Any) -> Any:
        """Reduce an object that is not a class, and that may be a named global of the script.

        If the receiver's `__main__` already has the object, the pickle holds only its name.
        """
        if type(obj) is types.FunctionType and obj.__module__ == "__main__":
            self.has_script_function = True
        # A task could not find such an argument in its module's tables, so pickle may reject it.
        if self._table is not None and sentinels.is_hidden(obj):
            return obj.__name__
        name = main_module.name_of(obj)
        if name and (
            self.part is main_module.DATA
            or (self._table is not None and self._table.receiver_has(name, obj))
        ):
            return main_module.named, (name,)
        if isinstance(obj, types.FunctionType):
            reduced = self._reduce_function(obj)
        elif name:
            # This is a named object other than a function, such as a `TypeVar` or a sentinel.
            reduced = reducers.reduce(obj, self.dispatch_table)
        else:
            # A module's sentinel or singleton must keep its identity, so it must not be copied.
            reduced = reducers.reduce_constant(obj) or reducers.reduce_singleton(obj, _classes_in)
        # With a `_table`, this pickle is an argument or a result, which must not define globals in
        # the receiver. An object without a name defines none either.
        if not name or self._table is not None or not isinstance(reduced, tuple):
            return reduced or NotImplemented
        # Wrap the creation in `define`, which also binds the name in the worker's `__main__`.
        return main_module.define, (name, reduced[0], reduced[1]), *reduced[2:]

    def _reduce_function(self, func: Any) -> Any:
        """Reduce a function by value. `reducer_override` never leaves that to cloudpickle."""
        # A dispatcher is the result of `functools.singledispatch`.
        if reducers.is_dispatcher(func):
            return reducers.reduce_dispatcher(func)
        if func.__name__ == "__annotate__":
            if (annotations := function_state.evaluate(func)) is None:
                return deferred.reduce_annotate(func)
            # A method's wrapper, such as a cache, copies the method's `__annotate__`, whose closure
            # holds the class's internal dictionary. That can't be unpickled.
            if "__classdict__" in func.__code__.co_freevars:
                return function_state.make_annotate, (annotations,)
        self.by_value.append(func)
        # With `is_main`, the loaded function uses the worker's `__main__` as its globals. A
        # function in an argument or a result (there is a `_table`) gets separate globals, so that
        # loading it can't overwrite the worker's.
        is_main = self._table is None and func.__globals__ is main_module.namespace()
        sent_globals: main_module.Namespace = {}
        if not is_main or self.part is not main_module.DEFINITIONS:
            module_globals = func.__globals__
            # `to_send` gives the value, or only a reference if each worker keeps its own value of
            # the variable, as after `grid.setup`.
            sent_globals = {
                name: own_variables.to_send(
                    module_globals.get("__name__"), name, module_globals[name]
                )
                for name in extract_code_globals(func.__code__)
                if name in module_globals
            }
        state = function_state.state_of(func, sent_globals)
        # `base_globals` holds only attributes of the module, such as `__name__` and `__file__`.
        code, base_globals, *others = function_getnewargs(self, func)
        for name in ("__file__", "__path__"):
            if name in base_globals:
                base_globals[name] = _portable(base_globals[name])
        set_state = function_setstate
        if is_main:
            # All of the script's functions share this placeholder, which a worker loads as the
            # dictionary of its `__main__`.
            if self._globals is None:
                self._globals = main_module.Globals(base_globals)
            if self.part is not main_module.DEFINITIONS:
                # Provide for globals that the code finds only at run time, as through `eval`.
                # `state[1]` holds the function's special attributes and `sent_globals`.
                function_state.add_looked_up(func, state[1])
            base_globals = self._globals
            set_state = main_module.settle_function
        return (
            make_function,
            (code, base_globals, *others),
            state,
            None,
            None,
            set_state,
        )


class _TrialPickler(CloudPickler):
    """The pickler with which `_stays_deferred` finds out what a value refers to."""

    dispatch_table = CloudPickler.dispatch_table.new_child(
        {kind: partial(reduce, is_trial=True) for kind, reduce in _TYPE_REDUCERS.items()}
    )
    copies_generics = True


def _classes_in(value: Any, copies_generics: bool = False) -> list[type]:
    """Return the classes whose code a pickle of `value` would include."""
    pickler = CloudPickler(io.BytesIO())
    pickler.copies_generics = copies_generics
    pickler.dump(value)
    return [part for part in pickler.by_value if isinstance(part, type)]


def can_send(value: Any, loss: str) -> bool:
    """Return True if `value` can be pickled. Otherwise warn the user once and return False.

    `loss` describes the value in the warning, which reads "{loss} can't be sent: {error}".
    """
    try:
        cloud_dumps(value)
    except Exception as error:
        # A user's pickling methods may raise anything.
        warn(
            f"{loss} can't be sent: {error}. "
            "The job goes on without it: if tasks need it, set it in a function passed to "
            "grid.setup",
            about=loss,
        )
        return False
    return True


def cloud_dumps(value: Any, make_pickler: Callable[[Any], CloudPickler] = CloudPickler) -> bytes:
    """Pickle a value with `CloudPickler`, or with the one that `make_pickler` makes for a file.

    The result has tokens for two things: the job's secret strings, and the local path of the job's
    folder (see `paths.relocatable`).
    """
    out = io.BytesIO()
    pickler = make_pickler(out)
    pickler.dump(value)
    # If arrays overlap, pickle again, this time as views of shared buffers (see `arrays.py`).
    if pickler.arrays.join(FUNCTION_SLACK_BYTES):
        out = io.BytesIO()
        joined_arrays = pickler.arrays
        pickler = make_pickler(out)
        pickler.arrays = joined_arrays
        pickler.dump(value)
    return paths.relocatable(out.getvalue())
