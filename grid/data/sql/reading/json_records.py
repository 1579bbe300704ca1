"""Parses JSON text into Python objects, one for each row, and turns these into Arrow arrays.

`json_files.py` takes this slow path for text that Arrow's parser rejects or would change. No digit
is lost in parsing: integers are Python's, and other numbers are `Decimal`s until their type is
known. Values that share no type become text, in which an object or an array is written as JSON.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from typing import Any

from grid.data.sql.arrow import pa
from grid.data.sql.reading.csv_text import shown
from grid.data.sql.reading.schemas import NO_MEMBER, folded

DECIMAL_DIGITS = 38
"""The digits of the widest type of integers. Longer integers become text."""
TOKEN_CHARS_MAX = 12
"""An error this close to the end of a piece may be due to a token that continues in the next."""
Tell = Callable[[str, str], object]
"""A function that is told the kind of each doubtful reading, and the text that it concerns."""
_GAP = re.compile(r"[\s,\ufeff\x00\x1a]*")
"""Matches what may stand between rows, including the byte order marks of concatenated files."""
_SURROGATE = re.compile("[\ud800-\udfff]")


class Scanner:
    """Finds the rows in a file's text, which it is given piece by piece.

    A row is an object at the top level, or in an array at the top level. It may span pieces. With
    `ignore_errors`, the rest of a line is left out if it doesn't begin with a valid row.
    """

    def __init__(self, tell: Tell, ignore_errors: bool) -> None:
        self.line = 1
        """The number of the line in which the text that has not been parsed begins."""
        self.form = "newline_delimited"
        """The shape of the text so far, as the option `format` calls it."""
        self._unparsed: list[str] = []
        """The text that is not parsed yet: the start of an incomplete row, and the later pieces."""
        self._in_array = False
        self._skipped_indent = math.inf
        """The least indentation of the invalid lines since the last row, if there are any."""
        self._tell = tell
        self._ignore_errors = ignore_errors
        self._decode = json.JSONDecoder(
            object_pairs_hook=self._object, parse_float=Decimal, parse_constant=Decimal
        ).raw_decode

    @property
    def is_between_rows(self) -> bool:
        """True unless an object or an array is still open."""
        return not self._unparsed and not self._in_array

    def rows(self, piece: str, is_last: bool = False) -> Iterator[dict[str, Any]]:
        """Yield the rows that are complete. Invalid JSON raises ValueError, with its line."""
        self._unparsed.append(piece.replace("\r\n", "\n").replace("\r", "\n"))
        # An incomplete row is parsed again from its start. Waiting until its text has doubled keeps
        # the time linear.
        if (
            len(self._unparsed) > 1
            and not is_last
            and sum(map(len, self._unparsed)) < 2 * len(self._unparsed[0])
        ):
            return
        text = "".join(self._unparsed)
        offset = 0
        # Each round consumes a bracket of the top-level array or a row. An incomplete row ends the
        # loop, and is held for the next piece. Anything else sets `fault`, which is raised or
        # skipped.
        while (offset := _GAP.match(text, offset).end()) < len(text):  # type: ignore[union-attr]
            bracket = "]" if self._in_array else "["
            if text[offset] == bracket:
                self._in_array, self.form, offset = not self._in_array, "array", offset + 1
                continue
            try:
                row, end = self._decode(text, offset)
            except json.JSONDecodeError as error:
                # An open string, or an error near the end, may only mean that the row continues in
                # the next piece. The json module tells its errors apart only by their text.
                is_open_string = error.msg.startswith("Unterminated")
                if not is_last and (is_open_string or error.pos > len(text) - TOKEN_CHARS_MAX):
                    break
                fault_offset, fault = (
                    error.pos,
                    f"is not valid JSON ({error.msg.removesuffix(' at')})",
                )
                if is_open_string or (is_last and not text[fault_offset:].strip()):
                    fault_offset = offset
                    fault = "begins a row that is cut off by the end of the file"
            except (RecursionError, ValueError, ArithmeticError):
                fault_offset = offset
                fault = "is nested too deeply, or has a number that is too long"
            else:
                # A `null` counts as a row without values.
                if isinstance(row, dict | None):
                    if self.form == "newline_delimited" and text.find("\n", offset, end) >= 0:
                        self.form = "unstructured"
                    if self._skipped_indent < math.inf:
                        self._check_row_after_errors(text, offset)
                    yield row or {}
                    offset = end
                    continue
                fault_offset = offset
                fault = 'has a row that is not an object such as {"a": 1}'
            # Only a fault leads here. Within an array, a line need not be a row, so none is
            # skipped.
            if not self._ignore_errors or self._in_array:
                raise self._error(text, offset, fault_offset, fault)
            self._skipped_indent = min(self._skipped_indent, _indent(text, offset))
            offset = text.find("\n", offset) + 1 or len(text)
        if is_last and self._in_array:
            raise ValueError(
                "its array is never closed, so the file may have been cut off. "
                "Get a complete copy, or add the final ]"
            )
        self.line += text.count("\n", 0, offset)
        self._unparsed = [text[offset:]] if offset < len(text) else []

    def _check_row_after_errors(self, text: str, offset: int) -> None:
        """Raise ValueError if the first object after invalid lines may be a part of them.

        Suppose that an indented object of many lines has a mistake. Skipping line by line would
        reach an object that is nested in it, and take that for a row. Its deeper indentation
        reveals it.
        """
        if _indent(text, offset) > self._skipped_indent:
            line = self.line + text.count("\n", 0, offset)
            raise ValueError(
                f"line {line} is indented below an invalid row, so it may be a part of that row. "
                "ignore_errors leaves out only single lines: correct or remove that row"
            )
        self._skipped_indent = math.inf

    def _object(self, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        json_object = dict(pairs)
        if len(json_object) < len(pairs):
            self._tell("duplicate", Counter(key for key, _ in pairs).most_common(1)[0][0])
        return json_object

    def _error(self, text: str, row: int, at: int, fault: str) -> ValueError:
        """Describe a fault at the offset `at` of `text`, in the row that begins at the offset
        `row`.
        """
        row_line, line = (self.line + text.count("\n", 0, end) for end in (row, at))
        start = max(text.rfind("\n", 0, at) + 1, at - 40)
        excerpt = shown(text[start : at + 80].partition("\n")[0])
        within = f", in the row that begins in line {row_line}," if row_line != line else ""
        remedy = "Correct it"
        if not self._in_array:
            remedy += ", or write read_json(…, ignore_errors = true) to leave out such lines"
        return ValueError(f"line {line}{within} {fault}: {excerpt}. {remedy}")


def _indent(text: str, offset: int) -> int:
    """Return the number of characters before `offset` in its line."""
    return offset - text.rfind("\n", 0, offset) - 1


def members(objects: Sequence[Any], names: Sequence[str] = ()) -> dict[str, list[Any]]:
    """Return the values of each key in `objects`, which are dicts or None.

    Keys that differ only in case are one key, unless an object has several of them. `names` fixes
    the keys of the result, if they are known.

    For example, `[{"a": 1}, None, {"A": 2}]` gives `{"a": [1, None, 2]}`.
    """
    records = [record for record in objects if record]
    keys = dict.fromkeys(itertools.chain.from_iterable(records))
    # 1. Group the keys that differ only in case, as in {"a": ["a", "A"]}.
    spellings: dict[str, list[str]] = {}
    for key in keys:
        spellings.setdefault(folded(_encodable(key)), []).append(key)
    # 2. Assign each key to a column. It keeps its spelling if a column has exactly that name, or if
    # some object has two of its variants. Otherwise it joins the first of `names` that matches, or
    # else its first variant. With `names`, keys of other columns are dropped.
    keys_by_column: dict[str, list[str]] = {name: [] for name in names}
    names_by_folded = {folded(name): name for name in reversed(names)}
    for folded_key, variants in spellings.items():
        are_apart = len(variants) > 1 and any(
            len(record.keys() & variants) > 1 for record in records
        )
        for key in variants:
            name = (
                key
                if key in keys_by_column or are_apart
                else names_by_folded.get(folded_key, variants[0])
            )
            if name in keys_by_column or not names:
                keys_by_column.setdefault(_encodable(name), []).append(key)
    # 3. Take each column's values from its first key, and fill in those of its other keys.
    columns = {}
    for name, (key, *others) in ((name, group or [name]) for name, group in keys_by_column.items()):
        values = [record.get(key) if record else None for record in objects]
        for other in others:
            values = [
                record.get(other, value) if record else None
                for record, value in zip(objects, values, strict=True)
            ]
        columns[name] = values
    return columns


def array(values: list[Any], kind: Any, tell: Tell) -> Any:
    """Return `values` as an Arrow array of the type `kind`, or by default of the narrowest type.

    If all values are lists, or all are dicts, their items or members are converted recursively.
    `tell` is told of each integer that a float rounds.
    """
    classes = {*map(type, values)} - {type(None)}
    if kind is not None and not classes:
        return pa.nulls(len(values), kind)
    if kind != pa.string() and classes in ({dict}, {list}):
        null_mask = pa.array([each is None for each in values])
        if classes == {list}:
            offsets = itertools.accumulate((len(each or ()) for each in values), initial=0)
            items = [item for each in values if each for item in each]
            inner = array(items, None if kind is None else kind.value_type, tell)
            return pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), inner, mask=null_mask)
        kinds = {} if kind is None else {each.name: each.type for each in kind}
        # Parquet can't store a struct without fields, so empty objects get the dummy `NO_MEMBER`.
        member_values = members(values, [*kinds]) or {NO_MEMBER: [None] * len(values)}
        arrays = [array(each, kinds.get(name), tell) for name, each in member_values.items()]
        return pa.StructArray.from_arrays(arrays, [*member_values], mask=null_mask)
    kind = _scalar_type(values, classes) if kind is None else kind
    if kind == pa.float64():
        for each in values if int in classes else ():
            if type(each) is int and abs(each) > 1 << 53 and float(Decimal(each)) != each:
                tell("rounded", str(each))
        return pa.array([each if each is None else float(Decimal(each)) for each in values], kind)
    if kind != pa.string():
        return pa.array(values, kind)
    texts = values if classes == {str} else [*map(_text, values)]
    with contextlib.suppress(UnicodeEncodeError):
        return pa.array(texts, kind)
    return pa.array([text and _encodable(text) for text in texts], kind)


def _scalar_type(values: list[Any], classes: set[type]) -> Any:
    if not classes or classes == {bool}:
        return pa.bool_() if classes else pa.null()
    if not classes <= {int, Decimal}:
        return pa.string()
    integers = [each for each in values if type(each) is int]
    # `-1 - n` maps the least int64 to the greatest, so that one bound serves both signs.
    largest = max(max(integers, default=0), -1 - min(integers, default=0))
    if largest >= 10**DECIMAL_DIGITS - 1:
        return pa.string()
    if Decimal in classes:
        return pa.float64()
    return pa.int64() if largest < 1 << 63 else pa.decimal128(DECIMAL_DIGITS, 0)


def _text(value: Any) -> str | None:
    return value if isinstance(value, str | None) else _json(value)


def _json(value: Any) -> str:
    """Return `value` as compact JSON. The standard encoder can't write a `Decimal` as a number."""
    if isinstance(value, dict):
        return "{" + ",".join([f"{_json(key)}:{_json(each)}" for key, each in value.items()]) + "}"
    if isinstance(value, list):
        return f"[{','.join([*map(_json, value)])}]"
    return str(value) if type(value) in (int, Decimal) else json.dumps(value, ensure_ascii=False)


def _encodable(text: str) -> str:
    """Replace halves of surrogate pairs, which remain where JavaScript has cut text in an emoji."""
    return _SURROGATE.sub("\ufffd", text)
