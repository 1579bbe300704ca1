"""Tests that a copy of a peer's home (its data folder) can become a separate member of the grid."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from cli.commands import join
from dht.core.identity import Identity
from dht.core.membership import Membership, Role
from grid.ipc.control_client import ControlError
from grid.peer.home import Home
from grid.peer.members.membership import identity_of, load, save, take_new_identity
from grid.platform import mount_table


def member(folder: Path, roles: Role) -> Home:
    """The home of a machine that somebody has invited."""
    home = Home.open(folder, create=True)
    founder = Membership.found(Identity.generate(), Identity.generate(), time.time())
    identity = identity_of(home)
    chain = founder.admit(identity.public, roles, b"", time.time())
    save(home, Membership(founder.grid, identity, chain), [("10.0.0.1", 4743)])
    return home


def test_member_that_may_invite_admits_itself(tmp_path: Path) -> None:
    home = member(tmp_path / "home", Role.SUBMIT | Role.WORK | Role.INVITE)
    before = load(home, identity_of(home))
    assert before is not None
    for branch in ("raft-root", "raft-ab"):
        (home.jobs / "job" / branch).mkdir(parents=True)
    take_new_identity(home, invited=False)
    after = load(home, identity_of(home))
    assert after is not None
    assert after[0].identity.id != before[0].identity.id
    assert (after[0].grid, after[0].roles, after[0].owner) == (
        before[0].grid,
        before[0].roles,
        before[0].owner,
    )
    assert after[1] == before[1]
    # The copied job logs belong to the original machine, so they are moved aside.
    assert list(home.jobs.iterdir()) == []
    assert (home.path / "aside" / "job" / "raft-ab").exists()


def test_member_that_may_not_invite_needs_an_invite(tmp_path: Path) -> None:
    home = member(tmp_path / "home", Role.WORK)
    before = identity_of(home).id
    with pytest.raises(ControlError, match="needs an invite") as caught:
        take_new_identity(home, invited=False)
    assert "grid join -d --new-identity - <<<INVITE" in caught.value.hint
    assert identity_of(home).id == before
    take_new_identity(home, invited=True)
    assert identity_of(home).id != before
    assert load(home, identity_of(home)) is None


@pytest.mark.parametrize(
    ("disk", "roles", "refusal"),
    [
        ("ext4", Role.WORK | Role.INVITE, ""),
        ("ext4", Role.WORK, "needs an invite"),
        ("nfs4", Role.WORK | Role.INVITE, "belongs to another machine"),
    ],
)
def test_clone_with_another_host_name_and_other_cards(tmp_path, monkeypatch, disk, roles, refusal):
    monkeypatch.setattr("grid.peer.home._host", lambda: {"host": "one", "cards": ["01"]})
    home = member(tmp_path / "home", roles)
    before = identity_of(home).id
    monkeypatch.setattr("grid.peer.home._host", lambda: {"host": "two", "cards": ["02"]})
    monkeypatch.setattr(mount_table, "read", lambda: [mount_table.Mounted("/", disk, "", ["rw"])])
    monkeypatch.setattr(join, "_start", lambda *_: None)
    flags = join.JoinFlags(home=home.path, new_identity=True)
    if refusal:
        with pytest.raises(ControlError, match=refusal):
            join.join(flags)
        with pytest.raises(ControlError, match="belongs to another machine") as caught:
            Home.open(home.path)
        assert ("--new-identity" in caught.value.hint) == (disk == "ext4")
        assert identity_of(home).id == before
    else:
        join.join(flags)
        assert identity_of(Home.open(home.path)).id != before
