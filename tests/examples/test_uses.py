"""Tests that the examples give correct answers on three peers, even if the leading peer dies."""

from __future__ import annotations

import datetime
import re
import statistics
import sysconfig
from collections import Counter
from pathlib import Path

import pytest

from tests.examples.harness import INSTALL_S, ThreePeers

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures"), pytest.mark.timeout(3 * INSTALL_S)]


def test_index_of_sources_and_logs_equals_a_plain_count(three_peers: ThreePeers) -> None:
    library = Path(sysconfig.get_path("stdlib"))
    log = three_peers.peers[0].folder.parent / "copied.log"  # the original may grow
    log.write_bytes(
        next(
            path for path in (Path("/var/log/dpkg.log"), three_peers.peers[0].log) if path.exists()
        ).read_bytes()
    )
    sources = {f"{{stdlib}}/{path.name}": path for path in library.glob("[h-z]*.py")}
    arguments = "--sources", "{stdlib}/[h-z]*.py", "--logs", str(log)
    run = three_peers.survives(
        "index.py", "--file", str(log), arguments=arguments, before="index = list("
    )
    wanted, hits = [], []
    for kind, paths in ("logs", {str(log): log}), ("sources", sources):
        total: Counter[bytes] = Counter()
        for name, path in paths.items():
            words = Counter(re.findall(rb"[a-z_]\w+", path.read_bytes().lower()))
            total.update(words)
            if words[b"socket"] and words[b"timeout"]:
                hits.append((-words[b"socket"] - words[b"timeout"], name))
        wanted.append(
            f"{kind}: {len(paths)} files, {total.total():,} words, {len(total):,} different"
        )
    wanted += [
        "files with socket and timeout:",
        *(f"{-times:7,}  {name}" for times, name in sorted(hits)[:5]),
    ]
    assert run.out.splitlines() == wanted


def test_records_are_sorted(three_peers: ThreePeers) -> None:
    run = three_peers.survives(
        "terasort.py", arguments=("--gb", "0.02", "--task-mb", "4"), before="names ="
    )
    assert run.out == "200,000 records are sorted, in 5 files\n"


def test_digits_are_learned(three_peers: ThreePeers) -> None:
    run = three_peers.survives("digits.py", before="gradients =", when="step == 30")
    assert re.findall(r"^step (\d+)", run.out, re.MULTILINE) == ["20", "40", "60", "80"]
    searched, trained = map(float, re.findall(r"([\d.]+)% of unseen digits", run.out))
    assert searched >= 98
    assert trained >= 95
    assert "differ" not in run.err


def test_landslides_obey_the_energy_line(three_peers: ThreePeers) -> None:
    run = three_peers.survives("landslides.py", before="rows.append", when="len(rows) == 2")
    rows = [
        [float(number) for number in re.findall(r"[\d.]+", line)] for line in run.out.splitlines()
    ]
    frictions, lengths, errors, ratios = zip(*rows, strict=True)
    assert frictions == (0.1, 0.15, 0.2, 0.25, 0.3, 0.35)
    assert ratios == pytest.approx(frictions, abs=0.005)
    assert list(lengths) == sorted(lengths, reverse=True)
    assert all(0 < error < length / 4 for length, error in zip(lengths, errors, strict=True))
    assert (run.folder / "landslides.png").read_bytes().startswith(b"\x89PNG")


def test_anomalies_in_a_stream_are_each_reported_once(three_peers: ThreePeers) -> None:
    run = three_peers.survives(
        "anomalies.py", before="recent[week.key] =", when="week.start > 1.15e9"
    )
    weeks: dict[tuple[datetime.date, str], list[float]] = {}
    for text, measure, value in map(
        str.split, (run.folder / "quotes.txt").read_text().splitlines()
    ):
        day = datetime.date.fromisoformat(text)
        weeks.setdefault((day - datetime.timedelta((day.weekday() - 3) % 7), measure), []).append(
            float(value)
        )
    means = [(*key, statistics.mean(values)) for key, values in sorted(weeks.items())][:-2]
    wanted = []
    for at, (thursday, measure, mean) in enumerate(means[24:]):
        before = [each[2] for each in means[at : at + 24 : 2]]
        if mean > statistics.mean(before) + 3 * statistics.stdev(before):
            wanted.append(f"week of {thursday}: {measure}")
    assert len(wanted) > 5
    assert [line.partition(" is ")[0] for line in run.out.splitlines()] == wanted
