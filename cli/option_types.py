"""Speeds up the start of every command by parsing simple option values without pydantic.

typer converts every option's value through pydantic, even if the option is absent. Importing and
setting up pydantic takes longer than the rest of a command's start. `cli.main` therefore patches
each command to convert simple values directly. These are strings, paths, integers within the
option's range, and the defaults of flags and choices. Every other value, including an invalid one,
still goes through typer, so error messages are unchanged.
"""

from __future__ import annotations

import typing
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import Any

_PLAIN: dict[Any, Callable[[str], Any]] = {str: str, Path: Path, int: int}


def speed_up(command: Any, function: Callable[..., Any]) -> None:
    """Patch the click `command`, which typer built from `function`, to parse simple values."""
    speed_up_help(command)
    hints = typing.get_type_hints(function, include_extras=True)
    for parameter in command.params:
        if getattr(parameter, "is_flag", False):
            # A blank metavar hides the flag's type in the help.
            parameter.metavar = " "
        if parameter.name in hints:
            parameter.process_value = _reader(
                parameter, hints[parameter.name], parameter.process_value
            )


def speed_up_help(command: Any) -> None:
    """Patch `command` to skip pydantic for the `--help` option if that option is absent."""
    usual_option = command.get_help_option

    def get_help_option(context: Any) -> Any:
        option = usual_option(context)
        if option is not None:
            option.metavar = " "
            usual = type(option).process_value.__get__(option)
            option.process_value = lambda context, value: usual(context, value) if value else False
        return option

    command.get_help_option = get_help_option


def _reader(
    parameter: Any, hint: Any, usual: Callable[[Any, Any], Any]
) -> Callable[[Any, Any], Any]:
    """Return a converter for a parameter's value. It falls back to `usual`, typer's converter."""
    kind, info = typing.get_args(hint)
    plain = [_PLAIN[part] for part in (kind, *_parts(kind)) if part in _PLAIN]
    many = parameter.multiple or parameter.nargs == -1
    low, high = getattr(info, "min", None), getattr(info, "max", None)

    def read(context: Any, value: Any) -> Any:
        if parameter.callback is not None:
            return usual(context, value)
        if not value and (value is None or many):
            return usual(context, value) if parameter.required else () if many else None
        # Only a flag or a default gives a value of these types, and it needs no conversion.
        if isinstance(value, (bool, Enum)):
            return value
        if not plain:
            return usual(context, value)
        words = value if many else [value]
        if not all(_is_simple(word, plain[0] is int, low, high) for word in words):
            return usual(context, value)
        return [plain[0](word) for word in words] if many else plain[0](value)

    return read


def _parts(kind: Any) -> list[Any]:
    """Return the types that are nested in a type annotation.

    For example, `list[str] | None` gives `list[str]`, `None` and `str`.
    """
    parts = list(typing.get_args(kind))
    return parts + [inner for part in parts for inner in typing.get_args(part)]


def _is_simple(word: Any, number: bool, low: float | None, high: float | None) -> bool:
    if not isinstance(word, str):
        # Values from the command line are strings, so any other value is the parameter's default.
        return isinstance(word, (int, Path))
    if not number:
        return True
    return (
        word.isascii()
        and word.isdecimal()
        and (low is None or int(word) >= low)
        and (high is None or int(word) <= high)
    )
