"""Adds advice to errors about missing files and modules in a submitted job.

A job sees only the files that were sent with it. If a script works on the user's machine but can't
find a file on the grid, that file was most likely not sent. The script's process and the workers
call `explain` on uncaught exceptions to add a note that says how to send the file.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
import traceback
from collections.abc import Iterator

from grid.api.errors import GridError
from grid.api.folders import sandbox_messages
from grid.ipc import wire
from grid.ipc.phrases import first_few

CHAIN_MAX = 20
"""The maximum number of exceptions that are followed in a chain of causes. A limit is needed
because the chain may contain a cycle.
"""
SHOWN_MAX = 3
"""The number of unsent files that a warning lists by name."""
NO_SUCH_FILE = "No such file"
"""Some libraries report a missing file with a plain OSError instead of FileNotFoundError. Such an
error is recognized by this text in its message.
"""


def error(path: str, setup: wire.Setup) -> GridError:
    """Return the error for an absolute path that exists only on the user's machine."""
    name = os.path.relpath(path, setup.workdir)
    return GridError(f"{name} {_not_sent(name, setup)}")


def missed(paths: list[str], setup: wire.Setup, is_listing: bool) -> str:
    """Return the warning for absolute paths that the job has looked for or would have listed."""
    names = [os.path.relpath(path, setup.workdir) for path in paths]
    if not is_listing:
        return (
            f"the job looked for {names[0]}, which was not uploaded: "
            f"if the job needs that, add --file {shlex.quote(names[0])}"
        )
    # Suggest sending the file's folder, unless that is the working folder or one above it ("" or
    # ".."), which may hold anything.
    folder = os.path.dirname(names[0])
    to_send = folder if os.path.basename(folder).strip(".") else names[0]
    return (
        f"the job listed a folder without {first_few(names, SHOWN_MAX)}, which you have not "
        f"uploaded: if the job needs any of that, send it, as with --file {shlex.quote(to_send)}"
    )


def may_have_missed(path: str, setup: wire.Setup) -> str:
    """Return the warning for a folder whose unsent files are too many to be known by name."""
    name = os.path.relpath(path, setup.workdir)
    return (
        f"the job looked for files in {name}, some of which were not uploaded: "
        "if the job needs those, send them with --file"
    )


def missed_in_session(name: str) -> str:
    """Return the warning for a file that a task of `grid.connect` has failed to find."""
    top = shlex.quote(name.partition("/")[0])
    return (
        f"a task looked for {name}, but grid.connect() doesn't send your files: "
        f"pass the task grid.store({name!r}), or run a script with grid submit --file {top}"
    )


def is_session(setup: wire.Setup) -> bool:
    """Return True if the job was started by `grid.connect`, and so has no script."""
    if setup.kind is None:
        # A running peer of an earlier release gives no kind, but such a job has this dummy script.
        return bool(setup.home) and setup.script.endswith("/session")
    return setup.kind is wire.JobKind.SESSION


def _not_sent(path: str, setup: wire.Setup) -> str:
    """Return the rest of a sentence that begins with `path`, such as "was not sent with ..."."""
    if is_session(setup):
        return (
            f"is not on peer {setup.name}: grid.connect() doesn't send your files, "
            "so pass their contents to the tasks"
        )
    script = shlex.quote(os.path.relpath(setup.script, setup.workdir))
    # Repeat the form in which the job was submitted: a script, an installed command or a module.
    if "/.grid/bin/" in setup.script:
        script = f"--as-is {os.path.basename(setup.script)}"
    # `setup.code` is the folder of this process's copy of the job's files. It is "" if the process
    # works directly in the user's folders.
    if spec := getattr(sys.modules.get("__main__"), "__spec__", None):
        script = f"-m {spec.name.removesuffix('.__main__')}" if setup.code else script
    return (
        "was not sent with the job; if you have it: "
        f"grid submit --file {shlex.quote(path)} {script}"
    )


def explain(error: BaseException, setup: wire.Setup) -> None:
    """Add notes about missing files and sandbox restrictions to `error` and to its causes."""
    if not setup.script or not setup.peer.strip("0"):
        # A plain `python job.py` uses no peer, so its peer id is all zeros. Such a job runs
        # directly in the user's own folders, as does a job that has no script path. Nothing had to
        # be sent, so advice about sending files would be wrong.
        return
    for exception in _chain(error):
        notes = getattr(exception, "__notes__", ())
        for note in (
            _note(exception, setup),
            sandbox_messages.note(exception, setup, is_session(setup)),
        ):
            if not note:
                continue
            # The process that raised the error may already have added a more precise version of
            # this note. To avoid a duplicate, we skip the note if an existing one begins with the
            # same words. Python's notes are plain strings, and earlier releases send nothing else.
            opening_words = re.split(" on peer |; if|(?<=^the sandbox)", note)[0]
            if not any(existing_note.startswith(opening_words) for existing_note in notes):
                # `add_note` fails on a frozen exception.
                vars(exception)["__notes__"] = [*getattr(exception, "__notes__", ()), note]


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(CHAIN_MAX):
        if error is None:
            return
        yield error
        error = error.__context__ if error.__cause__ is None else error.__cause__


def _note(error: BaseException, setup: wire.Setup) -> str:
    """Return advice if `error` is about a missing file, module or program, and "" otherwise."""
    if isinstance(error, ModuleNotFoundError) and error.name:
        package = error.name.partition(".")[0]
        # A package is sent or installed whole, so a part that is missing here doesn't exist.
        if getattr(sys.modules.get(package), "__file__", None):
            return ""
        # The advice names no package. The module may be the user's own, and a package of the same
        # name would then be a stranger's.
        return (
            f"{package} was not sent with the job: if it is your own code, add the line "
            f"`import {package}` to the script; otherwise declare its package with --with PACKAGE"
        )
    if not isinstance(error, OSError) or not (
        isinstance(error, FileNotFoundError) or NO_SUCH_FILE in str(error)
    ):
        return ""
    name = error.filename
    # Without a file name, only general advice is possible.
    if not isinstance(name, str | bytes | os.PathLike):
        # `grid.files` gives this advice itself. Its error may come from a worker of an earlier
        # release, which sends a plain FileNotFoundError.
        return (
            ""
            if "--file" in str(error)
            else "if the file was not sent with the job, send it with grid submit --file"
        )
    given_path = os.fsdecode(name)
    if _is_program(error, given_path):
        return (
            f"there is no program {given_path} on peer {setup.name}: "
            "check its name, or install it there"
        )
    path = os.path.relpath(os.path.join(setup.workdir, given_path), setup.workdir)
    # `--file` can't help with an absolute path outside the job's files.
    if os.path.isabs(given_path) and not os.path.abspath(given_path).startswith(
        os.path.abspath(setup.code or setup.workdir) + "/"
    ):
        advice = (
            "use a relative path, because files beside the script are sent with the job "
            "and files written there are returned to you"
        )
        if is_session(setup):
            advice = (
                "grid.connect() doesn't send your files, so use grid:// (grid put PATH grid://)"
            )
        state = (
            "out of reach"
            if setup.sandbox is not None and sandbox_messages.hides(given_path, setup.sandbox)
            else "not"
        )
        return f"{given_path} is {state} on peer {setup.name}: {advice}"
    note = f"{path} {_not_sent(path, setup)}"
    return (
        f"{note}; if the script writes it: close it before the call"
        if setup.role == "worker" and not is_session(setup)
        else note
    )


def _is_program(error: BaseException, text: str) -> bool:
    """Return True if `error` comes from `subprocess` failing to find the program `text` on PATH."""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    return "/" not in text and bool(files) and os.path.basename(files[-1]) == "subprocess.py"
