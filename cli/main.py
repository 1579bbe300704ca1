"""The program `grid`, which the installed command reaches through `_peergrid_hooks.main`.

`main` finds the command that the user typed and runs it. It turns any exception into a one-line
message and an exit status.

Users notice start-up time, so only the typed command's module is imported, and typer only if it is
needed (see `cli.parameters`). For the same reason, many imports in `cli` are inside functions.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from typing import TYPE_CHECKING, Any

from cli.commands import COMMANDS

if TYPE_CHECKING:
    from grid.ipc.control_client import ControlError

COMPLETING = "_GRID_COMPLETE"
"""The environment variable that the shell sets when it asks for tab completions."""
COMPLETED_LINE = ("COMP_WORDS", "_TYPER_COMPLETE_ARGS")
"""The variables in which bash and the other shells then pass the unfinished command line."""


def main(arguments: list[str] | None = None) -> int:
    """Run one command line and return its exit status. `arguments` defaults to `sys.argv[1:]`."""
    argv = (sys.argv[1:] if arguments is None else arguments) or ["--help"]
    first_word = next((word for word in argv if not word.startswith("-")), "")
    name = "" if COMPLETING in os.environ else first_word
    # In an ASCII locale, Python can't open files with other letters in their names, unless it was
    # started in UTF-8 mode. `grid run` must leave the user's script as plain Python would run it.
    if arguments is None and name != "run" and sys.getfilesystemencoding() == "ascii":
        # `-Xpeergrid` makes our startup hook prefer peergrid's modules to those on PYTHONPATH.
        os.execv(sys.executable, [sys.executable, "-Xutf8", "-Xpeergrid", "-Pm", "cli", *argv])
    try:
        try:
            return _run(name, argv, owns_process=arguments is None)
        finally:
            # The process is about to exit, and a late Ctrl-C must not change its exit status.
            if arguments is None:
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                gc.freeze()
    # This Ctrl-C arrived before the command had started. `_run` handles any Ctrl-C that arrives
    # during the command.
    except KeyboardInterrupt:
        return 130


def _run(name: str, argv: list[str], *, owns_process: bool) -> int:
    """Run the command `name`, and turn its exceptions into messages and an exit status.

    `owns_process` is false if another program, such as a test, has called `main` with arguments.
    The garbage collector and the imports are then left alone.
    """
    # Modules are never freed. Searching them for garbage, while they load and again at the exit,
    # would take a tenth of a short command's time.
    if owns_process:
        gc.disable()
        # This tells the package `grid` to skip the import hook that only users' scripts need.
        vars(sys)["is_grid_program"] = True
        _import_msgspec()
    from cli.display.console import StdoutClosed, console
    from cli.errors import DETACHED, FAILED, Exit, status_of
    from grid.ipc.control_client import ControlError
    from grid.ipc.errors import PackError

    console.json = _wants_json(name, argv)
    console.debug = False
    try:
        return _dispatch(name, argv, owns_process=owns_process)
    except Exit as leaving:
        return leaving.status
    except (KeyboardInterrupt, EOFError):
        console.live([])
        return DETACHED
    except (StdoutClosed, BrokenPipeError):
        return FAILED
    except Exception as error:
        if console.debug:
            raise
        failure = error if isinstance(error, ControlError | PackError) else _fault(error)
        console.fail(failure)
        return status_of(failure, name)
    finally:
        console.restore()


def _import_msgspec() -> None:
    """Import msgspec as if its optional dependency typing_extensions weren't installed.

    That module and its imports would take a sixth of a short command's time, and the supported
    versions of Python have everything that msgspec takes from it.
    """
    sys.modules.setdefault("typing_extensions", None)  # type: ignore[arg-type]
    import msgspec  # noqa: F401

    if sys.modules["typing_extensions"] is None:
        del sys.modules["typing_extensions"]


def _dispatch(name: str, argv: list[str], *, owns_process: bool) -> int:
    """Parse the command line, and run the command `name`."""
    from cli import parameters

    if argv in (["--version"], ["-V"]):
        parameters.print_version()
    command = COMMANDS.get(name)
    function: Any = command and command.load()
    # The command's modules are loaded. Exempt them from garbage collection, which `_run` has turned
    # off, and turn it on for the command's own objects.
    if owns_process and command:
        gc.freeze()
        gc.enable()
    # Try our own fast parser first. It returns None for a line that needs typer, such as `--help`.
    if command and argv[0] == name:
        values = parameters.read(function, argv[1:], command.verbatim)
        if values is not None:
            parameters.call(function, values, argv)
            return 0
    from cli import application

    line_to_complete = " ".join(os.environ.get(variable, "") for variable in COMPLETED_LINE)
    return application.run(name, argv, loaded=[name, *line_to_complete.split()])


def _fault(error: Exception) -> ControlError:
    """Convert an unexpected exception into an error that can be shown to the user."""
    from grid.ipc.control_client import ControlError

    if isinstance(error, OSError) and error.strerror:
        where = f"{error.filename}: " if error.filename else ""
        return ControlError("os", f"{where}{error.strerror}")
    return ControlError(
        "internal",
        f"{type(error).__name__}: {error}",
        "this is a bug in grid. Add --debug to see the traceback, and report the bug with it",
    )


def _wants_json(name: str, argv: list[str]) -> bool:
    """Return whether the command line has `--json`, ignoring the arguments of a script.

    This is checked before parsing, so that parsing errors are printed as JSON too.
    """
    if name in ("submit", "run"):
        script_positions = (
            i
            for i, word in enumerate(argv)
            if word in ("--", "-m") or word.endswith((".py", ".sh"))
        )
        argv = argv[: next(script_positions, len(argv))]
    return "--json" in argv
