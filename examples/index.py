# /// script
# requires-python = ">=3.11"
# dependencies = ["datafusion==56.*", "pyarrow>=22"]
#
# [tool.grid]
# files = ["{stdlib}/**/*.py"]
# ///
"""Build an inverted index of this machine's sources and logs with MapReduce, then report on it in
SQL.

    # Python's own library:
    grid submit examples/index.py
    # A log file, too, and a search:
    grid submit --file dpkg.log examples/index.py --logs dpkg.log --find "python3 install"

The index says how often each word occurs in each file. It is Parquet, sorted by word, and stays on
the peers that made it: only the reports come to the script.
"""

import argparse
import itertools
import pickle
import re
import zlib
from collections import Counter

import pyarrow as pa
import pyarrow.parquet as pq

import grid

WORD = re.compile(r"[a-z_][a-z0-9_]+")
SCHEMA = pa.schema(
    {"word": pa.string(), "file": pa.string(), "kind": pa.string(), "times": pa.int64()}
)
TASK_BYTES = 2 << 20
SHARDS = 4


def scan(documents):
    """The map step. Count the words of `documents`, and store the counts in one file.

    Return one part of that file for each shard (partition) of the index.
    """
    shards = [[] for _ in range(SHARDS)]
    for kind, file in documents:
        with file.open(encoding="latin-1") as lines:
            words = Counter(word for line in lines for word in WORD.findall(line.lower()))
        for word, times in words.items():
            shards[zlib.crc32(word.encode()) % SHARDS].append((word, str(file), kind, times))
    path = grid.scratch("postings")
    with path.open("wb") as out:
        spans = [(out.tell(), out.write(pickle.dumps(shard))) for shard in shards]
    stored = grid.store(path, move=True)
    return [stored.part(offset, length) for offset, length in spans]


def invert(parts):
    """The reduce step. Combine the `parts` of one shard, and store that shard of the index."""
    postings = sorted(posting for part in parts for posting in pickle.loads(part.read_bytes()))
    path = grid.scratch("index.parquet")
    pq.write_table(
        pa.table(
            [[posting[column] for posting in postings] for column in range(len(SCHEMA))],
            schema=SCHEMA,
        ),
        path,
    )
    return grid.store(path, move=True)


def build(documents):
    ends = itertools.accumulate(file.size for _, file in documents)
    batches = [
        list(batch) for _, batch in itertools.groupby(documents, lambda _: next(ends) // TASK_BYTES)
    ]
    shares = list(grid.map(scan, batches))
    index = list(grid.map(invert, list(zip(*shares, strict=True))))
    grid.discard(*itertools.chain(*shares))
    return index


def report(index, words):
    sizes = (
        "SELECT kind, count(DISTINCT file), sum(times), count(DISTINCT word) "
        "FROM postings GROUP BY kind ORDER BY kind"
    )
    for kind, files, total, different in grid.sql(sizes, postings=index):
        print(f"{kind}: {files:,} files, {total:,} words, {different:,} different")
    search = f"""
        SELECT file, sum(times) AS hits FROM postings WHERE word IN ({", ".join(map(repr, words))})
        GROUP BY file HAVING count(*) = {len(words)} ORDER BY hits DESC, file LIMIT 5
    """
    print(f"files with {' and '.join(words)}:")
    for file, hits in grid.sql(search, postings=index):
        print(f"{hits:7,}  {file}")


def main():
    parser = argparse.ArgumentParser(description="index and search files")
    parser.add_argument("--sources", default="{stdlib}/**/*.py", help="a folder or pattern")
    parser.add_argument("--logs", help="a file, folder or pattern")
    parser.add_argument("--find", default="socket timeout", help="words that a file must all have")
    options = parser.parse_args()
    words = sorted(set(WORD.findall(options.find.lower()))) or parser.error(
        "--find needs a word of two letters or more"
    )
    patterns = {"sources": options.sources, "logs": options.logs}
    index = build(
        [
            (kind, file)
            for kind, pattern in patterns.items()
            if pattern
            for file in grid.files(pattern)
        ]
    )
    report(index, words)


if __name__ == "__main__":
    main()
