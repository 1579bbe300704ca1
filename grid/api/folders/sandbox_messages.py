"""Explains to the user which of a job's failures come from the sandbox's restrictions.

This code runs in the job's own processes and enforces nothing. A sandbox hides most of the
machine's files in two ways. A private folder, such as /tmp or the home, is replaced with one that
starts empty. A facade is a folder that hides its real contents, and shows only the paths to visible
folders. The visible folders include those that the machine's owner has shared with `--share`. To a
script, hidden files simply seem not to exist, so this module follows these rules:

- An error that the sandbox may have caused gets a note, which says what to type to fix it.
- A hidden folder must not be mistaken for an empty one. Listing a facade or the home makes
  the job fail. A test for a hidden path gives only a warning, since the user may lack it too. The
  paths that the user is known to have are handled by `unsent_hooks.py`.
- No note suggests sharing credentials or a home folder (see `grid.ipc.advice`).
- Only lookups by the job's own code are reported. Libraries probe for optional files all the time,
  and it doesn't matter to the user if those files are hidden.
"""

from __future__ import annotations

import errno
import inspect
import os
import re
import sys
from stat import S_ISDIR
from types import FrameType
from typing import Final

from grid.api import patches
from grid.api.folders import observer, outside_writes, real_paths, unsent_list
from grid.api.folders.observer import Action, Event
from grid.api.module_lookup import frame_module, top_package
from grid.api.patches import exists
from grid.ipc import advice, patterns, phrases, wire

_OFFLINE: Final = (
    r"(?i)network is unreachable|name resolution|name or service not known"
    r"|connection refused|connect call failed"
    r"|(resolve|translate) host|dns error|broker transport failure|failed to download"
)
"""A pattern for the error messages with which Python and libraries report a missing network."""
_MISSING: Final = (
    r"(?i)no such|not ?found|no files|not exist|non-existent|read-only|open|were empty|find"
    r"|not a (file|dir)"
)
"""A pattern for error messages about a file that can't be found or opened."""
_WRITING: Final = r"(?i)cannot save|for writing|(cannot|unable to) create"
_MISSING_DATABASE: Final = "unable to open database file|no such table"
"""A pattern for SQLite's errors about a missing database, which don't name the file.

If the sandbox hides a database file, SQLite tries to create an empty database at that path. If that
succeeds, the first error is "no such table".
"""
_FORBIDDEN_PROGRAMS: Final = (
    r"apptainer|singularity|podman|docker|buildah|enroot|ch-run|runc|crun|bwrap|proot|unshare"
    r"|nsenter|chroot|mount|fusermount3?|sudo|su|gdb|lldb|strace|ltrace|perf|py-spy"
)
"""A pattern for the names of programs that need a system call which the sandbox refuses."""
_FORBIDDEN: Final = (
    r"(?i)\b(user|mount|pid|network|new)[ _]namespace|new[ug]idmap|no new privileges"
    r"|docker (daemon|api)|docker\.sock|no usable sandbox|bad system call"
    r"|\b(unshare|clone|setns|u?mount|chroot|pivot_root|ptrace|bpf|perf_event)"
    r".*(not permitted|permission denied|must be superuser)"
    r"|\b(shmget|semget|msgget|io_uring).*not implemented"
)
"""A pattern for the messages with which programs report such a refusal."""
_NO_REPOSITORY: Final = r"(?i)not a git repository|^(\S*/)?git .*exit status 128"
"""A pattern for Git's error outside a repository, or its status if the error was not captured."""
_SEARCH_FUNCTION_WORDS: Final = "glob", "walk", "select"
"""Some functions silently treat an unlistable folder as empty. Their names contain one of these
words.
"""
_EXISTENCE_TESTS: Final = "exists", "isdir", "isfile", "is_dir", "is_file"
_PATH_HELPER_MODULES: Final = "os", "genericpath", "glob", "pathlib"
"""A lookup by one of these standard modules is attributed to the code that called the module."""
ITEMS_MAX: Final = 32
"""Only this many items at the start of a list argument are searched for paths. A longer list
probably holds data rather than paths.
"""


def hides(path: str, sandbox: wire.SandboxInfo) -> bool:
    """Return True if the machine may have something at `path` that the job can't see.

    The nearest path that exists decides. If /data/a/b.csv is missing and /data is a facade or a
    private folder, the machine may have the file. If /data is a visible folder, the file really is
    missing. So is a path that the job itself has removed.
    """
    for each in patterns.upwards(real_paths.real(os.path.abspath(path))):
        if exists(each):
            return os.path.realpath(each) in (*sandbox.facades, *sandbox.private)
        # `outside_writes.current` tracks the job's changes in the private folders.
        if outside_writes.current.has_removed(each):
            break
    return False


def how_to_share(folder: str, mode: str = "") -> str:
    """Return the commands that share `folder` with jobs. `mode` is ":rw" for write access.

    The caller must have checked the folder with `advice.objection`.
    """
    share = phrases.command(folder + mode)
    commands = f"grid set --share {share} (without a grid: GRID_SHARE={share} grid submit ...)"
    return (
        f"{commands}. All members' jobs can then change or delete its files" if mode else commands
    )


def hidden_path_message(
    path: str, setup: wire.Setup, mode: str = "", by_folder: bool = False
) -> str:
    """Return the message for a path that the sandbox hides.

    `mode` is ":rw" if the job needs write access, and "" otherwise. With `by_folder`, the message
    names the folder to share, so that all files in one folder produce the same message.
    """
    # `elsewhere` is True if a task has left a file at or below the path in another machine's
    # sandbox, and this one lacks it. `setup.name` is this machine's name.
    if outside_writes.current.elsewhere(path):
        return (
            f"the sandbox on {setup.name} lacks the data that tasks on other machines wrote to "
            f"{path}: use a relative path"
        )
    parent = os.path.dirname(path)
    # A hidden path can't be examined, so a name with an extension is taken for a file.
    is_file = "." in os.path.basename(path)[1:] and parent != "/"
    if objection := advice.objection(path, setup.home):
        return f"the sandbox on {setup.name} hides {path}: {objection}"
    # Programs look for their cached files before they create them, so the machine has probably
    # never had this one.
    if advice.contains(real_paths.expanded("~/.cache"), real_paths.real(path)):
        return (
            f"the sandbox on {setup.name} gives each job an empty ~/.cache: "
            "to keep its files from one job to the next, submit with --cache"
        )
    # Suggest just the file if its folder would expose too much. Programs keep their tokens beside
    # their settings in hidden folders.
    exposes_more = "/." in parent or advice.objection(parent, setup.home)
    share = parent if is_file and not exposes_more else path
    shown_path = share if by_folder else path
    return (
        f"the sandbox on {setup.name} hides {shown_path}: "
        f"if that machine has this path, share it by typing there: {how_to_share(share, mode)}"
    )


def if_meant(name: str) -> str:
    """Return the sentence that ends each failure for a path that the job lacks."""
    return f". If the job should do without it, add {phrases.command('--without', name)}"


def is_suspect(path: str, setup: wire.Setup) -> bool:
    """Return True if a test for a hidden path, or a failed open, deserves a warning."""
    # `grid submit` has looked into the folders above the project for the names in the job's code.
    folder, name = os.path.split(path)
    is_above = advice.contains(folder, setup.workdir) and (folder != "/" or "." in name)
    return not (is_above or unsent_list.is_absent(path, setup))


def read_only(path: str, setup: wire.Setup) -> str:
    """Return the message for a path that is read-only in the sandbox."""
    fix = "write to a relative path, so that the file is returned"
    # The parent of `setup.spool` is the job's own folder on this machine. Sharing it won't help.
    if not os.path.isabs(path) or path.startswith(os.path.dirname(setup.spool)):
        return (
            f"the sandbox keeps inputs and the machine's files read-only: {fix}, and use a new name"
        )
    folder = os.path.dirname(path).rstrip("/") or path
    text = f"the sandbox on {setup.name} is read-only at {folder}: {fix}"
    if advice.objection(folder, setup.home):
        return text
    command = how_to_share(folder, ":rw")
    return f"{text}, or make the folder writable by typing on that machine: {command}"


def program_note(program: str, errors: str, setup: wire.Setup) -> str:
    """Return a message if a failed program's name or errors point to running in a job, or ""."""
    if not setup.in_place and re.search(_NO_REPOSITORY, f"{program} {errors}"):
        return (
            "the job has no .git, and knows only its commit, branch, tag and changed files: pass "
            "anything else as a variable, as in grid submit --env DATE=$(git log -1 --format=%cs)"
        )
    is_known = re.fullmatch(_FORBIDDEN_PROGRAMS, os.path.basename(program))
    if setup.sandbox is None or not (is_known or re.search(_FORBIDDEN, errors)):
        return ""
    return _probably_forbidden(setup)


def _probably_forbidden(setup: wire.Setup) -> str:
    return (
        f"the sandbox on {setup.name} has probably stopped the program, because it allows no "
        "containers, namespaces, mounts, debuggers, sudo, System V IPC or 32-bit programs. In "
        "place of a container, send the packages with --with PACKAGE or -r environment.yml"
    )


def _program_of(error: BaseException) -> str:
    """Return the program whose failure an error of `subprocess` reports, or ""."""
    command = getattr(error, "cmd", "")
    first = command[0] if isinstance(command, list | tuple) and command else command
    return os.fsdecode(first).partition(" ")[0] if isinstance(first, str | os.PathLike) else ""


def no_network(session: bool) -> str:
    """Return the message for a missing network. `session` is True under `grid.connect`."""
    how = "grid.connect(network=True)" if session else "grid submit --network"
    allow = "grid set --allow-network"
    text = (
        f"the sandbox has no network: ask for it with {how}. The job then runs only on machines "
        f"that allow network access (to allow it, type on the machine: {allow})"
    )
    if "huggingface_hub" in sys.modules and not session:
        text += ". A model needs no network if you send it with --file hf://ORG/MODEL"
    return text


def note(error: BaseException, setup: wire.Setup, session: bool) -> str:
    """Return advice about `error` if the sandbox or a missing .git may have caused it, or "".

    `session` is True if the job was started by `grid.connect`.
    """
    if isinstance(error, SystemExit):
        return ""
    try:
        text = f"{error} {getattr(error, 'stderr', '')}"
        # `filename2` is the destination of a call with two paths, such as a rename.
        failed_path = getattr(error, "filename2", None) or getattr(error, "filename", None)
        program = _program_of(error)
    # The script's own exception classes may raise anything when they are formatted.
    except Exception:
        return ""
    message = program_note(program, text, setup)
    if message or setup.sandbox is None:
        return message
    # Python doesn't say which call was refused, as with `os.unshare`.
    if isinstance(error, OSError) and error.errno == errno.EPERM and failed_path is None:
        return _probably_forbidden(setup)
    if not setup.sandbox.network and re.search(_OFFLINE, text):
        return no_network(session)
    if isinstance(error, OSError) and error.errno == errno.EXDEV:
        return (
            "the sandbox has these two folders on different mounts: use shutil.move or shutil.copy"
        )
    # Many libraries name the file only in the message. Prefer a path that the sandbox hides.
    if failed_path is None and re.search(_MISSING, f"{type(error).__name__} {text}"):
        mentioned_paths = [
            *map(
                os.path.expanduser, re.findall(r"""(?:^|[\s'"]|file://)(~?/[^\s'":,*\0]+)""", text)
            )
        ]
        failed_path = next(
            (mention for mention in mentioned_paths if hides(mention, setup.sandbox)),
            next(iter(mentioned_paths), None),
        )
    # "no such table" counts only if the job has left a file in a private folder (`left`), because
    # that file may be the empty database which SQLite created in place of the hidden one.
    if (
        failed_path is None
        and re.search(_MISSING_DATABASE, text)
        and ("table" not in text or outside_writes.current.left())
    ):
        return (
            f"the sandbox on {setup.name} hides that machine's own files from the job: use a "
            f"relative path, or share a folder by typing on that machine: {how_to_share('FOLDER')}"
        )
    path = os.fsdecode(failed_path) if isinstance(failed_path, str | bytes | os.PathLike) else ""
    if os.strerror(errno.EROFS) in text:
        return read_only(path, setup)
    is_hidden = (
        os.path.isabs(path)
        and "\0" not in path
        and (hides(path, setup.sandbox) or outside_writes.current.elsewhere(path))
    )
    if not is_hidden:
        return ""
    return hidden_path_message(path, setup, ":rw" if re.search(_WRITING, text) else "")


def is_job_code(frame: FrameType, setup: wire.Setup) -> bool:
    """Return True if a frame runs the job's own code, or the worker code that calls a task."""
    module = frame_module(frame)
    file = str(frame.f_globals.get("__file__"))
    # `setup.code` is the folder with this process's copy of the job's files.
    folders = setup.code + "/", os.path.dirname(setup.script) + "/"
    is_job_file = (
        file.startswith(folders) and "site-packages" not in file and not module.startswith("grid.")
    )
    return is_job_file or module in ("__main__", "grid.worker.child.tasks")


def entry_frame(call: patches.Call, setup: wire.Setup) -> FrameType | None:
    """Return the frame of the outermost library function between the job's code and `call`.

    Return None if the job made `call` directly, or if none of the job's code is on this thread's
    stack.
    """
    entry = None
    for frame in call.callers():
        if is_job_code(frame, setup):
            return entry
        entry = frame
    return None


def texts_from_job(call: patches.Call, setup: wire.Setup) -> list[str]:
    """Return the strings and paths that the job's code passed as arguments. They come from `call`
    itself, or from the library call that led to it.
    """
    if (entry := entry_frame(call, setup)) is not None:
        names, varargs, keywords, values = inspect.getargvalues(entry)
        arguments = [
            *map(values.get, names),
            *values.get(varargs or "", ()),
            *values.get(keywords or "", {}).values(),
        ]
    elif call.frame is not None and is_job_code(call.frame, setup):
        arguments = [*call.args, *call.kwargs.values()]
    else:
        return []
    arguments += [
        item
        for argument in arguments
        if isinstance(argument, list | tuple)
        for item in argument[:ITEMS_MAX]
    ]
    return [
        os.fsdecode(argument)
        for argument in arguments
        if isinstance(argument, str | bytes | os.PathLike)
    ]


class Lookups:
    """Raises an error or warns when the job's code lists or tests for a path that is hidden."""

    def __init__(self, setup: wire.Setup, sandbox: wire.SandboxInfo) -> None:
        self._setup = setup
        self._sandbox = sandbox

    def guard(self) -> None:
        """Subscribe to the tests and listings of this process."""
        observer.subscribe(Action.TEST, after=self._after_stat)
        observer.subscribe(Action.LIST, before=self._check)

    def _after_stat(self, event: Event) -> None:
        if event.is_missing:
            self._check(event)
        elif event.call.error is None and S_ISDIR(event.call.result.st_mode):
            # A task's result normally leaves out the private folders that another running task has
            # created (see `private.py`). But a task that has found such a folder may go on to write
            # there, so `use_folder` lifts that exception.
            outside_writes.current.use_folder(_path_if_absolute(event))

    def _check(self, event: Event) -> None:
        """Raise GridError or warn if the job's code lists or tests for a hidden path."""
        if (
            not (path := _path_if_absolute(event))
            or (helpers := self._helper_functions(event.call)) is None
        ):
            return
        # Tasks have left files at this path in another machine's sandbox, so the lookup would give
        # a wrong answer. `os.makedirs` is exempt, because it looks only in order to create.
        if outside_writes.current.elsewhere(path) and "makedirs" not in helpers:
            outside_writes.current.fail(hidden_path_message(path, self._setup))
        if not hides(path, self._sandbox) or unsent_list.is_absent(path, self._setup):
            return
        is_search = any(word in name for name in helpers for word in _SEARCH_FUNCTION_WORDS)
        # The job may be looking in /tmp for files that it has written there itself.
        if path in self._sandbox.private and path != real_paths.expanded("~"):
            outside_writes.current.warn(hidden_path_message(path, self._setup))
        # Listing or searching a hidden folder would silently find too few files.
        elif exists(path) or is_search:
            outside_writes.current.fail(hidden_path_message(path, self._setup) + if_meant(path))
        # A test would silently return False. Other calls raise FileNotFoundError, which `note`
        # explains. `helpers[-1]` is the function that the job called.
        elif helpers and helpers[-1] in _EXISTENCE_TESTS and is_suspect(path, self._setup):
            outside_writes.current.warn(hidden_path_message(path, self._setup, by_folder=True))

    def _helper_functions(self, call: patches.Call) -> list[str] | None:
        """Return the names of the standard functions between the job's code and `call`.

        The innermost function comes first. Return None if the call didn't come from the job's code.
        """
        helpers: list[str] = []
        for frame in call.callers():
            if top_package(frame_module(frame)) not in _PATH_HELPER_MODULES:
                return helpers if is_job_code(frame, self._setup) else None
            helpers.append(frame.f_code.co_name)
        return None


def _path_if_absolute(event: Event) -> str:
    """Return an event's path if it was given as an absolute one, and "" otherwise."""
    return event.path if event.path and os.path.isabs(event.given) else ""
