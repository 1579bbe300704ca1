"""Tests the content of one entry of a job's log."""

from __future__ import annotations

from typing import Any, get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from grid.ipc.wire import Parcel
from grid.protocol.codec import CodecError
from grid.protocol.job import Stored
from grid.protocol.signed import StageOptions
from grid.replication.state.events import (
    ActorAnswered,
    ActorCalled,
    ActorCreated,
    ActorDied,
    ActorsArchived,
    ActorSaved,
    ActorsTrimmed,
    Checkpointed,
    Confirmed,
    Discarded,
    Ended,
    FilesAnswered,
    JobEvent,
    Needed,
    Noted,
    Origin,
    Output,
    RangeCancelled,
    RangeDone,
    Redo,
    Restarted,
    Sealed,
    SegmentsCut,
    StageClosed,
    StageOpened,
    TaskFailed,
    Told,
    Unsealed,
    decode,
    encode,
)

BLOB = Stored(b"b" * 32, 1 << 20, 64, 128, (b"p" * 20, b"q" * 20))
EXAMPLES: list[JobEvent] = [
    StageOpened(
        3,
        b"f" * 32,
        100,
        "count",
        ordered=True,
        options=StageOptions(retries=2, tags=("gpu",)),
        parent=(1, 7),
    ),
    SegmentsCut(3, 0, ((10, 64, b"d" * 16), (1, 9, b"e" * 16)), b"bytes"),
    SegmentsCut(3, 11, ((10, 64, b"d" * 16),), BLOB),
    StageClosed(3, 21),
    RangeDone(3, 0, 5, 0, b"inline", b"p" * 20, 1234),
    RangeDone(3, 2, 4, -9, BLOB, b"p" * 20, 0, 77),
    RangeDone(3, 4, 5, 4, None, b""),
    TaskFailed(3, 9, "raised", "ValueError", "no", "trace", b"pickle", b"p" * 20, 4),
    RangeCancelled(3, 10, -1),
    Discarded(((0, 1, bytes(32)),)),
    FilesAnswered(-1, bytes(16), ("a/b",), change=True, answer=b"answer"),
    Redo(3, 0, 5),
    Output(1, 4096, b"line\n"),
    Ended(b"outcome"),
    Told("differs", 7, b"grid: it differs\n"),
    Confirmed(),
    Restarted(),
    Noted("key", b"data"),
    Needed(("actors",)),
    Sealed(b"v", 9, ((3, 0, 5),), (1, 2), is_merged=True),
    Unsealed(((b"p" * 20, 4),), 1),
    Checkpointed(0, ((0, 2),), (5, 0), b"state", ((b"b", 9),)),
    ActorCreated(
        b"a", 4, "Counter", b"f", b"x", ((b"b", 9),), StageOptions(), stateless=False, digest=b"d"
    ),
    ActorCalled(b"a", Origin(b"task", 3, stage=3), 5, ((b"d", Parcel(b"call")),)),
    ActorAnswered(b"a", 7, (Parcel(b"answer", printed=b"text"),)),
    ActorSaved(b"a", 8, Parcel(b"stored", ((b"b", 9),))),
    ActorDied(b"a", Parcel(b"", (), ("raised", "OSError", "no", ""))),
    ActorsTrimmed(((b"stage", 3, ((0, 9),)),), ((b"", 0, 5),)),
    ActorsArchived(b"v", 9, (((b"", 0), (b"", 5)),), (3, 0), (b"task",), ((b"", 0, 5),), ()),
]


def test_every_fact_survives_the_log() -> None:
    assert decode(encode(EXAMPLES)) == tuple(EXAMPLES)
    for event in EXAMPLES:
        assert decode(encode([event])) == (event,)
    assert decode(encode([])) == ()


def test_no_kind_is_without_an_example() -> None:
    assert {type(event) for event in EXAMPLES} == set(get_args(JobEvent))


def test_tags_are_unique() -> None:
    tags = [kind.__struct_config__.tag for kind in get_args(JobEvent)]
    assert len(tags) == len(set(tags))


@pytest.mark.parametrize(
    ("event", "known"),
    [
        (RangeDone(3, 0, 5, 0, b"x", b"p"), 6),
        (TaskFailed(3, 9, "raised", "", "", "", b""), 7),
        (SegmentsCut(3, 0, ()), 3),
    ],
)
def test_fields_added_later_have_defaults(event: JobEvent, known: int) -> None:
    raw = msgspec.msgpack.decode(encode([event]))[0]
    assert decode(msgspec.msgpack.encode([raw[: 1 + known]])) == (event,)
    assert decode(msgspec.msgpack.encode([[*raw, "of a later version"]])) == (event,)


@pytest.mark.parametrize(
    "raw",
    [
        None,
        5,
        [5],
        [[99, 1]],
        [[8, 1, 0]],
        [[8, 1, "x", b""]],
        [[4, 0, 0, 1, 0, 5, b""]],
        {"a": []},
    ],
)
def test_what_is_no_batch_of_facts(raw: Any) -> None:
    with pytest.raises(CodecError):
        decode(msgspec.msgpack.encode(raw))


@given(st.data())
def test_damaged_entry_raises_nothing_but_codec_error(data: st.DataObject) -> None:
    raw = bytearray(encode(EXAMPLES))
    for _ in range(data.draw(st.integers(1, 3))):
        raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    try:
        again = decode(bytes(raw))
    except CodecError:
        return
    assert isinstance(again, tuple)
