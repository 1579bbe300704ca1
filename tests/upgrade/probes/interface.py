"""Describe the public Python API and the command tree, as facts that `snapshot.py` can compare."""

from __future__ import annotations

import dis
import enum
import inspect
import json
import re
import sys
import typing
from collections.abc import Iterator
from typing import Any

import grid
from cli import application

Facts = Iterator[tuple[str, Any]]
PLAIN = (type(None), bool, int, float, str, tuple)
"""Default values of these types are recorded. Other defaults are sentinels, whose repr may
change.
"""
PROTOCOLS = {
    "__call__",
    "__enter__",
    "__exit__",
    "__iter__",
    "__next__",
    "__len__",
    "__getitem__",
    "__fspath__",
}
ABSTRACT = {"object", "Generic", "ABC", "PathLike"}
"""Base classes that are not recorded, because no caller's `isinstance` check depends on them."""
INTERNAL = {"grid.options().send", "grid.options().start"}
"""Methods that only our own modules call, although their names have no underscore."""


def is_ours(thing: Any) -> bool:
    return (getattr(thing, "__module__", None) or "").partition(".")[0] == "grid"


def signature(name: str, function: Any, *, method: bool = False) -> Facts:
    """Yield each way in which a caller may pass each parameter, and which ones it must pass."""
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):
        return  # It is written in C.
    if method and parameters and parameters[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del parameters[0]
    required = []
    for position, each in enumerate(parameters):
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            # A TypedDict names the keywords.
            if unpacked := re.fullmatch(r"Unpack\[(\w+)\]", str(each.annotation)):
                for key in function.__globals__[unpacked[1]].__optional_keys__:
                    yield f"{name}({key})", "accepted"
                    yield f"{name}({key}) default", "None"
            elif each.annotation != "Never":
                yield f"{name}({'*' if each.kind is each.VAR_POSITIONAL else '**'})", "accepted"
            continue
        label = str(position) if each.kind is each.POSITIONAL_ONLY else each.name
        yield f"{name}({label})", "accepted"
        if each.kind is each.POSITIONAL_OR_KEYWORD:
            yield f"{name}({position})", "accepted"
            yield f"{name}({label}) position", position
        if each.default is each.empty:
            required.append(each.name if each.kind is each.KEYWORD_ONLY else str(position))
        elif type(each.default) in PLAIN:
            yield f"{name}({label}) default", repr(each.default)
    yield f"{name} requires", sorted(required)


def members(name: str, class_: type, inherited: bool) -> Facts:
    """Yield a class's bases, attributes and methods. With `inherited`, also the standard
    library's.
    """
    bases = [
        base.__name__
        for base in class_.__mro__[1:]
        if base.__name__ in grid.__all__ or not is_ours(base)
    ]
    yield (
        f"{name} includes",
        sorted(base for base in bases if base[0] != "_" and base not in ABSTRACT),
    )
    found: dict[str, Any] = {}
    for owner in reversed(class_.__mro__):
        if is_ours(owner) or inherited:
            if inspect.isfunction(constructor := vars(owner).get("__init__")):
                found |= {
                    step.argval: None
                    for step in dis.get_instructions(constructor)
                    if step.opname == "STORE_ATTR"
                }
            found |= dict.fromkeys(inspect.get_annotations(owner)) | dict(vars(owner))
    for member, value in found.items():
        if (member[0] != "_" or member in PROTOCOLS) and f"{name}.{member}" not in INTERNAL:
            is_method = inspect.isroutine(value) and callable(getattr(class_, member))
            yield f"{name}.{member}", "method" if is_method else "attribute"
            if is_method and member[0] != "_":
                yield from signature(
                    f"{name}.{member}", getattr(class_, member), method=inspect.isfunction(value)
                )


def api(inherited: bool = False) -> Facts:
    """Yield the facts of `grid.__all__`, and of the classes that its functions return."""
    for public in grid.__all__:
        name, value = f"grid.{public}", getattr(grid, public)
        yield (
            name,
            "class" if inspect.isclass(value) else "callable" if callable(value) else "value",
        )
        if inspect.isclass(value):
            yield from members(name, value, inherited)
            if constructor := next(filter(is_ours, (value.__init__, value.__new__)), None):
                yield from signature(name, constructor, method=True)
        elif callable(value):
            yield from signature(name, value)
            returned = re.match(r"\w*", str(inspect.signature(value).return_annotation))[0]
            class_ = vars(sys.modules[value.__module__]).get(returned)
            if inspect.isclass(class_) and is_ours(class_) and returned not in grid.__all__:
                yield from members(f"{name}()", class_, inherited)


def parts(hint: Any) -> list[Any]:
    return [hint, *(part for argument in typing.get_args(hint) for part in parts(argument))]


def commands() -> Facts:
    """Yield the facts of each command's options and arguments."""
    group = application.build()
    for option in group.params:
        for flag in option.opts:
            yield f"grid {flag}", "accepted"
    for name, command in group.commands.items():
        hints = typing.get_type_hints(inspect.unwrap(command.callback), include_extras=True)
        arguments = [each for each in command.params if each.param_type_name == "argument"]
        required = []
        for each in command.params:
            flags = (
                [f"<{arguments.index(each) + 1}>"]
                if each in arguments
                else [*each.opts, *each.secondary_opts]
            )
            required += flags[:1] if each.required else []
            kind, info = typing.get_args(hints[each.name])
            choices = [
                member.value
                for part in parts(kind)
                if isinstance(part, enum.EnumMeta)
                for member in part
            ]
            choices += [
                word
                for part in parts(kind)
                if typing.get_origin(part) is typing.Literal
                for word in part.__args__
            ]
            takes = (
                "flag"
                if bool in parts(kind)
                else "number"
                if {int, float} & set(parts(kind))
                else "text"
            )
            for flag in flags:
                key = f"grid {name} {flag}"
                yield key, takes
                if each.multiple or each.nargs == -1:
                    yield f"{key} repeated", "accepted"
                if takes == "number":
                    yield f"{key} range", [info.min, info.max]
                if choices:
                    yield f"{key} includes", sorted(choices)
                if takes != "flag" and each.default not in (None, "", [], ()):
                    yield f"{key} default", str(getattr(each.default, "value", each.default))
                elif isinstance(info.show_default, str):
                    # The command applies this default itself, since it depends on other options.
                    yield f"{key} default", info.show_default
        yield f"grid {name} requires", sorted(required)


if __name__ == "__main__":
    print(json.dumps({"api": dict(api()), "commands": dict(commands())}))
