"""The functions that calls are made with, as they travel: each once, with what it expects around it
in its task.

One that is too large for a frame is stored as a blob, and the blob's name and size travel in its
place.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

from grid.api.analysis import lost_updates
from grid.api.channel import requests
from grid.api.errors import GridError, warn
from grid.api.pickling import serialize
from grid.api.pickling.definitions import DEFINITIONS
from grid.api.pickling.functions import dump_function
from grid.api.pickling.main_module import Script
from grid.api.session import process_state
from grid.ipc import wire

CAPTURED_BYTES_WARN = 10 << 20
"""A function this large is sent whole to every worker, which deserves a warning."""
FUNCTIONS_MAX = 1024
"""Functions remembered by content, so that mapping the same one again doesn't send it again."""
NAME_CHARS_MAX = 1_000
STORED = b"stored "
"""How the bytes begin that replace those of a stored function."""


class Defined(NamedTuple):
    """A function that was sent: its number, the blobs that it needs, and its tasks' `__main__`."""

    number: int
    refs: tuple[str, ...]
    script: Script


class Functions:
    """The functions that one session has sent."""

    def __init__(self, send: Callable[..., None], asked: requests.Requests) -> None:
        self._send = send
        self._requests = asked
        self._numbers: dict[bytes, int] = {}
        self._count = itertools.count()

    def define(self, function: Callable[..., Any], given: tuple[Any, ...] = ()) -> Defined:
        """Send a function unless the same bytes were sent before.

        `given`: collections of what it will be called with, as far as they are known. Raises
        TypeError if the function can't be pickled, GridError if the peer is gone.
        """
        states = {**process_state.capture(), **lost_updates.watched(function, given)}
        data = dump_function(function, states)
        pickled = data
        refs: tuple[str, ...] = ()
        name = function_name(function)
        if len(data) > CAPTURED_BYTES_WARN:
            warn(
                f"{name} captures {len(data) / 1e6:.0f} MB that travel with it to every worker: "
                "pass large data through grid.put(...) and give the function the Ref as an argument",
            )
        if len(data) > wire.INLINE_BYTES_MAX:
            refs = (self._requests.put([data], len(data)),)
            data = STORED + f"{refs[0]} {len(data)}".encode()
        number = self._numbers.get(data, -1)
        if number < 0:
            number = next(self._count)
            self._send(wire.Define(number, name, process_state.identify(pickled, states)), data)
            if len(self._numbers) < FUNCTIONS_MAX:  # now it may be used by other threads, too
                self._numbers[data] = number
        return Defined(number, refs, states[DEFINITIONS.name])

    def forget(self) -> None:
        """Send each function anew from now on, so that the peer can forget them."""
        self._numbers.clear()


def fetched(data: wire.Buffer) -> wire.Buffer:
    """Return a function's bytes, fetched if they were stored. Raises GridError."""
    if bytes(data[: len(STORED)]) != STORED:
        return data
    blob, size = bytes(data[len(STORED) :]).decode().split()
    path = requests.current().fetch(blob, int(size))
    try:
        return serialize.map_file(path, private=False)
    except OSError as error:
        raise GridError(f"the stored function can't be read: {error}") from error


def function_name(function: Callable[..., Any]) -> str:
    """Return what people call this callable."""
    inner = function
    while not hasattr(inner, "__qualname__") and hasattr(inner, "func"):
        inner = inner.func
    name = getattr(inner, "__qualname__", None) or type(inner).__qualname__
    return str(name).replace("<locals>.", "")[:NAME_CHARS_MAX]
