"""Tests how a job's needs (the features that it requires of peers) are stored.

They are part of the job's spec and state. A job without needs must be encoded exactly as in release
0.1.0.
"""

from __future__ import annotations

import json
import zlib

import pytest
from msgspec.structs import replace

from grid.ipc.answers.jobs import Description
from grid.protocol import codec, features
from grid.protocol.errors import RefusedError
from grid.protocol.gossip import needs
from grid.protocol.job import JobSpec, job_id, sign_spec
from grid.replication.state.events import Checkpointed, Needed
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import decode_state, encode_state
from grid.scheduler.summary import describe, pack_shown, unpack_shown
from tests.doubles.material import LEADER, spec


def test_only_a_spec_with_needs_has_the_field():
    plain, needy = (
        sign_spec(replace(spec(), needs=names), LEADER, ()).payload for names in ((), ("actors",))
    )
    assert len(codec.decode(plain, list)) == 23  # as in the release 0.1.0
    assert codec.decode(needy, list) == [*codec.decode(plain, list), ["actors"]]
    assert codec.decode(needy, JobSpec).needs == ("actors",)


def test_needs_outlast_a_checkpoint_and_a_snapshot_that_earlier_releases_refuse():
    state = JobState()
    fields = codec.decode(encode_state(state), list)
    assert (fields[0], len(fields)) == (3, 15)  # as in the release 0.1.0
    for event in (
        Needed(("actors",)),
        Needed(("priorities", "actors")),
        Checkpointed(0, (), (0, 0), b"state"),
    ):
        state.apply(event)
    assert decode_state(encode_state(state)).needs == ("actors", "priorities")
    assert codec.decode(encode_state(state), list)[0] != 3


def test_the_log_of_an_ended_job_mentions_needs_only_if_it_has_some():
    def logged(*names):
        shown = describe(job_id(b""), spec(), "finished", None, Description(needs=list(names)))
        assert unpack_shown(pack_shown(shown)) == shown
        return json.loads(zlib.decompress(pack_shown(shown)))

    assert "needs" not in logged()
    assert logged("actors")["needs"] == ["actors"]


def test_the_table_is_bounded_and_keeps_the_jobs_that_are_asked_about(monkeypatch):
    monkeypatch.setattr(needs, "JOBS_MAX", 2)
    table, (one, two, three) = (
        needs.NeedTable(),
        (replace(spec(), nonce=bytes([n])) for n in range(3)),
    )
    table.add(one, ["a"])
    table.add(two, ["b"])
    assert table.missing(one, ["b"]) == ("a",)
    table.add(three, ["c"])
    assert [table.of(each) for each in (one, two, three)] == [("a",), (), ("c",)]
    with pytest.raises(RefusedError):
        table.add(one, map(str, range(features.NEEDS_MAX)))
    assert table.of(one) == ("a",)
