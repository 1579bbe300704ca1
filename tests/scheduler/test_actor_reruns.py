"""Tests that a script that runs again must repeat the requests that it has made to actors."""

from unittest.mock import Mock

import pytest

from grid.ipc import wire
from grid.protocol.signed import StageOptions
from grid.replication.state.actors import SCRIPT
from grid.replication.state.events import ActorAnswered, ActorCalled, ActorCreated
from grid.scheduler.actors.callers import Link
from grid.scheduler.actors.service import Actors, step
from grid.scheduler.ledger import Ledger
from grid.scheduler.recorder import Recorder

ACTOR = step(SCRIPT.identity, "actor", 0)
CALLER = (-1, 0, -1)
ARGUMENTS = wire.Parcel(b"x")


@pytest.fixture
def actors():
    """Return the service of a job whose script has made one actor, and has called it once."""
    recorder = Recorder()
    recorder.keeps = True
    actors = Actors(Mock(ledger=Ledger(), recorder=recorder))
    actors.script, actors.fail_job = Link(Mock(), b""), Mock()
    actors.record.add(
        ActorCreated(
            ACTOR, 0, "Desk", b"", b"", (), StageOptions(), stateless=False, digest=b"same"
        )
    )
    actors.record.add(ActorCalled(ACTOR, SCRIPT, 1, ((b"same", ARGUMENTS),)))
    actors.record.add(ActorAnswered(ACTOR, 0, (wire.Parcel(b"answer"),)))
    return actors


@pytest.mark.parametrize(("digest", "fails"), [(b"same", False), (b"other", True)])
async def test_rerun_fails_the_job_only_if_its_call_differs(actors, digest, fails):
    actors.call(actors.script, wire.ActorCalls(CALLER, ACTOR, 1, ((digest, ARGUMENTS),)))
    assert actors.fail_job.called == fails
    assert isinstance(actors.script.post.call_args.args[0], wire.Broken) == fails


@pytest.mark.parametrize(("digest", "fails"), [(b"same", False), (b"other", True)])
async def test_rerun_fails_the_job_only_if_its_actor_differs(actors, digest, fails):
    request = Mock(caller=CALLER, position=0, digest=digest)
    actors.create(actors.script, request, Mock(), StageOptions())
    assert actors.fail_job.called == fails
