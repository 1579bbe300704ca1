"""Gives a dependent call the files that the calls before it have written.

A dependent call has futures among its arguments. After `a = grid.submit(download)`, the task of
`grid.submit(parse, a)` expects to find the file that `download` has written.

A task normally sees the caller's folder as it was when the call was submitted (see
`grid.api.folders.folder`). The dependencies of a call may not even have started by then. The
changes of each such task are therefore stored as a layer, which is a blob with a list of changes.
A dependent call names the layers of all calls that it depends on, directly or not, and its worker
applies them on top of the caller's own.

Two rules decide which layers a call names:

1. A layer is left out if later ones replace all of its files. In a chain of the calls a, b and c,
   suppose that a writes `x`, and b rewrites `x` and writes `y`. Then c names only b's layer. If b
   had appended to `x` instead, c would name both.
2. A layer is named even if its task has already ended, and the caller's folder has its changes.
   Whether a task has ended is a matter of timing, and the layers are part of the call's arguments.
   If the script is run again after a failure, those must be the same, or the call won't get its
   recorded result. Applying a change twice is harmless, except for appending. So if any layer
   appends to a file, the layers that the caller's folder has are left out after all.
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
    """The changes that one task has made to files."""

    call: int
    """The task's position in the order of calls."""
    settled: int
    """The task's position in the order of completion."""
    stored: Ref[list[Change]]
    """The blob with the changes."""
    names: frozenset[str]
    """All paths that the task has changed."""
    appended: frozenset[str]
    """Those of the paths to which it has appended."""


def inherit(dependencies: Iterable[OrderedFuture], seen_until: int) -> tuple[Layer, ...]:
    """Return the layers for a call with these dependencies, in the order of the calls.

    The caller's folder, as this call sees it, already has the layers whose `settled` is below
    `seen_until`. Raises GridError if a layer can't be stored.
    """
    layer_by_call: dict[int, Layer] = {}
    for future in dependencies:
        # `future.layers` has the layers that the dependency itself has inherited. Its own changes
        # are stored and added when the first dependent call needs them.
        if future.has_files:
            future.layers = (*future.layers, _store(future))
            future.has_files = False
        for layer in future.layers:
            layer_by_call[layer.call] = layer
    if not layer_by_call:
        return ()
    # Rule 2: unless a layer appends, act as if the caller's folder had none of them.
    if not any(layer.appended for layer in layer_by_call.values()):
        seen_until = 0
    needed_layers: list[Layer] = []
    replaced_paths: set[str] = set()
    # Rule 1: go from the latest call back, and skip a layer if later ones replace all of its files.
    for _, layer in sorted(layer_by_call.items(), reverse=True):
        if layer.settled >= seen_until and not layer.names <= replaced_paths:
            needed_layers.append(layer)
            replaced_paths |= layer.names - layer.appended
    return tuple(reversed(needed_layers))


def _store(future: OrderedFuture) -> Layer:
    """Store the file changes that came with a future's result as a blob, and describe them."""
    # `kept` is the outcome that holds the task's result, and `index` selects the task in it.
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
    # `before` relates the change to the file's previous version, which a layer doesn't need.
    kind = APPENDED if change.kind == APPENDED else WHOLE
    return change._replace(kind=kind, data=bytes(memoryview(change.data)), before=b"")


class WithLayers(NamedTuple):
    """Carries a call's layers to the worker, wrapped around the value of its first dependency.

    `segment` is that value's pickle. Unpickling this object notes the layers in the worker, and
    yields just the value, so the task's function never sees the wrapper.
    """

    layers: tuple[Layer, ...]
    segment: bytes

    def __reduce__(self) -> Reduced:
        blobs = [(layer.stored.name, layer.stored.size) for layer in self.layers]
        return folder.load_with_layers, (blobs, self.segment)
