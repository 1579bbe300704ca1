"""Writes the table `t` of the Spark queries to the Parquet file that its argument names."""

import sys
from datetime import date, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq

ROWS = pa.table(
    {
        "id": [1, 2, 3, 4],
        "shop": ["Oslo", "Rome", "Oslo", None],
        "n": [7, -3, 2, None],
        "x": [2.5, -1.75, 12345678.0, None],
        "price": pa.array(
            [Decimal("138.39"), Decimal("1.00"), Decimal("2.51"), None], pa.decimal128(10, 2)
        ),
        "s": ["ab12 cd34", "o'neil mc-coy", " a.b,c|d ", None],
        "path": ["/item/123", "/about", "/item/77", None],
        "digits": ["12", "007", "3", None],
        "day": [date(2024, 1, 31), date(2023, 12, 31), date(2024, 2, 29), None],
        "ts": [
            datetime(2024, 1, 31, 23, 30, 5, 250000),
            datetime(2023, 12, 31, 1, 2, 3),
            datetime(2024, 3, 10, 12),
            None,
        ],
        "stamp": ["2024-01-31 23:30:05", "2023-12-31 01:02:03", "2024-03-10 12:00:00", None],
        "tags": [["b", "a", "b"], ["c", None], ["z", "y"], None],
        "nums": [[3, 1, 2], [5, None], [8, 8], None],
        "doc": ['{"a": {"b": 1}, "c": [1, 2], "d": "x"}', '{"d": null}', "oops", None],
    }
)

if __name__ == "__main__":
    pq.write_table(ROWS, sys.argv[1])
