"""The tasks add a revenue column to their data frames."""

from multiprocessing import Pool

import pandas as pd


def total_revenue(frame):
    frame["revenue"] = frame["units"] * frame["price"]
    return frame["revenue"].sum()


if __name__ == "__main__":
    sales = pd.DataFrame(
        {
            "region": ["north", "south", "north", "east", "south", "east", "north"],
            "units": [3, 5, 2, 8, 1, 4, 6],
            "price": [9.5, 4.0, 12.0, 2.5, 30.0, 7.25, 3.0],
        }
    )
    groups = {region: frame.copy() for region, frame in sales.groupby("region")}
    with Pool(2) as pool:
        totals = pool.map(total_revenue, groups.values())
    for (region, frame), total in zip(groups.items(), totals, strict=True):
        print(f"{region}: {len(frame)} orders, {frame['units'].sum()} units, {total:.2f}")
