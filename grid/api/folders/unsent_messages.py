"""Adds advice to errors about missing files and modules in a submitted job.

The script's process and the workers call `explain` on uncaught exceptions, to add a note that says
how to send what is missing. Python code that asks for an unsent file gets no such exception, but
the failure of `asked_for`. The notes on files are thus for the errors of C code and of programs.

The advice names an option to add, and no whole command, because the job doesn't know the user's
other options. For a file that may hold secrets, it says who could read it (see `how_to_send`).
"""

from __future__ import annotations

import contextlib
import os
import re
import traceback
from collections.abc import Iterable, Iterator
from itertools import islice, takewhile

from grid.api.errors import GridError
from grid.api.folders import outside_writes, real_paths, sandbox_messages, unsent_list
from grid.api.module_lookup import if_imported, top_package
from grid.api.patches import exists
from grid.ipc import advice, patterns, project_listing, wire
from grid.ipc.phrases import command, first_few
from grid.ipc.unsent_facts import Claim, Fact, Shape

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
    "To debug, type GRID_IN_PROCESS=1 python SCRIPT, on your machine or in a grid shell"
)
_NO_LIBRARY = r"([^\s:]+): cannot open shared object file"
"""A pattern for the dynamic loader's error, which has the library's name or path."""


def how_to_send(path: str, setup: wire.Setup, beginning: str = "") -> str:
    """Return `beginning` and the option that sends `path`, or else the reason not to send it.

    `path` may be a pattern, and is relative to the folder in which the job was submitted.
    """
    return _objection(path, setup) or f"{beginning}add {command('--file', path)}"


def _objection(path: str, setup: wire.Setup) -> str:
    """Return the advice to give if `path` is or contains what must not be sent, and else ""."""
    root = setup.code or setup.workdir
    absolute_path = os.path.normpath(os.path.join(setup.workdir, path))
    name = os.path.relpath(absolute_path, root)
    withheld = unsent_list.claimed(setup, Claim.WITHHELD)
    is_withheld = unsent_list.has(setup, Fact(name, claim=Claim.WITHHELD))
    unsent = project_listing.read(setup.unsent).unsent(name)
    if advice.is_secret_name(path) or (is_withheld and (unsent or not exists(absolute_path))):
        is_file = is_withheld and not unsent_list.has(setup, Fact(name, Shape.CLOSED))
        return advice.for_secrets(path) if is_file else advice.FOR_SECRETS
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


def asked_for(path: str, setup: wire.Setup, others: Iterable[str] = (), file: str = "") -> str:
    """Return the failure for an absolute path at which the user has files that the job lacks.

    The remedies also cover the `others`, which are names from `sendable`. `file` is the absolute
    path of the placeholder at or below `path` that the job has opened, if there is one.
    """
    name = _as_typed(path, setup)
    needed = os.path.relpath(file, setup.workdir) if file else name
    if _objection(name, setup):
        name = needed
    words = [command(each) for each in others if each != name and not _objection(name, setup)]
    if not name.startswith(("/", "~")):
        fact = "some of which was" if exists(path) and not file else "which was"
        problem = f"the job needs {needed}, {fact} not sent with it: {how_to_send(name, setup)}"
        problem = " --file ".join([problem, *words])
    elif setup.sandbox is not None:
        problem = sandbox_messages.hidden_path_message(path, setup)
    else:
        problem = f"the job needs {name}, which is not on {setup.name}: use a relative path"
    return problem + " --without ".join([sandbox_messages.if_meant(name), *words])


def missed(name: str, setup: wire.Setup, others: Iterable[str] = ()) -> str:
    """Return the failure for the placeholder with this name in the job's folder.

    Its remedy is the outermost folder around it of which nothing was sent.
    """

    def is_unsent(each: str) -> bool:
        is_above = advice.contains(f"{setup.code}/{each}", setup.workdir)
        walk = os.walk(f"{setup.base_snapshot}/{each}")
        return not (is_above or any(files for _, _, files in walk))

    *_, unit = name, *takewhile(is_unsent, patterns.upwards(name))
    return asked_for(f"{setup.code}/{unit}", setup, others, f"{setup.code}/{name}")


def _as_typed(path: str, setup: wire.Setup) -> str:
    """Return the name by which the user can give a path of the job to an option."""
    for name in unsent_list.claimed(setup, Claim.OUTSIDE):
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
    if folder + patterns.UNNAMED in paths:
        names = "some of its files"
    remedy = "if it needs any of that, send it with --file"
    if not advice.contains(folder, setup.workdir):
        remedy = how_to_send(os.path.relpath(folder, setup.workdir), setup, "if it needs that, ")
    return f"a program listed a folder without {names}, which you have not uploaded: {remedy}"


def missed_in_session(name: str) -> str:
    """Return the error for a file that a task of `grid.connect` has failed to find."""
    top = name.partition("/")[0]
    to_send = command(name if advice.objection(top) else top)
    remedy = advice.objection(name) or (
        f"pass the task grid.store({name!r}), or run a script with grid submit --file {to_send}"
    )
    return f"a task looked for {name}, but grid.connect() doesn't send your files: {remedy}"


def is_session(setup: wire.Setup) -> bool:
    """Return True if the job was started by `grid.connect`, and so has no script."""
    return setup.kind is wire.JobKind.SESSION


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
        sandbox_note = sandbox_messages.note(exception, setup, is_session(setup))
        # A failed `open` may have caused a warning with the same remedy. A task's error keeps that
        # remedy, because the script may show only the error.
        is_told = outside_writes.current.has_advised(sandbox_note.partition(": ")[2])
        if is_told and setup.role != "worker" and isinstance(exception, FileNotFoundError):
            sandbox_note = ""
        for note in filter(None, (_note(exception, setup), sandbox_note)):
            # The process that raised the error may already have added this note for its machine.
            opening_words = re.split(" on peer |(?<=^the sandbox)", note)[0]
            if not any(existing_note.startswith(opening_words) for existing_note in notes):
                # `add_note` fails on a frozen exception.
                vars(exception)["__notes__"] = [*getattr(exception, "__notes__", ()), note]


def is_from_grid(error: BaseException, setup: wire.Setup) -> bool:
    """Return True if `error` or one of its causes probably comes from running in a job."""
    return any(
        isinstance(each, GridError | MemoryError)
        or _note(each, setup)
        or sandbox_messages.note(each, setup, is_session(setup))
        for each in chain(error)
    )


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
        package = top_package(error.name)
        # A package is sent or installed whole, so a part that is missing here doesn't exist.
        if if_imported(package, "__file__"):
            return ""
        # The advice names no package. The module may be the user's own, and a package of the same
        # name would then be a stranger's.
        return (
            f"{package} was not sent with the job: if it is your own code, add the line "
            f"`import {package}` to the script; otherwise declare its package with --with PACKAGE"
        )
    if isinstance(error, OSError | ImportError) and (match := re.search(_NO_LIBRARY, str(error))):
        return _missing_library(match[1], setup)
    if isinstance(error, FileNotFoundError) or (
        isinstance(error, OSError) and NO_SUCH_FILE in str(error)
    ):
        return _missing_file(error, setup)
    return ""


def _missing_file(error: OSError, setup: wire.Setup) -> str:
    """Return advice about a missing file or program, or "" if it is missing at home too."""
    # C code often gives no name. `grid.files` has its own advice.
    if not isinstance(error.filename, str):
        is_open = _may_lack_files(setup) and "no file matches" not in str(error)
        return "if the file was not sent with the job, add --file PATH" if is_open else ""
    name = error.filename
    if _is_program(error, name):
        return (
            f"there is no program {name} on peer {setup.name}: check its name, or install it there"
        )
    if is_session(setup):
        return (
            f"{name} is not on peer {setup.name}: grid.connect() doesn't send your files, "
            "so pass their contents to the tasks, or use grid:// (grid put PATH grid://)"
        )
    # The job may have removed its working folder.
    with contextlib.suppress(OSError):
        folder = os.path.relpath(".", setup.workdir)
        if setup.role == "worker" and folder != "." and exists(os.path.join(setup.workdir, name)):
            return (
                f"{name} is not in {folder}, the working folder after os.chdir; if a module reads "
                "it during its import, build the path from __file__, because a worker imports the "
                "module only after that change"
            )
        if unsent_list.Names(setup).lacked(path := real_paths.real(os.path.abspath(name))):
            return asked_for(path, setup)
    return ""


def _may_lack_files(setup: wire.Setup) -> bool:
    if setup.has_placeholders:
        return unsent_list.has_facts(setup)
    return unsent_list.has_names(setup)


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
