"""Finds rows of a CSV file or a sheet that look like totals or like further headers.

A last row such as `Total,60` below 10, 20 and 30 doubles the result of `sum(amount)`. Only the user
can know what such a row means, so it is still read as data, with a warning. These rows are found by
their values:

- A total equals the sum of all other rows, and a subtotal that of the group above or below it.
- A header repeats the columns' names, or has words where the other rows have numbers or dates.

Small numbers often add up by chance, as in 1, 2, 3. A sum therefore counts only if chance is an
unlikely cause, or if the row also differs from the others, for example by an empty cell. The word
"Total" is such a difference, for the files whose numbers prove nothing.

To keep the cost independent of a file's size, only its first and last rows are examined. Their sum
is not that of the file, so a long file's total is recognised by dwarfing all of them.

The *odds* of a row are a heuristic score, not a probability. A row is reported as a total if the
product of these factors reaches `ODDS_MIN`, which is 15. The figures are not derived from a model.

- Each column in which the row is a sum gives a factor, which grows with the size of the sum and the
  number of its terms (`_grand_total`, `_subtotals`).
- An unusual label in the last row gives 4 or 15 (`_odds_of_last_label`).
- An empty cell or a word where other rows have none gives 15 (`_stands_out`).
- Each of up to three numbers in the row that are no sums, such as an id, divides by 15.

For example, 60 below 10, 20 and 30 scores 18, and is reported. 3 below 1 and 2 scores 1, and is
reported only if something else sets its row apart.

`blocks.read` collects the first and last rows with `ends` while it reads a chunk, which is a file
or a range of its lines. It then calls `notes` for the warnings.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import Any

from grid.data.sql.arrow import pa
from grid.data.sql.readers import Chunk, Note
from grid.data.sql.reading.csv_text import shown
from grid.data.sql.reading.notations import GAPS, MISSING, resembles_value
from grid.data.sql.reading.schemas import folded

END_ROWS = 500
"""The number of rows that are examined at each end of a file."""
END_CELLS = 3000
"""A wide file has fewer rows examined, so that they have about this many cells."""
GLANCE_ROWS = 6
"""The number of rows at each end that a quick first check examines. If it finds nothing, the full
check is skipped. The first chunk of a CSV table and each sheet always get the full check.
"""
ODDS_MIN = 15
"""The score at which a row is reported as a total. 10 + 20 + 30 = 60 is just enough."""
LAST_ROW_ODDS = 4
"""The factor for a last row with an unusual label. With it, 10 + 30 = 40 is just enough."""
UNITS = 10**6
"""Numbers are counted in millionths, so that their sums are exact."""
_TOTAL = re.compile(r"(?i)(grand |sub)?(totals?|totale|totaal|sum|summe|gesamt(summe)?)( ?[:(].*)?")
_NUMBER = re.compile(r"[-+]?[0-9]{1,15}(\.[0-9]+)?")
_PLAIN_FROM_POINTS = str.maketrans("(\u2212", "--", f",) %$€£¥{GAPS}")
_PLAIN_FROM_COMMAS = str.maketrans("(\u2212,", "--.", f".) %$€£¥{GAPS}")
Columns = list[list[str]]
"""The examined cells as text, indexed by column and then by row."""


def ends(earlier: Any, block: Any) -> Any:
    """Return the first and the last `END_ROWS` rows that have been read, up to `block`.

    `earlier` is the result for the previous block, or None for the first block.
    """
    if earlier is not None:
        block = pa.concat_tables([earlier, block], promote_options="default")
    return _ends(block, END_ROWS)


def _ends(rows: Any, count: int) -> Any:
    return rows if len(rows) <= 2 * count else pa.concat_tables([rows[:count], rows[-count:]])


def notes(chunk: Chunk, rows: Any, row_count: int) -> list[Note]:
    """Return the warnings about `chunk`, which has `row_count` rows. `rows` comes from `ends`."""
    max_end_rows = min(END_ROWS, max(END_CELLS // rows.num_columns, 4 * GLANCE_ROWS))
    # Most chunks get a quick check of a few rows, and the full check only if that finds something.
    # `model` is the layout that a CSV file takes over from the table's first file, so it is None
    # for that file and for sheets. `start` is the chunk's offset in its file.
    skips_glance = chunk.model is None and not chunk.start
    sample_sizes = [max_end_rows] if skips_glance else [GLANCE_ROWS, max_end_rows]
    for end_rows in sample_sizes:
        cells = [_stripped(column) for column in _ends(rows, end_rows).columns]
        # We see the whole file if its two ends meet, it wasn't split into chunks (only a part has a
        # `first_line`), and the query didn't limit the rows to read (`chunk.rows`).
        is_whole = row_count <= 2 * end_rows and not chunk.first_line and chunk.rows is None
        # Each key completes the message below. Its value is the index of the first such row, or
        # None.
        row_by_suspicion = {
            "be a further header": next(_headers(rows.column_names, cells, not chunk.start), None),
            "hold totals": next(_totals(cells, is_whole), None),
        }
        # Stop if neither kind of row was found.
        if row_by_suspicion == dict.fromkeys(row_by_suspicion):
            break
    return [
        Note(
            suspicion.replace(" ", "-"),
            chunk.file.name,
            f"has a row that may {suspicion}, but was read as data: "
            f"'{shown(', '.join(texts[row] for texts in cells))}'. Leave such rows out with WHERE, "
            "or remove them",
        )
        for suspicion, row in row_by_suspicion.items()
        if row is not None
    ]


def _stripped(column: Any) -> list[str]:
    """Return the text of each cell of `column`, without the spaces around it."""
    return ["" if cell is None else str(cell).strip() for cell in column.to_pylist()]


def _headers(names: list[str], cells: Columns, starts_file: bool) -> Iterator[int]:
    """Yield the indexes of the rows that look like headers.

    `names` are the columns' names. With `starts_file`, row 0 is the file's first row of data.
    A header has units below the names, has words in columns of numbers or dates, or repeats the
    names.
    """
    if starts_file and _begins_with_units(cells):
        yield 0
    # A column counts as numbers or dates if at least two of its last four cells look so.
    value_columns = [column for column in cells if sum(map(resembles_value, column[-4:])) >= 2]
    name_spellings = [
        {name, name.lower(), name.upper(), name.title(), folded(name)} for name in names
    ]
    for index, row in enumerate(zip(*cells, strict=True)):
        # A word that recurs in its column, such as "unknown", stands for a missing value.
        words = {
            column[index]
            for column in value_columns
            if not column[index][:1].isdigit()
            and _is_word(column[index])
            and column.count(column[index]) == 1
        }
        # One such word suffices in a file's first row of data. Any other row needs two.
        words_needed = 1 if starts_file and index == 0 else 2
        is_wordy = len(words) >= words_needed and all(
            _is_word(column[index]) or not column[index] for column in value_columns
        )
        # A row is also a header if most of its cells repeat their columns' names.
        if is_wordy or 2 * sum(map(set.__contains__, name_spellings, row)) > len(row):
            yield index


def _begins_with_units(cells: Columns) -> bool:
    """Return whether the first row has units such as `%` or `1/s` above columns of values.

    A value is a number or a date. Empty cells are ignored, both in the row and in the columns.
    """
    cells_above_values = []
    # `MISSING` has the usual spellings of a missing value, such as "" and "NA".
    for first, *below in filter(None, cells):
        filled = [cell for cell in below if cell not in MISSING][:20]
        if filled and all(map(resembles_value, filled)):
            cells_above_values.append(first)
    # Placeholders such as `-` and `NA` say nothing. Of the other cells, none may be a value.
    units = [first for first in cells_above_values if first.strip("-?.") and first not in MISSING]
    return bool(units) and not any(resembles_value(first) or _is_null(first) for first in units)


def _is_null(cell: str) -> bool:
    return cell in MISSING or cell.lower().lstrip("+-") in ("nan", "inf", "infinity")


def _is_word(cell: str) -> bool:
    return any(map(str.isalpha, cell)) and not _is_null(cell) and not resembles_value(cell)


def _numbers(column: list[str]) -> list[int]:
    """Return the amounts in `column` in `UNITS`, with 0 for any other cell."""
    # Cells such as `1,5` or `1.234.567` show decimal commas. Both translations drop currencies and
    # thousands separators, and turn `(5)` into `-5`. They run once, on the joined cells.
    has_commas = re.search(r",\d\d?\b|\.\d{3}[.,]", " ".join(column))
    plain = _PLAIN_FROM_COMMAS if has_commas else _PLAIN_FROM_POINTS
    return [
        round(float(text) * UNITS) if _NUMBER.fullmatch(text) else 0
        for text in "\0".join(column).translate(plain).split("\0", len(column) - 1)
    ]


def _totals(cells: Columns, is_whole: bool) -> Iterator[int]:
    """Yield the indexes of rows that look like totals. `is_whole` is false for a sample."""
    # Convert only the columns that have a number in one of four cells near their ends.
    number_columns = [_numbers(each) for each in cells if any(_numbers(each[1:3] + each[-2:]))]
    # For each row that is a sum, this has the odds against chance in each column where it is.
    odds_by_row: dict[int, list[float]] = {}
    for column in number_columns:
        for index, column_odds in (_subtotals(column) | _grand_total(column, is_whole)).items():
            odds_by_row.setdefault(index, []).append(column_odds)
    # `each` is the list of a row's factors, whose product is its score.
    for index, each in odds_by_row.items():
        # The numbers that are no sums, such as an id, suggest an ordinary row.
        non_sum_count = sum(bool(column[index]) for column in number_columns) - len(each)
        if index == len(cells[0]) - 1:
            each.append(max(map(_odds_of_last_label, cells)))
        # Standing out multiplies the odds by `ODDS_MIN`. Each of up to three numbers that are no
        # sums divides them by it.
        factor = ODDS_MIN ** (_stands_out(cells, index) - min(non_sum_count, 3))
        if math.prod(each) * factor >= ODDS_MIN:
            yield index
    # Whatever its numbers, the last row (-1) counts if its first text is a word such as "Total".
    if len(cells) > 1 and _TOTAL.fullmatch(next((each[-1] for each in cells if each[-1]), "")):
        yield -1


def _odds_of_last_label(column: list[str]) -> int:
    """Return the factor by which the last cell of `column` suggests a total, or 1 if it doesn't.

    A label such as "All regions" below "East" and "West" is new in its column. It is also longer
    than those above it, or the column is not in alphabetical order.
    """
    *above, last = (cell.encode() for cell in column)
    longest = max(map(len, above))
    if not _is_word(column[-1]) or last in above:
        return 1
    if len(last) > 2 * longest:
        return ODDS_MIN
    return LAST_ROW_ODDS if len(last) > longest or column != sorted(column) else 1


def _stands_out(cells: Columns, index: int) -> bool:
    """Return whether a row has a cell that ordinary rows wouldn't have.

    That is a word such as "Total", an empty cell in a column that is mostly filled, or a word in a
    column that begins mostly with numbers or dates.
    """
    return any(
        _TOTAL.fullmatch(column[index])
        or (not column[index] and 2 * column.count("") < len(column))
        or (_is_word(column[index]) and 2 * sum(map(resembles_value, column[:9])) > len(column[:9]))
        for column in cells
    )


def _grand_total(column: list[int], is_whole: bool) -> dict[int, float]:
    """Return `{row: odds}` if a row holds the sum of all other numbers in `column`, or else {}."""
    # A column that includes its own total adds up to twice that total.
    total = sum(column) // 2
    term_count = len(column) - column.count(0) - 1
    if not is_whole:
        # A sample can't be added up. Accept the first or the last row (-1) outright if it dwarfs
        # all others, by a factor that grows from 2 to 40 with the size of the sample.
        *_, second_largest, largest = 0, *sorted(map(abs, column))
        is_huge = term_count >= GLANCE_ROWS and largest > second_largest * max(2, len(column) / 25)
        return {index: math.inf for index in (0, -1) if is_huge and abs(column[index]) == largest}
    if term_count < 2 or not total or total not in column:
        return {}
    # The odds start as the total, counted in the column's `unit`: the largest amount that divides
    # all its numbers, such as 1 or 0.01. `UNITS` caps it at 1. A sorted column has no cap (0
    # doesn't affect a gcd), because 10, 20, 30 add up as easily as 1, 2, 3.
    unit = math.gcd(*column, 0 if _is_sorted(column) else UNITS)
    # More numbers rarely add up to one of them, so 2, 3, 4 and more terms multiply the odds by 1,
    # 3, 12 and 60. But if a term exceeds the total, signs cancel out, and more terms lower the
    # odds. For 10, 20, 30, 60, the odds are 60 / 10 * 3 = 18.
    is_largest = abs(total) == max(map(abs, column))
    odds = (
        abs(total)
        / unit
        * (math.factorial(min(term_count, 5)) / 2 if is_largest else 1 / term_count)
    )
    # A total of a single digit proves nothing, so it gets the neutral odds of 1.
    return {column.index(total): odds if abs(total) >= 10 * math.gcd(unit, UNITS) else 1}


def _subtotals(column: list[int]) -> dict[int, float]:
    """Return `{row: odds}` for one subtotal if `column` is a series of groups and their sums.

    The groups must begin at an end of the file. The column is scanned from both ends, because each
    sum may stand below or above its group. A sorted column is taken to have no subtotals.

    A number closes a group if it equals the growth of the running sum since the group began. That
    holds if `sum before - number` is a running sum at which a group may begin:

        number  sum before  sum before - number  outcome
        10       0          -10                  (a group begins at 0)
        20      10          -10
        30      30            0                  closes it; the next may begin at 60
         5      60           55
         7      65           58
        12      72           60                  closes that one

    Earlier beginnings are kept, since any match may be a coincidence.
    """
    # A subtotal must reach 10 of the column's units, such as 1 or 0.01. With both signs it must
    # reach 1000, because such numbers have small sums, which meet by chance far more often.
    min_subtotal = (1000 if min(column) < 0 < max(column) else 10) * math.gcd(*column, UNITS)
    for indexes in () if _is_sorted(column) else (range(len(column)), range(len(column))[::-1]):
        # For each running sum at which a group may begin, this has the count of non-zero numbers
        # up to there, and the rows of the subtotals that led there.
        group_starts: dict[int, tuple[int, list[int]]] = {0: (0, [])}
        running_sum = 0
        for count, index in enumerate(index for index in indexes if column[index]):
            if start := group_starts.get(running_sum - column[index]):
                count_at_start, earlier_subtotals = start
                # A group with one term or a small sum continues the chain, but is no evidence.
                is_evidence = count - count_at_start > 1 and abs(column[index]) >= min_subtotal
                subtotal_rows = [*earlier_subtotals, index] if is_evidence else earlier_subtotals
                group_starts[running_sum + column[index]] = count + 1, subtotal_rows
                # Four groups are needed. Two suffice if at most one row, a grand total, follows.
                if len(subtotal_rows) >= (2 if abs(index - indexes[-1]) <= 1 else 4):
                    return {subtotal_rows[0]: ODDS_MIN ** len(subtotal_rows)}
            running_sum += column[index]
    return {}


def _is_sorted(column: list[int]) -> bool:
    return sorted(column) in (column, column[::-1])
