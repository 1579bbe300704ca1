"""Tests that stored messages keep their meaning, and that the previous release can decode ours.

The expected bytes of each type come from the release that introduced it.
"""

import typing

import msgspec

from dht.core import invite, statements
from dht.core.membership import Chain, verify_chain
from grid.ipc.control_client import plain
from grid.peer.members.profile import read_info
from grid.protocol import codec
from tests.upgrade import snapshot
from tests.upgrade.probes import messages


def begins_with(new, old):
    """Return whether two decoded values are equal, ignoring fields added at the ends of arrays."""
    if isinstance(old, list):
        return isinstance(new, list) and len(new) >= len(old) and all(map(begins_with, new, old))
    if isinstance(old, dict):
        return (
            isinstance(new, dict)
            and new.keys() == old.keys()
            and all(begins_with(new[key], old[key]) for key in old)
        )
    return type(new) is type(old) and new == old


def test_golden_bytes_decode_and_encode_to_the_same_values():
    types = messages.message_types()
    union_of = {
        member: union for union in messages.unions().values() for member in typing.get_args(union)
    }
    for name, text in snapshot.load("messages").items():
        golden, class_ = bytes.fromhex(text), types[name]
        value = codec.decode(golden, union_of.get(class_, class_))
        assert type(value) is class_
        assert begins_with(
            msgspec.msgpack.decode(msgspec.msgpack.encode(value)), msgspec.msgpack.decode(golden)
        ), name


def test_tags_and_the_order_types_and_limits_of_fields_hold():
    assert snapshot.broken(snapshot.load("layouts"), dict(messages.layouts())) == []


def test_signed_values_and_invites_have_exactly_the_bytes_of_0_1_0():
    # A peer encodes a value again to check its signature, so an added field would void old ones.
    assert dict(messages.signed()) == snapshot.load("signed")


def test_what_0_1_0_signed_is_accepted():
    golden = snapshot.load("signed")
    grid = invite.Invite.decode(golden["invite"]).grid
    verify_chain(grid, codec.decode(bytes.fromhex(golden["chain"]), Chain), messages.NOW_S)
    invite.check_grant(
        grid, codec.decode(bytes.fromhex(golden["grant"]), invite.Grant), messages.NOW_S
    )
    for name in ("Admitted", "Revocation", "Withdrawal", "Extension"):
        statements.verify_statement(
            grid, codec.decode(bytes.fromhex(golden[name]), statements.Statement)
        )


def test_a_profile_has_the_twelve_fields_of_0_1_0():
    info = codec.encode(
        ("desk", b"o" * 20, 4, 1, (b"j" * 32,), "0.1.0", "alive", "user", "", True, False, "all")
    )
    row = plain(read_info(info))
    assert (row["name"], row["slots"], row["version"], row["runs"]) == (
        "desk",
        {"total": 4, "busy": 1},
        "0.1.0",
        "all",
    )
