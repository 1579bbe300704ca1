"""Finds the values and types that `grid.sql` returns for the queries that people type every day."""

from pathlib import Path

import grid

ORDERS = """\
id,cust,city,qty,price,day,ts,note
1,10,Oslo,1,10.50,2024-01-31,2024-01-31 23:30:00,a-b-c
2,10,Oslo,2,20.25,2024-02-29,2024-02-29 08:15:30,Hello World
3,11,Lima,5,7.75,2024-03-03,2024-03-03 12:00:00,
4,12,Lima,8,2.50,2024-12-30,2024-12-30 00:00:01,x1y22
5,11,Paris,3,99.99,2023-07-08,2023-07-08 17:45:00,  pad\x20
6,,Paris,4,,2023-01-01,2023-01-01 05:00:00,Zoë
"""
PEOPLE = "ID,name\n1,Ann\n3,Bob\n"


def answers(queries):
    """Yield the name and the value of each fact. The tables are written to the working folder."""
    Path("o.csv").write_text(ORDERS, encoding="utf-8")
    Path("up.csv").write_text(PEOPLE)
    for query in queries:
        tables = {
            name: f"{name}.csv"
            for name in ("o", "up")
            if f" {name} " in f"{query} ".replace(")", " ")
        }
        try:
            rows = grid.sql(query, **tables).to_arrow()
        except grid.SqlError:
            continue
        yield f"{query}: types", [str(each) for each in rows.schema.types]
        if "using sample" not in query:
            values = [
                repr([None if cell is None else str(cell) for cell in row])
                for row in zip(*(each.to_pylist() for each in rows.columns), strict=True)
            ]
            yield f"{query}: values", values if "order by" in query else sorted(values)
