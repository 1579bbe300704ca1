"""Builds the typer application, which prints help, completions and the errors of command lines.

typer is slow to import, so `cli.parameters.read` parses plain command lines without it. This module
gets the other lines, and runs their commands. A command declares its parameters in our own form,
which `_for_typer` translates. typer's help lacks some settings that we need, so `build` and
`_Group` change its objects directly, through `vars`.
"""

from __future__ import annotations

import importlib.util
import inspect
import re
import sys
from collections.abc import Container, Sequence
from typing import Annotated, Any, cast

import typer
from typer.core import TyperGroup

from cli import parameters
from cli.commands import COMMANDS, EXIT_STATUS, FIRST_WEEK, Command
from cli.display.console import is_terminal
from cli.errors import DETACHED, UsageError
from grid.packing.commands import gnu_parallel

HELP_ALL = "--help-all"
COMPLETION_HELP = {
    "install_completion": "Install completion for this shell.",
    "show_completion": "Print the script for completion.",
}
"""Shorter texts for typer's own options, so that each fits on one line."""
EQUIVALENTS = {"ps": "jobs", "queue": "jobs", "peers": "status", "kill": "cancel"}
"""Our commands for those that users know from other tools."""


class _Group(TyperGroup):
    """The top-level command, whose help begins with the most common commands (`FIRST_WEEK`).

    On a terminal, the other commands would scroll those out of sight, so they are left out. A
    pager, `grep` or a script gets them all. They are removed only while the help is printed,
    because typer would also leave hidden commands out of completions.
    """

    is_brief = False

    def format_help(self, ctx: Any, formatter: Any) -> None:
        common_commands = {
            name: self.commands[name] for name in FIRST_WEEK if name in self.commands
        }
        for name, command in common_commands.items():
            vars(command).update(short_help=FIRST_WEEK[name], rich_help_panel=None)
        for option in self.params:
            vars(option)["help"] = COMPLETION_HELP.get(str(option.name), vars(option)["help"])
        if self.is_brief:
            self.commands = common_commands
            self.epilog = None
            self.params = [each for each in self.params if each.name not in COMPLETION_HELP]
        else:
            self.commands = common_commands | {**self.commands}
        super().format_help(ctx, formatter)


def build(loaded: Container[str] = COMMANDS, line: Sequence[str] = ()) -> Any:
    """Return the click group. `line` is the command line that it will parse.

    Importing all commands takes a tenth of a second. Only those in `loaded` can therefore run, and
    the others are merely listed with their docstrings.
    """
    app = typer.Typer(
        cls=_Group,
        help="Run Python scripts and commands on all your machines. Start with: grid join",
        epilog=EXIT_STATUS,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )

    @app.callback()
    def root(
        version: bool = typer.Option(False, "--version", "-V", help="Print the version."),
        _all: bool = typer.Option(
            False, HELP_ALL, help="List all commands, also for files and SQL."
        ),
    ) -> None:
        if version:
            parameters.print_version()

    # A line that begins with a command's name has no use for the list of all commands.
    for name in line[:1] if line and line[0] in COMMANDS else COMMANDS:
        command = COMMANDS[name]
        app.command(
            name,
            help=_docstring(command),
            rich_help_panel=command.panel,
            # A `verbatim` command passes every word after the script's name on to the script.
            context_settings={"allow_interspersed_args": not command.verbatim},
            epilog=command.epilog,
        )(_for_typer(command.load(), line) if name in loaded else lambda: None)
    group: Any = typer.main.get_command(app)
    group.is_brief = HELP_ALL not in line and is_terminal(sys.stdout)
    context = typer.Context(group, **group.context_settings)
    for each in (group, *group.commands.values()):
        for option in each.get_params(context):
            # A blank metavar hides a flag's type in the help.
            if getattr(option, "is_flag", False):
                option.metavar = " "
            # Typer has no setting that leaves out a range such as [0<=x<=1000], or an argument's
            # type such as <list[str]>. The manual has the ranges, and so have the errors.
            vars(option)["_get_number_range_help_str"] = lambda: None
            vars(option)["_get_constraint_help"] = list  # Later versions call this one.
            if option.param_type_name == "argument":
                vars(option)["display_type_rich"] = lambda ctx: None
    return group


def run(name: str, argv: list[str], loaded: Container[str]) -> int:
    """Run a command line, and return its exit status. Raises UsageError if it is invalid."""
    words = ["--help"] if argv[0] == HELP_ALL else argv
    try:
        return int(build(loaded, argv).main(words, prog_name="grid", standalone_mode=False) or 0)
    except typer.Abort:
        return DETACHED
    # This is the class `ClickException`. It can't be imported from click, because typer bundles its
    # own copy of click.
    except cast(Any, typer.BadParameter.__mro__[2]) as error:
        message = str(error.format_message()).strip().rstrip(".")
        # An older typer uses the installed click, whose newer versions have another wording, and
        # repeat typer's suggestion.
        message = re.sub(r"^No such option '(.+?)'", r"No such option: \1", message)
        message = re.sub(r"(Did you mean .*?\?).*Did you mean .*", r"\1", message)
        hint = f"see: grid {name} --help" if name in COMMANDS else "see: grid --help"
        option = getattr(error, "option_name", "")
        if name == "submit" and (advice := gnu_parallel.advice(option)):
            message = f"grid submit has no option {option}"
            hint = advice
        if name == "shell" and option:
            hint = f"if that is for a command, put -- before the command. Or {hint}"
        if name in EQUIVALENTS:
            message = f"no such command {name!r}. Did you mean {EQUIVALENTS[name]!r}?"
            hint = f"grid {EQUIVALENTS[name]}"
        raise UsageError(message[:1].lower() + message[1:], hint) from None


def _docstring(command: Command) -> str | None:
    """Return the docstring of a command's function, without running its module."""
    # A module's constants include its functions' code, whose first constant is the docstring.
    loader = cast(Any, importlib.util.find_spec(command.module)).loader
    codes = filter(inspect.iscode, loader.get_code(command.module).co_consts)
    first_constant = next(code for code in codes if code.co_name == command.function).co_consts[0]
    return first_constant if isinstance(first_constant, str) else None


def _for_typer(function: parameters.Function, line: Sequence[str]) -> parameters.Function:
    """Return a function that runs the command, and whose signature has typer's declarations."""

    def command(**values: Any) -> None:
        parameters.call(function, values, line)

    signature = []
    for parameter in parameters.parameters_of(function):
        declare = typer.Option if parameter.names else typer.Argument
        declaration = declare(*parameter.names, **parameter.declared.settings)
        hint = Annotated[parameter.annotation, declaration]  # type: ignore[name-defined]
        command.__annotations__[parameter.name] = hint
        default = (
            inspect.Parameter.empty
            if parameter.default is parameters.REQUIRED
            else parameter.default
        )
        signature.append(
            inspect.Parameter(
                parameter.name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=hint
            )
        )
    vars(command)["__signature__"] = inspect.Signature(signature)
    return command
