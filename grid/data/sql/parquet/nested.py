"""Takes Arrow's lists, structs and maps apart and puts them together again.

The members of a struct are its fields. A list has one member, its values, and a map has two, its
keys and its items. A type without members is a leaf.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from grid.data.sql.arrow import pa


def shape(kind: Any) -> str:
    """Return "struct", "list" or "map" for a nested type, and "" for a leaf."""
    if pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind):
        return "list"
    if pa.types.is_struct(kind):
        return "struct"
    return "map" if pa.types.is_map(kind) else ""


def members(kind: Any) -> list[Any]:
    """Return the members of a type, as `pyarrow.Field`s."""
    if shape(kind) == "map":
        return [kind.key_field, kind.item_field]
    return list(map(kind.field, range(kind.num_fields))) if shape(kind) else []


def leaves(kind: Any) -> Iterator[Any]:
    """Yield the leaves of a type, in the order of their columns in a Parquet file."""
    if not shape(kind):
        yield kind
    for member in members(kind):
        yield from leaves(member.type)


def with_members(kind: Any, fields: Sequence[Any]) -> Any:
    """Return a nested type like `kind`, with `fields` as its members."""
    if shape(kind) == "struct":
        return pa.struct(fields)
    if shape(kind) == "map":
        return pa.map_(fields[0].with_nullable(nullable=False), fields[1])
    if pa.types.is_large_list(kind):
        return pa.large_list(fields[0])
    return pa.list_(fields[0], getattr(kind, "list_size", -1))


def retyped(kind: Any, change: Callable[[Any], Any]) -> Any:
    """Return `kind` with each leaf replaced by `change(leaf)`, in the order of `leaves`."""
    if not shape(kind):
        return change(kind)
    fields = [each.with_type(retyped(each.type, change)) for each in members(kind)]
    return kind if fields == members(kind) else with_members(kind, fields)


def parts(array: Any) -> list[Any]:
    """Return the array of each member of a nested `array`."""
    if shape(array.type) == "list":
        return [array.values]
    entries = array.values if shape(array.type) == "map" else array
    return list(map(entries.field, range(entries.type.num_fields)))


def with_parts(array: Any, arrays: Sequence[Any], names: Sequence[str] = ()) -> Any:
    """Return the nested `array` with other `parts`. A struct's fields may also get new `names`."""
    names = names or [each.name for each in members(array.type)]
    kind = with_members(
        array.type, [pa.field(name, each.type) for name, each in zip(names, arrays, strict=True)]
    )
    if shape(kind) == "struct":
        return pa.StructArray.from_arrays(arrays, fields=members(kind), mask=array.is_null())
    if shape(kind) == "map":
        arrays = [pa.StructArray.from_arrays(arrays, fields=members(kind))]
    buffers = array.buffers()[: kind.num_buffers]
    return pa.Array.from_buffers(kind, len(array), buffers, offset=array.offset, children=arrays)


def converted(array: Any, is_wanted: Callable[[Any], bool], convert: Callable[[Any], Any]) -> Any:
    """Return `array` with `convert` applied to the array of each leaf whose type is wanted."""
    if not any(map(is_wanted, leaves(array.type))):
        return array
    if not shape(array.type):
        return convert(array)
    return with_parts(array, [converted(each, is_wanted, convert) for each in parts(array)])
