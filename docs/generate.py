"""Generates the manual's references of the commands, the Python API and `--json` from the code.

    uv run python -m docs.generate

The pages must be the same on every machine and with every supported Python. Commands are therefore
read from typer's objects and not from `--help`, whose layout depends on the terminal. The API is
read from the syntax tree, because the members and signatures that `inspect` reports depend on the
version of Python.
"""

from __future__ import annotations

import ast
import enum
import inspect
import re
import textwrap
import typing
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

import grid
from cli import application
from docs import generate_json

FOLDER = Path(__file__).with_name("reference")
COMMAND = "uv run python -m docs.generate"
NOTICE = f"<!-- Generated from the code. Do not edit this page; run: {COMMAND} -->"
WIDTH = 100
INTERNAL = {"File.extents", "File.from_blobs", "Options.send", "Options.start", "Ref.__init__"}
"""Members that only the grid itself uses, although their names are public."""
COMMON_USES_MIN = 5
"""A parameter that this many commands share is described once, at the top of the page."""
TAKE_SETTINGS = {"grid add", "grid set"}
"""The commands that share most options of `grid join`."""
Row = tuple[str, str]

COMMANDS_INTRODUCTION = """\
Every command also takes `-h` or `--help`, and `--debug`, which shows tracebacks. The formats of
`SIZE` and `TIME` and all exit statuses are in [Settings](settings.md). The output of `--json` is
described in [JSON output](json.md)."""

API_INTRODUCTION = """\
This page lists everything that `import grid` offers. [Scripts](../use/scripts.md) explains how to
use it. A class without the prefix `grid.` is returned by a function and can't be imported."""


def paragraphs(text: str | None) -> Iterator[str]:
    """Yield the paragraphs of a docstring. Those with indented lines keep their layout."""
    for paragraph in re.split(r"\n\s*\n", text) if text else ():
        is_prose = paragraph.startswith("- ") or not re.search(r"^ ", paragraph, re.MULTILINE)
        yield paragraph if is_prose else f"```text\n{textwrap.dedent(paragraph)}\n```"


def wrapped(text: str) -> Iterator[str]:
    """Yield the paragraphs of a help text, wrapped at the manual's width."""
    for paragraph in filter(None, text.split("\n\n")):
        words = " ".join(escaped(paragraph).split())
        yield textwrap.fill(words, WIDTH, break_long_words=False, break_on_hyphens=False)


def escaped(text: str) -> str:
    """Escape the Markdown markup in a help text, except for code in backticks."""
    return re.sub(r"(`[^`]*`)|([*<])", lambda found: found[1] or f"\\{found[2]}", text)


def table(*rows: tuple[str, ...]) -> str:
    """Return a Markdown table. The first row is its header."""
    lines = (rows[0], ("---",) * len(rows[0]), *rows[1:])
    cells = ((" ".join(cell.replace("|", "\\|").split()) for cell in line) for line in lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in cells)


def parameter_list(rows: Iterable[Row]) -> str:
    """Return a Markdown list of parameters. Most commands have too few of them for a table."""
    return "\n".join(f"- {name}: {' '.join(text.split())}" for name, text in rows)


def link(name: str, kind: str = "") -> str:
    """Return a link to the section whose heading is `kind` followed by this name or command."""
    return f"[`{name}`](#{(kind + name).lower().replace('.', '').replace(' ', '-')})"


def commands_page() -> Iterator[str]:
    """Yield the paragraphs of the command reference."""
    root = application.build()
    yield from ("# Commands", NOTICE, COMMANDS_INTRODUCTION)
    panels = groupby(root.commands.items(), lambda item: item[1].rich_help_panel)
    index = [(panel, ", ".join(link(f"grid {name}") for name, _ in each)) for panel, each in panels]
    yield table(("Topic", "Commands"), *index)
    commands = {"grid": root} | {f"grid {name}": each for name, each in root.commands.items()}
    uses = Counter(row for command in commands.values() for row in parameter_rows(command))
    common = [row for row, count in uses.items() if count >= COMMON_USES_MIN]
    yield "These arguments and options mean the same in each command whose usage line has them:"
    yield parameter_list(common)
    for title, command in commands.items():
        yield from command_section(title, command, common, parameter_rows(commands["grid join"]))


def parameter_rows(command: Any) -> dict[Row, Any]:
    """Return a command's visible parameters, by their rows in its list."""
    hints = typing.get_type_hints(inspect.unwrap(command.callback))
    shown = (each for each in command.params if not each.hidden)
    return {(f"`{spelling(each)}`", meaning(each, hints.get(each.name))): each for each in shown}


def command_section(
    title: str, command: Any, common: Container[Row], of_join: Container[Row]
) -> Iterator[str]:
    """Yield the usage line, the help and the list of parameters of one command.

    The list leaves out the `common` rows, which the usage line names. A command that takes a
    machine's settings only names those whose rows are among the rows `of_join`.
    """
    parameters = parameter_rows(command)
    options = {row: each for row, each in parameters.items() if not is_argument(each)}
    usage = [title, *(f"[{spelling(each)}]" for row, each in options.items() if row in common)]
    if any(row not in common for row in options):
        usage.append("[OPTIONS]")
    usage += [spelling(each) for each in parameters.values() if is_argument(each)]
    yield f"## `{title}`"
    yield f"```text\n{' '.join(usage)}{' COMMAND ...' if title == 'grid' else ''}\n```"
    yield from wrapped(command.help)
    rows = [row for row in parameters if row not in common]
    if title in TAKE_SETTINGS:
        names = ", ".join(f"`{options[row].opts[0]}`" for row in rows if row in of_join)
        yield from wrapped(f"These options are as for {link('grid join')}: {names}.")
        rows = [row for row in rows if row not in of_join]
    if rows:
        yield parameter_list(rows)
    # The introduction links to the exit statuses.
    if not (command.epilog or "").startswith("Exit status:"):
        yield from wrapped(command.epilog or "")


def is_argument(parameter: Any) -> bool:
    """Return True for a positional argument, and False for an option."""
    return not parameter.opts[0].startswith("-")


def spelling(parameter: Any) -> str:
    """Return an argument or an option as a usage line shows it."""
    value: str = (parameter.metavar or parameter.name.upper()).strip()
    if not is_argument(parameter):
        names = " / ".join(filter(None, map(", ".join, (parameter.opts, parameter.secondary_opts))))
        return names if parameter.is_flag else f"{names} {value}"
    if parameter.nargs == -1 and "..." not in value:
        value += "..."
    return value if parameter.required or value.startswith("[") else f"[{value}]"


def meaning(parameter: Any, hint: Any) -> str:
    """Return a parameter's help, followed by its choices, its range and its default."""
    sentences = [escaped(parameter.help or "")]
    for kind in (hint, *typing.get_args(hint)):
        if isinstance(kind, enum.EnumType):
            values = (f"`{member.value}`" for member in typing.cast(Any, kind))
            sentences.append(f"Choices: {', '.join(values)}.")
    if parameter.min is not None:
        highest = "or more" if parameter.max is None else f"to {parameter.max:,}"
        sentences.append(f"Range: {parameter.min:,} {highest}.")
    if parameter.default not in (None, "") and parameter.default is not False:
        sentences.append(f"Default: `{parameter.default}`.")
    return " ".join(sentences)


def api_page() -> Iterator[str]:
    """Yield the paragraphs of the Python API reference."""
    public = {f"grid.{name}": getattr(grid, name) for name in sorted(grid.__all__)}
    functions = {name: each for name, each in public.items() if not isinstance(each, type)}
    others = {name: each for name, each in public.items() if name not in functions}
    errors = {name: each for name, each in others.items() if issubclass(each, BaseException)}
    classes = {name: each for name, each in others.items() if name not in errors}
    for function in functions.values():
        returned = function.__globals__.get(function.__annotations__["return"])
        is_ours = isinstance(returned, type) and returned.__module__.startswith("grid.")
        if is_ours and returned not in classes.values():
            classes[returned.__name__] = returned

    yield from ("# Python API", NOTICE, API_INTRODUCTION)
    # Anchors ignore case, so only the word "class" tells `grid.Context` from `grid.context`.
    parts = [
        ("Functions", "", functions),
        ("Classes", "class ", classes),
        ("Exceptions", "", errors),
    ]
    index = [(part, ", ".join(link(name, kind) for name in names)) for part, kind, names in parts]
    yield table(("Part", "Names"), *index)
    for part, kind, objects in parts:
        yield f"## {part}"
        for name, each in objects.items():
            yield f"### {kind}`{name}`"
            node = ast.parse(textwrap.dedent(inspect.getsource(each))).body[0]
            scope = vars(inspect.getmodule(each))
            if isinstance(node, ast.ClassDef):
                yield from class_section(node, scope)
            elif isinstance(node, ast.FunctionDef):
                yield signature(node, scope)
                yield from paragraphs(ast.get_docstring(node))


def class_section(node: ast.ClassDef, scope: dict[str, Any]) -> Iterator[str]:
    """Yield a class's bases, docstring, attributes and methods.

    `scope` holds the global names of the class's module.
    """
    bases = [base for base in map(ast.unparse, node.bases) if not base.startswith("_")]
    if bases:
        yield f"Derived from {' and '.join(f'`{base}`' for base in bases)}."
    yield from paragraphs(ast.get_docstring(node))
    attributes, methods = [], []
    for member, following in pairwise([*node.body, None]):
        if isinstance(member, ast.AnnAssign):
            text = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else ""
            attributes.append((ast.unparse(member.target), member.annotation, text))
        elif isinstance(member, ast.FunctionDef):
            if member.returns and "property" in map(ast.unparse, member.decorator_list):
                attributes.append((member.name, member.returns, ast.get_docstring(member) or ""))
            else:
                methods.append(member)

    def is_shown(name: str) -> bool:
        is_public = name == "__init__" or not name.startswith("_")
        return is_public and f"{node.name}.{name}" not in INTERNAL

    rows = [
        (f"`{name}`", f"`{ast.unparse(kind)}`", text)
        for name, kind, text in attributes
        if is_shown(name)
    ]
    if rows:
        yield table(("Attribute", "Type", "Meaning"), *rows)
    for method in (each for each in methods if is_shown(each.name)):
        if method.name != "__init__":
            yield f"#### `{node.name}.{method.name}`"
        elif node.name not in grid.__all__:
            continue
        text = ast.get_docstring(method)
        if method.name in grid.__all__ and text == inspect.getdoc(getattr(grid, method.name)):
            yield f"See {link(f'grid.{method.name}')}."
            continue
        yield signature(method, scope)
        yield from paragraphs(text)


def signature(node: ast.FunctionDef, scope: dict[str, Any]) -> str:
    """Return a code block with a function's signature, without `self` and private names."""
    arguments = node.args

    def spelled(argument: ast.arg, default: ast.expr | None = None) -> str:
        value = ast.unparse(default) if default else ""
        value = repr(scope[value]) if value.isupper() and value in scope else value
        return f"{ast.unparse(argument)} = {value}" if value else ast.unparse(argument)

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [*[None] * (len(positional) - len(arguments.defaults)), *arguments.defaults]
    words = list(map(spelled, positional, defaults))
    if arguments.posonlyargs:
        words.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg or arguments.kwonlyargs:
        words.append(f"*{spelled(arguments.vararg) if arguments.vararg else ''}")
    words += map(spelled, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        words.append(f"**{spelled(arguments.kwarg)}")
    words = [word for word in words if word != "self" and not re.search(r"\b_[A-Z]", word)]
    end = f" -> {ast.unparse(node.returns)}: ..." if node.returns else ": ..."
    text = f"def {node.name}({', '.join(words)}){end}"
    if len(text) > WIDTH:
        text = "\n".join((f"def {node.name}(", *(f"    {word}," for word in words), f"){end}"))
    return f"```python fragment\n{text}\n```"


def json_page() -> Iterator[str]:
    """Yield the paragraphs of the reference of `--json`."""
    yield from ("# JSON output", NOTICE)
    for each in generate_json.sections():
        yield each if isinstance(each, str) else table(("Key", "Type", "Meaning"), *each)


def pages() -> dict[Path, str]:
    """Return the text of each generated page, by the page's path."""
    parts = {"commands.md": commands_page(), "api.md": api_page(), "json.md": json_page()}
    return {FOLDER / name: "\n\n".join(page) + "\n" for name, page in parts.items()}


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text, encoding="utf-8")
