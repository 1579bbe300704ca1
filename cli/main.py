"""The entry point of the program `grid`.

`main` finds the command that the user typed and runs it. It turns any exception into a one-line
message and an exit status.

Users notice start-up time, so only the typed command's module is imported. For the same reason,
many imports in `cli` are inside functions.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from grid.ipc.control_client import ControlError


class Command(NamedTuple):
    """The location of a command's function. `panel` is its heading in the help."""

    module: str
    function: str
    panel: str
    settings: dict[str, Any] = {}
    epilog: str = ""


GRID, JOBS, MACHINE = "The grid", "Jobs", "This machine"
FILES = "Files in grid://"
# With this setting, every argument after the script's name is passed to the script.
VERBATIM = {"allow_interspersed_args": False}
COMPLETING = "_GRID_COMPLETE"
"""The environment variable that the shell sets when it asks for tab completions."""
EXIT_STATUS = (
    "Exit status: 0 done, 1 failed, 2 incorrect usage, 3 this machine isn't on a grid or its peer "
    "isn't running. submit, wait and result exit with the script's status: see grid submit --help."
)
SCRIPT_EXIT_STATUS = (
    "Exit status: the script's own (128+N if signal N ended it), or 2 incorrect usage, "
    "120 work was lost after the script's last line, 124 timed out, 125 the grid failed or this "
    "machine's peer isn't running, 130 Ctrl-C or cancelled."
)

COMMANDS = {
    "join": Command("cli.commands.join", "join", GRID),
    "invite": Command("cli.commands.members", "invite", GRID),
    "admit": Command("cli.commands.admit", "admit", GRID),
    "status": Command("cli.commands.status", "status", GRID),
    "ui": Command("cli.commands.watching.ui", "ui", GRID),
    "usage": Command("cli.commands.sharing.usage", "usage", GRID),
    "leave": Command("cli.commands.members", "leave", GRID),
    "revoke": Command("cli.commands.members", "revoke", GRID),
    "keys": Command("cli.commands.keys", "keys", GRID),
    "submit": Command("cli.commands.submit", "submit", JOBS, VERBATIM, SCRIPT_EXIT_STATUS),
    "run": Command("cli.commands.run", "run", JOBS, VERBATIM),
    "sql": Command("cli.commands.sql", "sql", JOBS),
    "view": Command("cli.commands.sql_views", "view", JOBS),
    "secret": Command("cli.commands.secrets", "secret", JOBS),
    "jobs": Command("cli.commands.jobs", "jobs", JOBS),
    "show": Command("cli.commands.jobs", "show", JOBS),
    "logs": Command("cli.commands.results", "logs", JOBS),
    "wait": Command("cli.commands.results", "wait", JOBS, epilog=SCRIPT_EXIT_STATUS),
    "result": Command("cli.commands.results", "result", JOBS, epilog=SCRIPT_EXIT_STATUS),
    "cancel": Command("cli.commands.jobs", "cancel", JOBS),
    "forget": Command("cli.commands.forget", "forget", JOBS),
    "explain": Command("cli.commands.jobs", "explain", JOBS),
    "tasks": Command("cli.commands.watching.tasks", "tasks", JOBS),
    "stack": Command("cli.commands.watching.stack", "stack", JOBS),
    "report": Command("cli.commands.watching.report", "report", JOBS),
    "put": Command("cli.commands.fs_transfer", "put", FILES),
    "get": Command("cli.commands.fs_transfer", "get", FILES),
    "cat": Command("cli.commands.fs_transfer", "cat", FILES),
    "ls": Command("cli.commands.fs", "ls", FILES),
    "mv": Command("cli.commands.fs", "mv", FILES),
    "rm": Command("cli.commands.fs", "rm", FILES),
    "fsck": Command("cli.commands.fs", "fsck", FILES),
    "pause": Command("cli.commands.pause", "pause", MACHINE),
    "resume": Command("cli.commands.pause", "resume", MACHINE),
    "set": Command("cli.commands.sharing.settings", "set_", MACHINE),
    "trust": Command("cli.commands.trust", "trust", MACHINE),
    "doctor": Command("cli.commands.doctor", "doctor", MACHINE),
}


def main(arguments: list[str] | None = None) -> int:
    """Run one command line and return its exit status. `arguments` defaults to `sys.argv[1:]`."""
    argv = (sys.argv[1:] if arguments is None else arguments) or ["--help"]
    if argv in (["--version"], ["-V"]):
        return _version()
    first_word = next((word for word in argv if not word.startswith("-")), "")
    name = "" if COMPLETING in os.environ else first_word
    try:
        try:
            return _run(name, argv, owns_process=arguments is None)
        finally:
            # The process is about to exit, and a late Ctrl-C must not change its exit status.
            if arguments is None:
                signal.signal(signal.SIGINT, signal.SIG_IGN)
    # This Ctrl-C arrived before the command had started. `_run` handles any Ctrl-C that arrives
    # during the command.
    except KeyboardInterrupt:
        return 130


def _run(name: str, argv: list[str], *, owns_process: bool) -> int:
    # Modules are never freed. Searching them for garbage, while they load and again at the exit,
    # would take a tenth of a short command's time.
    if owns_process:
        gc.disable()
    import typer

    from cli.display.console import StdoutClosed, console
    from cli.errors import DETACHED, FAILED, status_of
    from grid.ipc.control_client import ControlError
    from grid.ipc.errors import PackError
    from grid.ipc.release import NOTICE

    console.json, console.debug = _wants_json(name, argv), False
    usual_show = NOTICE.show
    NOTICE.show = lambda text: (
        None if COMPLETING in os.environ else console.say(f"warning: {text}", "yellow")
    )
    # `click_error` is the class `ClickException`. It can't be imported from click, because typer
    # bundles its own copy of click.
    click_error = typer.BadParameter.__mro__[2]
    try:
        command = _command(name)
        if owns_process:
            gc.freeze()
            gc.enable()
        # click drops `--`, so commands get the words as they were typed, in `context.obj`.
        return int(command.main(argv, prog_name="grid", standalone_mode=False, obj=argv) or 0)
    except (ControlError, PackError) as error:
        if console.debug:
            raise
        console.fail(error)
        return status_of(error, name)
    except typer.Exit as leaving:
        return leaving.exit_code
    except (KeyboardInterrupt, typer.Abort):
        console.live([])
        return DETACHED
    except StdoutClosed:
        return FAILED
    except Exception as error:
        if console.debug:
            raise
        failure = _usage(error, name) if isinstance(error, click_error) else _fault(error)
        console.fail(failure)
        return status_of(failure, name)
    finally:
        NOTICE.show = usual_show
        console.restore()


def _command(name: str) -> Any:
    """Build the click application. If `name` is a known command, load only that command."""
    import importlib

    import typer

    from cli.option_types import speed_up, speed_up_help

    app = typer.Typer(
        help="Run a Python script on all your machines. Start with: grid join",
        epilog=EXIT_STATUS,
        add_completion=name not in COMMANDS,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )

    @app.callback()
    def root(
        version: bool = typer.Option(False, "--version", "-V", help="Print the version."),
    ) -> None:
        if version:
            raise typer.Exit(_version())

    functions = {}
    for command, (module, function, panel, settings, epilog) in COMMANDS.items():
        if name == command or name not in COMMANDS:
            functions[command] = getattr(importlib.import_module(module), function)
            app.command(command, rich_help_panel=panel, context_settings=settings, epilog=epilog)(
                functions[command]
            )
    group: Any = typer.main.get_command(app)
    speed_up_help(group)
    for option in group.params:
        # A blank metavar hides the option's type in the help.
        option.metavar = " "
    for command, function in functions.items():
        speed_up(group.commands[command], function)
    return group


def _usage(error: Any, name: str) -> ControlError:
    """Convert one of click's parsing errors into a `UsageError`."""
    from cli.errors import UsageError

    message = str(error.format_message()).strip().rstrip(".")
    return UsageError(
        message[:1].lower() + message[1:],
        f"see: grid {name} --help" if name in COMMANDS else "see: grid --help",
    )


def _fault(error: Exception) -> ControlError:
    """Convert an unexpected exception into an error that can be shown to the user."""
    from grid.ipc.control_client import ControlError

    if isinstance(error, OSError) and error.strerror:
        where = f"{error.filename}: " if error.filename else ""
        return ControlError("os", f"{where}{error.strerror}")
    return ControlError(
        "internal",
        f"{type(error).__name__}: {error}",
        "this is a bug in grid. To see the traceback, add --debug",
    )


def _wants_json(name: str, argv: list[str]) -> bool:
    """Return whether the command line has `--json`, ignoring the arguments of a script.

    This is checked before parsing, so that parsing errors are printed as JSON too.
    """
    if name in ("submit", "run"):
        ends = (
            i
            for i, word in enumerate(argv)
            if word in ("--", "-m") or word.endswith((".py", ".sh"))
        )
        argv = argv[: next(ends, len(argv))]
    return "--json" in argv


def _version() -> int:
    from cli.display.console import StdoutClosed, console
    from grid import __version__

    try:
        console.data(f"grid {__version__}")
    except StdoutClosed:
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
