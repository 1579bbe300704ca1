"""The rules for the types of Parquet columns. This module does no I/O.

A column's *stored* type says what is in one file (`stored_schema`). Its *queried* type is what a
query sees (`queried`), and the table's type is wide enough for the queried types of all files.

For example, a stored UUID is queried as text. If one file stores a column as int32 and another as
float64, the table's type is float64 (`wider`).

A file whose stored type differs from the table's is normally cast while it is scanned. `pairs` says
whether DataFusion can do that, and `limit` says up to which value the cast is exact.

A `kind` is a `pyarrow.DataType`, and a *leaf* is a type that is no list, struct or map. From
`nested.py`, `shape` returns "list", "struct" or "map", and a false value for a leaf. `members`
returns the fields within such a type, and `retyped` applies a function to each leaf.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from grid.data.sql.arrow import pa, pc
from grid.data.sql.parquet import nested

FLOAT_DIGITS = 15
"""The number of decimal digits that a 64-bit float always keeps."""
DECIMAL_DIGITS_MAX = 76
INTERVALS = b"peergrid.intervals"
"""The key in a file's metadata that lists the numbers of its text columns that hold intervals."""
TICKS = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
"""The number of ticks in a second, for each unit of time."""


def stored_schema(footer: Any) -> Any:
    """Return the stored types of the file with this footer, as a schema."""
    # Parquet has one physical column for each leaf. `retyped` visits the leaves in that order, so
    # `stored` takes the next column for each leaf.
    columns = enumerate(footer.schema)
    schema = footer.schema.to_arrow_schema()
    intervals = (schema.metadata or {}).get(INTERVALS, b"").split()

    def stored(kind: Any) -> Any:
        if isinstance(kind, pa.BaseExtensionType):
            return nested.retyped(kind.storage_type, stored)
        number, column = next(columns)
        if kind == pa.string() and b"%d" % number in intervals:
            return pa.month_day_nano_interval()
        # Spark's timestamps reach the year 9999, but 64 bits of nanoseconds end in 2262.
        if column.physical_type == "INT96":
            return pa.timestamp("us")
        if column.physical_type == "BYTE_ARRAY" and column.converted_type == "ENUM":
            return pa.string()
        if column.physical_type == "FIXED_LEN_BYTE_ARRAY":
            if column.converted_type == "INTERVAL":
                return pa.month_day_nano_interval()
            if column.logical_type.type == "UUID":
                return pa.uuid()
        return kind

    return pa.schema(
        pa.field(each.name, nested.retyped(each.type, stored), each.nullable) for each in schema
    )


def storable(schema: Any) -> Any:
    """Return the schema with which to write rows of `schema` to Parquet.

    Parquet's own intervals can't be negative or finer than a millisecond, and pyarrow doesn't write
    them. Intervals therefore become text, and the metadata lets `stored_schema` recognise them.
    """
    leaves = (leaf for kind in schema.types for leaf in nested.leaves(kind))
    numbers = [str(number) for number, leaf in enumerate(leaves) if is_interval(leaf)]
    if not numbers:
        return schema
    fields = (each.with_type(without_intervals(each.type)) for each in schema)
    return pa.schema(fields, {INTERVALS: " ".join(numbers)})


def without_intervals(kind: Any) -> Any:
    """Return `kind` with text in place of intervals."""
    return nested.retyped(kind, lambda leaf: pa.string() if is_interval(leaf) else leaf)


def is_interval(kind: Any) -> bool:
    """Return whether `kind` is one of Arrow's three interval types. pyarrow's test knows one."""
    return str(kind) in ("month_interval", "day_time_interval", "month_day_nano_interval")


def queried(kind: Any) -> Any:
    """Return the type that a query sees for a column of the stored type `kind`."""
    replacements = {
        pa.string_view(): pa.string(),
        pa.binary_view(): pa.binary(),
        pa.float16(): pa.float32(),
    }

    def change(leaf: Any) -> Any:
        if pa.types.is_dictionary(leaf):
            return change(leaf.value_type)
        if isinstance(leaf, pa.BaseExtensionType):
            return pa.string() if leaf == pa.uuid() else queried(leaf.storage_type)
        return replacements.get(leaf, leaf)

    return nested.retyped(kind, change)


def match(name: str, own: Sequence[str], others: Sequence[str]) -> str | None:
    """Return the name in `others` for the column `name` of a file whose columns are `own`.

    Case is ignored, unless the file has both spellings.
    """
    if name in others:
        return name
    return next((each for each in others if each.lower() == name.lower() and each not in own), None)


def wider(one: Any, other: Any) -> Any:
    """Return the type that holds the values of two queried types, or None if there is none.

    The result holds every value, unless `limit` says otherwise.
    """
    if one == other or pa.types.is_null(other):
        return one
    if pa.types.is_null(one):
        return other
    if nested.shape(one) or nested.shape(other):
        return _wider_nested(one, other) if nested.shape(one) == nested.shape(other) else None
    pair = one, other
    if all(pa.types.is_timestamp(each) or pa.types.is_date(each) for each in pair):
        times = list(filter(pa.types.is_timestamp, pair))
        # A time without a zone counts as UTC, as it does in a query.
        zones = [getattr(each, "tz", None) for each in pair]
        zone = zones[0] if len({*zones}) == 1 else "UTC"
        units = [each.unit for each in times]
        return pa.timestamp(max(units, key=TICKS.__getitem__), zone) if units else pa.date32()
    # This has an entry for each integer or decimal type of the pair. Beside a float, a decimal must
    # fit into its digits. An integer type is always accepted, and `limit` bounds its values.
    digit_counts = list(filter(None, map(_digits, pair)))
    has_decimal = any(map(pa.types.is_decimal, pair))
    if digit_counts and any(map(pa.types.is_floating, pair)):
        exceeds_float = has_decimal and sum(digit_counts[0]) > FLOAT_DIGITS
        return None if exceeds_float else pa.float64()
    # No integer type holds both uint64 and negative numbers, so that pair needs a decimal too.
    if len(digit_counts) == 2 and (
        has_decimal or (pa.uint64() in pair and any(map(pa.types.is_signed_integer, pair)))
    ):
        whole, scale = map(max, zip(*digit_counts, strict=True))
        if whole + scale > DECIMAL_DIGITS_MAX:
            return None
        return (pa.decimal128 if whole + scale <= 38 else pa.decimal256)(whole + scale, scale)
    try:
        # Arrow decides all other pairs, but offers its rules only for whole schemas.
        schemas = [pa.schema({"": each}) for each in pair]
        return pa.unify_schemas(schemas, promote_options="permissive").types[0]
    except pa.ArrowException:
        return None


def _digits(kind: Any) -> tuple[int, int] | None:
    """Return the digits before and after the point of an integer or decimal type, or else None."""
    if pa.types.is_integer(kind):
        # Count the digits of 2**bits, where the sign takes one bit: int32 has 10.
        return len(str(1 << kind.bit_width - pa.types.is_signed_integer(kind))), 0
    return (kind.precision - kind.scale, kind.scale) if pa.types.is_decimal(kind) else None


def _wider_nested(one: Any, other: Any) -> Any:
    member_types = {each.name: each.type for each in nested.members(one)}
    for name, each in zip(names_in(other, one), nested.members(other), strict=True):
        key = name or each.name
        member_types[key] = wider(member_types.get(key, pa.null()), each.type)
    if any(kind is None for kind in member_types.values()):
        return None
    fields = [pa.field(*each) for each in member_types.items()]
    return pa.list_(fields[0]) if nested.shape(one) == "list" else nested.with_members(one, fields)


def names_in(kind: Any, target: Any) -> list[str | None]:
    """Return the name that each member of `kind` has in `target`, a type of the same shape."""
    member_names, target_names = (
        [each.name for each in nested.members(one)] for one in (kind, target)
    )
    if nested.shape(kind) != "struct":
        return [*target_names]
    return [match(name, member_names, target_names) for name in member_names]


def pairs(kind: Any, target: Any) -> list[tuple[Any, Any]] | None:
    """Return the casts that scanning the stored type `kind` as `target` needs, one for each leaf.

    For a list of int64 and a list of float64, the result is `[(int64, float64)]`. The caller checks
    the file's statistics against the `limit` of each pair, so an empty list means that there is
    nothing to check.

    Return None if DataFusion can't convert the one type to the other while it scans a file. The
    file must then be rewritten first.
    """
    if pa.types.is_null(kind):
        return []
    shape = nested.shape(kind)
    if shape != nested.shape(target):
        return None
    if not shape:
        if pa.types.is_interval(target):
            # A rewritten file has its intervals as plain text, which DataFusion parses.
            return [] if kind == pa.string() else None
        # A cast would not give a UUID's 16 bytes their hexadecimal form. `uuid_texts` does that.
        is_uuid = kind == pa.uuid() or (kind, target) == (pa.binary(16), pa.string())
        return None if is_uuid or wider(queried(kind), target) is None else [(kind, target)]
    # DataFusion adds missing fields to structs, but not to those inside a map.
    if shape == "map" and len({len([*nested.leaves(one)]) for one in (kind, target)}) > 1:
        return None
    leaf_pairs: list[tuple[Any, Any]] = []
    target_types = {member.name: member.type for member in nested.members(target)}
    # Members that `target` lacks are not read. A struct's other fields must be spelled as in
    # `target`, although `names_in` matches them in any case.
    for name, member in zip(names_in(kind, target), nested.members(kind), strict=True):
        if name is not None:
            member_pairs = pairs(member.type, target_types[name])
            if member_pairs is None or (name != member.name and shape == "struct"):
                return None
            leaf_pairs += member_pairs
    # DataFusion refuses to convert between structs that have no field in common.
    return leaf_pairs if any(names_in(kind, target)) else None


def limit(kind: Any, target: Any) -> int | None:
    """Return the magnitude up to which the raw values of the leaf `kind` survive a cast to
    `target`, or None if all do.
    """
    if pa.types.is_floating(target) and kind in (pa.int64(), pa.uint64()):
        # A float64 holds all integers up to this one exactly.
        return 1 << 53
    if pa.types.is_timestamp(target) and pa.types.is_timestamp(kind) and kind.unit != target.unit:
        # A finer unit multiplies the ticks, which must still fit into an int64. From nanoseconds,
        # the unit can only get coarser, which may round any value but 0.
        return (1 << 63) // (TICKS[target.unit] // TICKS[kind.unit]) if kind.unit != "ns" else 0
    if pa.types.is_timestamp(target) and pa.types.is_date(kind):
        return (1 << 63) // (TICKS[target.unit] * 86400)
    return None


def uuid_texts(array: Any) -> Any:
    """Return an array of 16-byte values as text in the usual form, with four hyphens."""
    validity, data = array.buffers()
    digits = pa.py_buffer(memoryview(data or b"").hex().encode())
    texts = pa.Array.from_buffers(
        pa.binary(32), len(array), [validity, digits], offset=array.offset
    ).cast(pa.binary())
    # Insert the hyphens from the right, so that the remaining offsets stay valid.
    for at in (20, 16, 12, 8):
        texts = pc.binary_replace_slice(texts, at, at, "-")
    return texts.cast(pa.string())


def interval_texts(array: Any) -> Any:
    """Return an array of intervals as text that SQL can cast back, without loss.

    The array has one of Arrow's three interval types, or the 12 bytes of Parquet's.
    """
    width = array.type.byte_width
    # The width tells the type. 4 bytes hold months, and 8 hold days and milliseconds. 12 and 16
    # hold months, days, and then milliseconds or nanoseconds respectively.
    layout = struct.Struct({4: "<i", 8: "<ii", 12: "<iiI", 16: "<iiq"}[width])
    data = array.buffers()[1]

    def text(at: int) -> str:
        values = layout.unpack_from(data, (array.offset + at) * width)
        if width == 4:
            months = values[0]
            days = 0
            ticks = 0
        elif width == 8:
            months = 0
            days = values[0]
            ticks = values[1]
        else:
            months, days, ticks = values
        seconds = f"{Decimal(ticks * (1 if width == 16 else 10**6)).scaleb(-9):f}".rstrip("0")
        if seconds.endswith("."):
            seconds += "0"
        return f"{months} months {days} days {seconds} seconds"

    is_valid = array.is_valid().to_pylist()
    return pa.array([text(at) if valid else None for at, valid in enumerate(is_valid)], pa.string())
