"""Measures the time from a key to its effect in `grid top`, on a large simulated grid.

The view runs in a pseudo-terminal of 160 by 50, and refreshes as usual. A key has taken effect when
the terminal has received the text that it must bring onto the screen.
"""

from __future__ import annotations

import argparse
import statistics
import time

from tests.cli.watching import simulated_top
from tests.cli.watching.terminal_window import DOWN, END, ENTER, ESCAPE, LEFT, TAB, Window

KEYS = [
    ("down", DOWN, "jobs 2/"),
    ("end", END, "jobs 10,000/"),
    ("sort", "s", "by 'job'"),
    ("sort again", "s", "by 'state'"),
    ("begin a filter", "/", "filter: _"),
    ("type a letter", "f", "filter: f_"),
    ("Esc, for whose end Textual waits 100 ms", ESCAPE, "'state' "),
    ("", "sssssssg", ""),
    ("ask to cancel", "c", "Cancel "),
    ("answer no", "n", "mark"),
    ("other table", TAB, "ws0; runs"),
    ("open a machine", ENTER, "offered"),
    ("go back", LEFT, "machines 1/"),
    ("", TAB, ""),
]
PAUSE_S = 0.3


def main(words: list[str]) -> None:
    """Print the median and the longest delay of each key."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks top-keys", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    rounds = parser.parse_args(words).rounds
    delays: dict[str, list[float]] = {}
    with Window(simulated_top.command(100, 10_000), size=(160, 50)) as view:
        view.see("jobs 1/10,000")
        for name, keys, effect in KEYS * rounds:
            while view.receive(PAUSE_S):
                pass
            began_s, received = time.monotonic(), b""
            view.press(keys)
            while effect.encode() not in received:
                assert time.monotonic() < began_s + 20, f"{name} had no effect"
                received += view.receive(1)
            delays.setdefault(name, []).append(1000 * (time.monotonic() - began_s))
    for name, each in delays.items():
        if name:
            print(f"{name}: {statistics.median(each):.0f} ms, at most {max(each):.0f} ms")
