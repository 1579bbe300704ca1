"""Tests `grid invite --short` and `grid join WORDS` with real peers on loopback."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
import trio

from dht.address import format_address
from dht.network import RealNetwork
from grid.transport.codes.code import ShortCode
from grid.transport.codes.redeem import redeem
from tests.e2e.grids import Command, Done, Grid, Peer, until
from tests.transport.test_codes import with_other_words

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]


@pytest.fixture(scope="module")
def grid(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Grid]:
    with Grid(tmp_path_factory.mktemp("codes")) as grid:
        yield grid


@pytest.fixture(scope="module")
def desk(grid: Grid) -> Peer:
    return grid.found()


def offer(peer: Peer, *options: str) -> tuple[Command, str]:
    """Start `grid invite --short`, and return the waiting command and its code."""
    command = peer.begin("invite", "--short", *options)
    return command, command.lines_until("stdout", "-")


def join(newcomer: Peer, inviter: Peer, code: str) -> Done:
    """Run a `grid join` that is expected to fail."""
    via = format_address(inviter.address)
    return newcomer("join", "--listen", "127.0.0.1:0", "--via", via, "-", stdin=code)


def open_invites(peer: Peer) -> list[Any]:
    return peer("invite", "--list", "--json").json["invites"]


def test_a_typo_costs_nothing_and_the_right_words_join(grid: Grid, desk: Peer) -> None:
    before, oldpc = open_invites(desk), grid.home("oldpc")
    command = desk.begin("invite", "--short", "--json", "--role", "worker", "--same-owner")
    offered = json.loads(command.lines_until("stdout", '"code"'))
    assert (offered["expires_s"], offered["announced"]) == (600, False)
    assert open_invites(desk) == before
    typo = join(oldpc, desk, offered["code"] + "x")
    assert (typo.status, "did you mean" in typo.error) == (2, True)
    oldpc.start("--via", offered["address"], *offered["code"].upper().split("-"))
    joined = command.finish().json
    assert (joined["event"], joined["name"], joined["peer"]) == ("joined", "oldpc", oldpc.id)
    assert oldpc.status()["peers"][0]["role"] == "worker"
    assert "owner" in [each["id"] for each in desk("trust", "--json").json["trusted"]]
    assert open_invites(desk) == before
    assert "may not invite" in oldpc("invite", "--short").error

    command, code = offer(desk)
    oldpc.stop()
    assert "in a grid already, so the code was not used" in join(oldpc, desk, code).error
    assert command.poll() is None


def test_both_sides_learn_that_a_wrong_guess_has_ended_the_code(grid: Grid, desk: Peer) -> None:
    before, newcomer = open_invites(desk), grid.home()
    command, code = offer(desk)
    wrong = join(newcomer, desk, with_other_words(ShortCode.parse(code)).text)
    for done in (wrong, command.finish()):
        assert (done.status, "one wrong guess ends a code" in done.error) == (1, True)
    assert "somebody tried it with wrong words" in join(newcomer, desk, code).error
    assert open_invites(desk) == before


def test_both_sides_learn_that_the_code_has_expired(grid: Grid, desk: Peer) -> None:
    command, code = offer(desk, "--expires", "0.1s")
    assert "expired" in command.finish().error
    assert "expired" in join(grid.home(), desk, code).error


def test_ctrl_c_revokes_an_invite_that_was_fetched_but_not_used(grid: Grid, desk: Peer) -> None:
    before = open_invites(desk)
    command, code = offer(desk)
    invite, _ = trio.run(redeem, RealNetwork(), ShortCode.parse(code), [desk.address])
    assert len(open_invites(desk)) == len(before) + 1
    command.interrupt()
    assert command.finish().status == 130
    until(lambda: open_invites(desk) == before, "the invite is revoked")
    assert "revoked" in join(grid.home(), desk, invite).error


@pytest.mark.parametrize("other", ["--uses=2", "--list", "--revoke=ab"])
def test_options_that_do_not_fit_a_code_are_refused(desk: Peer, other: str) -> None:
    done = desk("invite", "--short", other)
    assert (done.status, "--short can't be used with" in done.error) == (2, True)
