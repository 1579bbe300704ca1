"""Warns if a query compares a column of text with a date, a time or a number as if both were text.

If the other side has a type, as `DATE '2024-01-01'` and `5` do, DataFusion converts the text to it,
and fails on a value that it can't read. A string such as '2024-01-01' has no type of its own.
Beside text it stays text, so `'Nov-23' >= '2024-01-01'` is true.

Types alone can't tell whether that is a mistake, because ISO dates are often kept as text and then
compare correctly. We therefore look at a sample of the column, and ask only whether its values are
spelled like the string. No other spelling needs to be known. The sample is read only if a query has
such a comparison. Below, the string in the query is called the *bound*.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from sqlglot import exp

from grid.data.sql.language.engine import is_a
from grid.data.sql.language.samples import Samples
from grid.data.sql.language.tree import ALL_COMPARISONS, ORDERINGS

BOUNDS_MAX = 16
"""The number of strings in one list, such as that of IN, that are held against the sample."""
_TIME = re.compile(r"[12]\d{3}-[01]\d(-\d\d([ T]\d\d:.*)?)?|\d\d:\d\d(:[\d.]+)?")
_NUMBER = re.compile(r"[-+]?\d+(\.\d+)?")


def doubtful_comparisons(tree: exp.Expr, samples: Samples) -> Iterator[tuple[str, str]]:
    """Yield the name of the column and a warning for each doubtful comparison in `tree`."""
    for node, operand, others in _operands(tree):
        strings = (each for other in others for each in samples.values(other, is_constant=True))
        bounds = [each for each in strings if _TIME.fullmatch(each) or _NUMBER.fullmatch(each)]
        if bounds and (column := operand.find(exp.Column)) and is_a(operand, "text"):
            values = samples.values(operand)
            for bound in bounds[:BOUNDS_MAX]:
                if misfit := _misfit(values, bound, isinstance(node, ORDERINGS)):
                    yield column.name, _warning(column.name, misfit, bound)


def _warning(name: str, odd: str, bound: str) -> str:
    remedy = f"to_timestamp({name}, FORMAT)" if _TIME.fullmatch(bound) else "a cast"
    return (
        f"the column {name} is text, with values such as {odd[:40]!r}, "
        f"so it is compared with '{bound}' letter by letter. Convert it with {remedy}, "
        f"or write '{bound}'::TEXT if you mean text"
    )


def _operands(tree: exp.Expr) -> Iterator[tuple[exp.Expr, exp.Expr, list[exp.Expr]]]:
    """Yield each node that compares, with an operand and all that this operand is compared with.

    The column may be on either side, so `x IN (a, b)` yields `x` with `[a, b]`, and then `a` and
    `b`, each with `[x]`. So does `CASE x WHEN a … WHEN b …`. In sqlglot, `x` is "this", the WHEN
    branches are "ifs", and ELSE is "default".
    """
    for node in tree.find_all(*ALL_COMPARISONS, exp.Case):
        if node.this:
            rest = (e for e in node.iter_expressions() if e.arg_key not in ("this", "default"))
            others = [each.this if each.arg_key == "ifs" else each for each in rest]
            yield node, node.this, others
            yield from ((node, each, [node.this]) for each in others)


def _misfit(values: list[str], bound: str, is_ordered: bool) -> str:
    """Return one of `values` which shows that they can't be compared with `bound` as text, or "".

    One such value spoils an ordering. A test for equality is in doubt only if no value fits.
    """
    if _TIME.fullmatch(bound):
        # Compare the spellings up to the minutes, and only as far as both texts reach. Thus
        # '2023-11-05 10:30' fits the bound '2024-01', and '2023-11-05' fits '2024-01-01 00:00'. A
        # value that is shorter than the bound must still be a whole date.
        form = _form(bound[: len("2024-01-01 00:00")])
        misfits = [
            v for v in values if _form(v[: len(form)]) != form[: max(len(v), len("2024-01-01"))]
        ]
    elif 2 * sum(_form(each) != each for each in values) > len(values):
        # The bound is a number, and most values contain a digit.
        misfits = [each for each in values if not _fits_number(each, bound, is_ordered)]
    else:
        # This is ordinary text, which may well be compared with '0'.
        return ""
    return misfits[0] if misfits and (is_ordered or len(misfits) == len(values)) else ""


def _form(text: str) -> str:
    """Mask the digits of `text`, so that all dates of one spelling become equal."""
    return re.sub(r"\d", "\0", text)


def _fits_number(value: str, bound: str, is_ordered: bool) -> bool:
    """Return whether `value` can be compared as text with the numeric `bound`.

    For equality, any number can. For an ordering, the texts must compare as the numbers do. '9'
    doesn't fit the bound '10', because it is greater as text.
    """
    if not _NUMBER.fullmatch(value):
        # A year is a valid bound for ISO dates.
        return len(bound) == len("2024") and bool(_TIME.fullmatch(value))
    signs = (
        (value < bound, value > bound),
        (float(value) < float(bound), float(value) > float(bound)),
    )
    return not is_ordered or signs[0] == signs[1]
