"""Starts the peer as a background process, for `grid join --detach`."""

from __future__ import annotations

import contextlib

from cli.peer_process.join_options import as_arguments
from cli.peer_process.spawn import start_peer, wait_ready
from grid.ipc.answers.status import Ready
from grid.peer.home import Home, JoinOptions

LOG_BYTES_MAX = 8 << 20
"""A log above this size is rotated when a detached peer starts. One old log is kept."""


def detach(home: Home, options: JoinOptions) -> Ready:
    """Start the peer as a background process, and return its "ready" event."""
    # If a peer is already running, taking the home's lock fails here with a clear message.
    with home.lock():
        pass
    with contextlib.suppress(OSError):
        if home.log.stat().st_size > LOG_BYTES_MAX:
            home.log.replace(home.log.with_suffix(".log.1"))
    with home.log.open("ab") as log:
        home.log.chmod(0o600)
        process = start_peer(["--home", str(home.path), *as_arguments(options)], log)
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):
        process.stdin.write(f"{options.invite}\n".encode() if options.invite else b"")
        process.stdin.close()
    try:
        return wait_ready(process, home.log)
    except BaseException:
        with contextlib.suppress(OSError):
            process.kill()
        process.wait()
        raise
