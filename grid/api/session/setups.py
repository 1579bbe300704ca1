"""Records a script's set-ups, the functions passed to `grid.setup`, and repeats them in workers.

The list of set-ups is part of the state that is sent with each function (see `process_state.py`). A
worker calls those that it has not called yet, before it unpickles anything else. Late workers,
nested calls and restarted scripts therefore need no mechanism of their own.

- A set-up is sent with the script's globals, modules and settings as they were just before the
  script called it. The worker thus starts from the same state, and nothing is done twice.
- A set-up has the same key in every run of the script, so a worker doesn't call it again when a new
  leader restarts the script.
- If a module calls `grid.setup` while it is imported, only the module's name is sent. A worker
  imports the module, which makes the call.
- `settings/effects.py` and `pickling/own_variables.py` keep what a set-up did in a worker from
  being overwritten with the script's state.
"""

from __future__ import annotations

import hashlib
import importlib
import os
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from cloudpickle import cloudpickle

from grid.api.analysis.bytecode import mentioned, operands
from grid.api.analysis.uses import uses_of
from grid.api.errors import GridError
from grid.api.pickling import main_module, own_variables
from grid.api.pickling.definitions import DEFINITIONS, nested
from grid.api.pickling.functions import dump_function, load_function, load_states, unwrap, wrap
from grid.api.pickling.own_variables import Variable
from grid.api.settings import attributes
from grid.api.settings.modules import MODULES
from grid.api.settings.process import PROCESS, ProcessSnapshot

SETUPS_MAX: Final = 1000
"""The maximum number of set-ups in one process. All of them are sent with each function, and each
new worker calls all of them.
"""
FAILED: Final = "grid: this error comes from the set-up"
"""The beginning of the note on an exception that a set-up has raised in a worker."""


class Step(NamedTuple):
    """One set-up. It is sent as a plain tuple."""

    key: str
    """"HASH/N" for a pickled function, or "MODULE/N" for an import. N tells repeats apart."""
    name: str
    module: str
    """The module whose import calls the set-up, or "" if `data` holds the function."""
    data: bytes
    """The pickled function, wrapped with the states of `__main__` and of the job's modules."""
    settings: bytes | None = None
    """The process settings, as `Process.enter` takes them."""
    variables: tuple[Variable, ...] = ()
    """The global variables that the set-up has assigned or changed in the script."""
    may_fail: bool = False
    """True if a later set-up has redefined this function, as when a notebook's cell is corrected.

    Workers still call this old version, but ignore its errors.
    """


State = tuple[tuple[Any, ...], ...]
_SetUp: TypeAlias = Callable[[], object]


class Setups:
    """The set-ups of this process. It implements `grid.api.session.process_state.Aspect`."""

    name = "setups"

    def __init__(self) -> None:
        self.failed = False
        """True if a set-up has failed in this worker, which may have left it half done."""
        self.threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        """The threads that set-ups have started. The end of a task doesn't wait for them."""
        self.running_task: Callable[[], object] | None = None
        """A function that identifies the running task. It is None unless this is a worker."""
        self._steps: list[Step] = []
        """The set-ups that this process has registered. A worker drops them when the task ends."""
        self._task: object = None
        """In a worker, the task that registered `_steps`."""
        self._received: list[Step] = []
        """The set-ups that came with the running task."""
        self._snapshots: dict[str, ProcessSnapshot] = {}
        """The settings before each of `_steps`. They can't be pickled until the script has a
        session, because only their differences from a fresh worker are sent.
        """
        self._codes: dict[str, types.CodeType | None] = {}
        """The code of each set-up's function, by key, for recognizing a redefinition."""
        self._called: set[str] = set()
        """The keys of the set-ups that have run in this process."""
        self._imports: dict[str, tuple[types.CodeType, int]] = {}
        """The top-level code of each module with set-ups, and their number so far."""
        self._thread = threading.local()
        self._lock = threading.Lock()

    # ---- registering ----

    @property
    def is_running(self) -> bool:
        """True if this thread is in a set-up."""
        return getattr(self._thread, "is_running", False)

    def add(self, function: _SetUp, name: str) -> None:
        """Call a function, and register it if it succeeds.

        Raises TypeError before the call if the function can't be pickled.
        """
        # Pickle first, so that workers get the function's globals as they were before the call.
        # Within `importing`, a global that belongs to another module, such as a library's registry,
        # is pickled as an import and listed in `imported_variables`. The set-up then changes the
        # worker's real object, and not a copy.
        with own_variables.importing() as imported_variables:
            pickled = dump_function(function)
        digest = hashlib.blake2b(pickled, digest_size=16).hexdigest()
        # The first set-up with this pickle gets the key "HASH/0", and each repeat the next number.
        earlier_keys = [step.key for step in self._own() if _digest(step) == digest]
        key = f"{digest}/{int(earlier_keys[-1].partition('/')[2]) + 1 if earlier_keys else 0}"
        step, snapshot = self._begin(key, name, "", pickled)
        # The script always calls the function. A worker skips the call if it has already run this
        # set-up, for the script or for an earlier task.
        if self.running_task is None or key not in self._called:
            # Find the globals that the call assigns or changes. Later pickles hold only their
            # names, so that each worker keeps its own values.
            old_globals = _Globals(function)
            self._call(key, function)
            step = step._replace(
                variables=(*dict.fromkeys([*imported_variables, *old_globals.changed()]),)
            )
            _record_variables(step)
        self._register(step, snapshot, getattr(function, "__code__", None))

    def add_import(self, function: _SetUp, name: str, top: types.FrameType) -> None:
        """Call a function for a module that is being imported, whose top-level frame is `top`."""
        module = top.f_globals["__name__"]
        code, count = self._imports.get(module, (None, 0))
        # A reload runs a new code object, and numbers its set-ups from 1 again.
        count = count + 1 if code is top.f_code else 1
        self._imports[module] = top.f_code, count
        key = f"{module}/{count}"
        # A worker calls the function without registering it.
        if self.running_task is not None:
            self._call(key, function)
            return
        step, snapshot = self._begin(key, name, module, b"")
        self._call(key, function)
        # After a reload, the key may be registered already.
        if key not in self._snapshots:
            self._register(step, snapshot, None)

    def _begin(
        self, key: str, name: str, module: str, pickled: bytes
    ) -> tuple[Step, ProcessSnapshot]:
        """Capture the globals, modules and settings just before a set-up is called."""
        if len(self._called) >= SETUPS_MAX:
            raise GridError(
                f"grid.setup was called over {SETUPS_MAX} times, and each new worker must repeat "
                "all these calls: pass values that keep changing to the tasks as arguments"
            )
        # `DEFINITIONS` stands for the globals of `__main__`, and `MODULES` for those of the job's
        # own modules. `check_all` makes the latter notice large values that changed in place.
        MODULES.check_all()
        states: dict[str, Any] = {
            aspect.name: aspect.capture() for aspect in (DEFINITIONS, MODULES)
        }
        # The history lets a worker order these modules' imports and changes as the script did.
        states |= MODULES.history()
        return Step(key, name, module, wrap(pickled, states)), PROCESS.snapshot()

    def _register(self, step: Step, snapshot: ProcessSnapshot, code: types.CodeType | None) -> None:
        """Append a set-up, and mark the earlier ones that it redefines with `may_fail`."""
        with self._lock:
            steps = [
                earlier_step._replace(may_fail=True)
                if earlier_step.name == step.name
                and _redefines(code, self._codes[earlier_step.key])
                else earlier_step
                for earlier_step in self._own()
            ]
            self._codes[step.key] = code
            # If a notebook's cell is run again unchanged, its set-up replaces the identical one
            # just before it, so that a new worker calls it only once. Any other repeat is kept,
            # because it may have found another state.
            if steps and steps[-1].may_fail and _digest(steps[-1]) == _digest(step):
                replaced_step = steps.pop()
                step = step._replace(
                    variables=(*dict.fromkeys(replaced_step.variables + step.variables),)
                )
                del self._snapshots[replaced_step.key]
            self._snapshots[step.key] = snapshot
            self._steps = [*steps, step]

    def _own(self) -> list[Step]:
        """Return this process's own set-ups. In a worker, first drop those of an earlier task."""
        if self.running_task is not None and self._task != (task := self.running_task()):
            self._task = task
            self._steps = []
            self._snapshots = {}
            self._codes = {}
        return self._steps

    def _call(self, key: str, function: _SetUp) -> None:
        """Call a set-up, and record its threads and its effect on the process's settings."""
        # Workers run this function too, so don't warn that they won't see the attributes it
        # assigns.
        attributes.note_run_by_workers(uses_of(function).codes)
        old_threads = set(threading.enumerate())
        self._thread.is_running = True
        try:
            # `setting_up` records the changed settings as this set-up's effect.
            # `repeated_by_workers` silences the warning that a changed variable won't reach the
            # workers.
            with PROCESS.setting_up(key), MODULES.imported.unsent.repeated_by_workers():
                function()
        finally:
            self._thread.is_running = False
        self._called.add(key)
        self.threads.update(thread for thread in threading.enumerate() if thread not in old_threads)

    def keys(self) -> list[str]:
        """Return the keys of the registered functions, without those that imports have added."""
        return [step.key for step in self._own() if not step.module]

    def release(self) -> None:
        """Drop the references to the script's objects, so that they can be freed when it ends."""
        self._steps = []
        self._snapshots = {}
        own_variables.release()

    # ---- sending ----

    def capture(self) -> State | None:
        """Return the set-ups that this process's calls depend on, or None if there are none."""
        with self._lock:
            own_steps = [(step, self._snapshots[step.key]) for step in self._own()]
        packed_steps = [
            step._replace(settings=PROCESS.pack(snapshot)) for step, snapshot in own_steps
        ]
        return tuple(map(tuple, [*self._received, *packed_steps])) or None

    def changed(self, state: State | None) -> bool:
        """Return True if a set-up was added since `capture` returned `state`."""
        # A new set-up always comes last, so comparing the last keys (field 0) is enough.
        steps = self._own() or self._received
        return (steps[-1].key if steps else None) != (state[-1][0] if state else None)

    # ---- in a worker ----

    def enter(self, state: State | None) -> None:
        """Call the set-ups in `state` that this worker has not called yet.

        An exception from a set-up propagates, with a note that names the set-up.
        """
        # Calls that a set-up makes on the grid must depend only on the set-ups before it.
        self._received = []
        for step in (Step(*fields) for fields in state or ()):
            if step.key not in self._called:
                try:
                    self._repeat(step)
                except BaseException as error:
                    if not step.may_fail:
                        self.failed = True
                        note = f"{FAILED} {step.name}, which a worker calls before its first task"
                        vars(error).setdefault("__notes__", []).append(note)
                        raise
                    # Pickles may name the variables that this set-up should have assigned. They
                    # would fail to load if a variable had no value at all.
                    for variable in step.variables:
                        own_variables.values.setdefault(variable, None)
                self._called.add(step.key)
            self._received.append(step)

    def _repeat(self, step: Step) -> None:
        """In a worker, recreate the state that the script had before a set-up, and call it."""
        # `unwrap` separates the states that `_begin` captured from the function. Each `enter` makes
        # one part of this process match the script's.
        states = load_states(unwrap(step.data)[0])
        PROCESS.enter(step.settings)
        DEFINITIONS.enter(states[DEFINITIONS.name])
        MODULES.enter(states[MODULES.name], states)
        # Imports may change settings. `PROCESS.adopt` keeps those changes, except to settings that
        # the script has chosen.
        if step.module:
            importlib.import_module(step.module)
            PROCESS.adopt()
            return
        # Loading the function imports modules too. `restore` then puts the script's settings back.
        function = load_function(step.data)
        main_module.import_submodules()
        PROCESS.adopt()
        PROCESS.restore()
        self._call(step.key, function)
        _record_variables(step)
        # The set-up may have registered the script's classes with a library, so later functions
        # must use the same copies of them.
        main_module.share_classes()


SETUPS = Setups()


def _digest(step: Step) -> str:
    return step.key.partition("/")[0]


def _redefines(code: types.CodeType | None, earlier: types.CodeType | None) -> bool:
    """Return True if two functions of one name come from different runs of a notebook's cell."""
    if code is None or earlier is None or code is earlier or code.co_name == "<lambda>":
        return False
    # A cell's code has a file name under which no file exists.
    return not os.path.isfile(earlier.co_filename)


def _namespace(module: str) -> main_module.Namespace:
    if module == "__main__":
        return main_module.namespace()
    return getattr(sys.modules.get(module), "__dict__", {})


def _record_variables(step: Step) -> None:
    """Tell `own_variables` which values the set-up has left in this process's globals."""
    # Without `commit`, the next `MODULES.enter` would undo the set-up's changes to these values.
    MODULES.commit(step.variables)
    for module, name in step.variables:
        if name in (values := _namespace(module)):
            own_variables.add((module, name), values[name])


class _Globals:
    """The globals of the script and of its own modules, just before `function` is called."""

    def __init__(self, function: _SetUp) -> None:
        code = getattr(getattr(function, "func", function), "__code__", None)
        codes = list(nested(code)) if isinstance(code, types.CodeType) else []
        mentioned_names = mentioned(codes)
        self._modules = ["__main__", *MODULES.names()]
        self._values = dict(_variables(self._modules))
        self._checksums = {
            variable: own_variables.checksum(value)
            for variable, value in self._values.items()
            # A variable is the pair (module, name).
            if variable[1] in mentioned_names
        }
        # The set-up may also change a large value without naming it, as `lib.load_model()` does.
        self._large_states = {value: value.state() for value in MODULES.imported.large}
        # An assignment may leave the script's value as it was, and still differ in a worker.
        self._assigned = {
            (getattr(function, "__module__", ""), name)
            for part in codes
            for name in operands(part, "STORE_GLOBAL")
        }

    def changed(self) -> tuple[Variable, ...]:
        """Return the variables that have been assigned since, or changed in place."""
        MODULES.check_all()
        mutated = {
            id(value.root) for value, old in self._large_states.items() if value.state() is not old
        }
        return tuple(
            variable
            for variable, value in _variables(self._modules)
            if variable in self._assigned
            or id(value) in mutated
            # `self` serves as a default that no variable holds, so a new variable counts.
            or self._values.get(variable, self) is not value
            or (
                variable in self._checksums
                and self._checksums[variable] != own_variables.checksum(value)
            )
        )


def _variables(modules: list[str]) -> Iterator[tuple[Variable, Any]]:
    """Yield the globals of these modules, except for modules of which workers get a copy."""
    by_value = cloudpickle.list_registry_pickle_by_value()
    for module in modules:
        if module not in by_value:
            for name, value in list(_namespace(module).items()):
                if name[:2] != "__" and not issubclass(type(value), types.ModuleType):
                    yield (module, name), value
