"""Tests the end of `grid invite --short` that takes too long to wait for with a real peer."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest
import trio

from grid.ipc.control_client import ControlError
from grid.peer.members.admission import MemberAdmission
from grid.peer.members.short_codes import JOIN_S, ShortCodes
from grid.transport.codes.code import ShortCode
from grid.transport.codes.redeem import redeem
from tests.transport.support import Grid, World
from tests.transport.test_join import invite_to
from tests.transport.test_mesh import peers

pytestmark = pytest.mark.slow


async def test_the_invite_is_revoked_if_the_machine_never_joins(autojump_clock: Any) -> None:
    world, grid = World(memory=True), Grid()
    async with peers(world, grid, 1) as (peer,), trio.open_nursery() as nursery:
        admission = create_autospec(MemberAdmission, instance=True)
        admission.invite.return_value = invite_to(grid, peer.address).encode()
        admission.uses.return_value = []
        profile = Mock(listening=peer.address, hosts=list, addresses=tuple)

        def type_code(event: str, data: Any) -> None:
            admission.invite.assert_not_called()
            code = ShortCode.parse(data.code)
            nursery.start_soon(redeem, world.network("new"), code, [peer.address])

        call, began_s = Mock(params={}, event=AsyncMock(side_effect=type_code)), trio.current_time()
        with pytest.raises(ControlError, match="typed the right code, but has not joined"):
            await ShortCodes(peer.mesh.codes, admission, profile).invite_short(call)
        assert trio.current_time() - began_s >= JOIN_S
        admission.withdraw.assert_called_once_with(admission.find.return_value)
