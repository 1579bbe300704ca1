"""The fork server, a process that forks a job's other processes on the peer's orders.

Those children are the workers, which run tasks, and the driver, which runs the script. Starting
Python and importing modules is slow. The fork server does both once for each job, so a new child
starts in the time of a fork and shares the fork server's memory. The peer's side is
`processes/fork_server.py`, and the messages are in `orders.py`.

- The fork server has one thread and never runs the user's script or tasks, so it is always safe to
  fork.
- It must load none of Apple's frameworks, which may crash in a forked child. For example,
  `urllib.request` and psutil load some on macOS.
- Each child gets its own session and process group, and inherits only the descriptors meant for it.
- A child's tasks and GPUs go to another one as soon as its exit is reported. The report therefore
  waits until all its descendants are dead, even those that have left its session. On other systems
  than Linux, only its process group can be found.
- When the peer closes the control socket, all children are killed. On Linux, that includes
  orphans that have left their group. If the fork server itself is killed, the kernel or the peer
  kills the children.
- It blocks the signals of a machine's shutdown (see `grid.platform.shutdown`). Its children don't.
- The peer may set a deadline at which all children are killed, even if the peer is frozen by then.
  A job with `--in-place` needs this, because it must stop when its folder lease expires.
- The fork server also watches which files its children open (see `grid.platform.open_monitor`). A
  child is paused until the fork server has answered, so the fork server must never block for long.
- It kills a child that has read the placeholder of a file that was not sent (`placeholders/`).
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import math
import os
import re
import resource
import select
import signal
import socket
import time
from collections.abc import Callable, Iterable
from typing import NoReturn

from grid.api.folders import placeholders
from grid.ipc import frames
from grid.ipc.wire import RESERVED_BYTES
from grid.platform import descriptors, files, open_filter, processes, shutdown
from grid.platform.host import BOOT_CLOCK
from grid.platform.open_monitor import OpenMonitor
from grid.platform.termination import Termination
from grid.worker.child import orders as control
from grid.worker.child import stacks
from grid.worker.child.placeholders.server import PlaceholderServer

API_MODULES = (
    "calls",
    "context",
    "errors",
    "files",
    "refs",
    "commands.task",
    "folders.sandbox_hooks",
)
"""The modules of `grid.api` that scripts, tasks and commands are likely to import."""
LOOK_MS = 100
"""The interval at which a `Termination` advances, and the deadline of an `Expire` order is checked.
One long timeout would not count the time during which the machine is suspended.
"""


def preload() -> None:
    """Import the modules that children need and fill their caches, so that all forks share them."""
    import cloudpickle

    from grid.api.folders import private
    from grid.api.settings import locales
    from grid.worker.child import worker as child  # noqa: F401

    # This round trip triggers the imports that cloudpickle makes on first use.
    cloudpickle.loads(cloudpickle.dumps(lambda: None))
    for name in API_MODULES:
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(f"grid.api.{name}")
    # Each child would spend a quarter of its start on compiling these patterns and on this search.
    for pattern in private.CACHES, private.HISTORIES, private.EDITOR_FILES, locales.VARIABLES:
        re.compile(pattern)
    processes.umask()
    open_filter.libc_addresses()


def serve(control_fd: int, modules: Iterable[str] = ()) -> Callable[[], int]:
    """Run the fork server, and exit the process when the peer disconnects.

    This function returns only in a forked child. It then returns the child's main function.
    """
    connection = socket.socket(fileno=control_fd)
    connection.setblocking(True)  # noqa: FBT003
    processes.adopt_orphans()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    preload()
    # A child that needs one of these modules meets the same error, and reports it.
    with contextlib.suppress(Exception):
        for name in modules:
            importlib.import_module(name)
    # Freeze the existing objects. Otherwise a garbage collection in a child would write to them,
    # and the kernel would have to copy their shared memory pages.
    gc.freeze()
    server = ForkServerLoop(connection)
    try:
        child_main = server.run()
    except BaseException:
        if os.getpid() == server.pid:
            server.end(1)
        raise
    if child_main is None:
        server.end(0)
    return child_main


class ForkServerLoop:
    """The fork server's event loop and its table of children."""

    def __init__(self, connection: socket.socket) -> None:
        self.pid = os.getpid()
        self._control = connection
        """The socket to the peer. The messages on it are in `control`, which is `orders.py`."""
        self._orders = control.OrderReader(connection)
        self._pids: dict[int, int] = {}  # child number → pid
        self._children: dict[int, int] = {}  # pid → child number
        self._unreported: dict[int, control.Exited] = {}
        """The exits of children, by pid, while their descendants are being killed."""
        self._terminated: set[int] = set()
        """The numbers of the children whose descendants may outlive them, to save their state."""
        self._terminations: dict[int, Termination] = {}
        """The signalling of those children that a `Terminate` order has named, by pid."""
        self._advance_at_s = 0.0
        self._knows_of_shutdown = False
        self._expires_s = math.inf
        """The time on `BOOT_CLOCK` at which all children are killed. `Expire` sets it."""
        self._poll = select.poll()
        self._placeholders = PlaceholderServer(self._poll, self._kill_child)
        self._opens = OpenMonitor(
            self._poll,
            self._children,
            lambda *fill: self._report(control.Fill(*fill)),
            self._placeholders.refuses,
        )
        """Answers the children that are paused while they open a file. If the file has yet to be
        downloaded, it sends the peer a `Fill`, and the child waits until `Filled` comes back.
        """

    def run(self) -> Callable[[], int] | None:
        """Execute orders until the peer disconnects or the time is up, and then return None.

        In a forked child, return the child's main function instead.
        """
        # A child's exit raises SIGCHLD, which wakes the poll through this pair of sockets.
        wake_read, wake_write = socket.socketpair()
        wake_read.setblocking(False)  # noqa: FBT003
        wake_write.setblocking(False)  # noqa: FBT003
        signal.set_wakeup_fd(wake_write.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        poll = self._poll
        poll.register(self._control, select.POLLIN)
        poll.register(wake_read, select.POLLIN)
        self._report(control.Hello())
        while time.clock_gettime(BOOT_CLOCK) < self._expires_s:
            if self._terminations:
                self._advance_terminations()
            must_look = self._terminations or self._expires_s < math.inf
            for fd, events in poll.poll(self._placeholders.wait_ms(LOOK_MS if must_look else None)):
                if self._opens.handle(fd, events) or self._placeholders.handle(fd):
                    continue
                if fd == wake_read.fileno():
                    with contextlib.suppress(BlockingIOError):
                        wake_read.recv(4096)
                    self._reap()
                # Only the control socket has orders. Besides the wake-up socket, this skips a
                # descriptor of the open monitor that was closed after `poll` had returned.
                if fd != self._control.fileno():
                    continue
                received = self._orders.read()
                if received is None:
                    return None
                for order, fds in received:
                    child_main = self._execute(order, fds)
                    # A new child has closed the descriptors of the fork server's sockets, and may
                    # reuse their numbers for other files. Detach the socket objects, so that their
                    # finalizers don't close those files.
                    if child_main is not None:
                        for server_socket in (
                            self._control,
                            wake_read,
                            wake_write,
                            self._opens.socket,
                        ):
                            server_socket.detach()
                        return child_main
        return None

    def end(self, status: int) -> NoReturn:
        """Kill every descendant, then exit."""
        for pid in self._children:
            _kill(pid, os.killpg)
        with contextlib.suppress(ChildProcessError):
            # The fork server adopts the children of each process that it kills, so repeat until no
            # process is left.
            while True:
                for pid in processes.children(self.pid) or self._children:
                    _kill(pid)
                pid, _ = os.waitpid(-1, 0)
                self._children.pop(pid, None)
        os._exit(status)

    def _report(self, report: control.Report) -> None:
        try:
            self._control.sendall(frames.encode(report))
        except OSError:
            self.end(0)

    def _execute(self, order: control.Order, fds: list[int]) -> Callable[[], int] | None:
        """Execute one order. Return None in the server, and the main function in a new child."""
        if isinstance(order, control.Find):
            import shutil

            program_paths = (shutil.which(name, path=order.path) for name in order.programs)
            self._report(control.Found(tuple(map(bool, program_paths))))
            return None
        if isinstance(order, control.Filled):
            self._opens.filled(order.number)
            return None
        if isinstance(order, control.Expire):
            self._expires_s = order.time_s
            return None
        if isinstance(order, control.Terminate):
            self._terminate(order)
            return None
        if isinstance(order, control.Kill):
            self._note_shutdown()
            self._terminated.discard(order.child)
            if self._unreported:
                self._kill_descendants()
            if (pid := self._pids.get(order.child)) is not None:
                self._kill_child(pid)
            return None
        return self._fork(order, fds)

    def _kill_child(self, pid: int) -> None:
        """Kill a child, whose descendants follow once it is reaped."""
        # A child that has not been reaped keeps its process id from being reused.
        if pid in self._children:
            self._terminated.discard(self._children[pid])
            _kill(pid, os.killpg)
            # The child may not have created its process group yet.
            _kill(pid)

    def _fork(self, order: control.Fork, fds: list[int]) -> Callable[[], int] | None:
        """Start a child. Return None in the server, and the main function in that child."""
        ours, theirs = socket.socketpair()
        # The monitor's `fork` is `os.fork`, but also closes the descriptors through which it
        # watches the other children.
        try:
            pid = self._opens.fork()
        except OSError as error:
            self._report(
                control.Forked(
                    order.child,
                    0,
                    f"can't fork: {error.strerror}. "
                    "Check the machine's free memory and its limit on processes (ulimit -u)",
                )
            )
            pid = -1
        if pid == 0:
            ours.close()
            monitor_fds = {"opens": self._opens.connection, "placeholders": theirs.detach()}
            return enter_child(
                order, dict(zip(order.fds, fds, strict=True)) | monitor_fds, self.pid
            )
        for fd in fds:
            os.close(fd)
        with ours, theirs:
            if pid > 0:
                self._pids[order.child] = pid
                self._children[pid] = order.child
                self._placeholders.add(pid, ours)
                self._report(control.Forked(order.child, pid))
        return None

    def _note_shutdown(self) -> None:
        """Treat the children as terminated once the system has signalled all processes."""
        if not self._knows_of_shutdown and shutdown.is_pending():
            self._knows_of_shutdown = True
            if processes.children(self.pid):
                self._terminated.update(self._pids)

    def _terminate(self, order: control.Terminate) -> None:
        self._note_shutdown()
        if (pid := self._pids.get(order.child)) is None or order.child in self._terminated:
            return
        own_children = processes.children(self.pid)
        orphans = [each for each in own_children if processes.mark_of(each) == pid]
        # Without a list of processes, survivors could not be found again.
        if own_children:
            self._terminated.add(order.child)
        self._terminations[pid] = Termination([pid, *orphans], order.grace_s)

    def _advance_terminations(self) -> None:
        if time.monotonic() < self._advance_at_s:
            return
        self._advance_at_s = time.monotonic() + LOOK_MS / 1000
        for pid, termination in list(self._terminations.items()):
            if pid in self._children or pid in self._unreported:
                termination.advance()
            else:
                self._terminations.pop(pid).close()

    def _reap(self) -> None:
        self._note_shutdown()
        # `reap` first calls `_kill_group` with the pid of the process that has exited.
        while ended := processes.reap(self._kill_group):
            pid, status = ended
            if (child := self._children.pop(pid, None)) is not None:
                del self._pids[child]
                self._unreported[pid] = control.Exited(child, status)
        if self._unreported:
            self._kill_descendants()

    def _kill_descendants(self) -> None:
        """Kill the orphans of exited children, and report each exit that has left none.

        This runs again when those orphans are reaped. The fork server has then adopted their
        children.
        """
        exits = self._unreported
        self._unreported = {}
        for pid in processes.children(self.pid):
            if pid in self._children:
                continue
            with contextlib.suppress(OSError):
                # Find the exited child from which this orphan descends. Each child stores its pid
                # in an unused resource limit, which descendants inherit (`set_mark`). That fails if
                # an administrator has lowered the limit, so the session id is compared too.
                for ancestor in exits.keys() & {processes.mark_of(pid), os.getsid(pid)}:
                    if exits[ancestor].child not in self._terminated:
                        os.kill(pid, signal.SIGKILL)
                    self._unreported[ancestor] = exits[ancestor]
        for pid, report in exits.items():
            if pid not in self._unreported:
                verdict = self._placeholders.conclude(pid)
                self._report(control.Exited(report.child, report.status, *verdict))

    def _kill_group(self, pid: int) -> None:
        # Adopted orphans are skipped, because only a forked child is known to lead its own process
        # group.
        if pid in self._children and self._children[pid] not in self._terminated:
            _kill(pid, os.killpg)


def _kill(pid: int, send: Callable[[int, int], None] = os.kill) -> None:
    """Kill a process, or with `os.killpg` its group. It may be gone already."""
    with contextlib.suppress(OSError):
        send(pid, signal.SIGKILL)


def enter_child(order: control.Fork, fds: dict[str, int], parent: int) -> Callable[[], int]:
    """Reset a newly forked process's signals, descriptors and limits, and return its main
    function.
    """
    os.setsid()
    processes.die_with_parent()
    # If the fork server died before the previous line took effect, the kernel will never kill this
    # process, so it must exit by itself.
    if os.getppid() != parent:
        os._exit(1)
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, shutdown.SIGNALS)
    child_fds = _arrange_descriptors(fds)
    # A shell has no stack file.
    if "stack" in child_fds:
        stacks.install(child_fds["stack"])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    processes.set_mark(os.getpid())
    if order.memory_bytes_max:
        processes.limit_allocations(order.memory_bytes_max + RESERVED_BYTES)
    if order.open_files_max:
        descriptors.set_limit(order.open_files_max)
    # Through this socket, the child asks the fork server to watch the files that it opens.
    open_filter.connect(child_fds["opens"])
    placeholders.connect(child_fds["placeholders"])
    # `bootstrap.py` has disabled garbage collection in the fork server.
    gc.enable()
    if order.role == "driver":
        from grid.worker.child import driver

        return lambda: driver.main(socket.socket(fileno=child_fds["channel"]))
    if order.role == "shell":
        from grid.worker.child.shell import server

        return lambda: server.run_beside(socket.socket(fileno=child_fds["channel"]))
    from grid.worker.child import worker as child

    return lambda: child.main(socket.socket(fileno=child_fds["channel"]), child_fds["progress"])


def _arrange_descriptors(fds: dict[str, int]) -> dict[str, int]:
    """Renumber the child's descriptors from 0, and close all others.

    The standard streams come first. Return the new numbers of the remaining descriptors, by name.
    """
    null = os.open(os.devnull, os.O_RDWR)
    # Copy them to high numbers first, so that none is overwritten before it has been moved.
    first_free = 16 + max([null, *fds.values()])
    names = "channel", "progress", "opens", "stack", "placeholders"
    kept_names = [name for name in names if name in fds]
    old_fds = [
        fds.get("stdin", null),
        fds.get("stdout", null),
        fds.get("stderr", null),
        *(fds[name] for name in kept_names),
    ]
    for new_fd, fd in enumerate(old_fds):
        os.dup2(fd, first_free + new_fd, inheritable=False)
    for new_fd in range(len(old_fds)):
        os.dup2(first_free + new_fd, new_fd, inheritable=new_fd < 3)
    os.closerange(len(old_fds), max(files.descriptors()) + 1)
    return {name: new_fd for new_fd, name in enumerate(kept_names, start=3)}
