"""Warns when the sandbox keeps a job from opening a file or resolving a host name.

If the job doesn't catch the error, `sandbox_messages.note` adds an explanation to it. This module
handles the errors that the job does catch. For example, `configparser` skips a file that it can't
open, and a scraper skips a page that it can't fetch. The job would then succeed, but its result
would differ from a run on the user's machine. Nothing would say why. To notice such errors, this
module follows the functions that open files and resolve host names.

Libraries also probe for files and hosts on their own, which should not cause warnings. A path is
therefore reported only if the job's own code opens it or has passed it to a library. A host name is
not reported if a library looks it up during the library's import.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import socket

from grid.api import patches
from grid.api.folders import (
    observer,
    outside_writes,
    sandbox_messages,
    unsent_messages,
)
from grid.api.module_lookup import frame_module
from grid.ipc import wire


def guard(setup: wire.Setup) -> None:
    """Start to warn in this process, which must run in a sandbox."""
    assert setup.sandbox is not None
    observer.subscribe(observer.Action.OPEN, after=functools.partial(_after_open, setup))
    if not setup.sandbox.network:
        patches.observe("_socket.getaddrinfo", after=functools.partial(_after_resolving, setup))


def _after_open(setup: wire.Setup, event: observer.Event) -> None:
    if isinstance(event.call.error, OSError):
        # A failure to explain the error must not replace the error that the job expects.
        with contextlib.suppress(Exception):
            if text := _failed_open_warning(event, event.call.error, setup):
                outside_writes.current.warn(text)


def _failed_open_warning(event: observer.Event, error: OSError, setup: wire.Setup) -> str:
    """Return the warning for a failed `open`, or "" if the sandbox is not the likely cause."""
    assert setup.sandbox is not None
    path = os.fsdecode(event.given)
    if error.errno not in (errno.ENOENT, errno.EROFS) or not os.path.isabs(path):
        return ""
    if path not in map(os.path.expanduser, sandbox_messages.texts_from_job(event.call, setup)):
        return ""
    if error.errno == errno.EROFS:
        advice = sandbox_messages.read_only(path, setup)
        return f"nothing can be written to {os.path.dirname(path)}: {advice}"
    if not sandbox_messages.hides(path, setup.sandbox):
        return ""
    access = ":rw" if event.flags & os.O_ACCMODE else ""
    if access and setup.role != wire.PROGRAM:
        # If the job doesn't catch this error, the error's note must say that write access is
        # needed. The error doesn't record the mode of the `open` call, so later code can't know
        # that. We therefore add the note here. A guarded program's errors stay as they are.
        error.add_note(sandbox_messages.hidden_path_message(path, setup, access))
    elif not sandbox_messages.is_suspect(path, setup):
        return ""
    return sandbox_messages.hidden_path_message(path, setup, access, by_folder=True)


def _after_resolving(setup: wire.Setup, call: patches.Call) -> None:
    """Warn if a host name could not be resolved for lack of a network."""
    is_offline = isinstance(call.error, OSError) and call.error.errno == socket.EAI_AGAIN
    if is_offline and call.argument(0, "host") != socket.gethostname():
        entry = sandbox_messages.entry_frame(call, setup)
        if entry is None or "importlib" not in frame_module(entry):
            text = sandbox_messages.no_network(unsent_messages.is_session(setup))
            outside_writes.current.warn(text)
