"""Defines what a caller sends about its modules.

The entry "modules" of the process state has two pickles. The first has the `Update`s, and ends with
the opcode that discards a result. A header gives its end. The second builds the pair (the new
values of names, the source code of reloaded modules), and no worker loads it. It stays because the
entry's bytes are part of a function's identity, by which stored results and checkpoints are found.
"""

from __future__ import annotations

import functools
import io
import operator
import pickle
import struct
from typing import Final, NamedTuple, TypeAlias

from grid.api.settings.sending.diffs import Call
from grid.api.settings.values.watched_values import Target

_MARK: Final = pickle.SHORT_BINBYTES + b"\x08"
_HEADER: Final = struct.Struct("<2sQ1s")
"""The header is the pickle of an 8-byte string, followed by the opcode that discards it."""

Sources: TypeAlias = dict[str, bytes]


class Diff(NamedTuple):
    """The changes to some variables, relative to their import. See `updates.py`."""

    changed: tuple[Target, ...]
    """The variables that the caller has rebound or changed in place."""
    data: bytes | None
    """The pickle, or None if the worker must use the copy."""
    needed: tuple[Target, ...] = ()
    """The variables whose originals the pickle relies on."""
    values: tuple[Target, ...] = ()
    """The variables whose imported values the worker must bring into the caller's state."""
    reset: tuple[Target, ...] = ()
    """Those of them in which it also undoes its tasks' changes."""


class Update(NamedTuple):
    """The changes to a group of variables that share objects."""

    diffs: tuple[Diff, ...]
    copy: bytes | None = None
    copied: tuple[Target, ...] = ()
    """The variables whose originals the copy may overwrite."""
    is_whole: bool = True
    """False if the copy leaves out a large value that shares objects with it."""


class View(NamedTuple):
    """The changes that had been made at the time of an import."""

    shown: tuple[Target, ...]
    """The variables that were as they are at the call, or may have been."""
    past: tuple[Diff, ...] = ()
    """The diffs of those that had other changes. For a variable that is shown too, such a diff
    serves until the worker has loaded the present value.
    """
    doubtful: tuple[Target, ...] = ()
    """The variables for which this view may be wrong."""


class Import(NamedTuple):
    """An outermost import of the caller. See `module_history.py`."""

    module: str
    before: View
    after: View
    suspects: tuple[str, ...] = ()
    """The other modules of this import that may have made the changes between the two views."""


class History(NamedTuple):
    """The facts that a worker needs besides the updates. They may differ in a replay.

    It is sent as a pickle of its own.
    """

    imports: dict[str, Import]
    """The import that loaded each module."""
    signatures: dict[Target, int]
    """The signatures (see `addresses.py`) of the values in the updates and of the aliases."""
    constants: dict[str, dict[Target, int]]
    """Hashes of the values in each module that a worker may import differently."""
    early: tuple[str, ...] = ()
    """The modules that the caller imported before `grid`."""
    unobserved: tuple[str, ...] = ()
    """Those that it may also have changed before that, which no comparison can find."""
    received: tuple[Target, ...] = ()
    """The defaults and closure variables that an import has given an object of the script's."""


def dump_state(updates: list[Update], sources: Sources) -> bytes:
    """Return the entry "modules" of the process state."""
    out = io.BytesIO()
    pickler = pickle.Pickler(out, 5)
    out.write(bytes(_HEADER.size))
    plain = [(list(map(tuple, diffs)), *others) for diffs, *others in updates]
    pickler.dump((plain, sources))
    end = out.tell()
    copies = [update.copy for update in updates if update.copy is not None]
    values = Call(map, operator.itemgetter(0), Call(map, pickle.loads, copies))
    pickler.dump((Call(functools.reduce, operator.or_, values, {}), sources))
    with out.getbuffer() as state:
        _HEADER.pack_into(state, 0, _MARK, end, pickle.POP)
        state[end - 1 : end] = pickle.POP
    return out.getvalue()


def load_state(state: bytes | None) -> tuple[list[Update], Sources]:
    """Undo `dump_state`, without loading any diff or copy. None stands for no changes."""
    if state is None:
        return [], {}
    _, end, _ = _HEADER.unpack_from(state)
    plain, sources = pickle.loads(state[_HEADER.size : end - 1] + pickle.STOP)
    updates = [Update(tuple(map(Diff._make, diffs)), *others) for diffs, *others in plain]
    return updates, sources


def pickles_in(state: bytes | None, history: bytes | None) -> list[bytes | None]:
    """Return the pickles that determine what tasks see in the modules, for the keys of `--reuse`.

    `history` is a pickle of a `History`.
    """
    updates, sources = load_state(state)
    imports: dict[str, Import] = pickle.loads(history).imports if history else {}
    views = {id(view): view for each in imports.values() for view in (each.before, each.after)}
    diffs = [diff for update in updates for diff in update.diffs]
    diffs += [diff for view in views.values() for diff in view.past]
    shown = [(module, each.before.shown, each.after.shown) for module, each in imports.items()]
    outline = repr(([diff.changed for diff in diffs], sources, shown))
    pickles = [*(diff.data for diff in diffs), *(update.copy for update in updates)]
    return [pickle.dumps(outline, 5), *pickles]
