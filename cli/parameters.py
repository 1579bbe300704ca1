"""Declares the parameters of commands, and reads plain command lines without importing typer.

A command declares each parameter by giving it `option(...)` or `argument(...)` as its default.
`cli.application` passes these declarations on to typer.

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

import msgspec

from cli.display.console import console
from cli.errors import Exit
from grid import __version__

Function = Callable[..., None]
Repeated = list[str] | None
"""The type of a parameter that may be given any number of times."""
REQUIRED: Final = ...
"""The default of a parameter that has none."""


class Option(NamedTuple):
    """The declaration of an option, as the arguments for `typer.Option`."""

    names: Sequence[str]
    default: Any
    settings: dict[str, Any]


class Argument(Option):
    """The declaration of a positional argument, as the arguments for `typer.Argument`."""


def option(*names: str, default: Any = REQUIRED, **settings: Any) -> Any:
    """Declare an option. Without `names`, the parameter `dry_run` is spelt `--dry-run`.

    Without a `default`, a `bool` is False, a type that allows None is None, and any other parameter
    is required.
    """
    return Option(names, default, settings)


def argument(default: Any = REQUIRED, **settings: Any) -> Any:
    """Declare a positional argument. Its default is found as that of an `option`."""
    return Argument((), default, settings)


class Flags(msgspec.Struct, frozen=True):
    """A command line as one struct. A field that isn't given has its declared default."""

    def __post_init__(self) -> None:
        # To msgspec, the default of a field is the `Option` object that declares it. A field that
        # still holds that object was not given, so it gets the real default.
        for each in _declared(type(self)):
            if getattr(self, each.name) is each.declared:
                msgspec.structs.force_setattr(self, each.name, each.default)


class Parameter(NamedTuple):
    """One parameter of a command. `annotation` is its type, such as `list[str] | None`."""

    name: str
    annotation: Any
    declared: Option

    @property
    def default(self) -> Any:
        """The value if the command line has none, or `REQUIRED`."""
        if self.declared.default is not REQUIRED:
            return self.declared.default
        if self.annotation is bool:
            return False
        return None if type(None) in typing.get_args(self.annotation) else REQUIRED

    @property
    def names(self) -> Sequence[str]:
        """The spellings of an option. An argument has none."""
        if isinstance(self.declared, Argument):
            return ()
        return self.declared.names or [f"--{self.name.replace('_', '-')}"]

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


_DEBUG = Parameter("debug", bool, option(help="Show tracebacks.", hidden=True))
"""Every command takes this option, and only `console` gets its value."""

_hints = functools.cache(typing.get_type_hints)


def _declared(owner: Any) -> list[Parameter]:
    """Return the parameters of a function, or the fields of a subclass of `Flags`."""
    # Every parameter has its declaration as its default, so types and defaults pair up in order.
    defaults = getattr(owner, "__struct_defaults__", None) or owner.__defaults__ or ()
    hints = [each for each in _hints(owner).items() if each[0] != "return"]
    return [Parameter(*hint, declared) for hint, declared in zip(hints, defaults, strict=True)]


def parameters_of(function: Function) -> list[Parameter]:
    """Return a command's parameters, in the order of the help.

    A command with many options takes them as a single struct, in a parameter called `flags`.
    """
    return [*_declared(_hints(function).get("flags", function)), _DEBUG]


def options_of(function: Function) -> dict[str, tuple[Parameter, bool]]:
    """Map each spelling of a command's options to (parameter, the value that it gives a flag).

    As in typer, the name "--relay/--no-relay" has two spellings, which give True and False.
    """
    return {
        spelling: (parameter, position == 0)
        for parameter in parameters_of(function)
        for name in parameter.names
        for position, spelling in enumerate(name.split("/"))
    }


def call(function: Function, values: dict[str, Any], line: Sequence[str]) -> None:
    """Run a command. If it has a parameter called `line`, that gets the whole command line."""
    console.json = console.json or values.get("json", False)
    console.debug = values.pop("debug")
    flags_class = _hints(function).get("flags")
    extra = {"line": line} if "line" in _hints(function) else {}
    function(**({"flags": flags_class(**values)} if flags_class else values), **extra)


def print_version() -> NoReturn:
    """Carry out the option `--version`, which ends the program."""
    console.data(f"grid {__version__}")
    raise Exit


def read(function: Function, words: Sequence[str], verbatim: bool) -> dict[str, Any] | None:
    """Return the values of a command's parameters, or None if typer must parse the `words`.

    If `verbatim` is true, the options end at the first argument.

    For example, with `def show(job: str = argument(), json: bool = option())`, the words `--json
    fit` give {"job": "fit", "json": True, "debug": False}. Forms such as `--name=x` and `-df` are
    not recognised here, and so go to typer.
    """
    parameters = parameters_of(function)
    options = options_of(function)
    words_by_name: dict[str, list[Any]] = {parameter.name: [] for parameter in parameters}
    arguments: list[str] = []
    unread = iter(words)
    try:
        # 1. Give each option its value, and set the positional words aside. Adding `unread` to
        # `arguments` takes all remaining words, and so ends the loop.
        for word in unread:
            if word == "--":
                arguments += unread
            elif word == "-" or not word.startswith("-"):
                arguments += [word, *(unread if verbatim else ())]
            else:
                parameter, is_positive = options[word]
                words_by_name[parameter.name].append(
                    is_positive if parameter.kind is bool else next(unread)
                )
        # 2. Deal the positional words out in order. A list takes all that are left.
        for parameter in parameters:
            if isinstance(parameter.declared, Argument):
                count = len(arguments) if parameter.is_list else 1
                words_by_name[parameter.name], arguments = arguments[:count], arguments[count:]
        # 3. Convert the words, and fill in the defaults.
        values = {
            parameter.name: _value(parameter, words_by_name[parameter.name])
            for parameter in parameters
        }
    # These mean an unknown option, a missing value and an invalid value, respectively.
    except (KeyError, StopIteration, ValueError):
        return None
    # A surplus word or a missing required parameter is an error, which typer reports.
    return None if arguments or REQUIRED in values.values() else values


def _value(parameter: Parameter, words: list[Any]) -> Any:
    """Convert the words that were given for a parameter. Raises ValueError if one isn't plain."""
    kind = parameter.kind
    settings = parameter.declared.settings
    values = [kind(word) for word in words]
    # `int` also accepts forms such as "+5" and "1_000", which are left to typer.
    if kind is int and not all(
        word == str(number) and settings.get("min", number) <= number <= settings.get("max", number)
        for word, number in zip(words, values, strict=True)
    ):
        raise ValueError(f"{words} are not plain numbers in the range of {parameter.name}")
    if not values:
        return parameter.default
    return values if parameter.is_list else values[-1]
