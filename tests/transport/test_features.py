"""Tests the list of features in a hello, which is the first message on a connection.

Releases that send the list and releases that don't must understand each other.
"""

import msgspec

from grid.protocol import codec
from grid.transport.hello import Hello

FIELDS_BEFORE = Hello.__struct_fields__.index("features")
HELLO = Hello(
    b"key",
    b"signature",
    (),
    "peer",
    name="desk",
    started_s=1.0,
    features=("prepare", "from the future"),
)


def test_features_that_are_unknown_here_are_no_error():
    assert codec.decode(codec.encode(HELLO), Hello).features == ("prepare", "from the future")


def test_a_hello_from_before_features_has_none():
    earlier = codec.encode(msgspec.structs.astuple(HELLO)[:FIELDS_BEFORE])
    assert codec.decode(earlier, Hello) == msgspec.structs.replace(HELLO, features=())


def test_a_release_from_before_features_reads_the_rest():
    earlier = msgspec.defstruct(
        "Hello", Hello.__struct_fields__[:FIELDS_BEFORE], bases=(codec.Struct,)
    )
    read = codec.decode(codec.encode(HELLO), earlier)
    assert (read.name, read.started_s) == ("desk", 1.0)
