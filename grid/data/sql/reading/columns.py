"""Infers the type of each column of a CSV, JSON or Excel table from all of its rows.

The rows are spread over tasks, and each task reads them in blocks, so nobody sees a whole column.
Each block is therefore summed up as `Evidence`, which can be added up. The script adds the evidence
of all tasks, and chooses one `Reading` for each column.

A *notation* is a way to spell values (`notations.py`). These are the main ones:

    PLAIN     1234.5, true and ISO dates
    POINT     1,234.5
    COMMA     1.234,5
    EITHER    both 2.5 and 2,5, for a table whose files come from different countries
    ORDERS    the three notations of dates: day first, month first and year first

The core of the evidence is `kinds`. It maps each notation that fits all values so far to the
narrowest Arrow type (`kind`) that holds them. Adding evidence intersects the notations and widens
the types, so the outcome doesn't depend on how the rows are divided. For example, showing only
POINT and COMMA:

    block    its own `kinds`             the sum so far              reading if the table ends
    NA       None (no value)             None                        text
    1,500    POINT: int, COMMA: float    POINT: int, COMMA: float    text, as it is ambiguous
    2,5      COMMA: float                COMMA: float                floats: 1.5 and 2.5
    soon     {} (nothing fits)           {}                          text

The functions are used in this order:

1. A file's reader marks the columns whose text is to be inferred, with `guessed`.
2. `rules_of` finds the notations that the user's options allow for a column.
3. `examined` adds a block to the evidence.
4. `decided` chooses the readings.
5. `typed` parses a block by its reading.

One file proves nothing about the spelling of another, so each file also has evidence of its own
(`examined_alone`). If that allows only the decimal comma, the file is read so (`for_file`). If it
allows two readings, the user gets a warning.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeAlias

from grid.data.sql.arrow import pa, pc
from grid.data.sql.errors import SqlError
from grid.data.sql.reading import notations, schemas, times
from grid.data.sql.reading.notations import (
    COMMA,
    EITHER,
    ORDERS,
    PLAIN,
    POINT,
    ByNotation,
    Calendar,
    Digits,
    Notation,
)
from grid.data.sql.reading.options import TABLE_TYPES, Options, arrow_type

SAMPLED_CELLS = 32
"""The number of a block's cells that tell whether a column of text is mostly numbers or dates."""
CELLS_MAX = 50_000
"""The number of a column's distinct cells at which we stop looking for two that become the same
number, such as the codes 250.1 and 250.10. Few columns of codes have more, and hashing all the
cells of a key or a measurement would slow down every conversion.
"""
RETURNED_CELLS_MAX = 2_000
"""The number of a column's distinct cells that a task returns, which take about 20 kB."""
PADDING_ROWS = 10_000
"""The number of rows in which each task searches a column of text for invisible characters."""
_INVISIBLE = r"^\s|\s$|\x{a0}|[\x{300}-\x{36f}]"
"""Matches padding, non-breaking spaces, and accents that are stored apart from their letters."""
_DECIMAL_POINT = re.compile(r"\.(?!\d{3}\s*$)|\b0\.|\d{4}\.")
"""Matches a point in a plain number that can't be a thousands separator."""


def guessed(name: str, only_times: bool = False, has_floats: bool = False) -> Any:
    """Return the field for a column of text whose type is to be decided for the whole table.

    `only_times` is for strings of JSON. The column can then become a date or a time, but not a
    number or a boolean, unless other rows have such values. `has_floats` says that some values were
    stored as floats, so their points are decimal points.
    """
    if only_times:
        guess = "times"
    elif has_floats:
        guess = "floats"
    else:
        guess = "all"
    return pa.field(name, pa.string(), metadata={"guess": guess})


def any_case(name: str, kind: Any) -> Any:
    """Return the field for a column of structs whose members' names are case-insensitive.

    If other rows widen the column's type, the file is read a second time. The reader that marks a
    column must then be able to produce the wider type.
    """
    return pa.field(name, kind, metadata={"case": "any"})


def is_any_case(column: Any) -> bool:
    """Return whether the Arrow field `column` was made by `any_case`."""
    return b"case" in (column.metadata or ())


def is_guessed(column: Any) -> bool:
    """Return whether the Arrow field `column` was made by `guessed`."""
    return b"guess" in (column.metadata or ())


class Cell(NamedTuple):
    """A value that a message can quote."""

    text: str
    file: str
    row: int | None
    """The number of its row below the header, or None if the task didn't read the file's start."""


class Reading(NamedTuple):
    """The decision about a column: its type, and the notation in which its text is parsed."""

    kind: Any
    notation: Notation = PLAIN


Readings: TypeAlias = dict[str, Reading]
"""The way in which each column is read."""


class Rules(NamedTuple):
    """The choices that a table's options leave for one column."""

    notations: tuple[Notation, ...]
    """The allowed notations, best first."""
    kind: Any
    """The type that the user has demanded, or None."""
    missing: tuple[str, ...]
    """The markers that mean null, unless the column is text."""
    is_used_as_text: bool = False
    """True if the query treats the column as text, so that no notation is guessed for it."""


def rules_of(name: str, options: Options) -> Rules:
    """Return the rules that the checked `options` of a call such as `read_csv` give a column."""

    def column_option(key: str) -> Any:
        """Return this column's value of an option, which may be a dict by column name."""
        value = options.get(key)
        if not isinstance(value, dict):
            return value
        similar = (
            each for key, each in value.items() if schemas.folded(key) == schemas.folded(name)
        )
        return value.get(name) or next(similar, None)

    type_name = column_option("types") or column_option(TABLE_TYPES)
    kind = arrow_type(type_name) if type_name else None
    if kind is None and options.get("all_varchar"):
        kind = pa.string()
    missing = ("",) if "nullstr" in options else notations.MISSING
    # A column that must be text has no notations.
    if kind == pa.string():
        return Rules((), kind, missing)
    # `as_text` is an internal option, which names the columns that the query treats as text.
    as_text = {*map(schemas.folded, options.get("as_text", ()))}
    is_used_as_text = kind is None and not as_text.isdisjoint(("*", schemas.folded(name)))
    # Collect the notations of numbers, and then those of dates. A separator that the user has
    # chosen replaces all guessed notations of numbers.
    plain = PLAIN
    numbers = () if is_used_as_text else notations.NUMBERS
    if "decimal_separator" in options or "thousands" in options:
        decimal = options.get("decimal_separator", "," if options.get("thousands") == "." else ".")
        default_thousands = COMMA.thousands if decimal == "," else ""
        plain = notations.Plain(has_floats=decimal == ".")
        numbers = (Digits(decimal, options.get("thousands", default_thousands)),)  # type: ignore[assignment]
    patterns = [
        each for each in (column_option("timestampformat"), column_option("dateformat")) if each
    ]
    # A `Calendar` is a notation of dates: an order of day, month and year, and a `strptime`
    # pattern, which is "" unless a single format is demanded.
    user_calendars = [Calendar(times.order_of(each), each) for each in patterns]
    dates: tuple[Notation, ...] = () if is_used_as_text else notations.DATES
    # If the user's pattern fixes the order of day and month, no other order is guessed. Only the
    # first of `DATES` remains, which reads the dates whose order is beyond doubt.
    dates = dates[:1] if any(each.order for each in user_calendars) else dates
    return Rules((*user_calendars, plain, *numbers, *dates), kind, missing, is_used_as_text)


@dataclass(frozen=True)
class Evidence:
    """A summary of the values that one column has in some rows.

    `kinds` decides the column's type, helped by flags such as `is_text` and `has_huge`. The fields
    of type `Cell` are examples for the warnings that `findings.py` writes.
    """

    kinds: ByNotation | None = None
    """The notations that fit, best first, with their types.

    None means that no value was seen, so any notation may still fit. An empty dict means that all
    are ruled out, so the column is text.
    """
    is_text: bool = False
    """True if some rows came as text that is to be parsed. The column may still get any type."""
    has_markers: bool = False
    """True if some block had nothing but markers of missing values, such as NA."""
    has_huge: bool = False
    """True if an integer has 19 digits. It is probably a key, which a float would garble."""
    example: Cell | None = None
    """The last value that ruled out some notations but not all, or else the first value."""
    culprit: Cell | None = None
    """The value that ruled out the last notation."""
    resembles_values: bool = False
    """True if most values of some block look like numbers or dates."""
    sorts_as_text: bool = True
    """True if the values seem to be codes of one length, such as 01234."""
    old_year: Cell | None = None
    """A date whose two-digit year may belong to the previous century."""
    invisible: Cell | None = None
    """A cell with characters that a user can't see, such as trailing spaces (`_INVISIBLE`)."""
    has_unquoted: bool = False
    """False if all values are strings of JSON, which don't become numbers or booleans."""
    is_any_case: bool = False
    """True if the members of the column's structs are matched in any case."""
    has_year_last: bool = False
    """True if some date, such as 12/25/23, can't begin with a two-digit year."""
    by_chunk: tuple[Evidence, ...] = ()
    """The separate evidence of each file, or part of a file, that one task has read. Adding
    evidence drops it.
    """
    cells: tuple[str, ...] = ()
    """A sample of distinct cells, in which `notations.merged` looks for two spellings of one
    number, such as the codes 250.1 and 250.10.

    A task compares more cells than it returns, and begins its sample with any pair that it found.
    """

    def __add__(self, other: Evidence) -> Evidence:
        """Return the evidence of both sets of rows: the common notations, with wider types."""
        kinds = self.kinds
        has_huge = self.has_huge or other.has_huge
        example = self.example or other.example
        culprit = self.culprit or other.culprit
        if kinds is None or other.kinds is None:
            kinds = other.kinds if kinds is None else kinds
        else:
            wider = {
                notation: schemas.wider(kind, other.kinds[notation], other.is_any_case)
                for notation, kind in kinds.items()
                if notation in other.kinds
            }
            # `wider` returns text if two types have nothing else in common, which rules the
            # notation out. So does a float, if it would round a huge integer.
            unfit = (pa.string(), pa.float64()) if has_huge else (pa.string(),)
            kinds = {notation: kind for notation, kind in wider.items() if kind not in unfit}
            if not kinds:
                culprit = culprit or other.example
            elif len(kinds) < len(self.kinds or ()):
                example = other.example or example
        return Evidence(
            kinds,
            self.is_text or other.is_text,
            self.has_markers or other.has_markers,
            has_huge,
            example,
            culprit,
            self.resembles_values or other.resembles_values,
            self.sorts_as_text and other.sorts_as_text,
            self.old_year or other.old_year,
            self.invisible or other.invisible,
            self.has_unquoted or other.has_unquoted,
            self.is_any_case or other.is_any_case,
            self.has_year_last or other.has_year_last,
            # A full sample still takes two cells, which may be the pair that a task has found.
            cells=self.cells + other.cells[: 2 if len(self.cells) >= CELLS_MAX else None],
        )

    @property
    def is_quoted(self) -> bool:
        """True if the values would be numbers or booleans if they were not strings of JSON."""
        kinds = (self.kinds or {}).values()
        return bool(kinds) and not self.has_unquoted and not any(map(pa.types.is_temporal, kinds))

    @property
    def rivals(self) -> list[Notation]:
        """The notations that fit equally well but give different values. There may be none."""
        fitting = [] if self.is_quoted else [*(self.kinds or ())]
        # Notations compete in two groups: the orders of day, month and year, and the two meanings
        # of `1,500`. A group matters only if the best notation is in it. `15` fits both POINT and
        # COMMA, but its best notation is PLAIN, so it has no rivals.
        group = next(
            (each for each in (ORDERS, (POINT, COMMA)) if fitting[:1] and fitting[0] in each), ()
        )
        rivals = [notation for notation in fitting if notation in group]
        return rivals if len(rivals) > 1 else []

    @property
    def best(self) -> Notation | None:
        """The first of the notations that fit, or None."""
        return next(iter(self.kinds or ()), None)

    @property
    def is_regional(self) -> bool:
        """True if the spelling may vary by country: the values are floats, or are not plain."""
        return self.best not in (None, PLAIN) or (self.kinds or {}).get(PLAIN) == pa.float64()

    def reading(self, rules: Rules, usual: Notation | None = None) -> Reading:
        """Return how to read the column.

        If several notations are `rivals`, the column stays text, unless one of them is `usual`, the
        notation that the table's other columns have.
        """
        if self.kinds is None:
            # A column of nothing but markers remains text, since "NA" may mean North America.
            return Reading(rules.kind or (pa.string() if self.has_markers else pa.null()))
        if not self.kinds or self.is_quoted or (self.rivals and usual not in self.rivals):
            return Reading(pa.string())
        # Some rows hold lists or structs, and others text that can't be parsed into those.
        if self.is_text and any(map(pa.types.is_nested, self.kinds.values())):
            return Reading(pa.string())
        # A query that treats JSON's times as text expects their fractions of a second as spelled.
        has_fraction = not self.has_unquoted and self.example and "." in self.example.text
        if rules.is_used_as_text and has_fraction and self.best == PLAIN:
            return Reading(pa.string())
        notation = usual if usual and self.rivals else next(iter(self.kinds))
        return Reading(self.kinds[notation], notation)


TableEvidence: TypeAlias = dict[str, Evidence]
"""The evidence about each column of a table or a file."""


def decided(evidence: TableEvidence, rules: Mapping[str, Rules]) -> Readings:
    """Return how to read each column of a table, given the evidence of all its rows.

    If a column doesn't show whether the day or the month comes first, it follows the columns that
    do, provided that they agree and spell dates alike. `12/25/2023` says nothing about `10-11-12`.
    Likewise, `1.200` is 1200 if all other columns with fractions have decimal commas.
    """
    # 1. Decide each column by itself. A column with rivals is text for now.
    readings = {
        name: column_evidence.reading(rules[name]) for name, column_evidence in evidence.items()
    }
    orders = {name: each.notation for name, each in readings.items() if each.notation in ORDERS}

    def date_shape(name: str) -> str:
        cell = evidence[name].example
        return times.pattern_of(cell.text if cell else "", "dmy")

    # 2. Settle ambiguous dates. `date_shape` uses one fixed order for all columns, so that it
    # compares only the separators and the forms of the parts.
    for name, column_evidence in evidence.items():
        if column_evidence.rivals:
            similar_orders = {
                order for other, order in orders.items() if date_shape(other) == date_shape(name)
            }
            readings[name] = column_evidence.reading(
                rules[name], similar_orders.pop() if len(similar_orders) == 1 else None
            )
    # 3. Settle columns such as `1.200`, which are floats so far but integers under COMMA.
    floats = [name for name, each in readings.items() if each.kind == pa.float64()]
    maybe_thousands = [
        name for name in floats if (evidence[name].kinds or {}).get(COMMA) == pa.int64()
    ]
    if {readings[name].notation for name in floats if name not in maybe_thousands} == {COMMA}:
        readings |= dict.fromkeys(maybe_thousands, Reading(pa.int64(), COMMA))
    return readings


def for_file(readings: Readings, file_evidence: TableEvidence) -> Readings:
    """Return the table's `readings`, adjusted for one file.

    If some files have decimal points and others commas, the table's notation is EITHER, which reads
    `1.200` as 1.2. A file that also has `3,5` evidently uses COMMA, so its `1.200` is 1200.
    """
    comma_columns = (
        name
        for name, column_evidence in file_evidence.items()
        if (readings[name].notation, column_evidence.best) == (EITHER, COMMA)
    )
    return {**readings, **{name: Reading(readings[name].kind, COMMA) for name in comma_columns}}


def examined_alone(
    file_evidence: Evidence,
    task_evidence: Evidence,
    values: Any,
    column: Any,
    rules: Rules,
    file: str,
    row: int | None,
) -> Evidence:
    """Return `file_evidence` with a block added, as `examined` does but mostly without parsing.

    `task_evidence` covers all files that the task has read, and already includes the block. One
    file can't rule out more notations than all of them together. Once it has ruled out as many, its
    block can add nothing.
    """
    if (file_evidence.kinds, file_evidence.has_year_last) == (
        task_evidence.kinds,
        task_evidence.has_year_last,
    ):
        return file_evidence
    # One value such as `2.5` proves that this file uses decimal points too. It can then adopt the
    # task's evidence, with an example of its own.
    is_plain = task_evidence.best == PLAIN and is_guessed(column)
    for text in values[: notations.TRIED_ROWS].to_pylist() if is_plain else ():
        if text and _DECIMAL_POINT.search(text):
            return replace(task_evidence, example=Cell(text, file, None))
    return examined(file_evidence, values, column, rules, file, row)[0]


def examined(
    known: Evidence, values: Any, column: Any, rules: Rules, file: str, row: int | None
) -> tuple[Evidence, ByNotation]:
    """Add one block's `values` of the Arrow field `column` to the evidence that is `known`.

    `row` is the number of the block's first row in `file`. Returns the new evidence, and the parsed
    values in each notation that fits the block.
    """
    allowed = [each for each in rules.notations if known.kinds is None or each in known.kinds]
    # 1. Values that come with a type, such as JSON's numbers, need no parsing. They fit each
    # notation that `keeps` their type, which means that their plain spelling has the same meaning
    # in it. For example, COMMA keeps integers, but not floats.
    if not is_guessed(column):
        if pa.types.is_null(values.type):
            return known, {}
        kind = rules.kind or schemas.wider(pa.null(), values.type)
        kinds = {each: kind for each in allowed if kind != pa.string() and each.keeps(kind)}
        return known + Evidence(kinds, has_unquoted=True, is_any_case=is_any_case(column)), {}
    # 2. Stop early if the column is already known to be text (`kinds` is empty, as opposed to
    # None), or if the block has no values.
    known = known if known.is_text else replace(known, is_text=True)
    if known.kinds == {} or values.null_count == len(values):
        return known, {}
    if (texts := _trimmed(values, rules)).null_count == len(texts):
        return known + Evidence(has_markers=True), {}
    # `guessed` has set this metadata. "times" marks strings of JSON, which become numbers only if
    # the user demands a type.
    has_unquoted = column.metadata[b"guess"] != b"times" or rules.kind is not None
    if column.metadata[b"guess"] == b"floats":
        allowed = [each for each in allowed if each.keeps(pa.float64())]

    def with_texts(part: Any) -> tuple[Evidence, ByNotation]:
        """Return the evidence with the texts `part` added, and their values by notation."""
        values_by_notation = (
            notations.parsed(part, allowed, rules.kind) if part.null_count < len(part) else None
        )
        if values_by_notation is None:
            return known, {}
        # Look for integers of 19 digits among the values in the best notation.
        best = next(iter(values_by_notation.values()), texts)
        extremes = pc.min_max(best).as_py().values() if best.type == pa.int64() else ()
        kinds = {notation: each.type for notation, each in values_by_notation.items()}
        has_huge = any(abs(n) >= 10**18 for n in extremes)
        added = Evidence(kinds, has_huge=has_huge, has_unquoted=has_unquoted)
        return known + added, values_by_notation

    def cell(at: int) -> Cell:
        return Cell(texts[at].as_py(), file, None if row is None else row + at)

    # 3. Parse the block, which narrows the notations and widens the types.
    evidence, values_by_notation = with_texts(texts)
    kinds = evidence.kinds or {}
    # 4. Gather the examples and hints from which `findings.py` writes its warnings. `known.kinds is
    # None` means that these are the column's first values, and `not kinds` that this block has made
    # it text.
    first_index = pc.index(texts.is_valid(), True).as_py()
    if known.kinds is None:
        evidence = replace(evidence, example=cell(first_index))
    if not kinds or known.kinds is None:
        evidence = _with_sample_hints(evidence, known, texts)
    if not kinds:
        at = pc.index(pc.match_substring_regex(values[:PADDING_ROWS], _INVISIBLE), True).as_py()
        if at >= 0:
            evidence = replace(evidence, invisible=cell(at)._replace(text=values[at].as_py()))
    # 5. If this block has ruled out notations, find the cell that did so. It ends the shortest
    # prefix that leaves as few notations as the whole block. The search parses many prefixes, so
    # plain columns and ordinary text skip it.
    has_narrowed = known.kinds is None or len(kinds) < len(known.kinds)
    is_notable = evidence.resembles_values or rules.kind is not None
    if has_narrowed and PLAIN not in kinds and is_notable and allowed:
        at = _shortest_prefix_end(
            lambda part: len(with_texts(part)[0].kinds or ()) == len(kinds), texts, first_index
        )
        # The cell is the `culprit` if no notation is left, and otherwise the `example`.
        blamed = {"example" if kinds else "culprit": cell(at)}
        evidence = replace(evidence, **blamed)  # type: ignore[arg-type]
    elif not kinds:
        evidence = replace(evidence, culprit=cell(first_index))
    evidence = _with_year_doubts(evidence, texts, values_by_notation, cell, first_index)
    return evidence, values_by_notation


def _with_year_doubts(
    evidence: Evidence,
    texts: Any,
    values_by_notation: ByNotation,
    cell: Callable[[int], Cell],
    first_index: int,
) -> Evidence:
    """Return `evidence` with any doubt that a two-digit year leaves about a date's meaning.

    The century may be unclear. And `25/03/01` may begin with its year, until some date fails to
    parse that way.
    """
    best = next(iter(evidence.kinds or ()), PLAIN)
    if isinstance(best, Calendar) and not best.pattern and not evidence.old_year:
        evidence = replace(evidence, old_year=_old_year(values_by_notation[best], cell))
    if isinstance(best, Calendar) and best in ORDERS and not evidence.has_year_last:
        year_first_notation = Calendar(
            "", times.year_first((evidence.example or cell(first_index)).text, best.order)
        )
        fits = year_first_notation.pattern and notations.parsed(texts, [year_first_notation])
        evidence = replace(evidence, has_year_last=not fits)
    return evidence


def sampled(cells: Any, known: Evidence, rules: Rules) -> tuple[str, ...]:
    """Return `Evidence.cells` for a task that has seen the distinct `cells` of a column."""
    texts = _trimmed(cells, rules).drop_null()
    (kind, notation) = known.reading(rules)
    return (*notations.merged(texts, notation, kind), *texts[:RETURNED_CELLS_MAX].to_pylist())


def _with_sample_hints(evidence: Evidence, known: Evidence, texts: Any) -> Evidence:
    """Add what a sample of `texts` looks like. `known` is the evidence of the earlier blocks."""
    present = texts.drop_null()
    sample = present.take([*range(0, len(present), len(present) // SAMPLED_CELLS + 1)]).to_pylist()
    value_like = [each for each in sample if len(each) < 50 and notations.resembles_value(each)]
    return replace(
        evidence,
        resembles_values=known.resembles_values or 2 * len(value_like) >= len(sample),
        sorts_as_text=known.sorts_as_text and notations.are_codes(sample),
    )


def _shortest_prefix_end(holds: Callable[[Any], bool], texts: Any, first: int) -> int:
    """Return the last index of the shortest prefix of `texts` for which `holds` is true.

    It bisects from the index `first`. Short prefixes are cheap to test, so it tries `first` itself,
    and then lets the prefix grow at most fourfold in each step.
    """
    low = first
    high = len(texts) - 1
    while low < high:
        middle = low if low == first else min((low + high) // 2, 4 * low)
        if holds(texts[: middle + 1]):
            high = middle
        else:
            low = middle + 1
    return low


def _old_year(moments: Any, cell: Callable[[int], Cell]) -> Cell | None:
    """Return the latest date if it has a two-digit year that other programs read as 19xx."""
    latest = pc.max(moments)
    year = latest.cast("string").as_py()[:4]
    # We read 30 to 68 as 2030 to 2068, whereas Excel, for example, reads 1930 to 1968.
    if not "2030" <= year <= "2068" or not year.isdigit():
        return None
    latest_cell = cell(pc.index(moments, latest).as_py())
    # A cell that spells out all four digits leaves no doubt.
    return None if year in latest_cell.text else latest_cell


def typed(values: Any, reading: Reading, rules: Rules, already_parsed: ByNotation) -> Any:
    """Parse a block's text `values` by `reading`. `already_parsed` is the second result of
    `examined`.

    Raises SqlError if they don't fit, which means that the file has changed since it was examined.
    """
    if reading.kind == pa.string():
        return values
    parsed_earlier = already_parsed.get(reading.notation)
    if parsed_earlier is not None and parsed_earlier.type == reading.kind:
        return parsed_earlier
    if (texts := _trimmed(values, rules)).null_count == len(texts):
        return pa.nulls(len(texts), reading.kind)
    if not (parsed := notations.parsed(texts, [reading.notation], reading.kind)):
        raise SqlError(
            f"values such as {texts.drop_null()[0]} don't fit their column's type, {reading.kind}. "
            "Choose another with the option types, as in read_csv(…, types = {'day': 'VARCHAR'})"
        )
    return parsed[reading.notation]


def _trimmed(texts: Any, rules: Rules) -> Any:
    """Strip whitespace from the values, and replace the markers of missing values with null."""
    if isinstance(texts, pa.ChunkedArray):
        texts = texts.chunk(0) if texts.num_chunks == 1 else texts.combine_chunks()
    # Most columns have neither, and searching their raw bytes (Arrow's third buffer) shows that
    # many times faster. There is no marker if no marker's first byte occurs and no value is empty.
    data = bytes(texts.buffers()[2] or b"")
    trimmed = pc.ascii_trim_whitespace(texts) if any(c in data for c in b" \t\n\v\f\r") else texts
    may_have_marker = any(marker.encode()[0] in data for marker in rules.missing if marker)
    if not may_have_marker and pc.min(pc.binary_length(trimmed)).as_py():
        return trimmed
    is_missing = pc.is_in(trimmed, pa.array(rules.missing))
    return pc.if_else(is_missing, None, trimmed) if is_missing.true_count else trimmed
