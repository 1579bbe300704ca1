# /// script
# dependencies = ["matplotlib", "numpy"]
# ///
"""Real-time analytics: finds unusual weeks in a stream of stock quotes, and reports each one once.

    grid submit anomalies.py                         # the whole history at once

    grid run anomalies.py replay /shared/quotes &    # or as if it happened now, 50 days a second,
    grid submit anomalies.py /shared/quotes          # through a file that all machines see

The data are Google's daily quotes from 2004 to 2008, which ship with matplotlib.
"""

import statistics
import sys
import time
from datetime import UTC, datetime, timedelta

import grid

WEEKS_COMPARED, DEVIATIONS = 12, 3
END = datetime(2008, 10, 9)


def replay(path, pause_s):
    from matplotlib.cbook import get_sample_data

    with open(path, "w", buffering=1) as file:
        for day in get_sample_data("goog.npz")["price_data"]:
            print(day["date"], "volume", day["volume"], file=file)
            print(day["date"], "swing", (day["high"] - day["low"]) / day["open"], file=file)
            time.sleep(pause_s)


def parse(line):
    date, measure, value = line.split()
    return datetime.fromisoformat(date), measure, float(value)


def is_unusual(mean, before):
    return mean > statistics.mean(before) + DEVIATIONS * statistics.stdev(before)


def watch(path, follow):
    # `recent` holds the loop's whole state, so another machine can resume the loop after a failure.
    recent = {}
    size = timedelta(weeks=1)
    for week in grid.windows(path, parse, size=size, state=recent, follow=follow, until=END):
        mean, before = week.value / week.count, recent.get(week.key, [])
        if len(before) == WEEKS_COMPARED and is_unusual(mean, before):
            date = datetime.fromtimestamp(week.start, UTC).date()
            factor = mean / statistics.mean(before)
            print(f"week of {date}: {week.key} is {factor:.1f} times the usual")
        recent[week.key] = [*before, mean][-WEEKS_COMPARED:]


match sys.argv[1:]:
    case ["replay", path]:
        replay(path, pause_s=0.02)
    case [path]:
        watch(path, follow=True)
    case _:
        replay("quotes.txt", pause_s=0)
        watch("quotes.txt", follow=False)
