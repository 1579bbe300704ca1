"""Warns when opening a file or resolving a host name fails at the sandbox's walls.

An uncaught error gets a note without any patch (`walls.note`). These two patches are for errors
that are caught: `configparser` skips a file that it can't open, and a scraper skips a page that it
can't fetch. The job would then end well with another result than at home, and nothing would say
why.

A path counts only if the job's own code opens it or has handed it to a library. A host name doesn't
count if a library looks it up while it is being imported.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import socket
from collections.abc import Callable

from grid.api import patches
from grid.api.folders import outside_writes, sandbox_messages, unsent_messages
from grid.ipc import wire

Explain = Callable[[patches.Call, OSError, wire.Setup], str]


def guard(setup: wire.Setup) -> None:
    """Warn from now on."""
    assert setup.walls is not None
    patches.observe("builtins.open", after=functools.partial(_warn, _not_opened, setup))
    if not setup.walls.network:
        patches.observe("_socket.getaddrinfo", after=functools.partial(_warn, _not_resolved, setup))


def _warn(explain: Explain, setup: wire.Setup, call: patches.Call) -> None:
    if isinstance(call.error, OSError):
        with contextlib.suppress(Exception):  # the job gets its own error, whatever its objects do
            if text := explain(call, call.error, setup):
                outside_writes.current.warn(text)


def _not_opened(call: patches.Call, error: OSError, setup: wire.Setup) -> str:
    assert setup.walls is not None
    path = os.fsdecode(call.argument(0, "file"))
    if error.errno not in (errno.ENOENT, errno.EROFS) or not os.path.isabs(path):
        return ""
    if path not in map(os.path.expanduser, sandbox_messages.texts_from_job(call, setup)):
        return ""
    if error.errno == errno.EROFS:
        return f"nothing can be written to {os.path.dirname(path)}: {sandbox_messages.read_only(path, setup)}"
    if not sandbox_messages.hides(path, setup.walls):
        return ""
    if access := ":rw" if call.argument(1, "mode", "r").strip("rbt") else "":
        # later on, nobody knows the mode
        error.add_note(sandbox_messages.not_shown(path, setup, access))
    return sandbox_messages.not_shown(path, setup, access, by_folder=True)


def _not_resolved(call: patches.Call, error: OSError, setup: wire.Setup) -> str:
    if error.errno != socket.EAI_AGAIN or call.argument(0, "host") == socket.gethostname():
        return ""
    entry = sandbox_messages.entry_frame(call, setup)
    is_importing = entry is not None and "importlib" in str(entry.f_globals.get("__name__"))
    return "" if is_importing else sandbox_messages.no_network(unsent_messages.is_session(setup))
