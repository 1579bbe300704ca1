"""Find the pages that fail most often in a web server's logs, in a pipeline of three steps.

    grid submit pipeline.py

Each step takes the futures of the step before as its arguments. The script waits only for the last
one, and a log is counted as soon as it has been parsed.
"""

import gzip
import re
from collections import Counter
from pathlib import Path

import grid

REQUEST = re.compile(r'"[A-Z]+ ([^ ?"]+)[^"]*" (\d{3})')


def parse(path):
    with gzip.open(path, "rt", errors="replace") as lines:
        return [found.groups() for found in map(REQUEST.search, lines) if found]


def count_failures(requests):
    return Counter(page for page, status in requests if int(status) >= 400)


def rank(counts, top):
    return sorted(sum(counts, Counter()).items(), key=lambda item: (-item[1], item[0]))[:top]


parsed = [grid.submit(parse, path) for path in sorted(Path("logs").glob("*.log.gz"))]
counts = [grid.submit(count_failures, requests) for requests in parsed]
ranking = grid.submit(rank, counts, top=3)
for page, failures in ranking.result():
    print(f"{failures:6,}  {page}")
