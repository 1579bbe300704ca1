"""The tasks fill the gaps in their data frames in place and return the frames."""

from multiprocessing import Pool

import pandas as pd


def clean(frame):
    frame["missing"] = frame["reading"].isna()
    frame.ffill(inplace=True)
    return frame


def main():
    readings = {
        "attic": [21.0, None, 23.5, 24.0],
        "cellar": [11.0, 11.5, None, None, 12.0],
        "porch": [7.0, 8.5, 9.0],
    }
    frames = [pd.DataFrame({"sensor": name, "reading": row}) for name, row in readings.items()]
    with Pool() as pool:
        cleaned = pd.concat(pool.map(clean, frames), ignore_index=True)
    print(f"kept {len(cleaned)} of {sum(len(frame) for frame in frames)} rows")
    print(cleaned.groupby("sensor").agg({"reading": "mean", "missing": "sum"}).round(2))


if __name__ == "__main__":
    main()
