"""Tests that windows don't depend on how a stream is batched, and that each line is read once."""

from __future__ import annotations

import contextlib
import math
import operator
import os
import pickle
import random
import shutil
import socket
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grid.api.session import current
from grid.data.streams import files, kafka, stream, tcp, windows
from grid.data.streams.windowing import OpenWindows, Rules, aggregate


def rules(size: int, slide: int, lateness: int) -> Rules:
    return Rules(
        size, slide, lateness, lambda line: (int(line), int(line) % 2, 1), operator.add, "utf-8"
    )


@pytest.mark.slow
@settings(deadline=None, derandomize=True)
@given(
    st.lists(st.tuples(st.lists(st.integers(-9, 40)), st.booleans())),
    st.integers(1, 5),
    st.integers(0, 7),
    st.integers(0, 9) | st.just(math.inf),
)
def test_windows_equal_a_serial_count_however_the_stream_is_cut(
    chunks: list[tuple[list[int], bool]], slide: int, overlap: int, lateness: int
) -> None:
    size, latest, late = slide + overlap, -math.inf, 0
    wanted: Counter[tuple[int, int]] = Counter()
    for at in (at for chunk, _ in chunks for at in chunk):
        starts = [start for start in range(at - size + 1, at + 1) if start % slide == 0]
        wanted.update((start, at % 2) for start in starts if start + size + lateness > latest)
        late += starts[0] + size + lateness <= latest
        latest = max(latest, at)
    how, opened, found = rules(size, slide, lateness), OpenWindows(), []
    for chunk, ends_batch in chunks:
        opened.add(how, "only", aggregate(how, [b"%d" % at for at in chunk]))
        found += opened.close(how, [], ended=False) if ends_batch else []
    found += opened.close(how, [], ended=True)
    assert [((each.start, each.key), each.value) for each in found] == sorted(wanted.items())
    assert opened.late == late


@pytest.mark.parametrize("slide", [3, 7, 45])
def test_event_at_the_end_of_a_window_is_not_in_it(slide: int) -> None:
    for size in range(slide, 3 * slide):
        for start in (-slide, 0, slide, slide * 2**25):
            cells = aggregate(rules(size, slide, 0), [b"%d" % (start + size)]).cells
            assert min(cells)[0] * slide == start + slide


def test_windows_wait_for_a_partition_that_is_behind() -> None:
    how, opened = rules(10, 10, 0), OpenWindows()
    opened.add(how, "a", aggregate(how, [b"2", b"50"]))
    assert opened.close(how, ["b"], ended=False) == []
    opened.add(how, "b", aggregate(how, [b"4"]))
    assert [(each.start, each.count) for each in opened.close(how, [], ended=False)] == [(0, 2)]


def report_of(opened: OpenWindows, capsys: pytest.CaptureFixture[str]) -> str:
    stream._report_late(stream._Progress(open=opened), rules(60, 60, 5), ended=True, follow=True)
    return capsys.readouterr().err


@pytest.mark.parametrize("cut", ["nowhere", "chunk", "batch"])
@pytest.mark.parametrize(
    ("ahead", "named", "is_plausible"),
    [
        (1_700_000_400, "1700000400 (2023-11-14 22:20:00 UTC)", True),
        (1_800_000_000, "1800000000 (2027-01-15 08:00:00 UTC)", False),
        (1_700_000_100_000, "1700000100000 (not a date", False),
    ],
)
def test_event_that_moved_the_clock_ahead_is_named(
    cut: str, ahead: int, named: str, is_plausible: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    how, opened = rules(60, 60, 5), OpenWindows()
    records = [b"1700000000", b"%d" % ahead, b"1700000001"]
    for chunk in [records] if cut == "nowhere" else [records[:2], records[2:]]:
        opened.add(how, "only", aggregate(how, chunk))
        if cut == "batch":
            opened.close(how, [], ended=False)
    report = report_of(opened, capsys)
    assert f"an event at {named}" in report
    assert "the window that ends at 1700000040 " in report
    assert ("lateness" in report) == is_plausible
    with contextlib.nullcontext() if is_plausible else pytest.raises(ValueError, match=str(ahead)):
        stream._report_late(stream._Progress(open=opened), how, ended=True, follow=False)


def test_state_and_results_without_a_lag_still_work(capsys: pytest.CaptureFixture[str]) -> None:
    how = rules(60, 60, 5)
    saved = OpenWindows(), aggregate(how, [b"100", b"1"])
    for each in saved:
        del vars(each)["worst_lag"]
    opened, partial = pickle.loads(pickle.dumps(saved))
    opened.add(how, "only", partial)
    assert report_of(opened, capsys) == "grid: 1 event came too late for a window\n"


@pytest.mark.parametrize(("size", "slide"), [(60, 60), (60, 20), (70, 30)])
def test_finished_logs_lose_no_event_unless_a_lateness_is_given(
    size: int, slide: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRID_IN_PROCESS", "1")
    monkeypatch.setattr(files, "BATCH_BYTES", 500)
    monkeypatch.setattr(stream, "CHUNK_RECORDS", 20)
    draw = random.Random(slide)
    times = [draw.randrange(2000) for _ in range(900)]

    def counts(**options: Any) -> list[tuple[float, int]]:
        for part in range(3):
            (tmp_path / f"{part}.log").write_text("".join(f"{at}\n" for at in times[part::3]))
        options |= {"size": size, "slide": slide, "follow": False, "state": {}}
        found = windows(tmp_path, lambda line: (int(line), "all", 1), **options)
        return [(window.start, window.count) for window in found]

    def serial() -> list[tuple[float, int]]:
        starts = (start for at in times for start in range(at - size + 1, at + 1))
        return sorted(Counter(start for start in starts if start % slide == 0).items())

    try:
        assert counts(lateness=0) != serial()
        times[5], times[700] = 1_700_000_100_000, -(10**9)
        assert counts() == serial()
        assert counts(until=600) == [each for each in serial() if each[0] + size <= 600]
    finally:
        if (session := current.attached()) is not None:
            current.leave(session)


def test_record_that_cannot_be_parsed_is_named() -> None:
    with pytest.raises(ValueError, match="in this record of the stream: b'oops'"):
        aggregate(rules(1, 1, 0), [b"1", b"oops"])


@pytest.mark.parametrize(
    ("source", "slide", "words"),
    [("x", 2, "slide"), ("tcp://a:1", 1, "state"), ("s3://a", 1, "not a supported stream source")],
)
def test_wrong_arguments_are_refused_at_once(source: str, slide: int, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        windows(source, print, size=1, slide=slide)


class Tail:
    def __init__(self, source: Path) -> None:
        self.source = str(source)
        self.position: Any = None

    def __call__(self, follow: bool = True) -> list[str]:
        self.position = self.position or files.poll(self.source, follow, None).position
        batch = files.poll(self.source, follow, self.position)
        self.position = batch.position
        return [line.decode() for lines in batch.records.values() for line in lines]


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


def test_line_counts_once_it_is_whole(tmp_path: Path) -> None:
    tail = Tail(log := tmp_path / "log")
    append(log, "a\r\n\nb")
    assert (tail(), tail()) == (["a"], [])
    append(log, "c\nd")
    assert tail() == ["bc"]
    assert Tail(log)(follow=False) == ["a", "bc", "d"]


@pytest.mark.parametrize("whole_folder", [False, True])
def test_rotation_neither_loses_nor_repeats_a_line(tmp_path: Path, whole_folder: bool) -> None:
    log = tmp_path / "log"
    tail = Tail(tmp_path if whole_folder else log)
    append(log, "a\n")
    assert tail() == ["a"]
    # The log is rotated twice between two reads.
    for line, name in (("b\n", "log.2"), ("c\n", "log.1")):
        append(log, line)
        log.rename(tmp_path / name)
    assert sorted(tail()) == ["b", "c"]
    append(tmp_path / "log.1", "d\n")  # its writer has not opened the new file yet
    append(log, "e\n")
    assert sorted(tail()) == ["d", "e"]
    shutil.copy(log, tmp_path / "log-20260101")
    assert tail() == []
    append(log, "f\n")
    shutil.copy(log, tmp_path / "log-20260101")
    log.write_text("longer than before\n")
    assert sorted(tail()) == ["f", "longer than before"]
    assert tail() == []


def test_backlog_is_read_in_batches_and_missed_if_it_goes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "BATCH_BYTES", 5)
    tail = Tail(log := tmp_path / "log")
    append(tmp_path / "log.1", "from before the stream\n")
    append(log, "a\nb\nc\nd\ntoo long\n")
    assert (tail(), tail()) == (["a", "b"], ["c", "d"])
    with pytest.raises(ValueError, match="has a line of more than"):
        tail()
    log.unlink()
    with pytest.raises(OSError, match="removed before"):
        tail()


def test_file_that_only_some_machines_have_asks_for_tags(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="tags="):
        Tail(tmp_path / "log")(follow=False)
    with pytest.raises(OSError, match="each have their own"):
        files.poll(str(tmp_path), follow=True, position=files.Position({}, "another machine", 0))


def test_socket_that_breaks_is_connected_again(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(tcp, "WAIT_S", 0)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        tcp.Socket(f"tcp://127.0.0.1:{server.getsockname()[1]}", follow=True) as read,
    ):
        position, lines = None, []
        for parts in ([b"a\nb", b"c\ncut sh"], [b"d\n"]):
            position = read(position).position
            with server.accept()[0] as connection:
                for part in parts:
                    connection.sendall(part)
                    lines += read(position).records[0]
            assert read(position).behind == []
    assert lines == [b"a", b"bc", b"d"]
    assert capsys.readouterr().err.count("are lost") == 1


@pytest.mark.slow
def test_kafka_offset_that_the_broker_lacks_is_an_error() -> None:
    producer, url = kafka_topic()
    producer.produce(url.rpartition("/")[2], b"only", partition=0)
    producer.flush()
    with pytest.raises(OSError, match="out of range"):
        kafka.read(url, follow=False, position={0: 99})


def kafka_topic() -> tuple[Any, str]:
    """Return a producer and a new topic. They use the broker at $KAFKA_BROKER if that is set, and
    otherwise librdkafka's mock broker.
    """
    broker = os.environ.get("KAFKA_BROKER")
    settings = {"bootstrap.servers": broker} if broker else {"test.mock.num.brokers": 1}
    producer = pytest.importorskip("confluent_kafka").Producer({**settings, "log_level": 0})
    found = next(iter(producer.list_topics().brokers.values()))
    return producer, f"kafka://{found.host}:{found.port}/events-{os.urandom(4).hex()}"
