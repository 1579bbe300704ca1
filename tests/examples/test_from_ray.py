"""Tests the examples with actors and dependent calls on three peers, of which the leader dies."""

from __future__ import annotations

import gzip
import re
from collections import Counter

import pytest

from tests.examples.harness import INSTALL_S, ThreePeers
from tests.program import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures"), pytest.mark.timeout(3 * INSTALL_S)]


def test_pipeline_equals_a_plain_count(three_peers: ThreePeers) -> None:
    failures: Counter[str] = Counter()
    for path in (ROOT / "examples" / "logs").glob("*.log.gz"):
        for line in gzip.decompress(path.read_bytes()).decode().splitlines():
            _, *quoted = line.split('"')
            if quoted and int(quoted[1].split()[0]) >= 400:
                failures[quoted[0].split()[1].partition("?")[0]] += 1
    wanted = failures.most_common(3)
    run = three_peers.survives("pipeline.py", before="ranking =")
    assert run.out.splitlines() == [f"{count:6,}  {page}" for page, count in wanted]


def test_every_trial_is_counted_once_and_some_are_pruned(three_peers: ThreePeers) -> None:
    run = three_peers.survives("tuning.py", before="if done % 10", when="done == 12")
    assert re.findall(r"^(\d+) trials", run.out, re.MULTILINE) == ["10", "20", "30"]
    ((complete, pruned, best),) = re.findall(r"(\d+) complete and (\d+) pruned.* (\S+)%", run.out)
    assert int(complete) + int(pruned) == 30
    assert int(pruned) > 0
    assert float(best) >= 93


def test_every_gradient_is_applied_once(three_peers: ThreePeers) -> None:
    run = three_peers.survives("parameter_server.py", before="pushed +=", when="_epoch == 8")
    assert "480 gradients were pushed, and 480 applied" in run.out
    assert float(re.findall(r"(\S+)% of unseen digits", run.out)[0]) >= 94
