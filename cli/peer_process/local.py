"""Runs a local grid, which is a temporary grid on this machine that ends with the command.

`grid submit` uses one with `--local N`, or if the machine has not joined a grid. The grid consists
of N peers, each with its own temporary data folder, called its home.

No peer may outlive the command. Each peer's stdin is therefore a pipe from this process. The kernel
closes the pipe when this process ends, even by SIGKILL, and the peer then stops and removes its
home.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cli.interrupts import handled, interrupted_later
from cli.peer_process.spawn import PeerProcess, start_peer, wait_ready
from grid.ipc.answers.members import NewInvite
from grid.ipc.control_client import Client
from grid.ipc.temporary import TemporaryFolder
from grid.platform import capacity
from grid.storage import trees

STOP_TIMEOUT_S = 5.0
"""The time that the peers get to exit. It is short because they have no work to hand over."""
INVITE_LIFETIME_S = 600.0


class LocalGrid:
    """A context manager for a local grid of `peers` peers.

    Entering starts the first peer without waiting for it. `ready` starts the others and waits for
    all of them. Exiting stops all peers and removes their files.
    """

    def __init__(self, peers: int, shares: Sequence[str] = ()) -> None:
        """`shares` are values of `--share` for each peer."""
        self._shares = shares
        self._peers = peers
        self._slots = max(1, capacity.cpus() // peers)
        self._processes: list[PeerProcess] = []

    def __enter__(self) -> LocalGrid:
        self._temporary = TemporaryFolder()
        self._root = self._temporary.path
        try:
            self._start(0)
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    @property
    def home(self) -> Path:
        """The home of the peer that the command talks to."""
        return self._root / "0"

    @property
    def staging(self) -> Path:
        """A folder for the job's files, on the same disk as the homes.

        The folder can be used before `ready` has been called.
        """
        return self._root

    def ready(self) -> None:
        """Start the remaining peers and wait for all. Raises ControlError if a peer fails."""
        wait_ready(self._processes[0], self._log(0))
        if self._peers == 1:
            return
        with Client.open(self.home) as client:
            invite = client.ask(
                NewInvite,
                "invite",
                uses=self._peers - 1,
                expires_s=INVITE_LIFETIME_S,
                role="member",
                same_owner=True,
            ).invite
        for index in range(1, self._peers):
            self._start(index, invite)
        for index in range(1, self._peers):
            wait_ready(self._processes[index], self._log(index))

    def _log(self, index: int) -> Path:
        return self._root / f"{index}.log"

    def _start(self, index: int, invite: str = "") -> None:
        arguments = ["--throwaway", "--allow-network", "--home", str(self._root / str(index))]
        arguments += ["--listen", "127.0.0.1:0", "--slots", str(self._slots)]
        arguments += ["--name", f"local-{index}"]
        arguments += [f"--share={share}" for share in self._shares]
        if invite:
            arguments.append("-")
        # Ctrl-C is deferred until the process is in `_processes`, because `_stop` would otherwise
        # not know of the process and would leave it running.
        with self._log(index).open("wb") as log, interrupted_later():
            self._processes.append(start_peer(arguments, log, invite))

    def _stop(self) -> None:
        """Stop every peer and its children, and remove the homes.

        This takes little time, so Ctrl-C is ignored until it is done.
        """
        with handled(signal.SIG_IGN):
            for process in self._processes:
                with suppress(OSError):
                    process.terminate()
            deadline = time.monotonic() + STOP_TIMEOUT_S
            for process in self._processes:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(max(deadline - time.monotonic(), 0.01))
                with suppress(OSError):
                    # Kill any processes that remain in the peer's process group.
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
                for pipe in (process.stdin, process.stdout):
                    if pipe is not None:
                        with suppress(OSError):
                            pipe.close()
            # `trees.remove` also handles deep or unwritable folders that jobs may have left.
            trees.remove(self._root)
            self._temporary.remove()
