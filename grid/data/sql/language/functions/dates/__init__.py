"""Translates everything that concerns dates, timestamps and intervals.

- `timestamps.py` chooses the unit and the zone of timestamps, so that 9999-12-31 works.
- `intervals.py` multiplies and compares intervals.
- `calendar.py` has the functions that take dates apart, round them and count between them.
- `text.py` has those that write and read dates by a pattern, which `patterns.py` translates.

Where dialects disagree about a name, it has DuckDB's meaning.
"""

from grid.data.sql.language.functions.dates import calendar, intervals, text, timestamps

__all__ = ["calendar", "intervals", "text", "timestamps"]
