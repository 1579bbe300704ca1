"""Tests that each window of a stream is shown exactly once, whichever machine dies."""

from __future__ import annotations

import random
import socket
import sys
import textwrap
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.data.test_stream_parts import append, kafka_topic
from tests.e2e.grids import Grid
from tests.e2e.survival.jobs import Watched, submit
from tests.examples.harness import ThreePeers, reaches

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

SCRIPT = """
import grid

def parse(line):
    time, key = line.split()
    return float(time), key, 1

seen = {{"events": 0}}
for window in grid.windows("{source}", parse, size=60, until=3600, {options}):
    seen["events"] += window.count
    print("from", window.start, window.key, window.value, seen["events"])
"""


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ThreePeers]:
    with Grid(tmp_path_factory.mktemp("three")) as grid:
        yield ThreePeers(grid)


def hour(per_s: int) -> list[str]:
    """Return an hour of events, which are out of order by less than 5 seconds."""
    rng = random.Random(1)
    return [
        f"{second + rng.randrange(500) / 100} {rng.choice('abc')}\n"
        for second in range(3600)
        for _ in range(per_s)
    ]


def serial(lines: list[str]) -> str:
    counts = Counter(
        (int(float(time) // 60 * 60), key)
        for time, key in map(str.split, lines)
        if float(time) < 3600
    )
    out, total = "", 0
    for (start, key), count in sorted(counts.items()):
        total += count
        out += f"from {start} {key} {count} {total}\n"
    return out


def start(three: ThreePeers, source: object, options: str, *words: str) -> Watched:
    peers = three.whole()
    return submit(peers[0], peers, SCRIPT.format(source=source, options=options), *words)


def shows(job: Watched, start_s: int) -> None:
    reaches(job, lambda: f"from {start_s} " in job.stdout(), f"the window from {start_s} is shown")


@pytest.mark.parametrize(
    ("per_s", "state"),
    [
        (10, "seen"),
        pytest.param(10, "None", marks=pytest.mark.full),
        pytest.param(1000, "seen", marks=pytest.mark.full),
    ],
)
def test_three_leaders_die_in_an_hour_of_events(
    three: ThreePeers, tmp_path: Path, per_s: int, state: str
) -> None:
    lines, log = hour(per_s), tmp_path / "events"
    log.touch()
    job = start(three, log, f"lateness=5, state={state}")
    for quarter in range(4):
        text = "".join(lines[quarter * 900 * per_s : (quarter + 1) * 900 * per_s])
        cut = text.index(" ", len(text) // 2)
        append(log, text[:cut])
        shows(job, quarter * 900 + 300)
        leader = job.leader()
        append(log, text[cut:])
        if quarter < 3:
            job.kill(leader)
            log.rename(f"{log}.{quarter}")
            three.whole()
    append(log, "7 late\n4000 end\n")
    done = three.result(job)
    assert done.out == serial(lines)
    assert done.err.startswith("grid: 1 event came too late")
    assert done.err.count("too late") == 1
    # Without checkpoints, a restarted script may read different batches and print more warnings.
    assert state == "None" or done.err.count("\n") == 1


def test_socket_keeps_its_open_windows_and_tells_of_the_gap(three: ThreePeers) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        job = start(
            three,
            f"tcp://127.0.0.1:{server.getsockname()[1]}",
            "lateness=0, state=seen, follow=False",
            "--network",
        )
        with server.accept()[0] as connection:
            connection.sendall(b"1 a\n61 a\n")
            shows(job, 0)
            job.kill(job.leader())
        with server.accept()[0] as connection:
            connection.sendall(b"62 a")
    done = three.result(job)
    assert done.out == "from 0 a 1 1\nfrom 60 a 2 3\n"
    assert "lines that it sent meanwhile are lost" in done.err


@pytest.mark.full
def test_kafka_topic_is_counted_once_though_the_leader_dies(three: ThreePeers) -> None:
    producer, url = kafka_topic()

    def send(lines: list[str]) -> None:
        for at in range(0, len(lines), 300):  # no partition is more than a minute ahead of another
            for line in lines[at : at + 300]:
                producer.produce(url.rpartition("/")[2], line, key=line)
            producer.flush()

    lines = hour(5)
    send(lines[:9000])
    job = start(three, url, "lateness=300, state=seen", "--with", "confluent-kafka", "--network")
    shows(job, 1200)
    job.kill(job.leader())
    send([*lines[9000:], "3700 almost"])
    shows(job, 3300)
    send(["4000 end"])
    done = three.result(job)
    assert (done.out, done.err) == (serial(lines), "")


def test_notebook_streams_a_file_of_its_own_folder(tmp_path: Path) -> None:
    script = """
        import grid

        grid.connect()
        print([each.count for each in grid.windows("log", lambda line: (int(line), "", 1), size=10, until=10)])
        print(grid.submit(open, "/no/such/file").exception().__notes__)
    """
    with Grid(tmp_path) as machines:
        peer = machines.found()
        (peer.folder / "log").write_text("1\n2\n11\n")
        done = peer._command([sys.executable, peer.script(textwrap.dedent(script))]).finish()
    assert done.out.startswith("[2]\n"), done.err
    assert "grid put" in done.out
