"""Tests that a start is waited for while it makes progress, in virtual time."""

import itertools

import pytest

from grid.platform import progress


def waited_s(monkeypatch, counters, told):
    now_s = 0.0
    monkeypatch.setattr(progress.time, "monotonic", lambda: now_s)
    monkeypatch.setattr(progress, "_counters", lambda pid, processes: [next(counters)])
    for wait_s in progress.waits(1, told.append, "the peer"):
        now_s += wait_s
    return now_s


@pytest.mark.parametrize("looks", [1, 100])
def test_a_start_is_given_up_once_it_has_stood_still(monkeypatch, looks):
    counters, told = itertools.chain(range(looks), itertools.repeat(looks - 1)), []
    assert waited_s(monkeypatch, counters, told) == looks * progress.LOOK_S + progress.STILL_S
    assert told == ["the peer is still starting, because this machine is slow or busy: please wait"]


def test_an_endless_loop_is_given_up_too(monkeypatch):
    assert waited_s(monkeypatch, itertools.count(), []) == progress.TOTAL_S_MAX


def test_busy_children_do_not_count_for_a_parent_that_is_watched_alone(monkeypatch):
    ticks = itertools.count()

    def stat(path):
        return b") " + (b"0 " if "/1/" in path else b"%d " % next(ticks)) * 20

    monkeypatch.setattr(progress, "read_kernel_file", stat)
    monkeypatch.setattr(progress, "children", lambda pid: [2, 3] if pid == 1 else [])
    assert progress._counters(1, 1) == progress._counters(1, 1)
    assert progress._counters(1, 2) != progress._counters(1, 2)
