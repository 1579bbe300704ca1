"""Explains errors about missing files: most likely they were not sent with the job."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator

from grid.api.errors import GridError
from grid.api.folders import sandbox_messages
from grid.ipc import wire

CHAIN_MAX = 20
NO_SUCH_FILE = "No such file"
"""In the messages of libraries that raise errors of their own."""


def error(path: str, setup: wire.Setup) -> GridError:
    """Return what is raised where the job asks for something at this absolute path that is only at
    home.
    """
    name = os.path.relpath(path, setup.workdir)
    return GridError(f"{name} {_not_sent(name, setup)}")


def is_session(setup: wire.Setup) -> bool:
    """Whether the job is one of `grid.connect`, which has no script (see
    grid/peer/commands/attached.py).
    """
    return os.path.basename(setup.script) == "session"


def _not_sent(path: str, setup: wire.Setup) -> str:
    if any(part.startswith(".") and part.strip(".") for part in path.split("/")):
        return "was not sent with the job: files whose names begin with a dot never are"
    if is_session(setup):
        return f"is not on peer {setup.name}: files stay with the session, so give tasks what is in them"
    script = os.path.relpath(setup.script, setup.workdir)
    return f"was not sent with the job; if you have it: grid submit --file {shlex.quote(path)} {shlex.quote(script)}"


def explain(error: BaseException, setup: wire.Setup) -> None:
    """Add a note to an error, and to those behind it, that tells of a missing file."""
    if not setup.script or not setup.peer.strip("0"):
        return  # the user's own process, on the user's own machine
    for found in _chain(error):
        notes = getattr(found, "__notes__", ())
        for note in (_note(found, setup), sandbox_messages.note(found, setup, is_session(setup))):
            # the process where it was raised has said more
            what = re.split(" on peer |; if|(?<=^the sandbox)", note)[0]
            if note and not any(each.startswith(what) for each in notes):
                found.add_note(note)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(CHAIN_MAX):
        if error is None:
            return
        yield error
        error = error.__context__ if error.__cause__ is None else error.__cause__


def _note(error: BaseException, setup: wire.Setup) -> str:
    if isinstance(error, ModuleNotFoundError) and error.name:
        top = error.name.partition(".")[0]
        how = f"a module beside the script goes along with --file {top}.py, a package with --with {top}"
        return f"{top} was not sent with the job: {how}"
    if not isinstance(error, OSError) or not (
        isinstance(error, FileNotFoundError) or NO_SUCH_FILE in str(error)
    ):
        return ""
    name = error.filename
    if not isinstance(name, str | bytes | os.PathLike):
        return (
            ""
            if "--file" in str(error)
            else "a file that was not sent with the job? grid submit --file sends it"
        )
    text = os.fsdecode(name)
    if _is_program(error, text):
        return f"there is no program {text} on peer {setup.name}"
    path = os.path.relpath(os.path.join(setup.workdir, text), setup.workdir)
    if os.path.isabs(text) and not os.path.abspath(text).startswith(
        os.path.abspath(setup.code or setup.workdir) + "/"
    ):
        how = "use a relative path: what lies beside the script is sent, and what is written there comes home"
        if is_session(setup):
            how = "files stay with the session, so use grid:// (grid put PATH grid://)"
        state = (
            "out of reach"
            if setup.walls is not None and sandbox_messages.hides(text, setup.walls)
            else "not"
        )
        return f"{text} is {state} on peer {setup.name}: {how}"
    note = f"{path} {_not_sent(path, setup)}"
    return (
        f"{note}; if the script writes it: close it before the call"
        if setup.role == "worker" and "--file" in note
        else note
    )


def _is_program(error: BaseException, text: str) -> bool:
    """Whether a program was looked for on PATH."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return (
        "/" not in text
        and trace is not None
        and os.path.basename(trace.tb_frame.f_code.co_filename) == "subprocess.py"
    )
