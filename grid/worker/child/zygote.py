"""The zygote: one process per job and environment, which forks the job's workers and its driver.

It imports what every child needs, so that a child starts in the time of a fork and shares that
memory.

- It has one thread and runs no user's code.
- A child has its own session and process group, and keeps no descriptor but its own. If the zygote
  is killed, the kernel or else the peer kills its children.
- What a child leaves behind is killed: its group, and on Linux also orphans that have left the
  group. When the peer closes the control socket, all children are killed.
- It records which files its workers open for appending (`grid.platform.appends`). They wait for
  that, so it must never block for long.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import resource
import select
import signal
import socket
from collections.abc import Callable
from typing import NoReturn

from grid.ipc import frames
from grid.ipc.wire import RESERVED_BYTES
from grid.platform import appends, files, processes
from grid.worker.child import orders as control

API_MODULES = ("calls", "context", "errors", "files", "refs")
"""What scripts and tasks are likely to use of grid.api."""


def preload() -> None:
    """Import what children need, so that forks share it."""
    import cloudpickle

    from grid.worker.child import worker as child  # noqa: F401

    cloudpickle.loads(cloudpickle.dumps(lambda: None))  # what it imports on first use
    for name in API_MODULES:
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(f"grid.api.{name}")


def serve(control_fd: int) -> Callable[[], int]:
    """Serve until the peer is gone. Return in forked children only, with what they are to run."""
    connection = socket.socket(fileno=control_fd)
    connection.setblocking(True)
    processes.adopt_orphans()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    preload()
    gc.collect()
    gc.disable()
    gc.freeze()
    zygote = Zygote(connection)
    try:
        become = zygote.run()
    except BaseException:
        if os.getpid() == zygote.pid:
            zygote.end(1)
        raise
    if become is None:
        zygote.end(0)
    return become


class Zygote:
    """State of the serving process."""

    def __init__(self, connection: socket.socket) -> None:
        self.pid = os.getpid()
        self._control = connection
        self._orders = control.OrderReader(connection)
        self._pids: dict[int, int] = {}  # child number → pid
        self._children: dict[int, int] = {}  # pid → child number
        self._poll = select.poll()
        self._appends = appends.AppendMonitor(self._poll)

    def run(self) -> Callable[[], int] | None:
        """Serve. Returns None when the peer is gone; in a forked child, what it is to run."""
        wake_read, wake_write = socket.socketpair()
        wake_read.setblocking(False)
        wake_write.setblocking(False)
        signal.set_wakeup_fd(wake_write.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        poll = self._poll
        poll.register(self._control, select.POLLIN)
        poll.register(wake_read, select.POLLIN)
        self._report(control.Hello())
        while True:
            for fd, events in poll.poll():
                if self._appends.handle(fd, events):
                    continue
                if fd == wake_read.fileno():
                    with contextlib.suppress(BlockingIOError):
                        wake_read.recv(4096)
                    self._reap()
                    continue
                orders = self._orders.read()
                if orders is None:
                    return None
                for order, fds in orders:
                    become = self._obey(order, fds)
                    # we are a child: these numbers are other descriptors by now
                    if become is not None:
                        for own in (self._control, wake_read, wake_write, self._appends.socket):
                            own.detach()
                        return become

    def end(self, status: int) -> NoReturn:
        """Kill every descendant, then exit."""
        for pid in self._children:
            with contextlib.suppress(OSError):
                os.killpg(pid, signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            while True:  # orphans that become ours as their parents die are found by the next round
                for pid in processes.children(self.pid) or self._children:
                    with contextlib.suppress(OSError):
                        os.kill(pid, signal.SIGKILL)
                pid, _ = os.waitpid(-1, 0)
                self._children.pop(pid, None)
        os._exit(status)

    def _report(self, report: control.Report) -> None:
        try:
            self._control.sendall(frames.encode(report))
        except OSError:
            self.end(0)

    def _obey(self, order: control.Order, fds: list[int]) -> Callable[[], int] | None:
        if isinstance(order, control.Kill):
            pid = self._pids.get(order.child)
            if pid is not None:  # not reaped yet, so the number is still its own
                with contextlib.suppress(OSError):
                    os.killpg(pid, signal.SIGKILL)
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)  # if it has not made its group yet
            return None
        try:
            pid = os.fork()
        except OSError as error:
            self._report(control.Forked(order.child, 0, f"can't fork: {error.strerror}"))
            pid = -1
        if pid == 0:
            own = {"appends": self._appends.connection} if order.role == "worker" else {}
            return enter_child(order, dict(zip(order.fds, fds, strict=True)) | own, self.pid)
        for fd in fds:
            os.close(fd)
        if pid > 0:
            self._pids[order.child] = pid
            self._children[pid] = order.child
            self._report(control.Forked(order.child, pid))
        return None

    def _reap(self) -> None:
        while ended := processes.reap(self._kill_group):
            pid, status = ended
            if (child := self._children.pop(pid, None)) is not None:
                del self._pids[child]
                self._report(control.Exited(child, status))

    def _kill_group(self, pid: int) -> None:
        if pid in self._children:  # an adopted orphan has no group of its own
            with contextlib.suppress(OSError):
                os.killpg(pid, signal.SIGKILL)


def enter_child(order: control.Fork, fds: dict[str, int], parent: int) -> Callable[[], int]:
    """Turn the freshly forked process into a child of its own; return its main function."""
    os.setsid()
    processes.die_with_parent()
    if os.getppid() != parent:  # it died before the line above took effect
        os._exit(1)
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    kept = _arrange_descriptors(fds)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if order.memory_bytes_max:
        processes.limit_allocations(order.memory_bytes_max + RESERVED_BYTES)
    gc.enable()
    if order.role == "driver":
        from grid.worker.child import driver

        return lambda: driver.main(socket.socket(fileno=kept["channel"]))
    from grid.worker.child import worker as child

    appends.connect(kept["appends"])
    return lambda: child.main(socket.socket(fileno=kept["channel"]), kept["progress"])


def _arrange_descriptors(fds: dict[str, int]) -> dict[str, int]:
    """Arrange the descriptors: standard streams, then what is kept. Return where that is."""
    null = os.open(os.devnull, os.O_RDWR)
    floor = 16 + max([null, *fds.values()])  # first out of each other's way
    kept = [name for name in ("channel", "progress", "appends") if name in fds]
    places = [
        fds.get("stdin", null),
        fds.get("stdout", null),
        fds.get("stderr", null),
        *(fds[name] for name in kept),
    ]
    for place, fd in enumerate(places):
        os.dup2(fd, floor + place, inheritable=False)
    for place in range(len(places)):
        os.dup2(floor + place, place, inheritable=place < 3)
    os.closerange(len(places), max(files.descriptors()) + 1)
    return {name: place for place, name in enumerate(kept, start=3)}
