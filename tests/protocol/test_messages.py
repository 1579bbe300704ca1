"""Tests the encoding of the messages between peers."""

from __future__ import annotations

from typing import Any, get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dht.core.statements import Claim
from grid.protocol import messages
from grid.protocol.branches import Branch, Endorsement, LeaderProof
from grid.protocol.codec import CodecError
from grid.protocol.job import BlobRef
from grid.protocol.messages import (
    Accepted,
    Answer,
    AnyMessage,
    Ask,
    Beat,
    Capacity,
    Chunks,
    Claims,
    Completed,
    Describe,
    Described,
    Discard,
    DiskReport,
    DiskWanted,
    Dismissed,
    Drop,
    Endorse,
    Endorsed,
    Enlist,
    Enlisted,
    Enter,
    Evidence,
    Fetching,
    FindBlob,
    Give,
    GrantChain,
    GrantTaken,
    Have,
    Holders,
    Insist,
    JobsWanted,
    Keep,
    KeepUsage,
    Locate,
    Located,
    Mail,
    Message,
    Needs,
    Nothing,
    Offer,
    Poke,
    PolicyChanged,
    Prepare,
    Prepared,
    Printed,
    Relay,
    RelayClosed,
    Release,
    Renew,
    Renewed,
    Reserve,
    Resting,
    RosterDigest,
    RosterPage,
    RosterWanted,
    SharesWanted,
    SilentShares,
    Steal,
    StopCommands,
    Survey,
    Surveyed,
    TaskCheckpoint,
    TaskResume,
    TaskSaved,
    Usage,
    UsageWanted,
    decode,
    encode,
)
from grid.protocol.occupancy import Device, Holder, Occupancy
from grid.protocol.policy import Policy
from grid.protocol.reports import stacks, trace, usage
from grid.protocol.signed import Signed
from tests.doubles.material import announcement, signed_spec

J = b"j" * 32
SIGNED = Signed(b"payload", b"k" * 32, b"s" * 64)
BRANCH = Branch(b"branch", (b"", b"older"), 2, 7)
EXAMPLES: list[Message] = [
    announcement(),
    JobsWanted(),
    Steal(J, 1, 4, ("gpu",), ((0, 3),), (b"h",)),
    Give(SIGNED, (SIGNED,), ((b"f", b"code"),), (b"", b"x"), ((b"b", (b"p",)),)),
    Nothing((b"p",), parked=True, state="running", fence=2, pause_ms=500),
    Needs(J, ("actors",), Give(SIGNED, (), (), ())),
    GrantTaken(J, 7),
    GrantChain(J, (SIGNED,)),
    Evidence(SIGNED, ()),
    Poke(J),
    Claims(J, 1, ((0, ((0, 5), (7, 9))),), 4, 2, (b"b",), "no tag"),
    Completed(SIGNED),
    Accepted(J, 5, 99),
    Drop(J, 1, ((0, ((0, 5),)),)),
    Printed(J, ((0, 1, 2, b"text"),), 3),
    Have(J, (b"b",)),
    Have(J, (b"b",), (), (9,), ((0, 1),)),
    Relay(J, 1, b"header", b"body", b"blob", 9),
    RelayClosed(J, 1, "why"),
    TaskResume(J, 1, 2, 3, b"runs"),
    TaskCheckpoint(J, 1, 2, 3, b"call", 4, b"blob", 9, (b"ref",)),
    TaskSaved(J, 1, b"call", 4, b"blob", 9, (b"p",), "why"),
    Ask("show", b"{}"),
    Answer(b"{}", b"body"),
    Renew((), Claim(bytes(32), "desk", b"terms", b"")),
    RosterDigest(bytes(16)),
    RosterWanted((bytes(16),)),
    RosterPage(b"page"),
    Renewed(b"chain"),
    Discard(bytes(32), (bytes(32),)),
    FindBlob(J, b"b", (0, 1)),
    Holders((b"p",), again=True),
    PolicyChanged(Policy(trusted=(b"p" * 20,))),
    Resting(rests=True, departs=True),
    Enlist(signed_spec(), BRANCH, ((b"b", 9),)),
    Enlisted(3),
    Prepare(J, b"key"),
    Prepared("unable", "no room"),
    Describe(),
    SharesWanted(),
    DiskWanted(),
    DiskReport({"environments": 1}),
    Reserve((bytes(32),)),
    Capacity(Offer(slots=2, gpus=1, shares=("/data",)), 1.5),
    StopCommands(bytes(32)),
    Insist(bytes(32)),
    Locate(bytes(32), None),
    Located(bytes(20), (0, 7)),
    Enter(bytes(32), (0, 7), 8888),
    Offer(slots=2, tags=("big",), free_gpus=0.5, granted=(bytes(32),)),
    SilentShares(("/data",)),
    UsageWanted(3600.0),
    messages.StacksWanted(bytes(32)),
    messages.MachineStacks(
        [stacks.Stack(None, [stacks.Thread("main", ())])], 1, [], is_attached=False
    ),
    messages.TraceWanted(bytes(32), [((b"m" * 20, 7), 3)], of_all=True, fresh=False),
    messages.TracePart(
        9.0, [trace.PackedLane((b"m" * 20, 7), 4, 2.0, b"lane")], has_more=False, is_final=True
    ),
    KeepUsage(
        usage.Ledger(b"m" * 20, "desk", b"o" * 20, 9.0, (usage.Entry(0.0, b"o" * 20, 2.0, 0.5),))
    ),
    Usage((usage.Ledger(b"m" * 20, "desk", b"o" * 20, 9.0, (), ((b"o" * 20, "ada@desk"),)),)),
    Described(Occupancy(4, 1, 1 << 30, (Device("0"),), ("big",), (Holder(b"o" * 20, J, slots=1),))),
    Mail(J, b"branch", 1, 2, b"data"),
    Dismissed(J, b"branch", 3),
    Survey(J, b"branch"),
    Surveyed(3, 4, 4, 99, led=True, final=True),
    Endorse(J, b"branch", 4),
    Endorsed(Endorsement(b"k" * 32, b"s" * 64)),
    Keep(J, ((b"b", 9),), (b"p",)),
    Release(J, 3, b"needed"),
    Fetching(b"b" * 32),
    Chunks(9 << 20, b"\xff\x00", b"\x00\x01", (b"p" * 20,)),
    Beat(J, 1_000),
    messages.UseHub(7, b"k" * 32, b"h" * 20),
    messages.Numbered(7, 3, 2, b"h" * 20, (Beat(J, 1_000), Accepted(J, 4))),
    messages.Bundle((messages.Letter(b"a" * 20, b"b" * 20, b"sealed"),)),
    messages.Files(b"request"),
    messages.WheelsWanted(J, ("six==1.17.0",), ("py3-none-any",)),
    messages.Wheels((), (("six==1.17.0", "unreachable"),)),
    messages.LoneFailure(*msgspec.structs.astuple(announcement())),
    messages.PartsWanted(((J, b"b" * 32),)),
    messages.Parts(b"\2", is_leaving=False),
    messages.Adopt(
        J, signed_spec(), (), 9.0, is_fetched=False, parts=((b"b" * 32, 9),), sources=(b"p" * 20,)
    ),
    messages.NoticesWanted((J,), ()),
    messages.Notices((messages.Notice(J, end=announcement()),)),
    messages.InheritedWanted(J),
    messages.Inherited(BlobRef(b"m" * 32, 9), BlobRef(b"l" * 32, 7)),
]


@pytest.mark.slow
@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_every_message_survives_the_wire(message: Message) -> None:
    assert decode(encode(message)) == message


def test_no_kind_is_without_an_example() -> None:
    assert {type(message) for message in EXAMPLES} == set(get_args(AnyMessage))


def test_news_of_a_later_leader_carries_its_leader_proof() -> None:
    proof = LeaderProof((b"a", b"b", b"c"), (Endorsement(b"k" * 32, b"s" * 64),))
    told = msgspec.structs.replace(announcement(epoch=4), branch=BRANCH, proof=proof)
    assert decode(encode(told)) == told


def test_tags_are_unique() -> None:
    tags = [kind.__struct_config__.tag for kind in get_args(AnyMessage)]
    assert len(tags) == len(set(tags))


def test_fields_added_later_have_defaults() -> None:
    """A message from the first version, which lacks the newer fields, can still be decoded."""
    for message, known in ((Accepted(J, 5), 2), (RelayClosed(J, 1), 2), (announcement(), 8)):
        raw = msgspec.msgpack.decode(encode(message))
        assert decode(msgspec.msgpack.encode(raw[: 1 + known])) == message


def test_fields_of_a_later_version_are_ignored() -> None:
    raw = msgspec.msgpack.decode(encode(Poke(J)))
    assert decode(msgspec.msgpack.encode([*raw, "new", 5])) == Poke(J)


@pytest.mark.parametrize(
    "raw", [[], [999], [10, J], ["x", J], {"a": 1}, None, [14, "no bytes"], [11, [], [], [], []]]
)
def test_what_is_no_message(raw: Any) -> None:
    with pytest.raises(CodecError):
        decode(msgspec.msgpack.encode(raw))


@given(st.binary(max_size=200))
def test_garbage_raises_nothing_but_codec_error(data: bytes) -> None:
    with pytest.raises(CodecError):
        decode(b"\xc1" + data)
    try:
        decode(data)
    except CodecError:
        return


@given(st.sampled_from(EXAMPLES), st.data())
def test_damaged_message_raises_nothing_but_codec_error(
    message: Message, data: st.DataObject
) -> None:
    raw = bytearray(encode(message))
    for _ in range(data.draw(st.integers(1, 3))):
        raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    try:
        again = decode(bytes(raw))
    except CodecError:
        return
    assert isinstance(again, messages.Message)
