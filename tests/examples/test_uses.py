"""The examples of what people use a grid for give right answers on three peers, of which the leader dies."""

from __future__ import annotations

import re

import pytest

from tests.examples.harness import INSTALL_S, ThreePeers

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(3 * INSTALL_S)]


def test_digits_are_learned(three_peers: ThreePeers) -> None:
    run = three_peers.survives("digits.py", before="gradients =", when="step == 30")
    assert re.findall(r"^step (\d+)", run.out, re.MULTILINE) == ["20", "40", "60", "80"]
    searched, trained = map(float, re.findall(r"([\d.]+)% of unseen digits", run.out))
    assert searched >= 98
    assert trained >= 95
    assert "differ" not in run.err


def test_landslides_obey_the_energy_line(three_peers: ThreePeers) -> None:
    run = three_peers.survives("landslides.py", before="rows.append", when="len(rows) == 2")
    rows = [[float(number) for number in re.findall(r"[\d.]+", line)] for line in run.out.splitlines()]
    frictions, lengths, errors, ratios = zip(*rows, strict=True)
    assert frictions == (0.1, 0.15, 0.2, 0.25, 0.3, 0.35)
    assert ratios == pytest.approx(frictions, abs=0.005)
    assert list(lengths) == sorted(lengths, reverse=True)
    assert all(0 < error < length / 4 for length, error in zip(lengths, errors, strict=True))
    assert (run.folder / "landslides.png").read_bytes().startswith(b"\x89PNG")
