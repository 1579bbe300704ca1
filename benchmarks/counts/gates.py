"""The part of `lockstep.py` that runs in the script's process and in the worker.

It stops their clock, counts the calls of the product's functions, and holds each process at its
gate until `lockstep.py` lets it pass. A gate is the call of a function whose name is in `GATES`.

This file imports only the standard library, because a fork server runs it.
"""

from __future__ import annotations

import dis
import functools
import inspect
import marshal
import os
import select
import socket
import sys
import threading
import time
from types import CodeType, FrameType
from typing import Any

GATES = {"next_sample": "script", "increment": "worker"}
"""The role of the process that calls each gate. A gate's first argument names the workload."""
COMMAND = "grid.api.commands.task.run"
"""This function is the gate of a worker that runs commands, and its workload has the number 0."""
MESSAGE_BYTES_MAX = 1 << 17
INLINED = ("<listcomp>", "<dictcomp>", "<setcomp>")
"""The kinds of code that are called like functions only before Python 3.12."""
RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class Calls:
    """Counts the calls of the product's functions, in a way that all versions of Python agree on.

    Comprehensions don't count, and a generator or coroutine counts once, when it starts.
    """

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self._known: dict[int, tuple[CodeType, str, int]] = {}

    def name_of(self, frame: FrameType) -> str:
        """Return the name under which this call counts, or "" if it doesn't."""
        code = frame.f_code
        if id(code) not in self._known:
            module = frame.f_globals.get("__name__", "")
            counts = module.partition(".")[0] in ("grid", "dht") and code.co_name not in INLINED
            start = sys.maxsize
            if counts and code.co_flags & RESUMABLE:
                # On Python 3.15, a generator expression has another RESUME before its creation.
                opcodes = code.co_code[::2]
                created = opcodes.index(dis.opmap["RETURN_GENERATOR"])
                start = 2 * opcodes.index(dis.opmap["RESUME"], created)
            # Generated methods, such as those of dataclasses, differ between versions.
            name = f"{module}.{code.co_qualname}" if counts and code.co_filename[0] != "<" else ""
            self._known[id(code)] = code, name, start
        _, name, start = self._known[id(code)]
        return name if frame.f_lasti <= start else ""

    def add(self, name: str) -> None:
        """Count one call."""
        self.counts[name] = self.counts.get(name, 0) + 1


def install(folder: str) -> None:
    """Prepare this fork server and all its children. Call this before `grid` is imported."""
    calls = Calls()

    @functools.cache
    def harness() -> socket.socket:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        connection.connect(os.path.join(folder, "gate"))
        return connection

    def wait_at_gate(role: str, workload: int) -> None:
        harness().send(b"?")
        harness().recv(1)
        harness().send(marshal.dumps((role, workload, calls.counts)))
        calls.counts = {}

    def see(frame: FrameType, event: str, argument: Any) -> None:
        if event != "call":
            return
        code = frame.f_code
        if name := calls.name_of(frame):
            calls.add(name)
        if name == COMMAND:
            wait_at_gate("worker", 0)
        elif not name and code.co_name in GATES:
            wait_at_gate(GATES[code.co_name], frame.f_locals[code.co_varnames[0]])

    def start_thread(frame: FrameType, event: str, argument: Any) -> None:
        # This thread works once in each tenth of a second, however many calls there are.
        sys.setprofile(None if threading.current_thread().name == "grid-clock" else see)

    spawn = os.posix_spawnp

    def spawn_and_wait(*args: Any, **options: Any) -> int:
        # A worker polls its command once more for each event that comes late, such as its output or
        # its exit. The command's output must fit into a pipe, since nobody reads it meanwhile.
        pid = spawn(*args, **options)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        return pid

    os.posix_spawnp = spawn_and_wait
    now_ns = time.monotonic_ns()
    time.monotonic = time.perf_counter = lambda: now_ns / 1e9
    time.monotonic_ns = time.perf_counter_ns = lambda: now_ns
    time.sleep = lambda seconds: seconds and threading.Event().wait()
    wait = select.select
    select.select = lambda read, write, other, seconds=None: wait(
        read, write, other, 0 if seconds == 0 else None
    )
    threading.setprofile(start_thread)
    sys.setprofile(see)
