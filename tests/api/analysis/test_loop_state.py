"""Tests which loops are reported for keeping state that their checkpoints don't include."""

from __future__ import annotations

import runpy
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.api.analysis.loop_state import LoopState

LOOP = "for i in range(resume(0), 3):\n "
SCRIPTS = [
    ("total", f"total = 0\n{LOOP}total += 1; checkpoint(i + 1)"),
    ("total", f"total = 0\n{LOOP}total = total + 1; checkpoint(i + 1)"),
    ("rng", f"import random; rng = random.Random(0)\n{LOOP}rng.random(); checkpoint(i + 1)"),
    (
        "seen",
        "first = resume(0)\nseen = []\nfor i in range(first, 3):\n seen.append(i); checkpoint(i + 1)",
    ),
    (
        "state",
        "state = {'i': 0}\nresume(state)\nwhile state['i'] < 3:\n state['i'] += 1; checkpoint(state)",
    ),
    ("for", "total = resume(0)\nfor i in range(3):\n total += i; checkpoint(total)"),
    ("seen", "seen = []\nfor i in windows(\n{'seen': seen}):\n seen.append(i)"),
    ("", "seen = {}\nfor i in windows(seen):\n seen[i] = 1"),
    (
        "",
        "total = 0\nfirst, total = resume((0, total))\nfor i in range(first, 3):\n total += 1; checkpoint((i + 1, total))",
    ),
    (
        "",
        f"i = x = 9; nan = float('nan')\n{LOOP}y = [x for x in (1, nan)]; x = i; checkpoint(x + 1)",
    ),
    ("", f"last = -1\n{LOOP}if i > last:\n  last = i; checkpoint(i + 1)"),
    (
        "",
        "done = set()\nold = resume([])\ndone.update(old)\nfor i in [1]:\n if i not in done: done.add(i)\n checkpoint(done)",
    ),
    ("", "n = 1\ni = resume(0)\nn = abs(3)\nwhile i < n:\n i += 1; checkpoint(i)"),
]


@pytest.mark.parametrize("in_function", [False, True])
@pytest.mark.parametrize(("wanted", "script"), SCRIPTS)
def test_what_would_not_be_restored_is_named(
    tmp_path: Path, wanted: str, script: str, in_function: bool
) -> None:
    loops, found = [], set()

    def resume(state: object) -> object:
        loops.append(LoopState(sys._getframe(1)))
        return state

    def checkpoint(_: object) -> None:
        found.add("for" if loops[0].restarts else loops[0].forgotten())

    def windows(state: object) -> Iterator[int]:
        loops.append(LoopState(sys._getframe(1), state))
        yield 0
        checkpoint(state)

    (tmp_path / "job.py").write_text(
        f"def main():\n{textwrap.indent(script, ' ')}\nmain()" if in_function else script
    )
    runpy.run_path(
        str(tmp_path / "job.py"), {"resume": resume, "checkpoint": checkpoint, "windows": windows}
    )
    assert found == {wanted}
