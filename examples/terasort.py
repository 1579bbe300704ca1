# /// script
# requires-python = ">=3.11"
# dependencies = ["numpy>=2"]
# ///
"""TeraSort: sort more records than fit into memory.

Each record is a line of 100 bytes, whose first 10 bytes are its key.

    # Make 5 GB, sort them, check the result:
    grid submit examples/terasort.py --gb 5
    # Sort a folder's files into output/:
    grid submit --file records examples/terasort.py --input records

The sort is a shuffle in three steps:

1. Sample the keys, to choose the range of keys for each reducer.
2. Each mapper stores one file, in which the records are grouped by reducer.
3. Each reducer reads its part of every such file, directly from the peer that has it, and sorts.
"""

import argparse
import itertools

import numpy as np

import grid

RECORD_BYTES = 100
# Each mapper's input is sampled in SAMPLES places, with SAMPLE_RECORDS records from each.
SAMPLES, SAMPLE_RECORDS = 10, 100


def generate(seed, count):
    records = np.random.default_rng(seed).integers(48, 112, (count, RECORD_BYTES), dtype=np.uint8)
    records[:, -1] = ord("\n")
    return records


def read(files):
    records = np.empty(sum(file.size for file in files), np.uint8)
    at = 0
    for file in files:
        with file.open("rb") as opened:
            at += opened.readinto(records[at : at + file.size])
    return records.reshape(-1, RECORD_BYTES)


def store(records):
    path = grid.scratch("records")
    records.tofile(path)
    return grid.store(path, move=True)


def prefixes(records):
    """Return the first 8 bytes of each key, as numbers that sort in the same order as the bytes."""
    return records[:, :8].view(">u8").ravel().astype(np.uint64)


def sample(file):
    starts = np.linspace(0, file.size // RECORD_BYTES, SAMPLES, endpoint=False, dtype=int)
    return prefixes(
        read([file.part(start * RECORD_BYTES, SAMPLE_RECORDS * RECORD_BYTES) for start in starts])
    )


def split(file, bounds):
    """Act as a mapper: group a file's records by reducer, and return each reducer's part."""
    records = read([file])
    reducers = np.searchsorted(bounds, prefixes(records)).astype(np.min_scalar_type(len(bounds)))
    stored = store(records.take(np.argsort(reducers, kind="stable"), axis=0))
    sizes = np.bincount(reducers, minlength=len(bounds) + 1) * RECORD_BYTES
    return [stored.part(end - size, size) for end, size in zip(sizes.cumsum(), sizes, strict=True)]


def merge(parts, name):
    """Act as a reducer: sort the parts into the output file `name`, or else into a stored file."""
    records = read(parts)
    keys = prefixes(records)
    order = np.argsort(keys)
    same = np.flatnonzero(np.diff(keys[order]) == 0)
    # A few records have equal prefixes. Order those by the last two bytes of their keys.
    tied = np.union1d(same, same + 1)
    rows = order[tied]
    order[tied] = rows[np.lexsort((records[rows, 9], records[rows, 8], keys[rows]))]
    records = records.take(order, axis=0)
    return records.tofile(grid.output(name)) if name else store(records)


def sort(files, to_output=False):
    keys = np.sort(np.concatenate(list(grid.map(sample, files))))
    bounds = keys[np.arange(1, len(files)) * len(keys) // len(files)]
    shares = list(grid.map(split, files, [bounds] * len(files)))
    names = [f"part-{number:05}" if to_output else None for number in range(len(files))]
    merged = list(grid.map(merge, list(zip(*shares, strict=True)), names))
    grid.discard(*itertools.chain(*shares))
    return merged


def summary(file):
    """Summarise a file for `validate`.

    Return the number of records, a checksum that ignores their order, whether they are sorted, and
    the first and last key.
    """
    records = read([file])
    hashes = records.view(np.uint32) @ np.arange(1, 50, 2, dtype=np.uint32) ** 7
    keys = records[:, :10].view("S10").ravel()
    return (
        len(records),
        int((hashes ^ hashes >> 15).sum()),
        bool((keys[:-1] <= keys[1:]).all()),
        [*keys[:1], *keys[-1:]],
    )


def validate(before, after):
    """Check that the summaries `after` describe the same records as `before`, in sorted order.

    Return the number of records.
    """
    counts, checksums, ordered, ends = zip(*after, strict=True)
    ends = list(itertools.chain(*ends))
    if (sum(counts), sum(checksums)) != (
        sum(each[0] for each in before),
        sum(each[1] for each in before),
    ):
        raise ValueError("the sorted records are not those of the input")
    if not all(ordered) or ends != sorted(ends):
        raise ValueError("the records are not sorted")
    return sum(counts)


def main():
    parser = argparse.ArgumentParser(description="sort records of 100 bytes")
    parser.add_argument("--gb", type=float, default=0.5, help="how much to make and sort")
    parser.add_argument("--input", help="sort this file, folder or pattern instead, into output/")
    parser.add_argument(
        "--task-mb", type=float, default=100, help="a task needs three times as much memory"
    )
    options = parser.parse_args()
    step = round(options.task_mb * 1e6 / RECORD_BYTES)
    if options.input:
        size = step * RECORD_BYTES
        sort(
            [
                file.part(at, size)
                for file in grid.files(options.input)
                for at in range(0, file.size, size)
            ],
            to_output=True,
        )
        return
    total = round(options.gb * 1e9 / RECORD_BYTES)
    files = list(
        grid.map(lambda at: store(generate(at, min(step, total - at))), range(0, total, step))
    )
    merged = sort(files)
    count = validate(list(grid.map(summary, files)), list(grid.map(summary, merged)))
    print(f"{count:,} records are sorted, in {len(merged)} files")


if __name__ == "__main__":
    main()
