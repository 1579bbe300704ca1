"""Tests that a restarted script splits a map's arguments into the same segments (batches)."""

from __future__ import annotations

import itertools
import random
import threading
import traceback
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import grid
from grid.api.pickling import paths, serialize
from grid.api.stages import map_stage
from grid.ipc import segment_format, segment_hints, wire
from tests import PATIENCE_S
from tests.api.fake_peer import FakePeer, driving
from tests.api.test_calls import square

pytestmark = pytest.mark.slow


def recorded(folder: Path, *stages: segment_hints.StageCuts) -> str:
    path = folder / "cuts"
    segment_hints.write(path, stages)
    return str(path)


def segment(items: list[Any]) -> bytes:
    """What a segment of these items is, however they came."""
    return b"".join(bytes(part) for part in serialize.dump_segment(items)[0])


def pausing(items: list[Any], pauses: dict[int, threading.Event]) -> Iterator[Any]:
    """Yield the items, and wait for the event in `pauses` before each item that has one."""
    for index, item in enumerate(items):
        if index in pauses:
            assert pauses[index].wait(PATIENCE_S)
        yield item


def test_record_is_taken_in_the_order_of_opening_by_name_and_kind(tmp_path: Path) -> None:
    stages = [
        segment_hints.StageCuts("f", ordered=True, counts=(1, 2, 2)),
        segment_hints.StageCuts("f", ordered=False, counts=(5,)),
        segment_hints.StageCuts("f", ordered=True, counts=(7,)),
    ]
    record = segment_hints.RecordedHints(recorded(tmp_path, *stages))
    taken = [
        record.take("f", ordered=True),
        record.take("f", ordered=True),
        record.take("f", ordered=False),
    ]
    assert [list(cuts) for cuts in taken] == [[1, 2, 2], [7], [5]]
    assert not record.take("f", ordered=True)
    assert not record.take("g", ordered=True)


@pytest.mark.parametrize("content", [b"", b"garbage", b"\x93\x01\x02\x03", None])
def test_damaged_record_is_none(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "cuts").write_bytes(content)
    assert segment_hints.RecordedHints(str(tmp_path / "cuts")).take("f", ordered=True) == deque()


CUTS = [1, 30, 2, 7, 60]
INPUTS: dict[str, list[Any]] = {
    "numbers": list(range(150)),
    "texts": [f"text{n}" for n in range(150)],
    "tuples": [(n, str(n)) for n in range(150)],
    "numbers_then_texts": [*range(20), *(f"text{n}" for n in range(130))],
    "mixed": [n if n % 3 else (None if n % 2 else (n, "x")) for n in range(150)],
}


@pytest.mark.parametrize("kind", ["list", "tuple", "generator", "paused"])
@pytest.mark.parametrize("name", INPUTS)
def test_map_is_cut_where_it_was_and_then_as_usual(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, kind: str
) -> None:
    # however busy the machine, these pauses are short
    monkeypatch.setattr(map_stage, "STALL_S", 60.0)
    items = INPUTS[name]
    pauses = {index: threading.Event() for index in (0, 5, 31, 33, 99)} if kind == "paused" else {}
    feed: Any = {"list": items, "tuple": tuple(items)}.get(kind, pausing(items, pauses))
    path = recorded(tmp_path, segment_hints.StageCuts("repr", ordered=True, counts=tuple(CUTS)))
    with driving(tmp_path / "peer", replay=path) as peer:
        results = grid.map(repr, feed)
        for index, event in pauses.items():
            full = sum(CUTS[: next(n for n in range(len(CUTS)) if sum(CUTS[: n + 1]) > index)])
            peer.wait_for(lambda full=full: sum(count for _, count, _ in peer.segments) >= full)
            event.set()
        assert list(results) == list(map(repr, items))
        first = 0
        for count, (_, tasks, data) in zip(CUTS, peer.segments, strict=False):
            assert (tasks, data) == (count, segment(items[first : first + count]))
            first += count
        assert sum(tasks for _, tasks, _ in peer.segments) == len(items)


def test_map_whose_input_pauses_within_a_recorded_segment_goes_on(tmp_path: Path) -> None:
    """The generator waits for a result of the segment that it feeds: no deadlock, and the next
    segments are as recorded.
    """
    arrived = threading.Event()
    items = [(n,) for n in range(40)]
    path = recorded(tmp_path, segment_hints.StageCuts("repr", ordered=True, counts=(10, 20, 10)))
    with driving(tmp_path / "peer", replay=path) as peer:
        results = grid.map(repr, pausing(items, {14: arrived}))
        for n in range(14):
            assert next(results) == repr((n,))
        arrived.set()
        assert list(results) == [repr(item) for item in items[14:]]
        assert [tasks for _, tasks, _ in peer.segments] == [10, 4, 16, 10]


@pytest.mark.parametrize("cuts", [(), (100, 17, 18, 1500, 64, 65)])
def test_records_of_a_list_give_the_same_bytes_as_one_at_a_time(
    tmp_path: Path, cuts: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "_secrets", ["open sesame"])
    monkeypatch.setattr(paths, "_searched", [b"open sesame"])
    draw = random.Random(1)
    rare = [7, "text", [range(3)], (bytes(70_000),), ["open sesame"], {"error": ValueError()}]
    shared = ["shared"]
    items = [
        draw.choice(rare) if draw.random() < 0.01 else {"n": n, "parts": [str(n), shared, shared]}
        for n in range(5000)
    ]
    path = recorded(tmp_path, segment_hints.StageCuts("repr", ordered=True, counts=cuts))
    with driving(tmp_path / "peer", replay=path) as peer:
        assert list(grid.map(repr, items)) == [repr(item) for item in items]
        ends = list(itertools.accumulate(tasks for _, tasks, _ in peer.segments))
        assert set(itertools.accumulate(cuts)) <= set(ends)
        for end, (_, tasks, data) in zip(ends, peer.segments, strict=True):
            assert data == segment(items[end - tasks : end])


def test_unpicklable_record_fails_after_the_results_before_it(peer: FakePeer) -> None:
    items: list[Any] = [[n] for n in range(300)]
    items[200] = [(x for x in ())]
    results = grid.map(len, items)
    assert list(itertools.islice(results, 200)) == [1] * 200
    with pytest.raises(TypeError) as raised:
        next(results)
    assert "items[200]" in "".join(traceback.format_exception(raised.value))


def test_input_shorter_than_the_record_ends(tmp_path: Path) -> None:
    path = recorded(tmp_path, segment_hints.StageCuts("square", ordered=True, counts=(10, 20)))
    with driving(tmp_path / "peer", replay=path) as peer:
        assert list(grid.map(square, iter(range(15)))) == [x * x for x in range(15)]
        assert [tasks for _, tasks, _ in peer.segments] == [10, 5]


def test_large_item_in_the_middle_of_a_recorded_segment_is_sent_at_once(tmp_path: Path) -> None:
    """It may still be the caller's memory."""
    large = bytearray(b"x" * 200_000)
    path = recorded(tmp_path, segment_hints.StageCuts("len", ordered=True, counts=(5,)))
    with driving(tmp_path / "peer", replay=path) as peer:
        assert list(grid.map(len, iter([b"a", large, b"b"]))) == [1, 200_000, 1]
        assert [tasks for _, tasks, _ in peer.segments] == [2, 1]


def test_calls_are_not_cut_by_a_record(tmp_path: Path) -> None:
    path = recorded(tmp_path, segment_hints.StageCuts("square", ordered=False, counts=(50,)))
    with driving(tmp_path / "peer", replay=path) as peer:
        assert grid.submit(square, 3).result(PATIENCE_S) == 9
        assert [tasks for _, tasks, _ in peer.segments] == [1]


def test_stage_says_of_what_kind_it_is(peer: FakePeer) -> None:
    list(grid.map(square, [1]))
    list(grid.map(pow, [1], [2]))
    grid.submit(square, 1).result(PATIENCE_S)
    assert [stage.kind for stage in peer.of(wire.Stage)] == [
        segment_format.ONE,
        segment_format.MANY,
        segment_format.CALL,
    ]


@pytest.mark.parametrize("batch", [1, 3, 100])
def test_numbers_of_a_generator_give_the_same_bytes_however_they_were_taken(batch: int) -> None:
    writer = serialize.SegmentWriter()
    values: list[Any] = [*range(40), 1.5, None, 2**90, True]
    for at in range(0, len(values), batch):
        writer.add_scalars(values[at : at + batch])
    for value in ("text", 7, (1,), 8):
        writer.add(value)
    assert writer.count == len(values) + 4
    assert b"".join(bytes(part) for part in writer.finish()[0]) == segment(
        [*values, "text", 7, (1,), 8]
    )


def test_small_maps_take_previewed_results_unless_they_differ(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # However busy the machine is, each map must be sent as one page.
    monkeypatch.setattr(map_stage, "FLUSH_S", 600.0)
    hints = [segment_hints.StageCuts("repr", ordered=True, counts=(2,))] * 20
    with driving(tmp_path / "peer", replay=recorded(tmp_path, *hints)) as peer:
        for index in range(20):
            writer = serialize.ResultWriter()
            for value in ("skipped", index, -index):
                writer.add(value)
            body = b"".join(writer.finish()[0])
            peer.recorded.append(wire.Previewed(index, segment(["a", "b"]), [(0, 2, 1, body)]))
        found = [list(grid.map(repr, ["a", "c" if i == 9 else "b"])) for i in range(20)]
        # After a difference, one more map is sent as usual.
        assert found[9:11] == [["'a'", "'c'"], ["'a'", "'b'"]]
        assert found[:9] + found[11:] == [[i, -i] for i in range(20) if i not in (9, 10)]
        assert len(peer.pages) == 2
        # The peer records a request only after it has answered.
        peer.wait_for(lambda: len(peer.of(wire.Preview)) >= 8)
        assert [each.count for each in peer.of(wire.Preview)] == [1, 2, 4, 8, 1, 2, 4, 8]
