"""Mounts an overlay file system on a new worker's folder, which saves copying the job's files.

Each worker needs a private, writable version of the job's initial files (the base snapshot).
`grid.platform.overlays` has the design. A worker that gets no overlay copies the snapshot.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from grid.ipc import wire
from grid.platform import open_log, processes
from grid.storage import trees
from grid.worker.sandbox import usage

COPIED_BYTES_MAX: Final = 512 << 10
"""A snapshot that takes at most this much disk space is copied, which is as fast as a mount."""
SCRIPT: Final = Path(__file__).with_name("mount_overlay.py")


def is_possible(setup: wire.Setup) -> bool:
    """Return True if the process with this setup may get an overlay."""
    # An overlay acts like a plain folder only if the fork server intercepts the worker's renames,
    # links and writes. That needs support for stubs (`placeholders`), and is switched off once a
    # signal has interrupted such a call.
    is_interrupted = os.access(open_log.interrupted_path(setup.code), os.F_OK)
    return setup.role == "worker" and bool(setup.placeholders) and not is_interrupted


async def mount(bwrap: int, setup: wire.Setup, layers: Sequence[str]) -> None:
    """Try to mount the folder of a worker that is about to start below the process `bwrap`.

    `layers` are further folders that lie below the base snapshot.
    """
    with suppress(OSError, trees.TooDeepError):
        size, _ = usage.disk(Path(setup.base_snapshot), {}, COPIED_BYTES_MAX, ())
        # bubblewrap's child is the sandbox's first process. `setup.code` is the worker's folder.
        if (size > COPIED_BYTES_MAX or layers) and (inner := processes.children(bwrap)):
            command = [sys.executable, "-I", "-S", str(SCRIPT), str(inner[0])]
            command += setup.code, f"{setup.code}.staging", setup.base_snapshot, *layers
            await trio.run_process(command, capture_stderr=True, check=False)


def remove(root: str) -> None:
    """Remove the folder of a worker that has exited, with its overlay if it had one."""
    trees.remove(Path(root))
    trees.remove(Path(f"{root}.staging"))
