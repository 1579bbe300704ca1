"""Tests how a machine measures its work, and keeps the sums small and durable."""

from __future__ import annotations

import pytest

from grid.peer.home import Home
from grid.peer.usage import ledger_store
from grid.peer.usage.ledger_store import LedgerStore
from grid.protocol.reports import usage
from grid.protocol.reports.usage import DAY_S, HOUR_S, Entry, Ledger
from grid.protocol.resources import Resources
from grid.worker.sharing.meter import GAP_S_MAX, Meter
from grid.worker.sharing.turns import Party

ANN, BOB = Party(b"a" * 20, b"1"), Party(b"b" * 20, b"2")
NOW_S = 20_000.5 * DAY_S


def blank(number=0, at_s=0.0):
    return Ledger(bytes([number]) * 20, "desk", ANN.owner, at_s)


def test_meter_counts_what_is_held_but_not_a_long_sleep():
    meter = Meter()
    meter.read(100, {ANN: Resources(2, gpus=0.5), BOB: Resources(0)})
    meter.read(104, {ANN: Resources(1)})
    assert meter.take(105) == {ANN: (9, 2)}
    assert meter.take(105 + DAY_S) == {ANN: (GAP_S_MAX, 0)}


@pytest.mark.slow
@pytest.mark.parametrize("days", [0.1, 2.9, 3.4, 30, 62.2, 300])
def test_a_period_has_exactly_its_hours_however_old_entries_were_merged(days):
    hours = [NOW_S - HOUR_S * back for back in range(500 * 24, -1, -1)]
    entries = ()
    for at in range(0, len(hours), 1000):
        new = [Entry(hour_s, ANN.owner, 1, 0) for hour_s in hours[at : at + 1000]]
        entries = usage.merged([*entries, *new], new[-1].start_s)
    assert len(entries) < 220
    since_s = usage.period_start(NOW_S - days * DAY_S, NOW_S)
    (total,) = Ledger(bytes(20), "", ANN.owner, NOW_S, entries).since(since_s).entries
    assert total.core_s == sum(hour_s >= since_s for hour_s in hours)


def test_former_identity_counts_once_and_another_grid_starts_at_zero(tmp_path):
    home = Home(tmp_path)
    first = LedgerStore(home, b"grid", blank(1))
    first.enter({BOB: (5, 1)}, NOW_S, lambda party: "bob@laptop")
    first.save(copies=True)
    assert LedgerStore(home, b"grid", blank(1)).own == first.own
    renamed = LedgerStore(home, b"grid", blank(2))
    assert (renamed.own, list(renamed.copies.values())) == (blank(2), [first.own])
    elsewhere = LedgerStore(home, b"other", blank(1))
    assert (elsewhere.own, elsewhere.copies) == (blank(1), {})


def test_least_recent_copies_are_dropped(tmp_path, monkeypatch):
    monkeypatch.setattr(ledger_store, "COPIES_BYTES_MAX", 200)
    kept = LedgerStore(Home(tmp_path), b"grid", blank())
    for number in (5, 1, 9, 2, 7):
        kept.keep(blank(number, float(number)))
    assert sorted(each.at_s for each in kept.copies.values()) == [5, 7, 9]
