"""Restarts the running peer, for `grid set`.

The peer first hands its jobs and tasks to other machines, as for `grid leave`. A job that only this
machine keeps continues from its log after the restart.

- For new settings, the peer restarts within its own process (see `foreground.run_peer`). It falls
  back to its earlier settings by itself, so the machine keeps a peer even if this command dies.
- For new code, the process ends, and this command starts another. That also works with the peers
  of earlier releases.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

import msgspec

from cli.display.console import console
from cli.interrupts import interrupted_later
from cli.options import show_notes
from cli.peer_process import service
from cli.peer_process.join_options import as_arguments
from cli.peer_process.migrating import open_migrated
from cli.peer_process.spawn import detach
from grid.ipc.answers.status import Ready
from grid.ipc.control_client import Client, ConnectionLost, ControlError
from grid.peer.home import NEVER, ConfigError, Home, JoinOptions

STOP_TIMEOUT_S = 600.0
"""The time to wait for the peer's process to exit after it has confirmed that it is leaving.
It first deletes its jobs' folders, which can take minutes on a slow disk.
"""


def restart(home: Home, change: JoinOptions, *, force: bool) -> Ready:
    """Restart the peer with the options in `change`, which it saves if it can start with them.

    Raises ControlError if it can't. The peer then runs with its earlier settings. `until_s` is
    not saved, so `change` must repeat it.
    """
    options = msgspec.to_builtins(msgspec.structs.replace(change, invites=NEVER))
    with Client.open(home.path) as client:
        _stop(client, "restart", options=options, force=force)
    return service.started(home)


def relaunch(home: Home, *, force: bool) -> Ready:
    """Replace the running peer by one of this installation, with the same settings.

    A service stays a service, and any other peer continues in the background. Raises NoPeer if no
    peer runs, and ControlError if the new one doesn't start.
    """
    until_s = until_of(home)
    if is_service := service.unit_path(home).exists():
        service.adopt(home)
    with interrupted_later():
        with Client.open(home.path, any_release=True) as client:
            try:
                _stop(client, "restart", force=force)
            except ControlError as error:
                # The peers of early releases can only be told to leave.
                if error.code != "unknown-method":
                    raise
                _stop(client, "leave", forget=False)
        wait_until_free(home)
        open_migrated(home.path)
        if is_service:
            return service.start_again(home)
        return detach(home, as_arguments(JoinOptions(until_s=until_s, invites=NEVER)), None)


def until_of(home: Home) -> float | None:
    """Return the running peer's `--until`, which is the one setting that isn't saved."""
    # The peer may be of any release, so the rest of its answer may have another form.
    with Client.open(home.path, any_release=True) as client:
        until_s: float | None = client.call("status")["peers"][0].get("until_s")
    return until_s


def _stop(client: Client, method: str, **params: Any) -> None:
    """Send a request that stops the peer, which may exit before it has answered."""
    with suppress(ConnectionLost):
        show_notes(client.stream(method, **params))


def wait_until_free(home: Home) -> None:
    """Wait until the peer unlocks its data folder, so that a subsequent `grid join` succeeds.

    Raises ControlError if it doesn't.
    """
    console.busy("Waiting for the peer to stop")
    lock = home.path / "lock"
    pid = lock.read_text()
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(ConfigError), home.lock():
            return
        # A supervisor may have started the next peer already.
        if lock.read_text() != pid:
            return
        time.sleep(0.02)
    raise ControlError(
        "peer-running",
        f"the peer has left the grid, but its process still runs after {STOP_TIMEOUT_S:g} s",
        f"to end it: kill -9 {pid}",
    )
