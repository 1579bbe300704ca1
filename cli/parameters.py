"""Declares the parameters of commands, and reads plain command lines without importing typer.

A command declares its parameters in its annotations, as typer expects, but with this module's
`Option` and `Argument`. `cli.application` passes these declarations on to typer.

Importing typer takes longer than all the rest of a short command, and converting a value there
imports pydantic too. `read` therefore handles the command lines that are plainly correct. It
returns None for any other line, and typer then parses that line. So typer alone decides what is an
error, and it prints all help and completions. A test checks that both give the same values.
"""

from __future__ import annotations

import functools
import typing
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, NoReturn

from cli.display.console import console
from cli.errors import Exit
from grid import __version__

Function = Callable[..., None]
REQUIRED: Final = ...
"""The default of a parameter that has none."""


class Option:
    """The declaration of an option. It takes the arguments of `typer.Option`."""

    def __init__(self, *names: str, **settings: Any) -> None:
        self.names, self.settings = names, settings


class Argument(Option):
    """The declaration of a positional argument. It takes the arguments of `typer.Argument`."""


class Parameter(NamedTuple):
    """One parameter of a command. `annotation` is its type, such as `list[str] | None`."""

    name: str
    annotation: Any
    declared: Option
    default: Any

    @property
    def kind(self) -> Any:
        """The type of a single value, such as `str` for `list[str] | None`."""
        kind = self.annotation
        while parts := typing.get_args(kind):
            kind = parts[0]
        return kind

    @property
    def is_list(self) -> bool:
        """True if the parameter takes any number of values."""
        kinds = self.annotation, *typing.get_args(self.annotation)
        return any(typing.get_origin(kind) is list for kind in kinds)


@functools.cache
def _hints(owner: Any) -> dict[str, Any]:
    return typing.get_type_hints(owner, include_extras=True)


def parameters_of(function: Function) -> list[Parameter]:
    """Return a command's parameters, in the order of the help.

    A command with many options takes them as a single struct, in a parameter called `flags`.
    """
    record = _hints(function).get("flags")
    hints = _hints(record or function)
    given = record.__struct_defaults__ if record else function.__defaults__ or ()
    names = [name for name in hints if name not in ("return", "line")]
    defaults = [*[REQUIRED] * (len(names) - len(given)), *given]
    return [
        Parameter(name, hints[name].__origin__, hints[name].__metadata__[0], default)
        for name, default in zip(names, defaults, strict=True)
    ]


def options_of(function: Function) -> dict[str, tuple[Parameter, bool]]:
    """Return a command's options by their spellings, each with False if that one negates a flag."""
    return {
        spelling: (each, place == 0)
        for each in parameters_of(function)
        if not isinstance(each.declared, Argument)
        for name in each.declared.names or [f"--{each.name.replace('_', '-')}"]
        for place, spelling in enumerate(name.split("/"))
    }


def call(function: Function, values: dict[str, Any], line: Sequence[str]) -> None:
    """Run a command. If it has a parameter called `line`, that gets the whole command line."""
    console.json = console.json or values.get("json", False)
    console.debug = values["debug"]
    record = _hints(function).get("flags")
    extra = {"line": line} if "line" in _hints(function) else {}
    function(**({"flags": record(**values)} if record else values), **extra)


def print_version() -> NoReturn:
    """Carry out the option `--version`, which ends the program."""
    console.data(f"grid {__version__}")
    raise Exit


def read(function: Function, words: Sequence[str], verbatim: bool) -> dict[str, Any] | None:
    """Return the values of a command's parameters, or None if typer must parse the `words`.

    If `verbatim` is true, the options end at the first argument.
    """
    parameters, options = parameters_of(function), options_of(function)
    given: dict[str, list[Any]] = {each.name: [] for each in parameters}
    arguments: list[str] = []
    left = iter(words)
    try:
        for word in left:
            if word == "--":
                arguments += left
            elif word == "-" or not word.startswith("-"):
                arguments += [word, *(left if verbatim else ())]
            else:
                option, is_positive = options[word]
                given[option.name].append(is_positive if option.kind is bool else next(left))
        for each in parameters:
            if isinstance(each.declared, Argument):
                count = len(arguments) if each.is_list else 1
                given[each.name], arguments = arguments[:count], arguments[count:]
        values = {each.name: _value(each, given[each.name]) for each in parameters}
    except (KeyError, StopIteration, ValueError):
        return None
    return None if arguments or REQUIRED in values.values() else values


def _value(parameter: Parameter, words: list[Any]) -> Any:
    """Convert the words that were given for a parameter. Raises ValueError if one isn't plain."""
    kind, settings = parameter.kind, parameter.declared.settings
    values = [kind(word) for word in words]
    if kind is int and not all(
        word == str(number) and settings.get("min", number) <= number <= settings.get("max", number)
        for word, number in zip(words, values, strict=True)
    ):
        raise ValueError(f"{words} are not plain numbers in the range of {parameter.name}")
    if not values:
        return parameter.default
    return values if parameter.is_list else values[-1]
