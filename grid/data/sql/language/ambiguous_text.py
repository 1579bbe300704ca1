"""Warns of string functions and casts whose results differ between common SQL engines.

For example, `upper('ß')` is 'SS' here, but one letter in DuckDB. Programs rely on our meaning, so
it stays, and the query gets a warning. A *finding* is one line of that warning, such as `LETTERS`
below. It states our meaning, an unambiguous way to write it ("for that"), and a way to write the
other meaning.

Each `@rule` is called for the nodes of its kinds in the query's sqlglot tree, where a function call
is an `exp.Anonymous`. These rules replace nothing. They record a finding in one of two ways, and
`checker.py` prints it afterwards:

- If the query's text shows the problem, as a backslash in a LIKE pattern does, `context.doubt`
  records a finding that is always printed.
- If only rare values differ, a warning for every `upper(s)` would teach users to ignore warnings. A
  `Suspicion` therefore pairs the finding with a regular expression for those values. It is printed
  only if a sample of `s` matches.
"""

from __future__ import annotations

import re
from typing import Final

from sqlglot import exp

from grid.data.sql import is_datafusion_55
from grid.data.sql.language.engine import is_a
from grid.data.sql.language.rules import Context, Suspicion, rule
from grid.data.sql.language.tree import is_call, user_of

# These are the findings.
DIGITS: Final = (
    r"\d and \s know the digits and spaces of all scripts. Write \p{Nd} and \p{space} for that, "
    r"or [0-9] and [ \t\n\f\r]"
)
WORDS: Final = (
    r"\w and \b know the letters of all scripts. Write [\pL\pN_] and (?u:\b) for that, "
    r"or [a-zA-Z0-9_] and (?-u:\b)"
)
DOLLAR: Final = r"$1 or $name in a replacement is a group. Write \1 for that, or $$1 for plain text"
BACKSLASH: Final = (
    r"a backslash in LIKE is an escape. Add ESCAPE '\' for that, and double it for plain text"
)
DOUBLED: Final = r"\\1 in a replacement is a group. Write \1 for that, or \\${}1 for plain text"
SPACES: Final = (
    "trim keeps the non-breaking spaces in this text. Write trim(s, ' ') for that, "
    r"or regexp_replace(s, '^\p{Zs}+|\p{Zs}+$', '', 'g') to remove them"
)
LETTERS: Final = (
    "upper and lower follow Unicode's full rules for ß, İ, a final Σ and ligatures. "
    "Replace such letters first: upper(replace(s, 'ß', 'SS')) for that, "
    "or upper(replace(s, 'ß', 'ẞ')) for one letter"
)
OFFSET: Final = (
    "a cast converts text with an offset to UTC. Write s::TIMESTAMPTZ first for that, "
    "or regexp_extract(s, '^.{10}[ T0-9:.]*') for the local time"
)
# These patterns match the affected values. This one matches Unicode's spaces other than ' '.
_WIDE_SPACE: Final = "[\xa0\u1680\u2000-\u200a\u202f\u205f\u3000]"
# Text with such a space at either end, where `trim` would leave it.
_PADDED: Final = f"^ *{_WIDE_SPACE}|{_WIDE_SPACE} *$"
# A time with an offset other than zero, such as '10:30+02:00'.
_WITH_OFFSET: Final = r":\d\d(\.\d+)? ?[+-](?!00(:?00)?$)\d\d"
_CHECKS_BY_FUNCTION: Final = {
    **dict.fromkeys(("upper", "ucase"), (LETTERS, "[ßŉǰΐΰև\ufb00-\ufb17]")),
    **dict.fromkeys(("lower", "lcase"), (LETTERS, r"İ|\wΣ\b")),
    "date": (OFFSET, _WITH_OFFSET),
    **dict.fromkeys(("trim", "ltrim", "rtrim"), (SPACES, _PADDED)),
}
"""Each function of one argument maps to its finding, and to a pattern for the affected values."""
# A date with a two-digit year, or one of the words 'infinity' and 'epoch'.
_UNUSUAL_DATE: Final = r"(?i)^ *(\d\d?[-/]\d\d?[-/]\d\d?\b|-?inf(inity)?$|epoch$)"
_EXPONENT: Final = (
    "in DataFusion 55, try_cast to a decimal gives null for '1e3'. "
    "Write arrow_try_cast(s, 'Decimal128(18, 2)') for that, or try_cast(s AS DOUBLE)"
)
_CHECKS_BY_CAST_TYPE: Final = {
    ("date",): (
        "try_cast to a date reads '20240105', but no year of two digits. "
        "Write arrow_try_cast(s, 'Date32') for that, or try_strptime with your pattern",
        rf"{_UNUSUAL_DATE}|^ *\d{{8}} *$",
    ),
    ("timestamp", "timestampntz", "timestamptz", "datetime"): (
        "try_cast to a timestamp gives null for '24-01-05', '2024-1-5T9:30', PM and the hour 24. "
        "Write arrow_try_cast(s, 'Timestamp(us)') for that, or try_strptime with your pattern",
        rf"{_UNUSUAL_DATE}|[ T]24:00|-\dT|^ *\d{{4}}[-/].*\d [AP]M *$",
    ),
    ("time",): (
        "try_cast to a time reads '2:30 PM', and accepts no date. "
        "Write arrow_try_cast(s, 'Time64(ns)') for that, or try_strptime(s, PATTERN)::TIME",
        r"(?i)^\d+[-/]\d+[-/]|\d ?[AP]M$|^24:00",
    ),
    ("interval",): (
        "try_cast to an interval gives null for '01:30:00' and '2 days ago'. "
        "Write arrow_try_cast(s, 'Interval(MonthDayNano)') for that, "
        "or add the units to the text, as in s || ' seconds'",
        r"\d:\d| ago$",
    ),
    ("decimal",): (
        "try_cast to a decimal gives null for '1_000'. "
        "Write arrow_try_cast(s, 'Decimal128(18, 2)') for that, "
        "or try_cast(replace(s, '_', '') AS DOUBLE)",
        r"^[-+ \d.]+_[-+\d]",
    ),
    ("double", "float"): (
        "try_cast to a float gives null for '1_000'. "
        "Write arrow_try_cast(s, 'Float64') for that, or replace(s, '_', '') first",
        r"^[-+ \d.]+_\d",
    ),
    ("boolean",): (
        "try_cast to a boolean reads 'on' and 'off', and ignores spaces. "
        "Write arrow_try_cast(s, 'Boolean') for that, or a CASE with your words",
        r"(?i)^(on|off)$|^\s+\w|\w\s+$",
    ),
}
"""Each group of types maps to its finding, and to a pattern for the affected text.

Where only one engine can read a text, a plain CAST fails in the other, and so needs no warning.
"""


@rule(exp.Anonymous)
def _call(node: exp.Expr, context: Context) -> None:
    """Check a call such as `upper(s)`."""
    if node.name.lower() in _CHECKS_BY_FUNCTION and len(node.expressions) == 1:
        _warn_if_sample_matches(
            node.expressions[0], *_CHECKS_BY_FUNCTION[node.name.lower()], context
        )


@rule(exp.Trim)
def _trim(node: exp.Expr, context: Context) -> None:
    """Check `trim(s)`. A call that names the characters to remove is unambiguous."""
    if not node.expression:
        _warn_if_sample_matches(node.this, SPACES, _PADDED, context)


@rule(exp.Cast, exp.TryCast)
def _cast(node: exp.Expr, context: Context) -> None:
    """Check a cast of text, for offsets and for spellings that engines read differently."""
    kind = node.args["to"]
    if kind.is_type(*exp.DataType.TEMPORAL_TYPES) and not kind.is_type("timestamptz"):
        _warn_if_sample_matches(node.this, OFFSET, _WITH_OFFSET, context)
    is_silent = isinstance(node, exp.TryCast)
    for types, (finding, pattern) in _CHECKS_BY_CAST_TYPE.items():
        if is_silent and kind.is_type(*types):
            _warn_if_sample_matches(node.this, finding, pattern, context)
    if is_silent and kind.is_type("decimal") and is_datafusion_55():
        _warn_if_sample_matches(node.this, _EXPONENT, r"^[-+ \d.]+[eE][-+\d]", context)


def _warn_if_sample_matches(value: exp.Expr, finding: str, pattern: str, context: Context) -> None:
    """Have `finding` printed if a sample of the text `value` matches `pattern`."""
    if is_a(value, "text"):
        context.suspicions.append(Suspicion(finding, value, pattern))


@rule(exp.Anonymous)
def _regular_expression(node: exp.Expr, context: Context) -> None:
    """Check the pattern and the replacement in a call such as `regexp_replace(s, p, r)`."""
    if not node.name.lower().startswith(("regexp_", "rlike")) or not node.expressions[1:]:
        return
    _, pattern, *rest = node.expressions
    _check_character_classes(pattern, context)
    # `regexp_extract(s, '[0-9]+')::INT` can't drop a fraction, since the pattern has no point. Flag
    # the enclosing cast, so that `ambiguities.py` doesn't warn of that.
    if is_call(node, "regexp_extract"):
        user_of(node).meta["has_no_fraction"] = "." not in pattern.name
    if is_call(node, "regexp_replace"):
        # `rest[:1]` is the replacement. `$1` in it is a group, and so is `$name` if the pattern has
        # named groups. `$$` and the empty `${}` are not.
        has_names = _literal_matches([pattern], r"\(\?P?<", ignored=r"\\.")
        if _literal_matches(
            rest[:1], r"\$[\w{]" if has_names else r"\$[\d{]", ignored=r"\$\$|\$\{\}"
        ):
            context.doubt(DOLLAR)
        # Look for exactly two backslashes before a digit.
        if _literal_matches(rest[:1], r"(?<!\\)\\\\\d"):
            context.doubt(DOUBLED)


@rule(exp.RegexpLike, exp.RegexpILike, exp.SimilarTo)
def _match(node: exp.Expr, context: Context) -> None:
    _check_character_classes(node.expression, context)


def _check_character_classes(node: exp.Expr, context: Context) -> None:
    r"""Warn if the pattern `node` has `\w`, `\b`, `\d` or `\s`, or their negations.

    Here they cover all of Unicode, and elsewhere only ASCII. An escaped backslash starts no class,
    and `(?u:\b)` and `(?-u:\b)` already say which meaning is wanted.
    """
    if _literal_matches([node], r"\\[wWbB]", ignored=r"\\\\|\(\?-?u:\\.\)"):
        context.doubt(WORDS)
    if _literal_matches([node], r"\\[dDsS]", ignored=r"\\\\"):
        context.doubt(DIGITS)


def _literal_matches(nodes: list[exp.Expr], pattern: str, ignored: str = "") -> bool:
    """Return whether a string literal among `nodes` matches `pattern`, once the matches of
    `ignored` have been removed from it.
    """
    return any(
        re.search(pattern, re.sub(ignored, "", each.name)) for each in nodes if each.is_string
    )


@rule(exp.Like, exp.ILike)
def _like(node: exp.Expr, context: Context) -> None:
    """Warn of a backslash in a LIKE pattern, unless an ESCAPE clause settles its meaning."""
    pattern = node.expression
    if pattern.is_string and "\\" in pattern.name and not isinstance(node.parent, exp.Escape):
        context.doubt(BACKSLASH)
