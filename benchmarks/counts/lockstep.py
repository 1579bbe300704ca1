"""Counts the Python calls that one call costs the script and the worker, at any speed.

The script makes single calls on a real peer. Three things would make their cost depend on speed,
and each is removed:

- Timers. In the script and the worker, `gates.py` stops the clock, so no sleep or timeout ends.
- Races. The script stops at a gate before each call, and the worker before each task. A gate opens
  only when all threads of all processes sleep. So the script always waits for its result, and
  everything that a call causes is over before the next call begins. A command has exited before
  its worker first looks at it.
- Occasional work, such as the first call of a function or a message that the peer's clock causes.
  It only adds calls, so the cheapest of `SAMPLES` calls counts.
"""

from __future__ import annotations

import contextlib
import marshal
import os
import selectors
import socket
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from benchmarks.counts import gates, probe
from benchmarks.rivals import processes
from tests import PATIENCE_S, clocks
from tests.e2e.grids import Grid, Peer

SAMPLES = 20
SCRIPT = """
import grid

def increment(x): return x + 1
def next_sample(workload): pass

# A worker describes its first tasks for the trace, and later ones only as time passes.
for number in range(100):
    grid.submit(abs, number).result()
{workloads}
for number, call in enumerate(workloads):
    for sample in range({samples}):
        next_sample(number)
        assert call(number) == number + 1
next_sample(-1)
"""
CALLS = ("submit", "map of one item", "Executor.submit")
CALLS_CODE = """
executor = grid.Executor(4)
workloads = (
    lambda x: grid.submit(increment, x).result(),
    lambda x: sum(grid.map(increment, [x])),
    lambda x: executor.submit(increment, x).result(),
)
"""
NEW_VALUES = tuple(
    f"map with a new {shape}" for shape in ("partial", "closure", "bound method", "global")
)
NEW_VALUES_CODE = """
import functools

def with_value(value, x): return increment(x)
def with_global(x): return increment(x) + 0 * sample
def closure(value): return lambda x: increment(x) + 0 * value

class Model:
    def __init__(self, value): self.value = value
    def predict(self, x): return increment(x)

workloads = (
    lambda x: sum(grid.map(functools.partial(with_value, sample), [x])),
    lambda x: sum(grid.map(closure(sample), [x])),
    lambda x: sum(grid.map(Model(sample).predict, [x])),
    lambda x: sum(grid.map(with_global, [x])),
)
"""
POLL_S = 0.0005


def count() -> dict[str, Counter[str]]:
    """Return the calls of each function, for each workload and role."""
    found = samples(CALLS, partial(_submit_script, CALLS_CODE))
    found |= samples(NEW_VALUES, partial(_submit_script, NEW_VALUES_CODE))
    found |= samples(["command"], _submit_commands)
    return {name: min(each, key=Counter.total) for name, each in found.items()}


def _submit_script(workloads: str, peer: Peer) -> str:
    return peer.detached(SCRIPT.format(workloads=workloads, samples=SAMPLES))


def _submit_commands(peer: Peer) -> str:
    for number in range(SAMPLES + 1):
        (peer.folder / f"{number}.txt").write_text("one word")
    # With a time limit the worker checks after each task, as it does while its clock runs.
    return peer("submit", "-d", "--task-timeout", "1h", "--each", "*.txt", "--", "wc").out.strip()


def samples(
    workloads: Sequence[str], submit: Callable[[Peer], str]
) -> dict[str, list[Counter[str]]]:
    """Return the counts of all single calls of a job, for each workload and role."""
    found: dict[str, list[Counter[str]]] = defaultdict(list)
    current: dict[str, int] = {}
    with (
        # A worker that is forked while the peer is killed may still announce itself in the folder.
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
        Grid(Path(folder)) as grid,
    ):
        listener.bind(f"{folder}/gate")
        listener.listen()
        stopped = f"{clocks.VARIABLE}={','.join(clocks.CLOCKS)}"
        launcher = probe.launcher("lockstep", folder, [sys.executable, "-P"])
        grid.wrapper = ["env", "GRID_SANDBOX=off", "GRID_SHARE=", stopped, *launcher]
        peer = grid.found(slots=1)
        job = submit(peer)
        for gate in _arrivals(listener):
            if gate is None:
                raise RuntimeError(f"the script has stopped: {peer('logs', job)}")
            _wait_until_all_sleep(peer.process.pid)
            gate.send(b"!")
            role, workload, counts = marshal.loads(gate.recv(gates.MESSAGE_BYTES_MAX))
            if workload < 0:
                break
            # A sample reaches from one gate to the next, so both must be in the same workload.
            if current.get(role) == workload:
                found[f"{workloads[workload]}: {role}"].append(Counter(counts))
            current[role] = workload
            # A batch job has no last gate in its script.
            if len(found.get("command: worker", ())) == SAMPLES:
                break
    return found


def _arrivals(listener: socket.socket) -> Iterator[socket.socket | None]:
    """Yield the connection of each process that arrives at a gate, and None if one never will."""
    with selectors.DefaultSelector() as selector, contextlib.ExitStack() as stack:
        selector.register(listener, selectors.EVENT_READ)
        while ready := selector.select(PATIENCE_S):
            gate = ready[0][0].fileobj
            if gate is listener:
                selector.register(stack.enter_context(listener.accept()[0]), selectors.EVENT_READ)
            else:
                yield gate if gate.recv(1) else None
    yield None


def _wait_until_all_sleep(root: int) -> None:
    """Wait for a moment in which every thread of the process `root` and its descendants sleeps.

    A thread that has been sent a message no longer sleeps. The threads can't all be inspected at
    once, so they must be found asleep twice, without a context switch in between.
    """
    pids, deadline, before = processes.tree(root), time.monotonic() + PATIENCE_S, None
    while (now := _threads(pids)) != before or any("S" not in thread[0] for thread in now):
        if time.monotonic() > deadline:
            raise TimeoutError(f"the processes {pids} never sleep: {now}")
        before = now
        time.sleep(POLL_S)


def _threads(pids: list[int]) -> list[list[str]]:
    """Return the state and the numbers of context switches of each thread."""
    found = []
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                lines = Path(f"/proc/{pid}/task/{thread}/status").read_text().splitlines()
                found.append(
                    [line.split()[1] for line in lines if "State:" in line or "ctxt" in line]
                )
    return found
