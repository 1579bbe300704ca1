"""Generates the manual's reference of `--json` from the structs that commands print.

The page's prose is in `json_template.txt`. There, a line such as

    <!-- keys: jobs.Description, records.Findings -->

stands for the table of an object that has the keys of these structs. `records` is `cli.records`,
and any other module is in `grid.ipc.answers`. A key's type comes from its field's annotation, and
its meaning from the field's docstring. The keys of a nested struct follow its own row, unless a
section that is not about a command describes that struct. The row then links to that section.
A field that is marked `Unprinted` gets no row.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path

from msgspec import Struct
from msgspec import inspect as kinds

TEMPLATE = Path(__file__).with_name("json_template.txt")
KEYS = re.compile(r"<!-- keys: (.+) -->")
SCALARS: dict[type, str] = {
    kinds.StrType: "string",
    kinds.IntType: "number",
    kinds.FloatType: "number",
    kinds.BoolType: "boolean",
    kinds.NoneType: "null",
}
Row = tuple[str, str, str]


class Versioned(Struct):
    """The key that `console.record` adds to every object."""

    schema: int
    """The version of this format, which is 1."""


def structs_in(paragraph: str) -> list[type]:
    """Return the structs that a paragraph of the template stands for, or [] if it is prose."""
    found = KEYS.fullmatch(paragraph)
    structs = []
    for module, _, name in (each.rpartition(".") for each in found[1].split(", ")) if found else ():
        path = {"": __name__, "records": "cli.records"}.get(module, f"grid.ipc.answers.{module}")
        structs.append(getattr(importlib.import_module(path), name))
    return structs


def declarations(struct: type) -> dict[str, tuple[str, str]]:
    """Return the annotation and the docstring of each documented field, inherited ones included."""
    found = {}
    for base in reversed(struct.__mro__[: struct.__mro__.index(Struct)]):
        body = ast.parse(inspect.getsource(base)).body[0]
        assert isinstance(body, ast.ClassDef)
        for member, following in pairwise(body.body):
            if isinstance(member, ast.AnnAssign) and isinstance(following, ast.Expr):
                text = ast.literal_eval(following.value)
                found[ast.unparse(member.target)] = ast.unparse(member.annotation), text
    return found


def items_of(kind: kinds.Type) -> tuple[str, kinds.Type] | None:
    """Return the step from a container's key to its items, and their type. Else return None."""
    match kind:
        case kinds.CollectionType():
            return "[]", kind.item_type
        case kinds.TupleType():
            return "[]", kind.item_types[0]
        case kinds.DictType():
            return ".*", kind.value_type
    return None


def in_words(kind: kinds.Type, links: Mapping[type, str], s: str = "") -> str:
    """Return a type's name in JSON's terms, such as "array of strings". `s` makes it a plural."""
    if isinstance(kind, kinds.UnionType):
        first, *others = (in_words(each, links, s) for each in kind.types)
        return " or ".join([first + "," * (" of " in first), *others])
    if isinstance(kind, kinds.StructType):
        return f"{links.get(kind.cls, '')} object{s}".strip()
    if items := items_of(kind):
        container = "array" if items[0] == "[]" else "object"
        return f"{container}{s} of {in_words(items[1], links, 's')}"
    return SCALARS[type(kind)] + s


def rows(kind: kinds.Type, links: Mapping[type, str], path: str = "") -> Iterator[Row]:
    """Yield a row for each key within the value at `path`, which has the type `kind`."""
    if isinstance(kind, kinds.UnionType):
        for each in kind.types:
            yield from rows(each, links, path)
    elif items := items_of(kind):
        yield from rows(items[1], links, path + items[0])
    elif isinstance(kind, kinds.StructType) and not (path and kind.cls in links):
        declared = declarations(kind.cls)
        for field in kind.fields:
            if field.name not in declared:
                raise ValueError(f"the field {kind.cls.__name__}.{field.name} needs a docstring")
            annotation, text = declared[field.name]
            if "Unprinted" in annotation:
                continue
            key = f"{path}.{field.encode_name}".removeprefix(".")
            optional = "*Optional.* " * ("UnsetType" in annotation)
            yield f"`{key}`", in_words(field.type, links), optional + text
            yield from rows(field.type, links, key)


def sections() -> Iterator[str | list[Row]]:
    """Yield the page's paragraphs below its title. A table of keys is yielded as its rows."""
    paragraphs = TEMPLATE.read_text(encoding="utf-8").strip().split("\n\n")
    links, heading = dict[type, str](), ""
    for paragraph in paragraphs:
        heading = paragraph.removeprefix("## ") if paragraph.startswith("## ") else heading
        if heading.isalpha():
            links |= dict.fromkeys(structs_in(paragraph), f"[{heading}](#{heading.lower()})")
    for paragraph in paragraphs:
        structs = map(kinds.type_info, structs_in(paragraph))
        yield [row for struct in structs for row in rows(struct, links)] or paragraph
