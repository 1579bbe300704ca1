"""The worker's side of a program's guards. The package's docstring has the rules."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
from collections.abc import Iterator, Mapping
from typing import Any, BinaryIO, Final

import msgspec

from grid.api import patches
from grid.api.folders import unsent_hooks
from grid.api.scratch import scratch
from grid.ipc import wire
from grid.platform import open_log
from grid.worker.child import stacks
from grid.worker.child.program.children import guarded

STACK_FD_MIN: Final = 200
"""The program gets the stack file at a high descriptor, so that its own files keep their numbers.
Some systems allow only 256.
"""


class _Guards:
    """Implements `grid.api.commands.process.Guards` for the Python programs that a shell starts."""

    def __init__(self, setup: wire.Setup, unwatched: str = "") -> None:
        self._setup = setup
        self._unwatched = unwatched
        self._log: BinaryIO
        """The file to which the programs append their warnings, one on each line."""
        self.pid = 0

    @contextlib.contextmanager
    def prepared(self, env: Mapping[Any, Any], *orders: int) -> Iterator[Mapping[Any, Any]]:
        """Yield the variables with which Python installs the guards. Raises OSError."""
        # A resumable program's folder has moved, and has left a link in its place.
        code = os.path.realpath(self._setup.code)
        workdir = os.getcwd()
        # The modules beside `script` count as the job's own code, also with `--in-place`.
        setup = msgspec.structs.replace(
            self._setup, code=code, workdir=workdir, script=workdir + "/"
        )
        opens_log = open_log.path_for(self._setup.code)
        with scratch().open("ab+") as self._log:
            yield guarded(env, setup, opens_log, self._log.name, self._unwatched, *orders)

    def warnings(self) -> Iterator[bytes]:
        """Yield the lines of the warnings that have arrived since the last call."""
        yield from self._log


class Host(_Guards):
    """Implements `grid.api.commands.task.Host`. It also guards a command that is itself Python."""

    def __init__(self, setup: wire.Setup) -> None:
        super().__init__(setup)
        patches.original("_signal.signal")(stacks.DUMP_SIGNAL, self._pass_on)
        signal.siginterrupt(stacks.DUMP_SIGNAL, False)  # noqa: FBT003

    @contextlib.contextmanager
    def prepared(self, env: Mapping[Any, Any], *_: int) -> Iterator[Mapping[Any, Any]]:
        # This worker sees the program's listings too, but not that they have had the right answer.
        unsent_hooks.end_reviews()
        stack_fd = fcntl.fcntl(stacks.descriptor, fcntl.F_DUPFD, STACK_FD_MIN)
        try:
            with super().prepared(env, stack_fd) as variables:
                yield variables
        finally:
            self.pid = 0
            os.close(stack_fd)

    def for_wrapper(self, argv: list[str]) -> _Guards | None:
        """Return the guards for the Python programs that a command starts, if it needs any."""
        if not (self._setup.base_snapshot and self._setup.unsent):
            return None
        from grid.worker.child.program import wrappers  # Other jobs' workers start sooner without.

        unwatched = wrappers.unwatched_paths(argv)
        return None if unwatched is None else _Guards(self._setup, unwatched)

    def answer(self) -> None:
        """Handle a `wire.DumpStack`. A guarded program answers by itself, and others can't."""
        if not self.pid:
            os.write(stacks.descriptor, stacks.END.encode())

    def _pass_on(self, number: int, _frame: object) -> None:
        """Send the program the signal by which the peer asks again if it has had no answer."""
        if self.pid:
            with contextlib.suppress(OSError):
                os.kill(self.pid, number)
