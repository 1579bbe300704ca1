"""Notices what a script changes of its process, and makes workers the same.

A function's caller sends the settings that its script has changed. A worker applies them before it
runs the function, and again after a task that changed them. Rules:

- the settings themselves are compared, so a change that was taken back is none;
- settings that are quick to read are polled at each call. The others are read only after one of
  their setters was called, and those setters are patched (`grid.api.patches`). An audit hook would
  need no patches, but with one `id()` takes ten times as long;
- what can't be sent is named in one warning.
"""

from __future__ import annotations

import contextvars
import functools
import pickle
import sys
import threading
from collections.abc import Callable
from typing import Any

from grid.api import patches
from grid.api.errors import GridError
from grid.api.pickling.pickler import can_send, cloud_dumps
from grid.api.settings.attributes import ATTRIBUTES, assigned
from grid.api.settings.libraries import LIBRARIES, PRIVATE_SETTERS
from grid.api.settings.standard import (
    PYTHON_SETTINGS,
    SYSTEM_SETTINGS,
    Setting,
    getcontext,
    polled_values,
    started_with,
)
from grid.api.settings.switches import SWITCHES, any_loaded

TABLE = (
    SYSTEM_SETTINGS | PYTHON_SETTINGS | LIBRARIES | {"switches": SWITCHES, "attributes": ATTRIBUTES}
)

_UNSET = object()
"""Stands for a setting that no process has: so what this one has is sent."""
_UNKNOWN = b""
"""It has to be made from the settings."""


class _Reading:
    """The settings as one thread read them last."""

    def __init__(self) -> None:
        self.version = -1
        self.polled_values: tuple[Any, ...] = ()
        """A copy of what `glance` returned."""
        self.context: contextvars.Context | None = None
        self.values: dict[str, Any] = {}
        self.versions: dict[str, int] = {}
        self.changes = 0
        """How often a value was another than before."""
        self.state: bytes | None = _UNKNOWN
        """What a function travels with that is called now."""

    def is_current(self, version: int) -> bool:
        """Whether nothing has changed. Asked at each submit. `version`: the process's own."""
        return (
            self.version == version
            and polled_values() == self.polled_values
            and contextvars.copy_context() == self.context
            and bool(self.values["decimal"].is_current(getcontext()))
        )


class Process:
    """The settings of this process, as an aspect of `grid.api.session.process_state`."""

    name = "process"

    def __init__(self) -> None:
        self.touched: Callable[[], object] = int
        """Called at each call of a setter."""
        self._version = 0
        """Grows with each call of a setter, and so does that of its setting."""
        self._table = dict(TABLE)
        self._versions = dict.fromkeys(TABLE, 0)
        self._setters = {path: name for name, setting in TABLE.items() for path in setting.setters}
        """Those that are not patched yet, as "module.name", and which setting they change."""
        self._sampled = [name for name, setting in TABLE.items() if setting.sampled]
        self._modules = 0
        """How many were loaded when they were looked for last."""
        self._assigned: frozenset[str] = frozenset()
        """Names of which the script assigns attributes: nobody tells when it does."""
        self._assigns_imported = False
        """True if the script imports one of the `_assigned` names, perhaps inside a function."""
        self._names = vars(sys.modules["__main__"]).keys()
        """Those of `__main__`."""
        self._switches = False
        """Whether a library is loaded whose switches have to be read at each call."""
        self._base: dict[str, Any] = {}
        self._local = threading.local()
        self._target: dict[str, Any] = {}
        self._entered: bytes | None = None
        self._sent: frozenset[str] = frozenset()
        self._inherited: frozenset[str] = frozenset()
        """The settings that the script had changed before this process began."""
        self._changes = -1
        """Of `_Seen`, when this process was as `enter` left it."""

    def begin(self, inherited: bytes = b"") -> None:
        """Take this process, with what `inherit` returned elsewhere, as a fresh one of its job."""
        if inherited:
            fresh = dict(self._refresh().values)
            values = self._load(inherited, {})
            self._inherited = frozenset(
                name for name in PYTHON_SETTINGS if name in values and values[name] != fresh[name]
            )
            self._apply(values)
        self._watch()
        seen = self._refresh()
        self._base, self._target, seen.state = dict(seen.values), dict(seen.values), None

    def begin_elsewhere(self) -> None:
        """Take a process of another machine, which inherits nothing from here, as a fresh one."""
        self.begin()
        self._base |= dict.fromkeys(
            ("time zone", "umask", *PYTHON_SETTINGS, *LIBRARIES, "switches"), _UNSET
        )
        self._base["environment"] = started_with()
        self._refresh().state = _UNKNOWN

    def release(self) -> None:
        """The script has ended: let go of its globals."""
        self._names = {}.keys()

    def inherit(self) -> bytes:
        """Return the settings, pickled, that child processes don't inherit by themselves."""
        self._watch()
        values = self._refresh().values
        return self._dump(
            {
                name: self._table[name].pack(value, {})
                for name, value in values.items()
                if not self._table[name].inherited
            }
        )

    def capture(self) -> bytes | None:
        """See `grid.api.session.process_state`."""
        for module, name in PRIVATE_SETTERS.items():
            if module in sys.modules:
                self._changed(name)
        self._sample()
        self._assigned = frozenset(target.name for target in assigned())
        self._assigns_imported = any(target.imported for target in assigned())
        # a worker gets another one than it began with
        self._names = vars(sys.modules["__main__"]).keys()
        return self._state()

    def _state(self) -> bytes | None:
        if not self._base:  # nobody has said what a fresh process of the job has
            return None
        if self._may_assign():
            self._changed("attributes")
        self._switches = any_loaded()
        if self._switches:
            self._changed("switches")
        seen = self._refresh()
        if seen.state is _UNKNOWN:
            own = {name: value for name, value in seen.values.items() if value != self._base[name]}
            packed = {
                name: self._table[name].pack(value, self._base[name]) for name, value in own.items()
            }
            packed = {name: value for name, value in packed.items() if value != {}}
            seen.state = self._dump(packed) if packed else None
        return seen.state

    def changed(self, state: bytes | None) -> bool:
        """See `grid.api.session.process_state`."""
        seen: _Reading | None = getattr(self._local, "seen", None)
        if (
            seen is None
            or seen.state is _UNKNOWN
            or not seen.is_current(self._version)
            or (self._assigned and self._assigns(seen))
        ):
            return self._state() != state
        if self._switches and SWITCHES.read() != seen.values["switches"]:
            return self._state() != state
        return seen.state != state

    def _assigns(self, seen: _Reading) -> bool:
        """Whether the script has changed an attribute of an installed module since."""
        return self._may_assign() and ATTRIBUTES.read() != seen.values["attributes"]

    def _may_assign(self) -> bool:
        """Return False if the script assigns only attributes of local variables, such as `self`."""
        return self._assigns_imported or not self._names.isdisjoint(self._assigned)

    def add(self, name: str, setting: Setting) -> None:
        """Look after one more setting in this process."""
        self._table[name], self._versions[name] = setting, 0
        self._base[name] = self._target[name] = setting.read()
        self._version += 1
        self._sampled += [name] * setting.sampled
        self._setters.update(dict.fromkeys(setting.setters, name))
        self._modules = 0
        self._watch()

    def enter(self, state: bytes | None) -> None:
        """See `grid.api.session.process_state`. Raises GridError if a setting can't be applied
        here.
        """
        if state != self._entered:
            values = self._load(state, self._base) if state is not None else {}
            self._target = self._base | values
            self._sent = frozenset(values)
            self._entered = state
        self._apply(self._target)
        seen = self._refresh()
        # a time zone or a limit may come out a little differently
        self._target, self._changes = dict(seen.values), seen.changes

    @property
    def is_unchanged(self) -> bool:
        """Whether nothing was changed since `enter`."""
        self._sample()
        seen = self._refresh()
        return seen.changes == self._changes or seen.values == self._target

    def restore(self) -> None:
        """Undo what was changed since `enter`. Raises what can't be undone."""
        if not self.is_unchanged:
            self._apply(self._target)
            self._changes = self._refresh().changes

    def adopt(self) -> None:
        """Keep what modules have set while they were imported, unless the caller has set it."""
        for name, value in self._refresh().values.items():
            if value != self._target[name] and name not in self._sent | self._inherited:
                self._base[name] = self._target[name] = value

    # ---- reading ---------------------------------------------------------------------------------

    def _refresh(self) -> _Reading:
        """Read again what may have changed."""
        try:
            seen: _Reading = self._local.seen
        except AttributeError:
            seen = self._local.seen = _Reading()
        if not seen.is_current(self._version):
            self._read(seen)
        return seen

    def _sample(self) -> None:
        """Have the next `_look` notice changes of the sampled settings."""
        seen: _Reading | None = getattr(self._local, "seen", None)
        for name in self._sampled:
            if seen is not None and self._table[name].read() != seen.values.get(name):
                self._changed(name)

    def _read(self, seen: _Reading) -> None:
        self._watch()
        version, context, changed = self._version, contextvars.copy_context(), False
        now = tuple(
            part.copy() if isinstance(part, list | dict) else part for part in polled_values()
        )
        same_context, same_polled = seen.context == context, seen.polled_values == now
        for name, setting in self._table.items():
            touched = seen.versions.get(name) != self._versions[name] or (
                setting.contextual and not same_context
            )
            # for `captureWarnings`
            polled = name == "decimal" or (
                not same_polled and (setting.polled or name == "logging")
            )
            if not touched and not polled:
                continue
            seen.versions[name] = self._versions[name]
            value = setting.read()
            if name not in seen.values or value != seen.values[name]:
                seen.values[name] = value
                changed = True
        seen.version, seen.polled_values, seen.context = version, now, context
        if changed:
            seen.state = _UNKNOWN
            seen.changes += 1

    def _dump(self, packed: dict[str, Any]) -> bytes:
        """Pickle the system's settings and the others apart: see `_load`."""
        system = {
            name: value
            for name, value in packed.items()
            if name in SYSTEM_SETTINGS and name != "signals"
        }
        others = {name: value for name, value in packed.items() if name not in system}
        return pickle.dumps((self._dump_part(system), self._dump_part(others)), 5)

    def _dump_part(self, packed: dict[str, Any]) -> bytes:
        try:
            return cloud_dumps(packed)
        except Exception:
            warning = "tasks run without this process's {}, which"
            return cloud_dumps(
                {
                    name: value
                    for name, value in packed.items()
                    if can_send(value, warning.format(name))
                }
            )

    # ---- changing --------------------------------------------------------------------------------

    def _load(self, data: bytes, base: dict[str, Any]) -> dict[str, Any]:
        """Return the settings that `_dump` was given, of which the system's are applied already.

        Loading the others imports libraries, for their warnings and logging handlers. These must be
        on the path by then, and they read variables such as KERAS_BACKEND only once.
        """
        values: dict[str, Any] = {}
        for part in pickle.loads(data):
            self._apply(values)
            values |= {
                name: self._table[name].unpack(value, base.get(name, {}))
                for name, value in pickle.loads(part).items()
            }
        return values

    def _apply(self, values: dict[str, Any]) -> None:
        now = self._refresh().values
        for name, value in values.items():
            if now[name] != value:
                try:
                    self._table[name].apply(value)
                except Exception as error:
                    raise GridError(
                        f"this machine can't give the task its script's {name}: {error}"
                    ) from error
                finally:
                    self._changed(name)

    def _changed(self, name: str) -> None:
        self._versions[name] += 1
        self._version += 1

    def _watch(self) -> None:
        """Patch the setters of the modules that are loaded by now."""
        if self._modules == len(sys.modules):
            return
        self._modules = len(sys.modules)
        for path in list(self._setters):
            # another thread may be here, too
            if patches.is_loaded(path) and (name := self._setters.pop(path, None)):
                # another thread might read it between a notice and the change
                if name in SYSTEM_SETTINGS or name in PYTHON_SETTINGS:
                    patches.observe(path, after=functools.partial(self._set, name))
                # libraries search the stack for their caller, so they must find no frame of ours
                else:
                    patches.notify(path, functools.partial(self._set, name))

    def _set(self, name: str, _call: patches.Call | None = None) -> None:
        self._changed(name)
        self.touched()


PROCESS = Process()
"""This process."""
