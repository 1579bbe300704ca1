"""Finds what a loop would lose if it were restarted from a checkpoint.

The problem. A long loop saves its state with `grid.checkpoint`. After a failure its script or task
runs again, and `grid.resume` returns a copy of the saved state. Two mistakes then silently give a
wrong result:

    model, losses = Model(), []
    optimizer = Optimizer(model)
    first, model = grid.resume((0, model))
    for epoch in range(first, 100):
        losses.append(optimizer.step())
        grid.checkpoint((epoch + 1, model))

`losses` changes but is not in the state, so it starts empty again. `optimizer` refers to the first
model, and goes on training that one instead of the copy.

The approach. There is one check for each mistake. Both begin early, and `LoopState.forgotten` gives
their verdict at each checkpoint:

1. Stale references (`optimizer`). During `resume`, `_Scope.referring_to` finds the variables that
   refer to a part of the initial state. They are reported if that part is really saved.
2. Unsaved changes (`losses`). When the loop begins, `_Scope.watches` remembers the values of the
   variables that *carry* a value from one iteration to the next, including those of the functions
   that the loop may call. They are reported if they have changed.

A variable is exempt if a restart gives it the right value anyway:

- It is assigned by `resume`, or is a counter or an iterator that is positioned with its result.
- It is loaded after `resume` and also saved, as a model is with `load_state_dict` and `state_dict`.
- Each iteration assigns it before reading it.
- It is a logger, a progress bar or a cache (see `kinds.py`).

We don't try to recognise other harmless changes, such as a total of durations or a buffer that a
method resets. A false alarm only skips a checkpoint, with a warning that gives the remedy. A wrong
exemption would silently change the result.

A loop over a stream of records saves checkpoints automatically, and gets the same checks. Its state
is a dictionary that is refilled in place, and not replaced with a copy.

`loop_source.py` reads the loop's source, and `loop_objects.py` compares the values. They define:

    path      a variable in the source: ("model", "rate") for `model.rate`
    use       one read of a path, or one assignment to it (`binds`)
    parts     a value and all objects that a `Walker` reaches from it. A predicate can say which
              objects the walk may enter.
    keys      identities of objects (`keys_of`, `is_among`). They are like `id`, but the views of an
              array match that array.
    own       defined by the user's code, and not by a library
"""

from __future__ import annotations

import ast
import sys
import traceback
import types
from collections.abc import Iterable, Iterator, Mapping
from types import FrameType
from typing import Any, Final, NamedTuple

from grid.api.analysis import loop_source
from grid.api.analysis.bytecode import mentioned
from grid.api.analysis.kinds import is_cache, is_service
from grid.api.analysis.liveness import OPTIMIZED, locals_of, position_of
from grid.api.analysis.loop_objects import (
    CONTAINERS,
    Walker,
    Watch,
    is_among,
    is_array,
    is_own_function,
    is_plain,
    keys_of,
    memory_of,
    shares,
)
from grid.api.analysis.loop_source import LoopSource, Path, Use, named, uses, words
from grid.api.analysis.stored import attributes_of
from grid.api.analysis.uses import is_own
from grid.api.module_lookup import if_imported
from grid.api.pickling.cloudpickle_private import extract_code_globals
from grid.api.pickling.definitions import CODE_TYPES, SCALARS
from grid.api.pickling.lazy_imports import LazyImport, peek
from grid.api.pickling.module_origin import is_user_code

_UNBOUND: Final = object()
"""Stands for the value of a variable or attribute that doesn't exist at present."""


class Forgotten(NamedTuple):
    """A variable that would be wrong after a restart."""

    name: str
    kind: type
    refers_to_state: bool = False
    """True if it refers to a part of the state, and False if the loop has changed it."""


class _Variable(NamedTuple):
    """A variable or attribute. `owner` is its namespace or object, or None for a local variable.

    `name` is for messages, such as "model.rate". `key` is the name within `owner`, such as "rate".
    """

    name: str
    owner: Any
    key: str

    @property
    def place(self) -> tuple[int, str]:
        """The variable's identity, which is the same by whichever name it was reached."""
        return id(self.owner), self.key

    def value(self, local: Mapping[str, Any]) -> Any:
        """Return the present value, or `_UNBOUND`. `local` has the loop's local variables."""
        owner = local if self.owner is None else self.owner
        values = owner if type(owner) is dict else attributes_of(owner)
        # `peek` replaces a lazy import with its target, if that is loaded already.
        return peek(values.get(self.key, _UNBOUND))


class LoopState:
    """Watches the variables of one loop that saves checkpoints.

    `frame` is calling `grid.resume`, which gets `initial` and returns `resumed`. For a stream,
    `frame` iterates, and both are the dictionary that the stream restores in place.
    """

    def __init__(
        self, frame: FrameType, initial: object, resumed: object, is_stream: bool = False
    ) -> None:
        self.restarts = 0
        """The loop's line number if a restart would repeat finished iterations, and 0 otherwise.
        Only a `for` loop can have this problem, by starting again at its first item.
        """
        self._code = frame.f_code
        self._is_stream = is_stream
        self._watches: list[tuple[_Variable, Watch]] = []
        """The variables that the loop must not change, each with a record of its first value."""
        self._state_referrers: dict[str, set[int]] = {}
        """The variables that refer to the state, each with the `keys_of` the parts in question."""
        # The loop may be in a caller of the function that resumes, so search outwards through the
        # user's frames. A stream's loop can only be in the first frame.
        for caller, line in traceback.walk_stack(frame):
            code = caller.f_code
            first_line, _, column, _ = position_of(code, caller.f_lasti)  # Each may be None.
            position = first_line or line, column or 0
            if source := loop_source.find_loop(code.co_filename, position, is_stream):
                self._state_referrers = _Scope(caller, source, is_stream).referring_to(initial)
                self._await_loop(caller, source, resumed)
            if source or is_stream or not is_user_code(caller.f_globals.get("__name__")):
                break

    def _await_loop(self, caller: FrameType, source: LoopSource, resumed: Any) -> None:
        """Call `_begin` when the program reaches the loop.

        The statements after `resume` often create objects, such as an optimiser. The first
        checkpoint would be too late to look at these, because one iteration has changed them by
        then. If it were saved unchecked, it would also stay the last one for good. We therefore
        trace these few statements, and stop before the loop runs.
        """
        # `source.before` lists the statements from the one that calls `resume` up to the loop.
        if not source.before or sys.gettrace() is not None:
            # Either the loop's own head resumes, so we are there already, or a debugger owns the
            # trace function. With a debugger we must begin now, so the variables in the statements
            # between `resume` and the loop stay unchecked.
            self._begin(caller, source, resumed, unknown=words(*source.before[1:]))
            return
        lines = range(source.loop.lineno, (source.loop.end_lineno or 0) + 1)

        def on_event(frame: FrameType, event: str, _: Any) -> Any:
            has_loop = frame.f_code.co_name == source.function
            is_reached = has_loop and event == "line" and frame.f_lineno in lines
            if is_reached or (event == "return" and frame is caller):
                sys.settrace(None)
                frame.f_trace = caller.f_trace = None
                if is_reached:
                    self._begin(frame, source, resumed)
                return None
            return on_event if has_loop or frame is caller else None

        caller.f_trace = on_event
        sys.settrace(on_event)

    def _begin(
        self, frame: FrameType, source: LoopSource, resumed: Any, unknown: Iterable[str] = ()
    ) -> None:
        """Remember the first values of the loop's variables, except for those in `unknown`."""
        self._code = frame.f_code
        scope = _Scope(frame, source, self._is_stream)
        self._watches = scope.watches(resumed, unknown)
        values = frame.f_globals | scope.local
        if not self._is_stream and loop_source.starts_over(source.loop, scope.loaded, values):
            self.restarts = source.loop.lineno

    @property
    def function(self) -> str:
        """The name of the function that has the loop."""
        return self._code.co_qualname

    def forgotten(self, state: object) -> list[Forgotten]:
        """Return the variables that would be wrong after a restart with `state`."""
        # A reference that `resume` found is a problem only if its target is really being saved.
        saved_keys = keys_of(Walker(self._code).parts(state)) if self._state_referrers else set()
        stale_names = [name for name, keys in self._state_referrers.items() if keys & saved_keys]
        by_name = {name: Forgotten(name, object, refers_to_state=True) for name in stale_names}
        # The checkpoint may come from a helper function, so search the stack for the loop's frame.
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
        if frame := next((frame for frame in frames if frame.f_code is self._code), None):
            # `OPTIMIZED` marks a function's code. At the top level, all variables are globals.
            local = locals_of(frame) if self._code.co_flags & OPTIMIZED else {}
            for variable, watch in self._watches:
                if variable.name not in by_name and watch.changed(value := variable.value(local)):
                    # A lazy import that the loop has triggered has no first value to compare with,
                    # so it is judged by its type.
                    if not watch.is_lazy:
                        by_name[variable.name] = Forgotten(variable.name, type(value))
                    elif _may_hold_state(value):
                        by_name[variable.name] = Forgotten(variable.name, LazyImport)
        return list(by_name.values())


class _Scope:
    """The variables that a loop can reach at one moment, from the frame that runs it.

    An instance serves one check: `referring_to` during `resume`, or `watches` when the loop begins.
    Both checks take the same steps, in this order:

    1. `_skip` exempts the variables that a restart assigns, by adding them to `_walker.skipped`.
       No later search follows them.
    2. `_add_carried` collects the variables that the loop reads in `_candidates`, and follows them
       into the user's functions and classes.
    3. `_exempt_reloaded` exempts the candidates that the script itself saves and loads.

    In the module's example, `_rebound` has `first` and `model`, and `_loading_nodes` is the line
    with `resume`. `_saved_names` includes `epoch` and `model`, and `_candidates` includes `losses`
    and `optimizer`.
    """

    def __init__(self, frame: FrameType, source: LoopSource, is_stream: bool) -> None:
        self._code = code = frame.f_code
        self._globals = frame.f_globals
        self._source = source
        self._is_stream = is_stream
        self.local = dict(frame.f_locals) if code.co_flags & OPTIMIZED else {}
        """The frame's local variables. There are none at the top level of a script."""
        self._walker = Walker(code)
        self._candidates: dict[tuple[int, str], _Variable] = {}
        """The variables to check, by the `id` of their owner and their key."""
        # `words` gives the names of all variables and attributes in some code. `named` is similar,
        # but omits the variables passed to `resume`. `reach` adds the names in the functions that
        # those names lead to.
        self._reached_names = words(source.loop, *source.before)
        """The names in the loop, the statements before it, and the functions found so far. Of a
        user's module, only the variables with these names become candidates.
        """
        self._rebound = {use.path for use in uses(*source.before) if use.binds}
        """The variables that are assigned from the call of `resume` up to the loop."""
        self._loading_nodes = loop_source.loading(source)
        """The statement that calls `resume`, and those before the loop that use its result."""
        self.loaded = source.program.reach({"resume", *named(*self._loading_nodes)})
        """The names in the code that loads the state, including the functions that it calls."""
        self._saved_names = source.program.reach(named(*loop_source.saving(source)))
        """The names in the code that saves the state."""

    # ---- the two checks ----

    def referring_to(self, state: Any) -> dict[str, set[int]]:
        """Return the variables that refer to a part of `state`, before `resume` has replaced it.

        After a restart, such a variable would still hold the initial object and not the restored
        copy, like `optimizer` in the module's example. Each name maps to the keys of those parts.

        Only the state's *members* count: the mutable objects that it holds through containers and
        dataclasses, and the parameters of a PyTorch model. A part deeper inside is often a shared
        constant, such as a configuration, so it is reported only if `watches` sees it change.
        """
        walker = self._walker
        # 1. Collect the members. A stream's dictionary is not one: it is refilled in place, so
        # references to it stay valid.
        stream_dicts = [state] if self._is_stream else []
        # The values that the loading code is about to replace count as state too. In `saved =
        # resume(None)` followed by `if saved: model = saved`, the initial state is really `model`.
        replaced_values = [self._value(use.path) for use in uses(*self._loading_nodes) if use.binds]
        state_parts = walker.parts((state, *replaced_values), _is_container_or_record)
        members = [
            part
            for part in state_parts
            if _is_mutable(part) and id(part) not in map(id, stream_dicts)
        ]
        if not members:
            return {}
        # 2. Collect the variables that the loop and the statements before it use. Those that are
        # assigned from `resume` on are exempt, because they drop their present values.
        rebound_keys = self._skip(self._rebound)
        self._add_carried(self._iteration_uses())
        # So far, `_candidates` has only the variables of the loop itself.
        loop_places = set(self._candidates)
        self._add_carried(uses(*self._source.before))
        # 3. Drop the members that are loaded in place. For example, a model shares memory with its
        # `state_dict()`, but `load_state_dict` keeps all references to that memory valid.
        reloaded = [
            each
            for each in self._values(self._exempt_reloaded())
            if not is_among(each, rebound_keys)
        ]
        reloaded_keys = keys_of(walker.parts(reloaded)) - rebound_keys
        members = [part for part in members if not is_among(part, reloaded_keys)]
        # An optimiser refers to a model's parameters, not to the model, so they are members too.
        members += filter(_is_parameter, walker.parts(members))
        # 4. Search each variable for members, without descending into the state itself. A variable
        # that is itself a member counts only if the loop uses it.
        member_keys = keys_of(members)
        boundary_keys = keys_of(members + stream_dicts)
        referrers = {}
        for place, variable in self._candidates.items():
            value = variable.value(self.local)
            if place in loop_places or not is_among(value, member_keys):
                parts = walker.parts(value, lambda part: not is_among(part, boundary_keys))
                # A part matches by its own id, or as a view of a member's memory.
                if shared_keys := member_keys & {
                    key for part in parts for key in (id(part), memory_of(part)[0])
                }:
                    referrers[variable.name] = shared_keys
                    # `self.optimizer` says more than `self`.
                    referrers.pop(variable.name.rpartition(".")[0], None)
        return referrers

    def watches(self, resumed: Any, unknown: Iterable[str]) -> list[tuple[_Variable, Watch]]:
        """Start to watch the variables that the loop must not change, except those in `unknown`.

        `resumed` is the result of `resume`. Each `Watch` ignores the parts that a restart restores.
        In the module's example, the loop may change the model through `model`, which will lead to
        the restored copy. It may not do so through another variable that keeps the first model.
        """
        walker = self._walker
        self._skip(
            [*((name,) for name in unknown), *self._set_by_resume(), *self._in_save_conditions()]
        )
        self._add_carried(self._iteration_uses())
        reloaded = self._exempt_reloaded()
        rebound_names = {".".join(path) for path in self._rebound}
        reloaded_in_place = [
            variable for variable in reloaded if variable.name not in rebound_names
        ]
        stream_dicts = [resumed] if self._is_stream else []
        # These objects keep their identity when they are restored, as with `load_state_dict`, so
        # they are right through any variable.
        in_place_keys = keys_of([*_global_generators(), *stream_dicts])
        in_place_keys |= keys_of(walker.parts(self._values(reloaded_in_place), _restores_its_parts))
        # The objects added here are replaced with copies. Only a variable that is assigned from
        # `resume` on (`rebound_roots`) can lead to the copies.
        restored_keys = in_place_keys | keys_of(walker.parts(resumed))
        restored_keys |= keys_of(walker.parts(self._values(reloaded), _restores_its_parts))
        rebound_roots = {path[0] for path in self._rebound}
        return [
            (
                variable,
                Watch(
                    variable.value(self.local),
                    walker,
                    restored_keys if variable.key in rebound_roots else in_place_keys,
                ),
            )
            for variable in self._candidates.values()
            if not is_cache(variable.key, variable.value(self.local))
            and variable.place not in walker.skipped
        ]

    # ---- what a restart restores ----

    def _set_by_resume(self) -> Iterator[Path]:
        """Yield the variables that `resume` assigns, and iterators and counters derived from them.

        Examples are `rows = islice(rows, first, None)` and `step = first * 50`.
        """
        for statement in self._loading_nodes:
            is_arithmetic = isinstance(getattr(statement, "value", None), ast.BinOp)
            for path, binds, _ in uses(statement):
                value = self._value(path)
                is_counter = is_arithmetic and type(value) in (int, float)
                if _is_iterator(value) or (
                    binds and (is_counter or statement is self._loading_nodes[0])
                ):
                    yield path

    def _in_save_conditions(self) -> Iterator[Path]:
        """Yield the scalars that only decide when to save, and that no code after the loop reads.

        An example is `last` in `if step - last > 100: grid.checkpoint(...)`.
        """
        for node in ast.walk(self._source.loop):
            if isinstance(node, ast.If) and self._source.program.saves(node):
                for path, *_ in uses(node.test):
                    if (
                        type(self._value(path)) in SCALARS
                        and path[0] not in self._source.read_after
                    ):
                        yield path

    def _exempt_reloaded(self) -> list[_Variable]:
        """Return the variables that are both loaded after `resume` and saved, and skip them.

        One of the script's objects may be restored only in part. If the code loads and saves
        `trainer.model` but not `trainer.history`, then `trainer` is replaced with its attributes:
        `trainer.model` is returned, and `trainer.history` stays in `_candidates` to be checked.
        """
        loaded_and_saved = self.loaded & self._saved_names
        in_scope = [self._variable((name,)) for name in sorted(loaded_and_saved)]
        reloaded = []
        candidates = [each for each in self._candidates.values() if each.key in loaded_and_saved]
        for variable in in_scope + candidates:
            value = variable.value(self.local)
            kind: type = type(value)
            # Only the user's classes of plain data (`is_plain`) are split into attributes. Arrays,
            # random generators and loggers, for example, are not.
            attributes = attributes_of(value) if is_own(kind) and is_plain(kind) else {}
            parts = [_Variable(f"{variable.name}.{key}", value, key) for key in attributes]
            # An object that is replaced, or loaded through its `__dict__`, is restored in full.
            is_whole = (variable.key,) in self._rebound or loaded_and_saved & {"__dict__", "vars"}
            if not is_whole and not loaded_and_saved.isdisjoint(attributes):
                reloaded += [part for part in parts if part.key in loaded_and_saved]
                self._walker.skipped.add(variable.place)
                self._candidates.update((part.place, part) for part in parts)
            elif not isinstance(value, types.FunctionType | types.ModuleType | type):
                reloaded.append(variable)
        self._walker.skipped.update(variable.place for variable in reloaded)
        return reloaded

    # ---- what the loop carries from one iteration to the next ----

    def _iteration_uses(self) -> list[Use]:
        """Return the uses of variables in one iteration of the loop."""
        loop = self._source.loop
        if isinstance(loop, ast.While):
            return uses(loop.test, *loop.body)
        # The objects in the head of a `for` count too, such as a data loader. A stream's head is
        # left out, because it runs in tasks.
        head = [] if self._is_stream else uses(loop.iter)
        # Scalars in the head carry nothing over, because it is evaluated once. Iterators are exempt
        # because the head may skip their finished items, as `islice(rows, first, None)` does.
        values = ((use, self._value(use.path)) for use in head)
        head = [
            use for use, value in values if type(value) not in SCALARS and not _is_iterator(value)
        ]
        return head + uses(loop.target, *loop.body)

    def _add_carried(self, ordered_uses: list[Use]) -> None:
        """Add to `_candidates` the variables that may carry a value into the next iteration.

        `ordered_uses` lists uses in the order of evaluation. A variable that is always assigned
        before it is read carries nothing, and is excluded from all later searches.
        """
        read_paths: set[Path] = set()
        conditionally_assigned: list[Path] = []
        # `is_certain` is false for a use in a branch that an iteration may skip.
        for path, binds, is_certain in ordered_uses:
            if not binds:
                # If a branch reads what a branch has assigned, assume that it reads the new value.
                if is_certain or path not in conditionally_assigned:
                    read_paths.add(path)
                    # `path[:1]` is the variable that the path starts from, such as `model`.
                    self._add_candidate(self._variable(path[:1]))
            elif not is_certain:
                conditionally_assigned.append(path)
            elif self._variable(path).place not in self._candidates and read_paths.isdisjoint(
                path[:end] for end in range(1, len(path) + 1)
            ):
                # It is always assigned, and neither it nor an object that owns it was read first.
                self._skip([path])
        # A conditional assignment, as in `if loss < lowest: best = model`, outlasts its iteration.
        # That matters for an attribute (`path[1:]`), and for a variable read after the loop.
        for path in conditionally_assigned:
            if path[1:] or path[0] in self._source.read_after:
                self._add_candidate(self._variable(path[:1]))

    def _add_candidate(self, first: _Variable) -> None:
        """Add a variable, and the variables of the functions and classes that it leads to."""
        pending = [first]
        for variable in pending:
            if variable.place in self._candidates or variable.place in self._walker.skipped:
                continue
            self._candidates[variable.place] = variable
            for part in self._walker.parts(variable.value(self.local)):
                pending += (
                    candidate
                    for candidate in self._variables_used_by(part)
                    if candidate.value(self.local) is not _UNBOUND
                )

    def _variables_used_by(self, part: Any) -> Iterator[_Variable]:
        """Yield the variables of the script that a function, module, class or instance can use."""
        # A function can use its globals, and the loop's variables in its closure.
        if is_own_function(part):
            code = part.__code__
            namespace = part.__globals__
            self._reached_names.update(mentioned([code]))
            for name in extract_code_globals(code):
                yield _Variable(name, namespace, name)
            for name in code.co_freevars:
                # Is this closure variable a local variable of the loop's function?
                if shares(self._code, code, name):
                    yield _Variable(name, None, name)
        elif type(part) is types.ModuleType and is_user_code(part.__name__):
            for name in sorted(self._reached_names.intersection(vars(part))):
                yield _Variable(f"{part.__name__}.{name}", vars(part), name)
        # A class or an instance leads to the methods and class attributes, except for data such as
        # `__doc__`. A service, such as a logger, is not searched.
        elif is_own(kind := part if isinstance(part, type) else type(part)):
            for base in filter(is_own, kind.__mro__ if not is_service(kind) else ()):
                for name, value in vars(base).items():
                    if is_own_function(value) or not (name[0] == name[-1] == "_"):
                        yield _Variable(f"{base.__name__}.{name}", base, name)

    # ---- looking up ----

    def _variable(self, path: Path) -> _Variable:
        """Return the attribute, local or global variable that a path means in the loop's frame."""
        code = self._code
        if path[1:]:
            owner = self._value(path[:-1])
            owner = vars(owner) if type(owner) is types.ModuleType else owner
            # An owner of None would mean a local variable, so `_UNBOUND` replaces it.
            return _Variable(".".join(path), _UNBOUND if owner is None else owner, path[-1])
        is_local = path[0] in code.co_varnames + code.co_cellvars + code.co_freevars
        owner = None if is_local and code.co_flags & OPTIMIZED else self._globals
        return _Variable(path[0], owner, path[0])

    def _value(self, path: Path) -> Any:
        return self._variable(path).value(self.local)

    def _values(self, variables: Iterable[_Variable]) -> list[Any]:
        return [variable.value(self.local) for variable in variables]

    def _skip(self, paths: Iterable[Path]) -> set[int]:
        """Leave these variables out of all searches. Return the `keys_of` their present values."""
        variables = list(map(self._variable, paths))
        self._walker.skipped.update(each.place for each in variables)
        return keys_of(self._values(variables))


def _global_generators() -> list[Any]:
    """Return the generators behind functions such as `random.random`, which checkpoints hold."""
    places = ("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("torch", "default_generator")
    return [if_imported(module, name, _UNBOUND) for module, name in places]


def _is_container_or_record(part: Any) -> bool:
    """Return True for a container, a namespace or a dataclass that can't be called."""
    kind = type(part)
    is_record = hasattr(kind, "__dataclass_fields__") and not callable(part)
    return is_record or issubclass(kind, (*CONTAINERS, types.SimpleNamespace))


def _is_mutable(part: Any) -> bool:
    """Return False for a value that is hashed by its contents, and for a definition or a logger."""
    kind: Any = type(part)
    is_shared = issubclass(kind, CODE_TYPES) or kind in (object, types.NoneType) or is_service(kind)
    return (kind.__hash__ in (None, object.__hash__) or is_array(kind)) and not is_shared


def _may_hold_state(value: Any) -> bool:
    """Return True if a value that the loop has imported lazily is of a kind that it may change.

    There is no first state to compare it with. Scalars and the code of libraries count as constant.
    """
    if isinstance(value, types.ModuleType):
        return is_user_code(value.__name__)
    if callable(value):
        return is_user_code(getattr(value, "__module__", None))
    return type(value) not in SCALARS


def _is_parameter(part: Any) -> bool:
    return is_array(type(part)) and getattr(part, "requires_grad", False)


def _is_iterator(value: Any) -> bool:
    return hasattr(type(value), "__next__")


def _restores_its_parts(part: Any) -> bool:
    """Return True if loading `part` also restores what it holds: plain data, or a PyTorch model.

    Other objects may only refer to their parts. Loading an optimiser doesn't restore its model, and
    loading a scheduler doesn't restore its optimiser.
    """
    return is_plain(type(part)) or hasattr(type(part), "named_parameters")  # type: ignore[arg-type]
