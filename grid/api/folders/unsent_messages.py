"""Adds advice to errors about missing files and modules in a submitted job.

A job sees only the files that were sent with it. If a script works on the user's machine but can't
find a file on the grid, that file was most likely not sent. The script's process and the workers
call `explain` on uncaught exceptions to add a note that says how to send the file.

The advice names an option to add, and no whole command, because the job doesn't know the user's
other options. It never suggests a file that may hold secrets (see `how_to_send`).
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import sys
import traceback
from collections.abc import Iterable, Iterator
from itertools import islice

from grid.api.folders import outside_writes, sandbox_messages, unsent_list
from grid.api.patches import exists
from grid.ipc import advice, patterns, wire
from grid.ipc.phrases import first_few

CHAIN_MAX = 20
"""The maximum number of exceptions that are followed in a chain of causes. A limit is needed
because the chain may contain a cycle.
"""
SHOWN_MAX = 5
"""The number of unsent files that a warning lists by name."""
OPTIONS_MAX = 20
"""The number of further files and folders that a failure's remedy names."""
NO_SUCH_FILE = "No such file"
"""Some libraries report a missing file with a plain OSError instead of FileNotFoundError. Such an
error is recognized by this text in its message.
"""
NO_TERMINAL = (
    "a debugger was started, as by breakpoint(), but the job has no terminal: remove that call. "
    "To debug, type grid shell -- python SCRIPT, or on your machine GRID_IN_PROCESS=1 python SCRIPT"
)
_NO_LIBRARY = r"([^\s:]+): cannot open shared object file"
"""A pattern for the dynamic loader's error, which has the library's name or path."""


def how_to_send(path: str, setup: wire.Setup, beginning: str = "") -> str:
    """Return `beginning` and the option that sends `path`, or else the reason not to send it.

    `path` may be a pattern, and is relative to the folder in which the job was submitted.
    """
    return _objection(path, setup) or f"{beginning}add --file {shlex.quote(path)}"


def _objection(path: str, setup: wire.Setup) -> str:
    """Return the advice to give if `path` is or contains what must not be sent, and else ""."""
    root = setup.code or setup.workdir
    absolute_path = os.path.normpath(os.path.join(setup.workdir, path))
    name = os.path.relpath(absolute_path, root)
    withheld = unsent_list.marked(setup, patterns.WITHHELD)
    if advice.is_secret_name(path) or (name in withheld and not exists(absolute_path)):
        return advice.FOR_SECRETS
    # `--file` leaves out a folder's dotfiles, unless the folder is hidden itself.
    if not patterns.is_hidden(name, is_file=True):
        withheld = [each for each in withheld if not patterns.is_hidden(each, is_file=True)]
    # Nothing is known of the root and the folders above it, which may be the user's home.
    folder = re.sub(r"/\*+\Z", "", absolute_path)
    is_private = advice.contains(folder, root) or os.path.relpath(folder, root) in withheld
    if is_private or any(map(patterns.matcher(name), withheld)):
        return "it may include private files or keys, so send only the files that the job needs"
    return ""


def sendable(paths: Iterable[str], setup: wire.Setup) -> list[str]:
    """Return a few names for `--file` that cover these absolute paths, except for secrets."""
    names = dict.fromkeys(os.path.relpath(path, setup.workdir) for path in paths)
    if len(names) > OPTIONS_MAX:
        # A pattern matches no dotfile, and a name without a suffix is usually that of a folder.
        names = dict.fromkeys(
            re.sub(r"(?<![^/])[^./][^/]*(\.\w+)$", r"*\1", each) for each in names
        )
    return [*islice((name for name in names if not _objection(name, setup)), OPTIONS_MAX)]


def asked_for(path: str, setup: wire.Setup, others: Iterable[str] = ()) -> str:
    """Return the failure for an absolute path at which the user has files that the job lacks.

    The remedies also cover the `others`, which are names from `sendable`.
    """
    name = _as_typed(path, setup)
    words = [shlex.quote(each) for each in others if each != name and not _objection(name, setup)]
    if not name.startswith(("/", "~")):
        fact = "some of which was" if exists(path) else "which was"
        problem = f"the job needs {name}, {fact} not sent with it: {how_to_send(name, setup)}"
        problem = " --file ".join([problem, *words])
    elif setup.sandbox is not None:
        problem = sandbox_messages.hidden_path_message(path, setup)
    else:
        problem = f"the job needs {name}, which is not on {setup.name}: use a relative path"
    return problem + " --without ".join([sandbox_messages.if_meant(name), *words])


def _as_typed(path: str, setup: wire.Setup) -> str:
    """Return the name by which the user can give a path of the job to an option."""
    for entry in unsent_list.marked(setup, patterns.OUTSIDE):
        name = entry.removeprefix("./").rstrip("/")
        if name.startswith(("/", "~")) and unsent_list.absolute(name, setup) == path:
            return name
    return os.path.relpath(path, setup.workdir)


def may_have_missed(path: str, setup: wire.Setup) -> str:
    """Return the warning for an unsent file or folder that C code or a program may have missed."""
    name = os.path.relpath(path, setup.workdir)
    remedy = how_to_send(name, setup, "if a program or C code reads that, ")
    fact = "some of which was" if exists(path) else "which was"
    return f"the job looked for {name}, {fact} not uploaded: {remedy}"


def not_listed(folder: str, paths: list[str], setup: wire.Setup) -> str:
    """Return the warning for a program that has listed a folder without these unsent paths."""
    names = first_few([os.path.relpath(path, setup.workdir) for path in paths], SHOWN_MAX)
    remedy = "if it needs any of that, send it with --file"
    if not advice.contains(folder, setup.workdir):
        remedy = how_to_send(os.path.relpath(folder, setup.workdir), setup, "if it needs that, ")
    return f"a program listed a folder without {names}, which you have not uploaded: {remedy}"


def missed_in_session(name: str) -> str:
    """Return the error for a file that a task of `grid.connect` has failed to find."""
    top = name.partition("/")[0]
    to_send = shlex.quote(name if advice.objection(top) else top)
    remedy = advice.objection(name) or (
        f"pass the task grid.store({name!r}), or run a script with grid submit --file {to_send}"
    )
    return f"a task looked for {name}, but grid.connect() doesn't send your files: {remedy}"


def is_session(setup: wire.Setup) -> bool:
    """Return True if the job was started by `grid.connect`, and so has no script."""
    return setup.kind is wire.JobKind.SESSION


def _not_sent(path: str, setup: wire.Setup) -> str:
    """Return the rest of a sentence that begins with `path`, such as "was not sent with ..."."""
    if objection := _objection(path, setup):
        return f"was not sent with the job: {objection}"
    if is_session(setup):
        return (
            f"is not on peer {setup.name}: grid.connect() doesn't send your files, "
            "so pass their contents to the tasks"
        )
    # The contents of an unlisted dotfile are unknown, and such files often have passwords.
    if patterns.is_hidden(path, is_file=True):
        condition = "if you have it, and all members may read it"
    else:
        condition = "if you have it"
    return f"was not sent with the job; {condition}, add --file {shlex.quote(path)}"


def is_from_debugger(error: BaseException) -> bool:
    """Return True if pdb has raised `error` in order to quit, here or in a task."""
    if type(error).__name__ == "BdbQuit" or NO_TERMINAL in getattr(error, "__notes__", ()):
        return True
    # From Python 3.14 on, pdb calls `sys.exit`.
    entry = error.__traceback__ if isinstance(error, SystemExit) else None
    while entry and entry.tb_next:
        entry = entry.tb_next
    return entry is not None and entry.tb_frame.f_code.co_qualname == "Pdb.do_quit"


def explain(error: BaseException, setup: wire.Setup) -> None:
    """Add notes about missing files and sandbox restrictions to `error` and to its causes."""
    is_submitted = bool(setup.script and setup.peer.strip("0"))
    # pdb quits at the end of its input. Only a script that the user has started has a terminal.
    lacks_terminal = is_from_debugger(error) and (is_submitted or setup.role == "worker")
    if lacks_terminal and NO_TERMINAL not in getattr(error, "__notes__", ()):
        error.add_note(NO_TERMINAL)
    if not is_submitted:
        # A plain `python job.py` uses no peer, so its peer id is all zeros. Such a job runs
        # directly in the user's own folders, as does a job that has no script path. Nothing had to
        # be sent, so advice about sending files would be wrong.
        return
    for exception in chain(error):
        notes = getattr(exception, "__notes__", ())
        file_note = _note(exception, setup)
        sandbox_note = sandbox_messages.note(exception, setup, is_session(setup))
        remedy = sandbox_note.partition(": ")[2]
        # If the failed `open` has caused a warning with the sandbox's remedy, one note is enough.
        # A task's error keeps that remedy, because the script may show only the error.
        if file_note and remedy and outside_writes.current.has_advised(remedy):
            if setup.role == "worker" or any(each.startswith("the sandbox") for each in notes):
                file_note = ""
            else:
                sandbox_note = ""
        for note in file_note, sandbox_note:
            if not note:
                continue
            # The process that raised the error may already have added a more precise version of
            # this note. To avoid a duplicate, we skip the note if an existing one begins with the
            # same words.
            opening_words = re.split(" on peer |; if|(?<=with the job):|(?<=^the sandbox)", note)[0]
            if not any(existing_note.startswith(opening_words) for existing_note in notes):
                # `add_note` fails on a frozen exception.
                vars(exception)["__notes__"] = [*getattr(exception, "__notes__", ()), note]


def chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and its causes."""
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
    if isinstance(error, OSError | ImportError) and (match := re.search(_NO_LIBRARY, str(error))):
        return _missing_library(match[1], setup)
    if not isinstance(error, OSError) or not (
        isinstance(error, FileNotFoundError) or NO_SUCH_FILE in str(error)
    ):
        return ""
    name = error.filename
    # Without a file name, only general advice is possible.
    if not isinstance(name, str | bytes | os.PathLike):
        # `grid.files` gives this advice itself.
        return (
            ""
            if "--file" in str(error) or "no file matches" in str(error)
            else "if the file was not sent with the job, send it with grid submit --file"
        )
    given_path = os.fsdecode(name)
    if _is_program(error, given_path):
        return (
            f"there is no program {given_path} on peer {setup.name}: "
            "check its name, or install it there"
        )
    # `--file` can't help with an absolute path outside the job's files.
    if os.path.isabs(given_path) and not os.path.abspath(given_path).startswith(
        os.path.abspath(setup.code or setup.workdir) + "/"
    ):
        is_hidden = setup.sandbox is not None and sandbox_messages.hides(given_path, setup.sandbox)
        if advice.is_secret_name(given_path):
            # The sandbox's own note has the same advice.
            text = f"{given_path} is not on peer {setup.name}: {advice.FOR_SECRETS}"
            return "" if is_hidden else text
        remedy = (
            "use a relative path, because files beside the script are sent with the job "
            "and files written there are returned to you"
        )
        if is_session(setup):
            remedy = (
                "grid.connect() doesn't send your files, so use grid:// (grid put PATH grid://)"
            )
        state = "out of reach" if is_hidden else "not"
        return f"{given_path} is {state} on peer {setup.name}: {remedy}"
    return _missing_file(error, given_path, setup)


def _missing_file(error: OSError, given_path: str, setup: wire.Setup) -> str:
    """Return advice about a path within the job's files, or "" if there is none to give."""
    # A worker knows best in which folder its task has looked.
    if any("os.chdir" in note for note in getattr(error, "__notes__", ())):
        return ""
    folder = _working_folder(setup)
    was_sent = exists(os.path.join(setup.workdir, given_path))
    is_workers_import = setup.role == "worker" and _is_from_import(error)
    has_moved = folder != setup.workdir and not os.path.isabs(given_path)
    if has_moved and (was_sent or is_workers_import):
        return (
            f"{given_path} is not in {os.path.relpath(folder, setup.workdir)}, the working folder "
            "after os.chdir; if a module reads it during its import, build the path from __file__, "
            "because a worker imports the module only after that change"
        )
    if was_sent and setup.role != "worker":
        return ""
    path = os.path.relpath(os.path.join(folder, given_path), setup.workdir)
    note = f"{path} {_not_sent(path, setup)}"
    return (
        f"{note}; if the script writes it: close it before the call"
        if setup.role == "worker" and not is_session(setup)
        else note
    )


def _working_folder(setup: wire.Setup) -> str:
    """Return the working folder if it lies among the job's files, and else the first one."""
    with contextlib.suppress(OSError):
        if advice.contains(setup.code or setup.workdir, folder := os.getcwd()):
            return folder
    return setup.workdir


def _is_from_import(error: BaseException) -> bool:
    frames = traceback.walk_tb(error.__traceback__)
    return any(frame.f_code.co_name == "<module>" for frame, _ in frames)


def _missing_library(library: str, setup: wire.Setup) -> str:
    """Return advice about a shared library that the dynamic loader has failed to find."""
    missing = f"there is no library {library} on peer {setup.name}"
    if os.path.basename(library).startswith(("libcuda.", "libnvidia-")):
        return f"{missing}: it is part of NVIDIA's driver, so ask for a GPU with --gpus 1"
    if "/" in library:
        return f"{missing}: if it is your own, send it with --file, and use a relative path"
    return f"{missing}: install it there, or declare a package that has it with --with PACKAGE"


def _is_program(error: BaseException, text: str) -> bool:
    """Return True if `error` comes from `subprocess` failing to find the program `text` on PATH."""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    return "/" not in text and bool(files) and os.path.basename(files[-1]) == "subprocess.py"
