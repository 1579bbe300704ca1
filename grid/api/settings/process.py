"""Detects which process-wide settings a script has changed, and applies them in its workers.

A setting is a piece of global state, such as the environment variables, the working directory or
numpy's print options. `TABLE` lists them all. Each process records a baseline of its settings when
it starts. With each function, a caller sends the settings that differ from its baseline. A worker
applies them before it runs the function, and again after any task that has changed them.

The check for changes runs at every submit, so it must take no more than about a microsecond.
Settings are therefore watched in several ways:

- Settings that are quick to read are polled at every submit.
- Most others are read only after one of their setters has run. The setters are patched to report
  their calls (`grid.api.patches`). An audit hook would need no patches, but Python would also call
  it for every `id()`, which makes that function ten times slower.
- The rest are sampled, which means that they are read only when a function is sent and between a
  worker's tasks.

In every case the values themselves are compared, so a change that was reverted is not sent. A
setting that can't be pickled is left out, with one warning.

For example, a script calls `os.chdir("data")`:

1. The patched setter increments the version of the setting "folder" (`Process._changed`).
2. At the next submit, the thread's cached `_Reading` has an older version, so `_refresh` reads that
   setting again. The value differs, which invalidates the cached pickle.
3. `capture` pickles all values that differ from the baseline, `_base`.
4. In a worker, `enter` lays these values over its own baseline, and applies the result, `_target`.
   If a task then changes a setting, `restore` applies `_target` again.

A set-up is a function passed to `grid.setup`. Each worker calls it too, so its changes to the
settings (its effect, see `effects.py`) are not sent.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import os
import pickle
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from grid.api import patches
from grid.api.errors import GridError
from grid.api.pickling.pickler import can_send, cloud_dumps
from grid.api.settings import withheld
from grid.api.settings.assignments import Target, assigned
from grid.api.settings.attributes import ATTRIBUTES
from grid.api.settings.effects import Effects, Overridden, Values
from grid.api.settings.libraries import LIBRARIES, PRIVATE_SETTERS
from grid.api.settings.standard import (
    PINNED,
    PYTHON_SETTINGS,
    SYSTEM_SETTINGS,
    Environment,
    Setting,
    getcontext,
    pack_without_secrets,
    polled_values,
    started_with,
)
from grid.api.settings.switches import SWITCHES, any_loaded

TABLE = (
    SYSTEM_SETTINGS | PYTHON_SETTINGS | LIBRARIES | {"switches": SWITCHES, "attributes": ATTRIBUTES}
)
"""All settings, by name. The names are sent to workers, so they must not change."""

_UNSET = object()
"""A baseline that equals no real value. It forces the setting to be sent."""
_UNKNOWN = b""
"""The value of `_Reading.state` when the settings have to be pickled again."""
_OVERRIDDEN = "overridden"
"""The name under which `effects.Overridden` is sent among the settings."""

ProcessSnapshot = tuple[Values, Overridden]
"""A process's settings without the effects of its set-ups, as `Effects.without` returns them.

`Overridden` lists, for each set-up, what the process has changed since that set-up ran. In those
places, a worker uses the caller's value instead of the one that its own run of the set-up has left.
"""


class _Reading(threading.local):
    """The settings as the current thread last read them.

    Each thread has its own reading, because some settings live in context variables.
    """

    def __init__(self) -> None:
        self.version = -1
        """The value of `Process._version` at the last reading."""
        self.polled_values: tuple[Any, ...] = ()
        """A copy of the result of `polled_values`."""
        self.context: contextvars.Context | None = None
        """A copy of the thread's context variables at the last reading."""
        self.values: Values = {}
        self.versions: dict[str, int] = {}
        """The counter that each setting had in `Process._versions` when it was last read."""
        self.effects = 0
        """The value of `Effects.version` when the settings were read."""
        self.changes = 0
        """The number of times that reading the settings again found a different value."""
        self.state: bytes | None = _UNKNOWN
        """The pickled settings to send with a function, or None if all equal the baseline."""

    def is_current(self, version: int) -> bool:
        """Return True if no setting needs to be read again. This runs at every submit.

        `version` is the current value of `Process._version`.
        """
        # `polled_values()` covers the polled settings except for the `decimal` module's context,
        # which is compared with its copy in `values`.
        return (
            self.version == version
            and polled_values() == self.polled_values
            and contextvars.copy_context() == self.context
            and bool(self.values["decimal"].is_current(getcontext()))
        )


class Process:
    """Tracks the settings of this process. It implements
    `grid.api.session.process_state.Aspect`.
    """

    name = "process"

    def __init__(self) -> None:
        self.touched: Callable[[], object] = lambda: None
        """A callback that runs whenever a patched setter is called. The default does nothing."""
        self._version = 0
        """A counter of possible changes to any setting. `_versions` has a separate counter for each
        setting.
        """
        self._table = dict(TABLE)
        self._versions = dict.fromkeys(TABLE, 0)
        self._setters = {path: name for name, setting in TABLE.items() for path in setting.setters}
        """The setters that aren't patched yet. Each setter's dotted name maps to its setting's
        name.
        """
        self._sampled = [name for name, setting in TABLE.items() if setting.sampled]
        self._modules = 0
        """The size of `sys.modules` when `_watch` last looked for setters to patch."""
        self._targets: list[Target] = []
        """The attributes that the script's source code assigns (see `attributes.py`). These
        assignment targets have nothing to do with `_target` below.
        """
        self._assigned: frozenset[str] = frozenset()
        """The variable names in the script's attribute assignments, such as `a` in `a.b = 1`. No
        setter reports such an assignment, so the attributes are polled.
        """
        self.assigns_imported = False
        """True if the script imports one of the `_assigned` names, perhaps inside a function."""
        self._names = vars(sys.modules["__main__"]).keys()
        """A live view of the global names in `__main__`."""
        self._switches = False
        """True if one of the libraries listed in `switches.py` is loaded. The options of those
        libraries are read at every submit.
        """
        self._base: Values = {}
        """The baseline: the value of each setting in a fresh process of the job."""
        self._seen = _Reading()
        """The current thread's last reading. `_refresh` brings it up to date."""
        self._target: Values = {}
        """The value that each setting must have at the start of a worker's next task."""
        self._effects = Effects()
        """The changes that set-ups have made to the settings. `without` takes them out of a set of
        values, and `over` puts them in. Its `version` counts the set-ups that have run.
        """
        self._entered: tuple[bytes | None, int] = None, 0
        """The state from which `_target` was made, and the value of `Effects.version` then."""
        self._sent: frozenset[str] = frozenset()
        """The names of the settings that the current caller has sent, or a set-up has changed."""
        self._inherited: frozenset[str] = frozenset()
        """The names of the settings that the script had changed before this process started."""
        self._changes = -1
        """The value of `_Reading.changes` when the settings were last made to match `_target`."""

    def begin(self, inherited: bytes = b"") -> None:
        """Record the current settings as the baseline.

        `inherited` may hold the result of the parent process's `inherit`, which is applied first.
        """
        # An earlier `grid.connect` has replaced this setting.
        self._table["environment"] = TABLE["environment"]
        if inherited:
            defaults = dict(self._refresh().values)
            values, _ = self._load(inherited, {})
            self._inherited = frozenset(
                name
                for name in PYTHON_SETTINGS
                if name in values and values[name] != defaults[name]
            )
            self.apply(values)
        self._watch()
        reading = self._refresh()
        self._base, self._target = dict(reading.values), dict(reading.values)
        # Nothing differs from the new baseline, unless set-ups have already run. Their effects must
        # then be taken out, so the state has to be computed.
        reading.state = _UNKNOWN if self._effects.version else None

    def begin_elsewhere(self, sealed: dict[str, str]) -> None:
        """Record the baseline when workers inherit nothing from this process, as under
        `grid.connect`.

        The workers' defaults are unknown, so most settings are always sent. The environment
        variables are an exception: they are compared with this process's initial environment.
        Workers start with the job's encrypted variables, `sealed`. No other secret is sent (see
        `withheld.py`).
        """
        self.begin()
        self._base |= dict.fromkeys(
            ("time zone", "umask", *PYTHON_SETTINGS, *LIBRARIES, "switches"), _UNSET
        )
        given = {os.fsencode(name): os.fsencode(text) for name, text in sealed.items()}
        self._base["environment"] = started_with(withheld.plain_inherited()) | given
        self._table["environment"] = TABLE["environment"]._replace(
            pack=functools.partial(pack_without_secrets, given.keys())
        )
        self._refresh().state = _UNKNOWN

    def release(self) -> None:
        """Drop the reference to the script's globals, so that they can be freed when it ends."""
        self._names = {}.keys()

    def report_secrets(self, path: str) -> None:
        """Append the secret variables to a file before the environment is sent with a function.

        The embedded grid of a shell sends no function with such a value to another machine.
        """

        def pack(value: Environment, base: Environment) -> Any:
            kept = withheld.replace_secrets(value, ())
            with open(path, "ab") as file:
                file.writelines(text + b"\0" for name, text in value.items() if name not in kept)
            return TABLE["environment"].pack(value, base)

        self._table["environment"] = TABLE["environment"]._replace(pack=pack)

    def inherit(self, *omitted: str) -> bytes:
        """Return a pickle of the settings that child processes don't inherit automatically."""
        self._watch()
        values, _ = self._effects.without(self._refresh().values)
        return self._dump(
            {
                # A setting's `pack` takes a value and its baseline, here an empty one, and returns
                # the form that is sent.
                name: self._table[name].pack(value, {})
                for name, value in values.items()
                if not self._table[name].inherited and name not in omitted
            }
        )

    def capture(self) -> bytes | None:
        """Return a pickle of the settings that differ from the baseline, or None if none does."""
        # `PRIVATE_SETTERS` maps a library to the name of its setting. Our patches of these
        # libraries' private setters may miss a change, so read those settings anyway.
        for module, name in PRIVATE_SETTERS.items():
            if module in sys.modules:
                self._changed(name)
        self._sample()
        if (assignments := assigned()) != self._targets:
            self._targets, self._assigned = (
                assignments,
                frozenset(assignment.name for assignment in assignments),
            )
            self.assigns_imported = any(assignment.imported for assignment in assignments)
        # Fetch the names again, because a worker replaces its `__main__` module after it has
        # started.
        self._names = vars(sys.modules["__main__"]).keys()
        return self._state()

    def _state(self) -> bytes | None:
        """Return the pickled differences from the baseline, reusing the last pickle if valid."""
        # There is no baseline, because `begin` has not been called.
        if not self._base:
            return None
        # No setter reports changes of "attributes" or "switches", so force them to be read.
        if self._may_assign():
            self._changed("attributes")
        self._switches = any_loaded()
        if self._switches:
            self._changed("switches")
        reading = self._refresh()
        if reading.state is _UNKNOWN:
            reading.state = self.pack(self._effects.without(reading.values))
        return reading.state

    def pack(self, snapshot: ProcessSnapshot) -> bytes | None:
        """Return a pickle of a snapshot's differences from the baseline, or None if it has none."""
        values, overridden = snapshot
        differences = {name: value for name, value in values.items() if value != self._base[name]}
        packed = {
            name: self._table[name].pack(value, self._base[name])
            for name, value in differences.items()
        }
        packed[_OVERRIDDEN] = overridden
        # A setting's `pack` returns {} to say that there is nothing to send.
        packed = {name: value for name, value in packed.items() if value != {}}
        return self._dump(packed) if packed else None

    def pack_with(self, name: str, value: Any) -> bytes | None:
        """Return what `capture` would if the setting `name` had this value."""
        return self.pack(self._effects.without(self._refresh().values | {name: value}))

    def snapshot(self) -> ProcessSnapshot:
        """Return the current settings. Unlike `capture`, this works before `begin`."""
        return self._effects.without(self.read_all())

    @contextlib.contextmanager
    def setting_up(self, key: str) -> Iterator[None]:
        """Record what the block changes as the effect of the set-up `key` (see `effects.py`)."""
        before = self.read_all()
        yield
        # `PINNED` has the environment variables that assign this worker its GPUs. A set-up must not
        # change them.
        if PINNED:
            os.environb.update(PINNED)
        after = self.read_all()
        # Forget the earlier value of each attribute that the set-up has assigned. That value would
        # otherwise be sent as the setting without the set-up. A worker may not notice that its own
        # run of the set-up assigns the attribute, and would replace the result with that value.
        before["attributes"] = {
            path: value
            for path, value in before["attributes"].items()
            if after["attributes"].get(path) is value
        }
        self._target |= self._effects.add(key, before, after)
        self._version += 1
        self.touched()

    def read_all(self) -> Values:
        """Return the value of each setting, even of one that was changed without its setter."""
        for name in self._table:
            self._changed(name)
        return dict(self._refresh().values)

    def changed(self, state: bytes | None) -> bool:
        """Return True if the settings no longer match `state`, an earlier result of `capture`."""
        reading = self._seen
        if (
            reading.state is _UNKNOWN
            or not reading.is_current(self._version)
            or (self._assigned and self._assigns(reading))
            or (self._switches and SWITCHES.read() != reading.values["switches"])
        ):
            return self._state() != state
        return reading.state != state

    def _assigns(self, reading: _Reading) -> bool:
        """Return True if the script has changed an installed module's attribute since `reading`."""
        return self._may_assign() and ATTRIBUTES.read() != reading.values["attributes"]

    def _may_assign(self) -> bool:
        """Return whether the script might assign an attribute of a module.

        This is False if the script assigns only attributes of local variables, such as `self`.
        """
        return self.assigns_imported or not self._names.isdisjoint(self._assigned)

    def add(self, name: str, setting: Setting) -> None:
        """Track an additional setting in this process, with its current value as the baseline."""
        self._table[name], self._versions[name] = setting, 0
        self._base[name] = self._target[name] = setting.read()
        self._version += 1
        if setting.sampled:
            self._sampled.append(name)
        self._setters.update(dict.fromkeys(setting.setters, name))
        # Make `_watch` look for the new setters, although no module has been imported.
        self._modules = 0
        self._watch()

    def enter(self, state: bytes | None) -> None:
        """Apply the settings in `state`, a caller's result of `capture`, and reset all others.

        Raises GridError if a setting can't be applied on this machine.
        """
        if (state, self._effects.version) != self._entered:
            values, overridden = self._load(state, self._base) if state is not None else ({}, {})
            # `setup_names` are the settings to which this worker's set-ups contribute.
            self._target, setup_names = self._effects.over(self._base | values, overridden)
            self._sent = frozenset({*values, *setup_names})
            self._entered = state, self._effects.version
        self.apply(self._target)
        reading = self._refresh()
        # Read the values back, because a time zone or a limit may differ slightly once applied.
        self._target, self._changes = dict(reading.values), reading.changes

    @property
    def is_unchanged(self) -> bool:
        """True if the settings are still as `enter` left them."""
        self._sample()
        reading = self._refresh()
        return reading.changes == self._changes or reading.values == self._target

    def restore(self) -> None:
        """Undo all changes to the settings since `enter`. Raises GridError if that is
        impossible.
        """
        if not self.is_unchanged:
            self.apply(self._target)
            self._changes = self._refresh().changes

    def adopt(self) -> None:
        """Update the baseline after imports have changed settings, so that `restore` keeps the
        changes.

        A setting is skipped if the task's caller has sent a value for it. It is also skipped if the
        script had changed it before this process started.
        """
        # Many modules choose a GPU for their author's machine when they are imported. That change
        # must not be kept, so put back the variables that assign this worker its GPUs.
        os.environb.update(PINNED)
        for name, value in self._refresh().values.items():
            if value != self._target[name] and name not in self._sent | self._inherited:
                self._base[name] = self._target[name] = value

    # ---- reading ----

    def _refresh(self) -> _Reading:
        """Return this thread's reading, after updating any settings that may have changed."""
        if not self._seen.is_current(self._version):
            self._read(self._seen)
        return self._seen

    def _sample(self) -> None:
        """Read the sampled settings, and mark the changed ones for the next `_refresh`."""
        for name in self._sampled:
            if self._table[name].read() != self._seen.values.get(name):
                self._changed(name)

    def _read(self, reading: _Reading) -> None:
        """Update `reading` with each setting that may have changed. Drop its pickle if any has."""
        self._watch()
        # Take the version before the values. If another thread calls a setter while we read, this
        # reading is then out of date, and is repeated.
        version = self._version
        context = contextvars.copy_context()
        has_changed = reading.effects != self._effects.version
        reading.effects = self._effects.version
        polled_copy = tuple(
            part.copy() if isinstance(part, list | dict) else part for part in polled_values()
        )
        same_context = reading.context == context
        same_polled = reading.polled_values == polled_copy
        for name, setting in self._table.items():
            is_touched = reading.versions.get(name) != self._versions[name] or (
                setting.contextual and not same_context
            )
            # The decimal context is not among the polled values, so it is always read.
            # A call of `logging.captureWarnings` shows up as a change in the polled values, so the
            # logging settings are read again whenever those values change.
            is_poll_due = name == "decimal" or (
                not same_polled and (setting.polled or name == "logging")
            )
            if not is_touched and not is_poll_due:
                continue
            reading.versions[name] = self._versions[name]
            value = setting.read()
            if name not in reading.values or value != reading.values[name]:
                reading.values[name] = value
                has_changed = True
        reading.version = version
        reading.polled_values = polled_copy
        reading.context = context
        if has_changed:
            reading.state = _UNKNOWN
            reading.changes += 1

    def _dump(self, packed: Values) -> bytes:
        """Pickle the operating system's settings separately, so that `_load` can apply them
        first.
        """
        system = {
            name: value
            for name, value in packed.items()
            if name in SYSTEM_SETTINGS and name != "signals"
        }
        others = {name: value for name, value in packed.items() if name not in system}
        return pickle.dumps((self._dump_part(system), self._dump_part(others)), 5)

    def _dump_part(self, packed: Values) -> bytes:
        """Pickle these settings. Leave out any that can't be pickled, with a warning."""
        try:
            return cloud_dumps(packed)
        except Exception:
            # `can_send` completes this sentence with "can't be sent" and the error.
            warning = "tasks run without this process's {}, which"
            return cloud_dumps(
                {
                    name: value
                    for name, value in packed.items()
                    if can_send(value, warning.format(name))
                }
            )

    # ---- changing ----

    def _load(self, data: bytes, base: Values) -> ProcessSnapshot:
        """Unpickle `data`, a result of `_dump`, and return all its settings.

        The operating system's settings are also applied at once.

        Unpickling the other settings may import libraries, for their warning categories and logging
        handlers. The system's settings must be in place by then. The libraries have to be on
        `sys.path`, and they read variables such as KERAS_BACKEND only once.
        """
        values: Values = {}
        # There are two parts. `apply` does nothing in the first round, and applies the system's
        # settings in the second. `_OVERRIDDEN` is always in the second part.
        for part in pickle.loads(data):
            self.apply(values)
            packed = pickle.loads(part)
            overridden = packed.pop(_OVERRIDDEN, {})
            values |= {
                name: self._table[name].unpack(value, base.get(name, {}))
                for name, value in packed.items()
            }
        return values, overridden

    def apply(self, values: Values) -> None:
        """Give the settings these values. Raises GridError if that is impossible."""
        current_values = self._refresh().values
        for name, value in values.items():
            if current_values[name] != value:
                try:
                    self._table[name].apply(value)
                except Exception as error:
                    raise GridError(
                        f"this machine can't apply the script's {name} to the task: {error}. "
                        "Remove that setting from the script, or choose machines that support it "
                        "with --tag"
                    ) from error
                finally:
                    self._changed(name)

    def _changed(self, name: str) -> None:
        """Mark a setting as possibly changed, so that each thread reads it again."""
        self._versions[name] += 1
        self._version += 1

    def _watch(self) -> None:
        """Patch the setters of any modules that have been imported since the last check."""
        if self._modules == len(sys.modules):
            return
        self._modules = len(sys.modules)
        for path in list(self._setters):
            # Another thread may have taken the same setter from the table in the meantime.
            if patches.is_loaded(path) and (name := self._setters.pop(path, None)):
                # Report the change after the call. With an earlier report, another thread could
                # read the old value and take it for current.
                if name in SYSTEM_SETTINGS or name in PYTHON_SETTINGS:
                    patches.observe(path, after=functools.partial(self._set, name))
                # Some libraries search the stack for their caller, so their setters are patched
                # with `notify`, which adds no frame to the stack.
                else:
                    patches.notify(path, functools.partial(self._set, name))

    def _set(self, name: str, _call: patches.Call | None = None) -> None:
        """Handle a call of one of the setting's patched setters."""
        self._changed(name)
        self.touched()


PROCESS = Process()
"""The settings of this process."""
