"""Brings the guard for unsent files into the Python interpreters that a job's Python code starts.

`subprocess`, `multiprocessing` and joblib start a process through one of two functions. If the
program is this process's own Python, the patches here add the variables of `guarded`. The child
removes those before its first line runs.

A shell that Python code starts gets no such variables.
"""

from __future__ import annotations

import contextlib
import marshal
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import EXTENSION_SUFFIXES
from itertools import takewhile
from typing import Any, Final

import msgspec

from grid.api import patches
from grid.api.patches import exists
from grid.ipc import wire

STARTUP: Final = os.path.dirname(__file__) + "/startup"
LIBRARIES: Final = [os.path.dirname(msgspec.__path__[0])]
"""The folders of the packages that the hooks import."""
_UNGUARDED_OPTION: Final = re.compile(r"-[a-zA-Z]*[EIS][a-zA-Z]*|peergrid")
"""Matches the options with which Python would ignore the variables, and so leave them in place. It
also matches the mark of the grid's own programs.
"""
_ENV_POSITION: Final = 3
"""The position of the environment among the arguments of `fork_exec` that follow the program."""


def guarded(env: Mapping[Any, Any], setup: wire.Setup, *arguments: str | int) -> dict[bytes, bytes]:
    """Return `env` with the variables that make Python call `hooks.install` at its start."""
    variables = {os.fsencode(name): os.fsencode(value) for name, value in env.items()}
    user_path = variables.get(b"PYTHONPATH")
    # The variable must stay short, and must not hold the job's secrets.
    setup = msgspec.structs.replace(setup, role=wire.PROGRAM, env={}, argv=(), inherited=b"")
    orders = marshal.dumps((LIBRARIES, (msgspec.msgpack.encode(setup), *arguments)))
    path = b":".join(filter(None, [os.fsencode(STARTUP), user_path]))
    state = "unset" if user_path is None else "filled" if user_path else "empty"
    value = f"{state} {EXTENSION_SUFFIXES[0]} {orders.hex()}"
    return variables | {b"PYTHONPATH": path, b"GRID_GUARDS": value.encode()}


def guard(setup: wire.Setup, *orders: str) -> None:
    """Guard the interpreters that this process starts from now on, in a submitted job.

    The `orders` are the further arguments of `hooks.install`.
    """
    if not (setup.base_snapshot and setup.unsent):
        return
    __import__("subprocess")

    def guarding_fork_exec(fork_exec: Callable[..., int]) -> Callable[..., int]:
        def start(argv: Any, programs: Sequence[bytes], *others: Any) -> int:
            arguments = [*others]
            lines = arguments[_ENV_POSITION]
            env = os.environb if lines is None else dict(line.split(b"=", 1) for line in lines)
            if _can_be_guarded(next(filter(exists, programs), b""), argv):
                arguments[_ENV_POSITION] = [*map(b"=".join, guarded(env, setup, *orders).items())]
            return fork_exec(argv, programs, *arguments)

        return start

    def guarding_spawn(spawn: Callable[..., int]) -> Callable[..., int]:
        def start(program: Any, argv: Any, given: Any, /, **options: Any) -> int:
            env: Any = os.environb if given is None else given
            is_guarded = _can_be_guarded(program, argv)
            env = guarded(env, setup, *orders) if is_guarded else given
            return spawn(program, argv, env, **options)

        return start

    patches.replace("subprocess._fork_exec", guarding_fork_exec)
    patches.replace("os.posix_spawn", guarding_spawn)


def _can_be_guarded(program: Any, argv: Sequence[Any]) -> bool:
    """Return True if `program` is this process's Python, and will load `sitecustomize`."""
    # An invalid argument is left to the patched function.
    with contextlib.suppress(OSError, TypeError, ValueError):
        words = map(os.fsdecode, argv[1:])
        options = takewhile(lambda word: word not in ("-c", "-m") and ".py" not in word, words)
        return os.path.samefile(program, sys.executable) and not any(
            map(_UNGUARDED_OPTION.fullmatch, options)
        )
    return False
