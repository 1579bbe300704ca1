"""Gives a dependent call the files that the calls before it have written.

A dependent call has futures among its arguments. After `a = grid.submit(download)`, the task of
`grid.submit(parse, a)` expects to find the file that `download` has written.

A task normally sees the caller's folder as it was when the call was submitted (see
`grid.api.folders.folder`). The dependencies of a call may not even have started by then. The
changes of each such task are therefore stored as a layer, which is a blob with a list of changes.
A dependent call names the layers of all calls that it depends on, directly or not, and its worker
applies them on top of the caller's own.

The layers are part of the call's arguments, so they should be the same in a replay, whichever
results have arrived at the time of the call. Applying a change twice is harmless, so a layer is
named even if the caller's folder has it already. Appending is the exception: if any layer appends
to a file, those that the caller's folder has are left out.

For example, in a chain of the calls a, b and c, a writes `x`, and b rewrites `x` and writes `y`.
Then c names only b's layer, which replaces all that a wrote. If b had appended to `x` instead, c
would name both.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable
from typing import NamedTuple

from grid.api.call_types import Reduced
from grid.api.folders import effects, folder, layers
from grid.api.folders.changes import APPENDED, EDIT, FOLDER, WHOLE, Change
from grid.api.refs import Ref
from grid.api.stages.futures import OrderedFuture


class Layer(NamedTuple):
    """The stored changes of one task.

    `call` is the task's position in the order of calls, and `settled` that in the order of
    completion. `names` has all paths that it changed, and `appended` those that it appended to.
    """

    call: int
    settled: int
    stored: Ref[list[Change]]
    names: frozenset[str]
    appended: frozenset[str]


def inherit(dependencies: Iterable[OrderedFuture], seen_until: int) -> tuple[Layer, ...]:
    """Return the layers for a call with these dependencies, in the order of the calls.

    The caller's folder has the files of the futures whose `settled` is below `seen_until`. Raises
    GridError if a layer can't be stored.
    """
    layer_by_call: dict[int, Layer] = {}
    for future in dependencies:
        if future.has_files:
            future.layers = (*future.layers, _store(future))
            future.has_files = False
        for layer in future.layers:
            layer_by_call[layer.call] = layer
    if not layer_by_call:
        return ()
    # Without appends, name the layers that the caller's folder already has too (see above).
    if not any(layer.appended for layer in layer_by_call.values()):
        seen_until = 0
    needed_layers: list[Layer] = []
    replaced_paths: set[str] = set()
    # Go from the latest call back, and skip a layer if later ones replace all of its files.
    for _, layer in sorted(layer_by_call.items(), reverse=True):
        if layer.settled >= seen_until and not layer.names <= replaced_paths:
            needed_layers.append(layer)
            replaced_paths |= layer.names - layer.appended
    return tuple(reversed(needed_layers))


def _store(future: OrderedFuture) -> Layer:
    """Store the file changes that came with a future's result as a blob, and describe them."""
    changes = [
        _for_layer(effects.file_to_wire(change)) for change in future.kept.files(future.index)
    ]
    return Layer(
        future.call,
        future.settled,
        Ref(*layers.store(changes)),
        frozenset(change.name for change in changes),
        frozenset(change.name for change in changes if change.kind == APPENDED),
    )


def _for_layer(change: Change) -> Change:
    """Convert a task's change for a layer, in which an edit simply replaces the whole file."""
    if change.kind == FOLDER:
        # A worker needs full access to the folder in order to create the files in it.
        return change._replace(mode=change.mode | stat.S_IRWXU)
    # The kinds after `EDIT` carry no bytes of a file: they are links, removals and stored files.
    if change.kind > EDIT:
        return change
    kind = APPENDED if change.kind == APPENDED else WHOLE
    return change._replace(kind=kind, data=bytes(memoryview(change.data)), before=b"")


class WithLayers(NamedTuple):
    """A value for a dependent call, whose unpickling also tells the worker of the call's layers."""

    layers: tuple[Layer, ...]
    segment: bytes

    def __reduce__(self) -> Reduced:
        blobs = [(layer.stored.name, layer.stored.size) for layer in self.layers]
        return folder.load_with_layers, (blobs, self.segment)
