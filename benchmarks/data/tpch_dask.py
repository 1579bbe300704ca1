"""The TPC-H queries, written for Dask's data frames because Dask has no SQL.

The order of the joins is chosen by hand, and small results are sorted in pandas.

pandas would store decimals and dates as slow Python objects. Dask therefore reads copies of the
files in which decimals are floats and dates are timestamps.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import dask
import dask.dataframe as dd
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq


def join(frame: Any, *steps: tuple[Any, str, str]) -> Any:
    for other, left, right in steps:
        frame = frame.merge(other, left_on=left.split(), right_on=right.split())
    return frame


def during(frame: Any, column: str, start: str, end: str) -> Any:
    return frame[(frame[column] >= pd.Timestamp(start)) & (frame[column] < pd.Timestamp(end))]


def where(frame: Any, column: str, *values: Any) -> Any:
    return (
        frame[frame[column] == values[0]] if len(values) == 1 else frame[frame[column].isin(values)]
    )


def priced(lines: Any) -> Any:
    return lines.assign(value=lines.l_extendedprice * (1 - lines.l_discount))


def total(frame: Any, keys: str, columns: str = "value") -> Any:
    return frame.groupby(keys.split())[columns.split()].sum().reset_index()


def ordered(frame: Any, keys: str, columns: str = "") -> Any:
    """Compute the result and sort it. A key that begins with "-" sorts in descending order."""
    rows = (frame[columns.split()] if columns else frame).compute()
    rising = {key.lstrip("-"): key[0] != "-" for key in keys.split()}
    return rows.round({"value": 7}).sort_values([*rising], ascending=[*rising.values()])


class Queries:
    """Has one method for each query and one attribute for each table."""

    def __init__(self, folder: Path, tables: Sequence[str]) -> None:
        for table in tables:
            (folder / "dask" / table).mkdir(parents=True, exist_ok=True)
            for file in (folder / table).iterdir():
                rows = pq.read_table(file)
                for at, (name, column) in enumerate(
                    zip(rows.column_names, rows.columns, strict=True)
                ):
                    if pa.types.is_decimal(column.type):
                        rows = rows.set_column(
                            at, name, column.cast(pa.string()).cast(pa.float64())
                        )
                    elif pa.types.is_date(column.type):
                        rows = rows.set_column(at, name, column.cast(pa.timestamp("us")))
                pq.write_table(rows, folder / "dask" / table / file.name, store_schema=False)
            setattr(self, table, dd.read_parquet(folder / "dask" / table))

    def rows(self, number: int) -> list[tuple[Any, ...]]:
        found = getattr(self, f"q{number}")()
        return (
            list(map(tuple, found.astype(object).values))
            if isinstance(found, pd.DataFrame)
            else [(float(found) or None,)]
        )

    def nations(self, region: str) -> Any:
        return join(
            self.nation, (where(self.region, "r_name", region), "n_regionkey", "r_regionkey")
        )

    def suppliers(self, nations: Any) -> Any:
        return join(self.supplier, (nations, "s_nationkey", "n_nationkey"))

    def q1(self) -> Any:
        lines = priced(during(self.lineitem, "l_shipdate", "1900", "1998-09-03"))
        lines = lines.assign(charge=lines.value * (1 + lines.l_tax), n=1)
        keys = "l_returnflag l_linestatus"
        sums = ordered(
            total(lines, keys, "l_quantity l_extendedprice value charge l_discount n"), keys
        )
        n, discount = sums.pop("n"), sums.pop("l_discount")
        return sums.assign(
            quantity=sums.l_quantity / n, price=sums.l_extendedprice / n, discount=discount / n, n=n
        )

    def q2(self) -> Any:
        parts = self.part[(self.part.p_size == 15) & self.part.p_type.str.endswith("BRASS")]
        suppliers = self.suppliers(self.nations("EUROPE"))
        offers = join(
            self.partsupp,
            (parts, "ps_partkey", "p_partkey"),
            (suppliers, "ps_suppkey", "s_suppkey"),
        )
        best = offers.merge(
            offers.groupby("p_partkey").ps_supplycost.min().reset_index(),
            on=["p_partkey", "ps_supplycost"],
        )
        columns = "s_acctbal s_name n_name p_partkey p_mfgr s_address s_phone s_comment"
        return ordered(best, "-s_acctbal n_name s_name p_partkey", columns)[:100]

    def q3(self) -> Any:
        lines = join(
            where(self.customer, "c_mktsegment", "BUILDING"),
            (during(self.orders, "o_orderdate", "1900", "1995-03-15"), "c_custkey", "o_custkey"),
            (during(self.lineitem, "l_shipdate", "1995-03-16", "2100"), "o_orderkey", "l_orderkey"),
        )
        sums = total(priced(lines), "l_orderkey o_orderdate o_shippriority")
        return ordered(sums, "-value o_orderdate", "l_orderkey value o_orderdate o_shippriority")[
            :10
        ]

    def q4(self) -> Any:
        late = self.lineitem[self.lineitem.l_commitdate < self.lineitem.l_receiptdate][
            ["l_orderkey"]
        ].drop_duplicates()
        orders = join(
            during(self.orders, "o_orderdate", "1993-07", "1993-10"),
            (late, "o_orderkey", "l_orderkey"),
        )
        return ordered(total(orders.assign(value=1), "o_orderpriority"), "o_orderpriority")

    def q5(self) -> Any:
        lines = join(
            self.nations("ASIA"),
            (self.customer, "n_nationkey", "c_nationkey"),
            (during(self.orders, "o_orderdate", "1994", "1995"), "c_custkey", "o_custkey"),
            (self.lineitem, "o_orderkey", "l_orderkey"),
            (self.supplier, "l_suppkey n_nationkey", "s_suppkey s_nationkey"),
        )
        return ordered(total(priced(lines), "n_name"), "-value")

    def q6(self) -> Any:
        lines = during(self.lineitem, "l_shipdate", "1994", "1995")
        lines = lines[lines.l_discount.between(0.05, 0.07) & (lines.l_quantity < 24)]
        return (lines.l_extendedprice * lines.l_discount).sum().compute()

    def q7(self) -> Any:
        two = where(self.nation, "n_name", "FRANCE", "GERMANY")
        buyers = join(
            self.customer, (two.rename(columns={"n_name": "buyer"}), "c_nationkey", "n_nationkey")
        )
        lines = join(
            during(self.lineitem, "l_shipdate", "1995", "1997"),
            (self.suppliers(two), "l_suppkey", "s_suppkey"),
            (
                join(self.orders, (buyers[["c_custkey", "buyer"]], "o_custkey", "c_custkey")),
                "l_orderkey",
                "o_orderkey",
            ),
        )
        lines = priced(lines[lines.n_name != lines.buyer])
        return ordered(
            total(lines.assign(year=lines.l_shipdate.dt.year), "n_name buyer year"),
            "n_name buyer year",
        )

    def q8(self) -> Any:
        lines = join(
            where(self.part, "p_type", "ECONOMY ANODIZED STEEL"),
            (self.lineitem, "p_partkey", "l_partkey"),
            (during(self.orders, "o_orderdate", "1995", "1997"), "l_orderkey", "o_orderkey"),
            (
                join(self.customer, (self.nations("AMERICA"), "c_nationkey", "n_nationkey"))[
                    ["c_custkey"]
                ],
                "o_custkey",
                "c_custkey",
            ),
            (self.suppliers(self.nation), "l_suppkey", "s_suppkey"),
        ).pipe(priced)
        lines = lines.assign(
            year=lines.o_orderdate.dt.year, brazil=lines.value.where(lines.n_name == "BRAZIL", 0)
        )
        sums = ordered(total(lines, "year", "brazil value"), "year")
        return sums[["year"]].assign(share=sums.brazil / sums.value)

    def q9(self) -> Any:
        lines = join(
            self.part[self.part.p_name.str.contains("green")],
            (self.partsupp, "p_partkey", "ps_partkey"),
            (self.suppliers(self.nation), "ps_suppkey", "s_suppkey"),
            (self.lineitem, "p_partkey s_suppkey", "l_partkey l_suppkey"),
            (self.orders, "l_orderkey", "o_orderkey"),
        ).pipe(priced)
        lines = lines.assign(
            year=lines.o_orderdate.dt.year,
            profit=lines.value - lines.ps_supplycost * lines.l_quantity,
        )
        return ordered(total(lines, "n_name year", "profit"), "n_name -year")

    def q10(self) -> Any:
        returned = where(self.lineitem, "l_returnflag", "R")
        lines = join(
            during(self.orders, "o_orderdate", "1993-10", "1994"),
            (returned, "o_orderkey", "l_orderkey"),
        )
        top = total(priced(lines), "o_custkey").nlargest(20, "value")
        named = join(
            top,
            (self.customer, "o_custkey", "c_custkey"),
            (self.nation, "c_nationkey", "n_nationkey"),
        )
        return ordered(
            named, "-value", "c_custkey c_name value c_acctbal n_name c_address c_phone c_comment"
        )

    def q11(self) -> Any:
        stock = join(
            self.partsupp,
            (self.suppliers(where(self.nation, "n_name", "GERMANY")), "ps_suppkey", "s_suppkey"),
        )
        sums = ordered(
            total(stock.assign(value=stock.ps_supplycost * stock.ps_availqty), "ps_partkey"),
            "-value",
        )
        return sums[sums.value > sums.value.sum() * 0.0001]

    def q12(self) -> Any:
        lines = where(
            during(self.lineitem, "l_receiptdate", "1994", "1995"), "l_shipmode", "MAIL", "SHIP"
        )
        lines = lines[
            (lines.l_commitdate < lines.l_receiptdate) & (lines.l_shipdate < lines.l_commitdate)
        ]
        lines = join(lines, (self.orders, "l_orderkey", "o_orderkey"))
        high = lines.o_orderpriority.isin(["1-URGENT", "2-HIGH"]).astype(int)
        return ordered(
            total(lines.assign(high=high, low=1 - high), "l_shipmode", "high low"), "l_shipmode"
        )

    def q13(self) -> Any:
        orders = self.orders[~self.orders.o_comment.str.contains("special.*requests")]
        both = self.customer.merge(orders, left_on="c_custkey", right_on="o_custkey", how="left")
        counts = both.groupby("c_custkey").o_orderkey.count().to_frame()
        return ordered(total(counts.assign(value=1), "o_orderkey"), "-value -o_orderkey")

    def q14(self) -> Any:
        lines = priced(
            join(
                during(self.lineitem, "l_shipdate", "1995-09", "1995-10"),
                (self.part, "l_partkey", "p_partkey"),
            )
        )
        return (
            100
            * lines.value.where(lines.p_type.str.startswith("PROMO"), 0).sum()
            / lines.value.sum()
        ).compute()

    def q15(self) -> Any:
        sums = total(priced(during(self.lineitem, "l_shipdate", "1996", "1996-04")), "l_suppkey")
        named = ordered(
            join(self.supplier, (sums, "s_suppkey", "l_suppkey")),
            "s_suppkey",
            "s_suppkey s_name s_address s_phone value",
        )
        return named[named.value == named.value.max()]

    def q16(self) -> Any:
        parts = where(self.part, "p_size", 49, 14, 23, 45, 19, 3, 36, 9)
        parts = parts[
            (parts.p_brand != "Brand#45") & ~parts.p_type.str.startswith("MEDIUM POLISHED")
        ]
        good = self.supplier[~self.supplier.s_comment.str.contains("Customer.*Complaints")]
        offers = join(
            self.partsupp, (parts, "ps_partkey", "p_partkey"), (good, "ps_suppkey", "s_suppkey")
        )
        counts = offers.groupby(["p_brand", "p_type", "p_size"]).ps_suppkey.nunique().reset_index()
        return ordered(counts, "-ps_suppkey p_brand p_type p_size")

    def q17(self) -> Any:
        parts = where(where(self.part, "p_brand", "Brand#23"), "p_container", "MED BOX")
        lines = join(self.lineitem, (parts, "l_partkey", "p_partkey"))[
            ["p_partkey", "l_quantity", "l_extendedprice"]
        ].compute()
        return (
            lines.l_extendedprice[
                lines.l_quantity < 0.2 * lines.groupby("p_partkey").l_quantity.transform("mean")
            ].sum()
            / 7
        )

    def q18(self) -> Any:
        sums = total(self.lineitem, "l_orderkey", "l_quantity")
        large = join(
            sums[sums.l_quantity > 300],
            (self.orders, "l_orderkey", "o_orderkey"),
            (self.customer, "o_custkey", "c_custkey"),
        )
        return ordered(
            large,
            "-o_totalprice o_orderdate",
            "c_name c_custkey o_orderkey o_orderdate o_totalprice l_quantity",
        )[:100]

    def q19(self) -> Any:
        lines = where(
            where(self.lineitem, "l_shipmode", "AIR", "AIR REG"),
            "l_shipinstruct",
            "DELIVER IN PERSON",
        )
        lines = priced(join(lines, (self.part, "l_partkey", "p_partkey")))

        def fits(brand: int, size: str, first: str, quantity: int, most: int) -> Any:
            packed = lines.p_container.isin(
                [f"{size} {kind}" for kind in (first, "BOX", "PACK", "PKG")]
            )
            sized = lines.l_quantity.between(quantity, quantity + 10) & lines.p_size.between(
                1, most
            )
            return (lines.p_brand == f"Brand#{brand}") & packed & sized

        chosen = (
            fits(12, "SM", "CASE", 1, 5)
            | fits(23, "MED", "BAG", 10, 10)
            | fits(34, "LG", "CASE", 20, 15)
        )
        return lines.value.where(chosen, 0).sum().compute()

    def q20(self) -> Any:
        parts = self.part[self.part.p_name.str.startswith("forest")]
        lines = join(
            during(self.lineitem, "l_shipdate", "1994", "1995"), (parts, "l_partkey", "p_partkey")
        )
        sold = total(lines, "l_partkey l_suppkey", "l_quantity")
        stock = join(self.partsupp, (sold, "ps_partkey ps_suppkey", "l_partkey l_suppkey"))
        excess = stock[stock.ps_availqty > 0.5 * stock.l_quantity]
        named = join(
            self.suppliers(where(self.nation, "n_name", "CANADA")),
            (excess, "s_suppkey", "ps_suppkey"),
        )
        return ordered(named, "s_name", "s_name s_address").drop_duplicates()

    def q21(self) -> Any:
        late = self.lineitem[self.lineitem.l_receiptdate > self.lineitem.l_commitdate]
        every, slow = (
            each.groupby("l_orderkey").l_suppkey.agg(["min", "max"]).reset_index()
            for each in (self.lineitem, late)
        )
        lines = join(
            self.suppliers(where(self.nation, "n_name", "SAUDI ARABIA")),
            (late, "s_suppkey", "l_suppkey"),
            (where(self.orders, "o_orderstatus", "F"), "l_orderkey", "o_orderkey"),
            (slow[slow["min"] == slow["max"]][["l_orderkey"]], "l_orderkey", "l_orderkey"),
            (every[every["min"] != every["max"]][["l_orderkey"]], "l_orderkey", "l_orderkey"),
        )
        return ordered(total(lines.assign(value=1), "s_name"), "-value s_name")[:100]

    def q22(self) -> Any:
        coded = where(
            self.customer.assign(code=self.customer.c_phone.str[:2]),
            "code",
            "13",
            "31",
            "23",
            "29",
            "30",
            "18",
            "17",
        )
        mean, buyers = dask.compute(
            coded[coded.c_acctbal > 0].c_acctbal.mean(), self.orders.o_custkey.unique()
        )
        idle = coded[(coded.c_acctbal > mean) & ~coded.c_custkey.isin(buyers.to_numpy())]
        return ordered(total(idle.assign(n=1), "code", "n c_acctbal"), "code")
