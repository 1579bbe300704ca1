"""Summarizes compressed web logs as CSV: each log's requests, errors and most requested pages.

    grid submit weblogs.py           # leaves report.csv

The logs were recorded from `python -m http.server`.
"""

import csv
import glob
import gzip
import re
from collections import Counter

import grid

REQUEST = re.compile(r'"(?:GET|POST|HEAD) (\S+) [^"]*" (\d{3})')


def analyse(path):
    pages, statuses = Counter(), Counter()
    with gzip.open(path, "rt") as log:
        for page, status in REQUEST.findall(log.read()):
            statuses[status] += 1
            if status == "200":
                pages[page] += 1
    return path, pages, statuses


total = Counter()
with open("report.csv", "w", newline="") as file:
    report = csv.writer(file)
    report.writerow(["log", "requests", "errors", "favourite"])
    for path, pages, statuses in grid.map(analyse, sorted(glob.glob("logs/*.gz"))):
        errors = sum(count for status, count in statuses.items() if status >= "400")
        report.writerow([path, sum(statuses.values()), errors, pages.most_common(1)[0][0]])
        total += pages
for page, count in total.most_common(5):
    print(f"{count:5} {page}")
