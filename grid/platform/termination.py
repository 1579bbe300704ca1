"""Sends SIGTERM to a program's processes, except those that it needs in order to save its state.

The problem. The grid can't know which process saves at SIGTERM. It may be below a shell, or below a
launcher that has a handler of its own and passes nothing on, so all must get the signal. But a
training that saves after its current step needs its data loader's workers for that step, and the
`tee` to which it prints.

The approach. A *saver* is a process that handles SIGTERM, and every saver gets it at once. So does
every other process, except these *helpers* of a saver, with their descendants:

- A process that reads the saver's stdout or stderr from a pipe. It gets the signal when the saver
  has closed that pipe and nothing is left in it. We keep the pipe open meanwhile, because its end
  would make the reader take partial input for the whole.
- A worker that the saver has forked, or has started through multiprocessing or loky. It gets the
  signal when the saver has ended, or after half of the grace period, because the saver may be
  waiting for it. A shell's forks are no helpers, because a shell runs its trap only when they have
  ended.
- One of the `SERVICES`. It gets the signal only when the saver has ended, since its death raises an
  error in the saver.

A process with a saver among its descendants is no helper. Without /proc, there are no helpers.

A signal with a handler fails a call that the seccomp filter has paused (see `open_filter.py`). In
Python, `os.remove` would then raise InterruptedError, and end the program before its save. Under a
filter, a process with a handler is therefore signalled while it is held between two such calls.

For example, in `sh -c 'python train.py | tee log'`, the shell and Python get the signal at once.
Python's pool of workers and tee follow when Python has exited.
"""

from __future__ import annotations

import fcntl
import os
import re
import signal
import termios
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from os import close, readlink  # These names bypass the grid's hooks.
from os import open as os_open
from typing import Final, NamedTuple

from grid.platform import holding, processes, signals
from grid.platform.features import read_kernel_file

SHELLS: Final = "sh", "bash", "dash", "zsh", "ksh", "mksh", "csh", "tcsh", "fish", "busybox"
SERVICES: Final = re.compile(rb"Name:\t(pt_data_worker|wandb-core|wandb-xpu|gpu_stats)\n")
"""Matches the status of a DataLoader's worker, and of wandb's background processes. They handle
SIGTERM only by exiting, and their parent fails without them.
"""
SPAWNED: Final = re.compile(rb"multiprocessing\.(spawn|forkserver)|\.popen_loky_")
"""Matches the command line of a pool's worker that is a new interpreter, and no fork."""


class _Process(NamedTuple):
    children: list[int]
    is_saver: bool
    has_handler: bool
    is_service: bool
    is_shell: bool
    command_line: bytes
    input_pipe: str
    output_pipes: list[str]


class Termination:
    """The signalling of the processes `roots` and their descendants, which begins at construction.

    Call `advance` a few times a second until the processes are gone or killed, and then `close`.
    """

    def __init__(self, roots: list[int], grace_s: float) -> None:
        self._halfway_s = time.monotonic() + grace_s / 2
        self._held_pipes: dict[int, int] = {}
        """Our descriptor of the pipe that a helper reads, by the helper's id."""
        self._released: set[int] = set()
        """The helpers that the previous `advance` has found to be no longer needed."""
        self._spared: set[int] = set()
        found = _read_trees(roots)
        self._known = [*found]
        """The processes of the latest look. A search from the roots would miss new orphans."""
        # A helper may print to another, as in `python train.py | grep loss | tee log`.
        while more := self._helpers(found) - self._spared:
            self._spared |= more
        for pid in sorted(self._spared):
            if found[pid].input_pipe in self._written_pipes(found):
                self._hold_input(pid)
        groups = {pid: _group_of(pid) for pid in found}
        mixed_groups = {groups[pid] for pid in self._spared}
        # A parent is held too, so that it doesn't find its child stopped.
        at_risk = [
            pid
            for pid in found
            if signals.has_filter and any(found[each].has_handler for each in _tree(pid, found))
            if pid not in self._spared
        ]
        with holding.held(at_risk):
            # Unlike a list of processes, a group includes one that is being forked at this moment.
            for group in dict.fromkeys([*processes.groups_of(roots), *groups.values()]):
                if group and group not in mixed_groups:
                    _terminate(-group)
            for pid, group in groups.items():
                if group in mixed_groups and pid not in self._spared:
                    _terminate(pid)

    def advance(self) -> None:
        """Signal the helpers that are no longer needed."""
        if not self._spared:
            return
        found = _read_trees(self._known)
        self._known = [*found]
        self._spared.intersection_update(found)
        unneeded = self._spared - self._helpers(found)
        for pid in filter(self._has_input, sorted(unneeded)):
            unneeded -= set(_tree(pid, found))
        # A reader gets one more interval to write what it has just read.
        for pid in sorted(unneeded & self._released):
            _terminate(pid)
            self._spared.remove(pid)
        self._released = unneeded

    def close(self) -> None:
        """Close the pipes that were kept open."""
        while self._held_pipes:
            close(self._held_pipes.popitem()[1])

    def _written_pipes(self, found: dict[int, _Process]) -> set[str]:
        writers = [each for pid, each in found.items() if each.is_saver or pid in self._spared]
        return {pipe for each in writers for pipe in each.output_pipes}

    def _helpers(self, found: dict[int, _Process]) -> set[int]:
        """Return the processes that a saver, or a helper that is still spared, needs."""
        pipes = self._written_pipes(found)
        trees = [_tree(pid, found) for pid, each in found.items() if each.input_pipe in pipes]
        is_early = time.monotonic() < self._halfway_s
        for parent in found.values():
            for pid in parent.children if parent.is_saver and not parent.is_shell else ():
                tree = _tree(pid, found)
                line = found[pid].command_line
                is_worker = line == parent.command_line or SPAWNED.search(line)
                if (is_worker and is_early) or any(found[each].is_service for each in tree):
                    trees.append(tree)
        helper_trees = [tree for tree in trees if not any(found[pid].is_saver for pid in tree)]
        return {pid for tree in helper_trees for pid in tree}

    def _hold_input(self, pid: int) -> None:
        # O_TRUNC means nothing for a pipe, and keeps the seccomp filter from pausing the call.
        flags = os.O_WRONLY | os.O_NONBLOCK | os.O_TRUNC
        with suppress(OSError), signals.delayed():
            self._held_pipes[pid] = os_open(f"/proc/{pid}/fd/0", flags)

    def _has_input(self, pid: int) -> bool:
        """Return True if the pipe that a helper reads has unread bytes."""
        pipe = self._held_pipes.get(pid)
        return pipe is not None and any(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)))


def has_programs() -> bool:
    """Return True if this process has a descendant that is no shell, and so may be saving.

    An interactive shell ignores SIGTERM, and would otherwise use up the whole grace period.
    """
    return not all(each.is_shell for each in _read_trees(holding.children(os.getpid())).values())


def wake_descendants() -> None:
    """Continue the descendants that Ctrl-Z has suspended, so that they can act on their signal."""
    for pid in _read_trees(holding.children(os.getpid())):
        with suppress(OSError):
            os.kill(pid, signal.SIGCONT)


def _read_trees(roots: Iterable[int]) -> dict[int, _Process]:
    """Return these processes and their descendants, or nothing without /proc."""
    found: dict[int, _Process] = {}
    pending = [*roots]
    for pid in (each for each in pending if each not in found):
        status = read_kernel_file(f"/proc/{pid}/status")
        masks = re.findall(rb"Sig(?:Blk|Cgt):\s*(\w+)", status)
        if not masks or b"State:\tZ" in status:
            continue
        # A process that blocks the signal may be going to wait for it.
        blocks, has_handler = (bool(int(mask, 16) & 1 << signal.SIGTERM - 1) for mask in masks)
        is_service = bool(SERVICES.match(status))
        pending += (children := holding.children(pid))
        found[pid] = _Process(
            children,
            (blocks or has_handler) and not is_service,
            has_handler,
            is_service,
            os.path.basename(_target(pid, "exe")) in SHELLS,
            read_kernel_file(f"/proc/{pid}/cmdline"),
            "".join(_pipes(pid, [0])),
            [*_pipes(pid, [1, 2])],
        )
    for each in found.values():
        each.children[:] = [pid for pid in each.children if pid in found]
    return found


def _tree(pid: int, found: dict[int, _Process]) -> list[int]:
    tree = [pid]
    for member in tree:
        tree += found[member].children
    return tree


def _pipes(pid: int, fds: list[int]) -> Iterator[str]:
    """Yield the kernel's names for the pipes among these descriptors of a process."""
    targets = (_target(pid, f"fd/{fd}") for fd in fds)
    return (target for target in targets if target.startswith("pipe:"))


def _target(pid: int, link: str) -> str:
    with suppress(OSError):
        return readlink(f"/proc/{pid}/{link}")
    return ""


def _group_of(pid: int) -> int:
    """Return a process's group, or 0 if the process is gone."""
    with suppress(OSError):
        return os.getpgid(pid)
    return 0


def _terminate(target: int) -> None:
    """Send SIGTERM to a process, or with a negative number to a group. It may be gone already."""
    with suppress(OSError):
        os.kill(target, signal.SIGTERM)
