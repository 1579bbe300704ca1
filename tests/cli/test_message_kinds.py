"""Tests that the way in which a message is shown follows from its fields, not from its wording."""

import pytest

from cli.peer_process.join_options import checked_invite
from dht.core.invite import Invite
from grid.ipc.errors import CodedError
from grid.peer.home import parse_duration, parse_size

EXPIRED = Invite(bytes(32), bytes(32), 1, ()).encode()


@pytest.mark.parametrize(
    ("parse", "text", "message", "hint"),
    [
        (checked_invite, "hello", "this is not an invite", "copy the whole line that"),
        (checked_invite, EXPIRED[:40], "this invite is cut short", "copy the whole line"),
        (checked_invite, EXPIRED, "this invite has expired", "ask for a new one"),
        (parse_size, "a: b", "'a: b' is not a size", "write a number with a unit, such as 512M"),
        (parse_duration, "x", "'x' is not a duration", "write a number with a unit, such as 90s"),
    ],
)
def test_an_error_has_a_separate_hint(parse, text, message, hint):
    with pytest.raises(CodedError) as caught:
        parse(text)
    assert caught.value.message == message
    assert caught.value.hint.startswith(hint)
