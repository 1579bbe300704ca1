"""Converts values to the type of a table's column, if that loses nothing. This does no I/O.

A value fits a type if converting it there and back gives the same value. 7 fits a float and 7.0 an
integer, but 7.5 and '07' don't fit an integer. Arrow would also turn numbers into times or truth
values and back, so the two types must be related too.
"""

from __future__ import annotations

import json
import uuid
from typing import Any

from grid.data.sql import formats
from grid.data.sql.arrow import pa, pc
from grid.data.sql.errors import shortened
from grid.data.sql.parquet import nested, types

VALUE_CHARS = 60
"""An error shows at most this many characters of a value."""
_FAMILIES = {
    "number": ("int", "uint", "halffloat", "float", "double", "decimal"),
    "text": ("string", "large_string"),
    "bytes": ("binary", "large_binary", "fixed_size_binary"),
    "moment": ("date", "timestamp"),
    "time of day": ("time32", "time64"),
    "duration": ("duration",),
}
"""The starts of the names of the types that hold the same kind of value."""


def converted(array: Any, field: Any) -> Any:
    """Return `array` with the type of `field`. Raises ValueError with the reason if it can't."""
    if array.null_count and not field.nullable:
        raise ValueError("it takes no NULL")
    kind = field.type
    if array.type == kind:
        return array
    if array.null_count == len(array):
        return pa.nulls(len(array), kind)
    if pa.types.is_dictionary(array.type):
        return converted(array.dictionary_decode(), field)
    if pa.types.is_dictionary(kind):
        return converted(array, field.with_type(kind.value_type)).dictionary_encode().cast(kind)
    if isinstance(kind, pa.BaseExtensionType):
        return _extension(array, field)
    if nested.shape(kind) and nested.shape(kind) == nested.shape(array.type):
        return _nested(array, kind)
    if not _are_related(array.type, kind):
        raise ValueError(f"the new rows have {formats.type_name(array.type)}")
    result = _cast_or_refuse(array, kind)
    back = _cast_or_refuse(result, array.type)
    # NaN is the only value that differs from itself.
    changed = array.filter(pc.and_(pc.not_equal(array, back), pc.equal(array, array)))
    if len(changed):
        raise _misfit(changed)
    return result


def _misfit(array: Any) -> ValueError:
    value = shortened(formats.as_text(array[:1])[0].as_py(), VALUE_CHARS)
    return ValueError(f"the value {value!r} doesn't fit it")


def family(kind: Any) -> str:
    """Return the kind of value that an Arrow type holds, such as "text" or "number"."""
    names = (name for name, starts in _FAMILIES.items() if str(kind).startswith(starts))
    return next(names, str(kind))


def _are_related(source: Any, target: Any) -> bool:
    families = family(source), family(target)
    if families == ("moment", "moment"):
        # A time without a zone counts as UTC. Beside another zone, it could also be a local time.
        zones = {getattr(each, "tz", None) for each in (source, target)}
        return None not in zones or zones <= {None, "UTC", "Etc/UTC", "+00:00"}
    if families == ("text", "number") or families == ("text", "moment"):
        return True
    # Codes and days are often kept as text. A float has lost its spelling, as in version 1.10.
    if families[1] == "text" and (pa.types.is_integer(source) or pa.types.is_date(source)):
        return True
    return families[0] == families[1]


def _cast_or_refuse(array: Any, kind: Any) -> Any:
    """Cast `array`, or raise a ValueError that names the first value that Arrow refuses."""
    try:
        return _cast(array, kind)
    except pa.ArrowInvalid:
        # Arrow doesn't say in which row it failed, so search each half.
        if middle := len(array) // 2:
            _cast_or_refuse(array[:middle], kind)
            _cast_or_refuse(array[middle:], kind)
        raise _misfit(array) from None


def _cast(array: Any, kind: Any) -> Any:
    # Arrow's own casts take 0.1 for the binary fraction that is nearest to it, and refuse a decimal
    # type that is too narrow for some integer. Text avoids both.
    has_decimal = pa.types.is_decimal(array.type) or pa.types.is_decimal(kind)
    if has_decimal and not pa.types.is_integer(kind):
        array = formats.as_text(array.cast(pa.float64()) if array.type == pa.float32() else array)
    elif family(kind) == "text":
        array = formats.as_text(array)
    return array.cast(kind)


def _extension(array: Any, field: Any) -> Any:
    """Convert to a type such as UUID or JSON, both of which a query sees as text."""
    kind = field.type
    if kind == pa.uuid() and family(array.type) == "text":
        texts = array.to_pylist()
        return pa.array([None if text is None else uuid.UUID(text).bytes for text in texts], kind)
    storage = converted(array, field.with_type(kind.storage_type))
    if isinstance(kind, pa.JsonType):
        for text in storage.drop_null().to_pylist():
            json.loads(text)
    return pa.ExtensionArray.from_storage(kind, storage)


def _nested(array: Any, kind: Any) -> Any:
    members = nested.members(kind)
    names = types.names_in(array.type, kind)
    if len(names) != len(members) or {*names} != {each.name for each in members}:
        raise ValueError(f"the new rows have {formats.type_name(array.type)}")
    if nested.shape(kind) != "struct":
        return nested.with_parts(array, [*map(converted, nested.parts(array), members)]).cast(kind)
    # The fields of a null struct have arbitrary values, which must not count.
    parts = dict(zip(names, array.drop_null().flatten(), strict=True))
    arrays = [converted(parts[each.name], each) for each in members]
    positions = pc.subtract(pc.cumulative_sum(array.is_valid().cast(pa.int64())), 1)
    spread = [each.take(pc.max_element_wise(positions, 0)) for each in arrays]
    return pa.StructArray.from_arrays(spread, fields=members, mask=array.is_null())
