"""Tests the pipes that keep the order of a child's writes."""

from __future__ import annotations

import contextlib
import select
import subprocess

import pytest

from grid.platform import features
from grid.platform.pipes import Pipes


@pytest.mark.skipif(not features.optional(select, "epoll"), reason="the fallback keeps no order")
def test_streams_stay_apart_and_in_the_order_of_the_writes() -> None:
    script = "for i in $(seq 200); do echo a$i; echo b$i; echo c$i >&2; done"
    with contextlib.ExitStack() as stack:
        pipes = Pipes(stack, is_ordered=True)
        with pipes.writers[0] as out, pipes.writers[1] as err:
            stack.enter_context(subprocess.Popen(["sh", "-c", script], stdout=out, stderr=err))
        pieces = []
        while pipes.open:
            pieces += pipes.read(1.0)
    letters = (0, b"a"), (0, b"b"), (1, b"c")
    assert pieces == [(n, b"%s%d\n" % (letter, i)) for i in range(1, 201) for n, letter in letters]
