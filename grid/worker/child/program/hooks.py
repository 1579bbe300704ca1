"""Installs a script's guards in a program's process. The package's docstring has the rules.

The program may end at any moment, as by `os._exit` or SIGKILL, so each warning goes to the worker
at once. Only a lookup that the program may follow by creating the file waits for a review.

No hook may import anything once `install` has returned. The package `grid` is then gone, and any
other name may belong to a module of the program.
"""

from __future__ import annotations

import _thread
import atexit
import contextlib
import faulthandler
import os
import sys
import warnings
from typing import Final

import msgspec

from grid.api.folders import (
    opens,
    outside_writes,
    real_paths,
    sandbox_messages,
    unsent_hooks,
    unsent_messages,
)
from grid.api.folders.private import Private
from grid.ipc import wire
from grid.platform import signals
from grid.worker.child import network_use, stacks, unread_stdin
from grid.worker.child.program import children

LOOK_S: Final = 0.2
"""The interval at which the program checks whether the peer has asked for its stack."""


class _Warnings(outside_writes.Outside):
    """Appends this process's warnings and failures to the file `log`."""

    def __init__(self, log: str) -> None:
        super().__init__()
        self._log = log
        self.told: list[str] = []

    def warn(self, text: str) -> None:
        if text not in self.told and len(self.told) < outside_writes.WARNINGS_MAX:
            self.told.append(text)
            # The file is opened each time, because the program may close all descriptors.
            with contextlib.suppress(OSError), signals.open_raw(self._log, "a") as file:
                file.write(os.fsencode(f"grid: {text}\n"))

    def fail_later(self, text: str) -> None:
        if text not in self.failures and len(self.failures) < outside_writes.FAILURES_MAX:
            self.failures[text] = None
            self.told.clear()  # The limit on warnings must not hold this line back.
            self.warn(outside_writes.FAILURE + text)


def install(
    encoded_setup: bytes,
    opens_log: str,
    log: str = os.devnull,
    unwatched: str = "",
    stack_fd: int | None = None,
) -> None:
    """Install the guards, which append their warnings to `log`, and start the watching thread.

    A process without a `stack_fd` is no command, but a child. It only answers for unsent files,
    except the `unwatched` ones (see `wrappers.py`), and notes its listings in `opens_log`.
    """
    setup = msgspec.msgpack.decode(encoded_setup, type=wire.Setup)
    real_paths.begin()
    outside = outside_writes.current = _Warnings(log)
    outside.begin(setup, Private(setup, setup.sandbox) if setup.sandbox else None, None)
    if stack_fd is None:
        unsent_hooks.guard_child(setup, opens_log, unwatched, has_log=log != os.devnull)
        children.guard(setup, opens_log, log, unwatched)
        return
    os.set_inheritable(stack_fd, False)
    opens.begin_program(setup.code)
    unsent_hooks.guard(setup)
    children.guard(setup, opens_log)
    if setup.foreign_ports is not None:
        network_use.watch(setup, setup.foreign_ports)
    atexit.register(_at_exit, setup, outside)
    unread_stdin.guard(setup)

    stacks.descriptor = stack_fd
    faulthandler.register(stacks.DUMP_SIGNAL, stack_fd)
    # From Python 3.12 on, our thread would make `os.fork` warn.
    if sys.version_info >= (3, 12):
        warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
    # Unlike a `threading.Thread`, this thread is not listed, and nothing waits for it.
    _thread.start_new_thread(_watch, (os.fstat(stack_fd),))


def _at_exit(setup: wire.Setup, outside: _Warnings) -> None:
    """Give the remaining warnings, and explain an uncaught error that Python has printed."""
    with contextlib.suppress(Exception):
        unsent_hooks.review()
        for error in unsent_messages.chain(getattr(sys, "last_value", None)):
            note = sandbox_messages.note(error, setup, session=False)
            # A hook may have given the same remedy when the call failed.
            remedy = note.partition(": ")[2]
            if remedy not in "".join(outside.told):
                outside.warn(note)


def _watch(stack_file: os.stat_result) -> None:
    """Answer the peer and review the lookups, until the program closes the stack file."""
    signals.refuse()
    # The program may replace `time.sleep`, as gevent does, but not this lock's method.
    held = _thread.allocate_lock()
    held.acquire()
    with contextlib.suppress(Exception):
        while True:
            held.acquire(timeout=LOOK_S)
            if not os.path.samestat(os.fstat(stacks.descriptor), stack_file):
                break
            # The peer empties the file before it asks. Each end sees the position of the other.
            if os.lseek(stacks.descriptor, 0, os.SEEK_CUR) == 0:
                stacks.dump()
    faulthandler.unregister(stacks.DUMP_SIGNAL)
