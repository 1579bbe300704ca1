"""Draws a program and the faults that it meets, from a seed.

Bounded storage can't protect a save in three cases, which are drawn only on request (`LIMITS`):

- `flaky`: An unrelated failure hits two attempts in a row, or hits a fallback in its first seconds,
  and then clears by itself. That looks exactly like a torn save.
- `spread`: A save lasts for many snapshots, and has no file open between its parts. Or it
  overwrites its shards with pauses that are as long as those between two saves, so that nothing
  marks the moments at which it is complete.
- `lenient`: The program accepts a torn save, so nothing tells the grid to fall back.
"""

from __future__ import annotations

import math
import random
from typing import NamedTuple

from tests.e2e.resuming.oracle.program import BAD_START, COMPANIONS, DISK_AWAY, WAYS, Style

LIMITS = "flaky", "spread", "lenient"
KINDS = "stop", "stop", "stop", "power cut", "power cut", "kill", "cancel", "crash"
LARGE_BYTES = 4 << 20
"""Only saves of this size can exceed the slack of the bound on storage. They are slow, and rare."""
FIRST_FAULT_S_MIN = 22.0
"""A short scenario waits for this long, or it would often end before any save is safe."""
NEVER_S = float("inf")


class Fault(NamedTuple):
    """One interruption. It is due `delay_s` after its `anchor`.

    The anchor is the "previous fault", the next "resumption", or the start of a "save".
    """

    kind: str
    anchor: str
    delay_s: float
    skipped_saves: int
    age_s_min: float
    """The fault is put off, or waits for a later save, until the attempt is this old."""
    obstacle: str
    """The flag that the next start finds: `DISK_AWAY`, `BAD_START` or ""."""
    off_s: float
    """The time for which a machine stays off after a power cut."""

    def __str__(self) -> str:
        anchor = f"save {self.skipped_saves + 1}" if self.anchor == "save" else f"the {self.anchor}"
        text = f"{self.kind} {self.delay_s:.1f} s after {anchor}"
        if self.kind == "power cut":
            text += f", off for {self.off_s:g} s"
        return f"{text}, then {self.obstacle}" if self.obstacle else text


class Scenario(NamedTuple):
    seed: int
    style: Style
    faults: list[Fault]
    retries: int
    copy_s: float
    """The typical time that a snapshot takes to reach a second machine, on the mock clock."""

    def __str__(self) -> str:
        return f"{self.style}, --retries {self.retries}, copies take about {self.copy_s:g} s"


def draw(seed: int, *, is_short: bool = False, limit: str = "") -> Scenario:
    """Return a seed's scenario. `is_short` cuts its times, and `limit` is one of `LIMITS`."""
    rng = random.Random(seed)
    style = _style(rng, limit)
    retries, copy_s = rng.choice([0, 0, 1, 3]), rng.choice([0.05, 0.05, 1, 4, 12, 30])
    count = rng.randint(1, 3 if style.size == LARGE_BYTES else 6)
    if is_short:
        # Each stop of a program that ignores the signal takes the whole grace period.
        count = min(count, 1 if style.at_sigterm == "ignores" else 3)
        style = style._replace(
            start_s=min(style.start_s, 0.5),
            step_s=0.5,
            steps_per_save=min(max(style.steps_per_save, 4), 8),
            save_s=min(style.save_s, 1.2),
            gap_s=min(style.gap_s, 1.5),
        )
    faults = [_fault(rng, style, is_short, limit) for _ in range(count)]
    if is_short:
        faults[0] = faults[0]._replace(age_s_min=FIRST_FAULT_S_MIN)
    return Scenario(seed, style, faults, retries, copy_s)


def _style(rng: random.Random, limit: str) -> Style:
    way = rng.choice(WAYS)
    if limit in ("spread", "lenient"):
        way = "shards" if limit == "spread" else "truncating"
    is_sharded = way in ("shards", "folders", "newest folder")
    step_s = rng.choice([0.7, 1.5, 4])
    style = Style(
        way=way,
        size=rng.choices([300, 9_000, 40_000, 120_000, LARGE_BYTES], [8, 8, 12, 4, 1])[0],
        size_spread=rng.choice([0, 0.02, 0.3, 0.3]),
        parts=rng.randint(2, 5) if is_sharded or way == "zip" else 1,
        kept=rng.choice([1, 3]),
        start_s=rng.choice([0.1, 1, 3, 7]),
        step_s=step_s,
        steps_per_save=max(1, round(rng.choice([1, 8, 20, 45, 90]) / step_s)),
        save_s=rng.choice([0.02, 0.02, 0.5, 3, 10, 25, 40, 60]),
        gap_s=rng.choice([0, 0.3, 1.5, 4]) if is_sharded else 0,
        at_sigterm=rng.choice(["dies", "dies", "saves", "saves", "ignores"]),
        companions=[each for each in COMPANIONS if rng.random() < 0.3],
        opens_early=rng.random() < 0.6,
        is_lenient=limit == "lenient",
    )
    if limit == "spread":
        return style._replace(parts=14, gap_s=6)
    steps_min = math.floor(style.gap_s / step_s) + 1 if way == "shards" else 1
    return style._replace(steps_per_save=max(style.steps_per_save, steps_min))


def _fault(rng: random.Random, style: Style, is_short: bool, limit: str) -> Fault:
    kind = rng.choice(KINDS)
    anchor = rng.choice(["save", "save", "save", "resumption", "resumption", "previous fault"])
    obstacle = rng.choice(["", "", "", "", DISK_AWAY, BAD_START])
    age_s_min = 0.0
    if limit != "flaky":
        if kind == "crash":
            anchor = "resumption" if anchor == "previous fault" else anchor
            age_s_min = 2 * style.start_s + 13
        if obstacle == BAD_START and (kind == "crash" or anchor == "previous fault"):
            obstacle = ""
    # The longest span outlasts the ten minutes in which a failure is blamed on the snapshot.
    span_s = rng.choices([10, 60, 200, 900], [8, 8, 3, style.size < LARGE_BYTES])[0]
    if anchor == "save":
        span_s = 1.2 * (style.save_s + style.gap_s * style.parts)
    elif anchor == "previous fault":
        span_s = 35
    delay_s = rng.random() * (min(span_s, 10) if is_short else span_s)
    skipped_saves, off_s = rng.choice([0, 1, 1, 2, 3]), rng.choice([3, 20, 120, NEVER_S])
    if is_short:
        skipped_saves = min(skipped_saves, 1)
    return Fault(kind, anchor, delay_s, skipped_saves, age_s_min, obstacle, off_s)
