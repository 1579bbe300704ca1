"""Tests what the user is told if no holder of an earlier job supplies its results."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from grid.ipc.control_client import ControlError
from grid.peer.reuse.requests import ReuseRequests


@pytest.mark.parametrize(
    ("codes", "reason"),
    [
        (["leader-unreachable", "refused", "too-old"], "the text of refused"),
        (["not-owner"], "the text of not-owner"),
        (["too-old", "no-room"], "disk space was running low"),
        (["too-old", "too-old"], "its results were not kept"),
        (["leader-unreachable"], "none of the machines"),
    ],
)
async def test_error_gives_the_holders_reason(codes, reason):
    errors = [ControlError(code, f"the text of {code}") for code in codes]
    requests = ReuseRequests(Mock(request=AsyncMock(side_effect=errors)), Mock(), Mock(), Mock())
    with pytest.raises(ControlError, match=reason) as caught:
        await requests._ask(b"j" * 32, [b"p" * 20] * len(codes), "pins")
    assert caught.value.code == "not-reusable"
