"""Combines the Arrow schemas of blocks and files, and casts blocks to the result.

A block is an Arrow table with consecutive rows of one file. Each gets the types that its own rows
need, so a column may have integers in one block, floats in the next, and be absent from a third.
The table's column then has floats. A `kind` is an Arrow type.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError

NO_MEMBER = "(empty)"
"""The name of a dummy field for empty JSON objects, because Parquet can't store an empty struct."""


def conformed(block: Any, schema: Any, file: str) -> Any:
    """Cast the table `block` to `schema`. Columns that `block` lacks are filled with nulls.

    Raises SqlError, which names the block's `file`, if a column can't be cast.
    """
    filled = {
        name: column
        for name, column in zip(block.schema.names, block.columns, strict=True)
        if column.null_count < len(block)
    }
    columns = []
    for each in schema:
        column = filled[each.name] if each.name in filled else pa.nulls(len(block), each.type)
        try:
            # Arrow's cast damages lists of nulls, even if it has nothing to change.
            columns.append(column if column.type == each.type else column.cast(each.type))
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
            raise SqlError(
                f"the column {each.name} is {column.type} in {file}, but has another type "
                f"elsewhere in the table, and can't be converted to {each.type}: {error}. "
                "Read the files as separate tables, cast the column, and combine them with "
                "UNION ALL"
            ) from None
    return pa.table(columns, schema=schema)


def widest(schemas: Sequence[Any], any_case: bool = False) -> Any:
    """Return a schema that can hold the rows of all `schemas`.

    Columns are matched by name, and with `any_case` as in `respelled`. A column whose types are
    incompatible becomes text.
    """
    kinds: dict[str, Any] = {}
    for schema in schemas:
        names = respelled([each.name for each in schema], kinds if any_case else ())
        for name, each in zip(names, schema, strict=True):
            kinds[name] = wider(kinds.get(name, pa.null()), each.type, any_case)
    return pa.schema(kinds)


def folded(name: str) -> str:
    """Return a column's name without the case and the spaces in which files often differ."""
    return "".join(name.lower().split())


def respelled(names: Sequence[str], known: Collection[str]) -> list[str]:
    """Return one file's column `names`, spelled like the `known` columns that they match.

    Names that one file uses side by side, such as `id` and `ID`, remain different columns.
    """
    # `reversed` lets the first known spelling win, and `pop` gives it to one column at most.
    spelling_by_folded = {folded(name): name for name in reversed([*known]) if name not in names}
    return [name if name in known else spelling_by_folded.pop(folded(name), name) for name in names]


def wider(one: Any, other: Any, any_case: bool = False) -> Any:
    """Return a type that can hold the values of both types. That is text if no other can."""
    # Null fits any type. Against a struct or list, it becomes an empty one, so that the recursion
    # below still visits `other` and gives each empty struct in it a `NO_MEMBER`.
    if pa.types.is_null(one) and pa.types.is_struct(other):
        one = pa.struct([])
    elif pa.types.is_null(one):
        one = pa.list_(one) if pa.types.is_list(other) else other
    if pa.types.is_struct(one) and pa.types.is_struct(other):
        members = [member for member in widest([one, other], any_case) if member.name != NO_MEMBER]
        return pa.struct(members or {NO_MEMBER: pa.null()})
    if pa.types.is_list(one) and pa.types.is_list(other):
        return pa.list_(wider(one.value_type, other.value_type, any_case))
    if one == other:
        return one
    for moment in (pa.timestamp("us"), pa.timestamp("ns")):
        if {one, other} == {pa.date32(), moment}:
            return moment
    try:
        return pa.unify_schemas(
            [pa.schema({"": one}), pa.schema({"": other})], promote_options="permissive"
        ).types[0]
    except pa.ArrowException:
        return pa.string()
