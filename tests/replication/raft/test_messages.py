"""Tests that received Raft messages are validated before the Raft state machine sees them.

The validation covers each field, and the consistency between fields.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grid.protocol.codec import CodecError
from grid.replication.raft import limits
from grid.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    Config,
    Entry,
    InstallSnapshot,
    Kind,
    NodeId,
    RaftMessage,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    config_of,
    decode,
    encode,
)
from tests.replication.raft.world import node

THREE = config_of(node(n) for n in (1, 2, 3))
CHANGE = Entry(2, 1, Kind.CONFIG, encode(THREE))
GOOD: list[RaftMessage] = [
    RequestVote(2, 1, 1),
    RequestVote(2, 0, 0, pre=True),
    VoteReply(0, granted=False),
    AppendEntries(1, 0, 0, 0),
    AppendEntries(3, 1, 1, 1, (CHANGE, Entry(3, 3, Kind.NOOP), Entry(4, 3, Kind.DATA, b"x")), 5),
    AppendEntries(1, 1, 1, 1, (Entry(2, 1, Kind.DATA, b"x" * limits.ENTRY_BYTES_MAX),)),
    AppendReply(0, ok=False, index=5, hint_index=4, hint_term=1),
    InstallSnapshot(2, 1, 1, THREE, 0, 0, b""),
    SnapshotReply(1, 1, 3),
    TimeoutNow(1),
]
BAD: list[RaftMessage] = [
    RequestVote(0, 0, 0),
    RequestVote(1, 1, 1),
    RequestVote(2, 0, 1),
    RequestVote(2, 1, 1, pre=True, force=True),
    RequestVote(2, limits.INDEX_MAX + 1, 1),
    RequestVote(-1, 1, 1),
    AppendEntries(0, 0, 0, 0),
    AppendEntries(1, 1, 2, 0),
    AppendEntries(1, 1, 0, 0),
    AppendEntries(1, 0, 1, 0),
    AppendEntries(1, 1, 1, -1),
    AppendEntries(3, 1, 1, 1, (Entry(3, 1),)),
    AppendEntries(3, 1, 1, 1, (Entry(2, 1), Entry(2, 1))),
    AppendEntries(3, 1, 1, 1, (Entry(2, 2), Entry(3, 1))),
    AppendEntries(3, 1, 1, 1, (Entry(2, 4),)),
    AppendEntries(3, 1, 1, 1, (Entry(2, 2, Kind.CONFIG, b"x"),)),
    AppendEntries(3, 1, 1, 1, (Entry(2, 2, Kind.CONFIG, encode(Config())),)),
    AppendEntries(3, 1, 1, 1, (Entry(2, 2, Kind.CONFIG, encode(Config((node(1), node(1, 1))))),)),
    AppendEntries(3, 1, 1, 1, (Entry(2, 2, Kind.NOOP, b"x"),)),
    AppendEntries(1, 1, 1, 1, (Entry(2, 1, Kind.DATA, b"x" * (limits.ENTRY_BYTES_MAX + 1)),)),
    AppendEntries(1, 1, 1, 1, tuple(Entry(i, 1, Kind.DATA, b"x" * 200_000) for i in (2, 3))),
    AppendEntries(1, 1, 1, 1, tuple(Entry(i, 1) for i in range(2, limits.APPEND_ENTRIES_MAX + 3))),
    AppendReply(1, ok=False, index=5, hint_index=6, hint_term=1),
    InstallSnapshot(1, 1, 2, THREE, 0, 0, b""),
    InstallSnapshot(2, 1, 1, Config(), 0, 0, b""),
    InstallSnapshot(2, 1, 1, THREE, 2, 3, b"xy"),
    InstallSnapshot(2, 1, 1, THREE, 0, 3, b""),
    InstallSnapshot(2, 0, 1, THREE, 0, 0, b""),
    InstallSnapshot(2, 1, 1, THREE, 0, limits.SNAPSHOT_BYTES_MAX + 1, b"x"),
    InstallSnapshot(2, 1, 1, THREE, 0, 1 << 20, b"x" * (limits.SNAPSHOT_CHUNK_BYTES + 1)),
    InstallSnapshot(
        2, 1, 1, Config(tuple(node(n) for n in range(limits.MEMBERS_MAX + 1))), 0, 0, b""
    ),
    InstallSnapshot(2, 1, 1, Config((NodeId(b""),)), 0, 0, b""),
    InstallSnapshot(2, 1, 1, Config((NodeId(b"x" * 33),)), 0, 0, b""),
    TimeoutNow(0),
]


def repr_of(value: object) -> str:
    return type(value).__name__


@pytest.mark.parametrize("message", GOOD, ids=repr_of)
def test_good_message_arrives_as_it_was_sent(message: RaftMessage) -> None:
    assert decode(encode(message)) == message


@pytest.mark.parametrize("message", BAD, ids=repr_of)
def test_bad_message_is_refused(message: RaftMessage) -> None:
    with pytest.raises(CodecError):
        decode(encode(message))


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.binary(max_size=64))
def test_noise_raises_codec_errors_only(data: bytes) -> None:
    with suppress(CodecError):
        decode(data)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    st.sampled_from(GOOD),
    st.integers(0, 10),
    st.one_of(st.integers(), st.none(), st.binary(), st.lists(st.integers())),
)
def test_message_with_one_field_replaced(message: RaftMessage, place: int, value: object) -> None:
    """The altered message is either rejected, or is valid and survives another encoding and
    decoding.
    """
    fields = list(msgspec.msgpack.decode(encode(message)))
    fields[place % len(fields)] = value
    try:
        read = decode(msgspec.msgpack.encode(fields))
    except (CodecError, OverflowError):
        return
    assert decode(encode(read)) == read


def test_fits_one_message_of_the_transport() -> None:
    """The largest message of each kind stays below 1 MiB."""
    entries = tuple(Entry(i, 1, Kind.DATA, b"") for i in range(2, limits.APPEND_ENTRIES_MAX + 2))
    assert len(encode(AppendEntries(1, 1, 1, 1, entries))) < 1 << 20
    assert len(encode(GOOD[5])) < 1 << 20
    members = Config(tuple(NodeId(b"%032d" % n, 1 << 60) for n in range(limits.MEMBERS_MAX)))
    big = InstallSnapshot(
        2, 1, 1, members, 0, limits.SNAPSHOT_CHUNK_BYTES, b"x" * limits.SNAPSHOT_CHUNK_BYTES
    )
    assert len(encode(big)) < 1 << 20


def test_configuration_helper_sorts_and_refuses() -> None:
    assert config_of([node(3), node(1)]).voters == (node(1), node(3))
    with pytest.raises(ValueError, match="twice"):
        config_of([node(1)], [node(1, 2)])
    with pytest.raises(ValueError, match="no voters"):
        config_of([])
