"""Translates the extraction of values from JSON, which `udfs.py` implements for text.

A JSON file's nested objects and arrays have already become structs and lists when a query sees
them. The same functions and operators therefore follow a path through those types too.

For example, `x->'$.a[0]'` becomes `array_element(get_field(x, 'a'), 1)` if `x` is a struct. A
`@function` gets each `Call` of its names (`calls.py`), and a `@rule` each node of its kinds in the
query's sqlglot tree (`rules.py`). Both return a replacement or None. `build` parses a SQL template
and puts nodes in place of $1, $2 etc.
"""

from __future__ import annotations

from sqlglot import exp

from grid.data.sql.language import udfs
from grid.data.sql.language.dialect import build
from grid.data.sql.language.engine import cast, is_a, type_of
from grid.data.sql.language.functions.calls import Call, function
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.scopes import matching


def _is_nested(node: exp.Expr) -> bool:
    return is_a(node, "struct", "map", "any_list")


@rule(exp.Cast, exp.TryCast)
def _cast_to_json(node: exp.Expr, context: Context) -> Replacement:
    if not node.args["to"].is_type("json", "jsonb"):
        return None
    if _is_nested(node.this):
        return exp.Paren(this=node.this)
    if isinstance(node, exp.TryCast):
        return _if_valid(node.this)
    # The extraction functions check their input, so it needn't be parsed twice.
    is_checked = isinstance(node.parent, exp.Anonymous) and node.parent.name.startswith("json_ex")
    text = cast(node.this, "VARCHAR")
    return text if is_checked else build("json($1)", text)


def _if_valid(text: exp.Expr) -> exp.Expr:
    return build("CASE WHEN json_valid($1) THEN $1 END", cast(text, "VARCHAR"))


@function("json_extract", "json_extract_string", "get_json_object")
def _extract(call: Call) -> Replacement:
    document, path = call.plain(2)
    if is_a(path, "any_list"):
        raise call.error(f"{call.name} takes one path. Call it once for each path")
    if path.is_int:
        path = exp.Literal.string(f"$[{path.to_py()}]")
    elif is_a(path, "integer"):
        path = build("'$[' || $1 || ']'", path)
    # This also reports a malformed path before any row is read.
    steps = udfs.steps(path.name) if path.is_string else None
    if _is_nested(document):
        if steps is None:
            raise call.error("the path into a struct or a list must be a constant, such as '$.a'")
        return _follow_path(call, document, steps)
    return _from_text(call, document, path)


def _from_text(call: Call, text: exp.Expr, path: exp.Expr) -> exp.Expr:
    if call.name == "get_json_object":
        # Spark returns null for malformed JSON.
        return build("json_extract_string($1, $2)", _if_valid(text), path)
    return build(f"{call.name}(CAST($1 AS VARCHAR), $2)", text, path)


def _follow_path(call: Call, value: exp.Expr, steps: tuple[str | int, ...]) -> exp.Expr:
    """Return the part of the struct, map or list `value` that `steps` lead to."""
    for step in steps:
        index = udfs.index_of(step)
        members = [each.name for each in type_of(value)] if is_a(value, "struct") else []
        if isinstance(step, str) and (names := matching(step, members)):
            value = build("get_field($1, $2)", value, names[0])
        elif isinstance(step, str) and is_a(value, "map"):
            value = build("map_extract($1, $2)[1]", value, str(step))
        elif index is not None and is_a(value, "any_list"):
            # A path counts from 0 and SQL from 1, but both call the last element -1.
            position = index + 1 if index >= 0 else index
            value = build("array_element($1, $2)", value, position)
        elif is_a(value, "text"):
            # A member whose type varies between rows is read as text, which may be JSON.
            raise call.error(
                f"the member before {step} is text. If it holds JSON, extract it first, "
                "as in (x->>'a')->>'b'"
            )
        else:
            return cast(exp.null(), "VARCHAR")
    if call.name == "json_extract":
        return value
    if _is_nested(value):
        raise call.error(
            "this path leads to a struct or a list, which can't be turned into text. "
            "Write -> instead of ->>, or go on to one of its members"
        )
    return cast(value, "VARCHAR")


@function("json_array_length")
def _array_length(call: Call) -> Replacement:
    value, *path = call.plain(1, 2)
    if path and _is_nested(value):
        raise call.error("write json_array_length(x->'PATH') for a struct or a list")
    if is_a(value, "any_list"):
        return build("CAST(array_length($1) AS BIGINT)", value)
    return build("json_array_length(json_extract($1, $2))", value, *path) if path else None


@rule(exp.EQ, exp.NEQ, exp.In)
def _compared_with_text(node: exp.Expr, context: Context) -> None:
    """Refuse `x->'a' = 'b'`, which would never match, because the JSON text is `"b"`."""
    sides = [side.unnest() for side in node.iter_expressions()]
    if any(isinstance(side, exp.Anonymous) and side.name == "json_extract" for side in sides):
        for side in sides:
            if side.is_string and not udfs.is_json(side.name):
                message = "-> and json_extract return JSON. Write ->> to compare a value with text"
                raise context.error(message, side)
