"""Tests that a job asks for no more replicas than a Raft group can have."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from grid.replication.raft.limits import MEMBERS_MAX
from grid.storage.blobs.store import BlobStore
from tests.peer.test_pins import submission, submissions


@pytest.mark.parametrize(
    ("asked", "expected", "notes"),
    [
        (5, 5, []),
        (31, 31, []),
        (32, 31, ["--replicas 32 was lowered to the maximum of 31. No action is needed"]),
        (99, 31, ["--replicas 99 was lowered to the maximum of 31. No action is needed"]),
    ],
)
async def test_too_many_replicas_are_lowered_with_a_note(
    tmp_path: Path, asked: int, expected: int, notes: list[str]
) -> None:
    peer = submissions(BlobStore(tmp_path / "blobs", 1 << 30))
    peer.mesh = Mock(connected=list)
    peer.access = Mock(**vars(peer.access), explain=lambda spec: [])
    peer.choose = lambda spec: [b"%020d" % n for n in range(spec.options.replicas)]
    sent = submission(tmp_path) | {"options": {"replicas": asked}}

    spec, *_ = await peer.accept(sent, "submit:1")

    assert len(spec.replicas) == spec.options.replicas == expected < MEMBERS_MAX
    assert peer.notes(spec, sent) == notes


async def test_single_replica_that_may_not_run_here_is_raised_with_a_note(tmp_path: Path) -> None:
    peer = submissions(BlobStore(tmp_path / "blobs", 1 << 30))
    peer.mesh = Mock(connected=list)
    peer.access = Mock(**vars(peer.access), explain=lambda spec: [])
    peer.access.refusal = lambda spec: "no network"
    peer.access.runners = lambda peers, spec: [bytes(20)]
    sent = submission(tmp_path) | {"options": {"replicas": 1}}

    spec, *_ = await peer.accept(sent, "submit:1")

    (note,) = peer.notes(spec, sent)
    assert note.startswith("--replicas 1 was raised to 2")
