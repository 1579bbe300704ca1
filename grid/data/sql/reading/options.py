"""Checks the options of a call such as `read_csv('a.txt', header = false)`.

The names and meanings are DuckDB's. Without options, a reader guesses a file's layout and types,
and an option replaces one such guess.

The tables `CSV`, `JSON` and `XLSX` list each format's options, and `checked` applies them. It also
reduces synonyms to one form, so that `{"sep": ";"}` reaches the readers as `{"delim": ";"}`.
"""

from __future__ import annotations

import codecs
import difflib
import re
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError

Options: TypeAlias = Mapping[str, Any]
"""The options of a call such as `read_csv(...)`, by their names."""

ALIASES = {
    **dict.fromkeys(("sep", "delimiter"), "delim"),
    **dict.fromkeys(("dtypes", "column_types"), "types"),
    "column_names": "names",
    "date_format": "dateformat",
    "timestamp_format": "timestampformat",
}
RANGE = re.compile(r"([A-Z]{1,3})?([1-9][0-9]*)?(?::([A-Z]{1,3})?([1-9][0-9]*)?)?")
"""Matches cells of a sheet, such as `B2:D9`. A side that is left out is the sheet's edge."""
TABLE_TYPES = "table types"
"""The internal option with the types that an append wants, for those columns that a file has."""
TYPE_NAMES = {
    "string": ("VARCHAR", "TEXT", "STRING", "CHAR", "UUID", "UTF8", "JSON"),
    "int64": ("BIGINT", "INT8", "LONG", "INT64"),
    "int32": ("INTEGER", "INT", "INT4"),
    "int16": ("SMALLINT", "INT2"),
    "int8": ("TINYINT",),
    "uint64": ("UBIGINT",),
    "float64": ("DOUBLE", "DOUBLE PRECISION", "FLOAT8", "FLOAT64"),
    "float32": ("FLOAT", "REAL", "FLOAT4"),
    "bool": ("BOOLEAN", "BOOL"),
    "date32": ("DATE",),
    "time64[us]": ("TIME",),
    "timestamp[us]": ("TIMESTAMP", "DATETIME"),
    "timestamp[ns]": ("TIMESTAMP_NS",),
}
"""SQL's names for each of Arrow's types. The first is the one that we print."""


def arrow_type(name: str) -> Any:
    """Return the Arrow type that SQL calls `name`. Raises SqlError if a column can't have it."""
    word = " ".join(name.upper().split())
    if match := re.fullmatch(r"(?:DECIMAL|NUMERIC) ?(?:\( ?(\d+) ?(?:, ?(\d+) ?)?\))?", word):
        digits, scale = (int(match[1]), int(match[2] or 0)) if match[1] else (18, 3)
        if max(1, scale) <= digits <= 38:
            return pa.decimal128(digits, scale)
    if word == "HUGEINT":
        return pa.decimal128(38, 0)
    if word in ("TIMESTAMPTZ", "TIMESTAMP WITH TIME ZONE"):
        return pa.timestamp("us", "UTC")
    for alias, names in TYPE_NAMES.items():
        if re.sub(r" ?\(\d+\)$", "", word) in names:
            return pa.type_for_alias(alias)
    type_names = ", ".join(names[0] for names in TYPE_NAMES.values())
    raise SqlError(
        f"a column can't be read as {name}. Choose {type_names}, TIMESTAMPTZ or DECIMAL(p,s)"
    )


def sql_type(kind: Any) -> str:
    """Return SQL's name for the Arrow type `kind`, or "" if `arrow_type` has none for it."""
    names = [each[0] for each in TYPE_NAMES.values()] + ["TIMESTAMPTZ"]
    if pa.types.is_decimal(kind):
        return f"DECIMAL({kind.precision},{kind.scale})"
    return next((name for name in names if arrow_type(name) == kind), "")


def literal(value: Any) -> str:
    """Return an option's value as it is written in SQL."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{literal(k)}: {literal(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(literal, value))}]"
    if isinstance(value, str):
        return "'" + value.replace("'", "''").replace("\t", r"\t") + "'"
    return "NULL" if value is None else str(value).lower()


def _is_flag(value: Any) -> bool:
    return value in (True, False)


def _is_punctuation(value: Any) -> bool:
    """Return whether `value` is empty, or one ASCII character that can be a quote or an escape."""
    # The ranges leave out letters, digits, NUL, DEL and the characters that break lines.
    return isinstance(value, str) and bool(re.fullmatch(r"[\x01-\t\x0e-/:-@\[-`{-~]?", value))


def _are_texts(value: Any, *containers: type) -> bool:
    """Return whether `value` is one of the `containers`, and holds only strings."""
    values = value.values() if isinstance(value, dict) else value
    return isinstance(value, containers) and all(isinstance(each, str) for each in values)


def _is_format(value: Any) -> bool:
    """Return whether `value` is a `strptime` pattern, or a dict with one for each column.

    A pattern needs at least one directive such as `%d`, and must not repeat any.
    """
    patterns = value.values() if isinstance(value, dict) else [value]
    return all(
        isinstance(each, str)
        and re.fullmatch(r"[^%]*(%-?[aAbBdfHIjmMpSyYzZ%][^%]*)+", each)
        and len(codes := re.findall("%-?(.)", each)) == len({*codes})
        for each in patterns
    )


def _is_encoding(value: Any) -> bool:
    try:
        "".encode(value)
        codecs.getincrementaldecoder(value)
    except (LookupError, TypeError, ValueError):
        return False
    return True


_FLAG = _is_flag, "true or false"
_FORMAT = _is_format, "a format such as '%d/%m/%Y', or one for each column: {'day': '%d/%m/%Y'}"
Checks = dict[str, tuple[Callable[[Any], bool], str]]
"""Maps an option's name to a test of its value, and to a description of valid values."""
CSV: Checks = {
    "header": _FLAG,
    "delim": (
        lambda value: isinstance(value, str) and bool(re.fullmatch(r'[^"\r\n\0]{1,4}', value)),
        r"up to four characters, such as ';' or '\t'",
    ),
    "skip": (lambda value: type(value) is int and value >= 0, "a number of lines, such as 2"),
    "quote": (_is_punctuation, "one punctuation mark, or '' for none"),
    "escape": (_is_punctuation, r"one punctuation mark, such as '\'"),
    "comment": (_is_punctuation, "one punctuation mark, such as '#', or '' for none"),
    "encoding": (_is_encoding, "an encoding such as 'utf-8', 'utf-16' or 'windows-1252'"),
    "names": (lambda value: _are_texts(value, list), "a list such as ['id', 'name']"),
    "types": (lambda value: _are_texts(value, dict, list), "types such as {'zip': 'VARCHAR'}"),
    "columns": (lambda value: _are_texts(value, dict), "all columns, such as {'id': 'BIGINT'}"),
    "dateformat": _FORMAT,
    "timestampformat": _FORMAT,
    "decimal_separator": (lambda value: value in (".", ","), "'.' or ','"),
    "thousands": (lambda value: value in ("", ".", ",", " ", "'", "_"), "',', '.', ' ' or ''"),
    "nullstr": (
        lambda value: isinstance(value, str) or _are_texts(value, list),
        "a string or a list of strings, such as ['NA', '-']",
    ),
    "all_varchar": _FLAG,
    "auto_detect": _FLAG,
    "null_padding": _FLAG,
    "ignore_errors": _FLAG,
    "keep_empty_rows": _FLAG,
    "sample_size": (lambda value: type(value) is int, "a number"),
}
"""The options of `read_csv`."""


def _as_in_csv(*keys: str) -> Checks:
    return {key: CSV[key] for key in keys}


# JSON and Excel share these options, which say how a cell becomes a value.
_VALUE_OPTIONS: Checks = {
    "types": (lambda value: _are_texts(value, dict), CSV["types"][1]),
    **_as_in_csv("dateformat", "timestampformat", "all_varchar", "decimal_separator", "thousands"),
}
JSON: Checks = {
    "format": (
        lambda value: value in ("auto", "array", "newline_delimited", "nd", "unstructured"),
        "'auto', 'array', 'newline_delimited' or 'unstructured'",
    ),
    **_VALUE_OPTIONS,
    **_as_in_csv("columns", "encoding", "ignore_errors", "sample_size", "auto_detect"),
    "maximum_object_size": CSV["sample_size"],
}
XLSX: Checks = {
    "sheet": (lambda value: isinstance(value, str), "a sheet's name, such as 'Sheet1'"),
    "range": (
        lambda value: (
            isinstance(value, str) and bool(RANGE.fullmatch(value.upper().replace("$", "")))
        ),
        "cells such as 'B2:D9' or 'B2:D'",
    ),
    **_as_in_csv("header", "skip"),
    **_VALUE_OPTIONS,
}


def checked(kind: str, given: Options) -> dict[str, Any]:
    """Return the options for files of the format `kind` by their main names.

    Raises SqlError if one is invalid.
    """
    others = {"json": ("read_json", JSON), "xlsx": ("read_xlsx", XLSX)}
    function, allowed = others.get(kind, ("read_csv", CSV))
    options = {}
    for name, value in given.items():
        if name == TABLE_TYPES:
            options[name] = value
            continue
        if (key := ALIASES.get(name, name)) not in allowed:
            option_names = [*allowed, "filename", "union_by_name", "hive_partitioning"]
            close_matches = difflib.get_close_matches(
                name,
                [*option_names, *(each for each, main in ALIASES.items() if main in allowed)],
                1,
                0.75,
            )
            advice = (
                f"Did you mean {close_matches[0]}?"
                if close_matches
                else f"It has: {', '.join(option_names)}"
            )
            raise SqlError(f"{function} has no option {name}. {advice}")
        is_valid, wanted = allowed[key]
        if not is_valid(value):
            raise SqlError(f"the option {name} of {function} is {literal(value)}. Give {wanted}")
        options[key] = value.replace(r"\t", "\t") if key == "delim" else value
    # `columns` is short for `names` and `types` together.
    if columns := options.pop("columns", None):
        options |= {"names": [*columns], "types": columns}
    # With `auto_detect = false`, fixed defaults take the place of the guesses.
    if not options.pop("auto_detect", True) and allowed is CSV:
        defaults = {"header": False, "skip": 0, "delim": ",", "encoding": "utf-8", "escape": ""}
        options = defaults | {"comment": "", "all_varchar": True} | options
    # The default "?" keeps two absent options from counting as equal.
    if options.get("thousands") == options.get("decimal_separator", "?"):
        raise SqlError(f"the options thousands and decimal_separator of {function} must differ")
    # `arrow_type` is called only to raise its error for an unknown type.
    types = options.get("types", ())
    for name in types.values() if isinstance(types, dict) else types:
        arrow_type(name)
    return options
