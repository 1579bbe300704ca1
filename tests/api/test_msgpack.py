"""Tests that text which UTF-8 can't encode is allowed in every part of a message."""

from __future__ import annotations

import os
from typing import Any

import msgspec
import pytest

from grid.msgpack import Decoder, Encoder
from grid.protocol import codec

ODD = [os.fsdecode(b"caf\xe9"), "half \ud83d", "\ud83d\ude00", "\udcff"]


class Inner(msgspec.Struct, array_like=True, frozen=True, tag=1):
    text: str
    data: bytes = b""


class Other(msgspec.Struct, array_like=True, frozen=True, tag=2):
    number: int


class Whole(msgspec.Struct, array_like=True, frozen=True):
    name: str
    inner: Inner | Other
    many: tuple[str, ...] = ()
    table: dict[str, str] = {}
    anything: Any = None


@pytest.mark.parametrize("odd", ODD)
def test_odd_text_arrives_wherever_it_stands(odd: str) -> None:
    for whole in (
        Whole(odd, Other(1)),
        Whole("", Inner(odd, b"\xff\x00")),
        Whole("", Other(1), ("plain", odd)),
        Whole("", Other(1), (), {"name": odd, odd: "value", "": ""}),
        Whole("", Other(1), (), {}, {"params": [odd, {odd: b"\xff", "b": None}]}),
    ):
        for order in (None, "sorted"):
            assert Decoder[Whole](Whole).decode(Encoder(order).encode(whole)) == whole  # type: ignore[arg-type]


def test_what_is_signed_has_one_encoding() -> None:
    """The encoding doesn't depend on a dict's order, and ordinary text has no overhead."""
    one, other = {"b": 1, ODD[0]: 2, "a": 3}, {"a": 3, "b": 1, ODD[0]: 2}
    assert codec.encode(one) == codec.encode(other)
    assert codec.encode(Whole("plain", Other(1))) == msgspec.msgpack.encode(
        Whole("plain", Other(1))
    )


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xa1\xe9",
        b"\x91" * 100_000,
        b"\xc7\x01\x05a",  # an extension that nobody knows
        b"\xc7\x03\x01\xff\xff\xff",  # text that is none
        b"\xc7\x01\x02\x05",  # a map that is a number
        b"\xc7\x04\x02\x91\x92\x90\x01",  # a map with an array for a key
        b"\xc7\x03\x02\x91\x91\x01",  # a map without values
        msgspec.msgpack.encode(["YWJj", [1, "YWJj", "YWJj"]]),  # text where bytes are due
    ],
)
def test_what_is_no_message_is_a_value_error(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        Decoder[Whole](Whole).decode(data)
    with pytest.raises(codec.CodecError):
        codec.decode(data, Whole)
