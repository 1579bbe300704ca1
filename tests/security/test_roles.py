"""The receiver checks the sender's role, for every message about jobs, blobs and files."""

from __future__ import annotations

import math
import random
import typing
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from msgspec.structs import replace

from dht.core.identity import BadSignature, Identity, PeerId
from dht.core.membership import ROLES, Amendments, Membership
from grid.data.sql.sources.views import FOLDER
from grid.filesystem import access as files
from grid.filesystem import events
from grid.filesystem import messages as asked
from grid.filesystem.peers import NoAnswer
from grid.ipc.control_client import ControlError
from grid.peer.owners import Owners
from grid.peer.policy.access import RULES, Access
from grid.peer.router import MessageRouter
from grid.peer.wiring import Wiring
from grid.protocol import messages, signed
from grid.protocol.errors import RefusedError
from grid.protocol.gossip.announcements import check_announcement, sign_announcement
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.grant_chain import HeldChains, open_chain
from grid.protocol.job import job_id, open_spec, sign_spec
from grid.protocol.policy import Policy
from grid.replication import placement
from grid.storage.blobs.blob import BlobId
from grid.transport.hello import Hello
from simulations.experiments.nonsense import Nonsense
from tests.doubles.material import (
    LEADER,
    MEMBERSHIP,
    NOW_S,
    OTHER,
    ROOT,
    THIEF,
    announcement,
    signed_spec,
    spec,
)

JOB = job_id(signed_spec().payload)
REPLIES = {
    "Give",
    "Nothing",
    "Answer",
    "Holders",
    "Renewed",
    "Enlisted",
    "Surveyed",
    "Endorsed",
    "Chunks",
    "RosterPage",
}
REPLIES |= {"Prepared", "Described", "Usage", "Wheels", "TracePart", "MachineStacks"}
REPLIES |= {"Parts", "Notices", "Inherited", "SilentShares", "Located", "DiskReport"}
FOR_ALL = {
    "Bundle",
    "Numbered",
    "UseHub",
    "Announcement",
    "JobsWanted",
    "PolicyChanged",
    "Resting",
    "Describe",
    "Ask",
    "Renew",
    "Fetching",
    "Files",
    "RosterDigest",
    "RosterWanted",
}
FOR_ALL |= {"Evidence", "Survey", "UsageWanted", "KeepUsage", "WheelsWanted", "TraceWanted"}
FOR_ALL |= {"StacksWanted", "LoneFailure", "PartsWanted", "NoticesWanted", "SharesWanted"}
FOR_ALL |= {"Reserve", "Offer", "Capacity", "Locate", "Enter", "Insist", "DiskWanted"}


def grant(giver: Identity, to: Identity, epoch: int = 1, job: bytes = JOB) -> signed.Signed:
    one_task = signed.Grant(
        job=job, epoch=epoch, number=1, to=to.id, works=((0, 0, 1),), segments=()
    )
    return signed.sign(one_task, signed.GRANT_DOMAIN, giver)


GRANTED = (grant(LEADER, THIEF),)


def meeting(role: str, policy: Policy | None = None, owner: bytes = b"") -> Access:
    """Return the access rules of the peer that leads JOB, after THIEF has connected as `role`."""
    board = JobBoard()
    board.hear(JOB, spec(), announcement(), math.inf)
    parts: Any = SimpleNamespace(
        me=LEADER.id,
        board=board,
        needs=board.needs,
        announced=board.get,
        get=lambda job: None,
        hello=lambda peer: None,
        owners=Owners(),
    )
    trust: Any = SimpleNamespace(policy=Policy(), was_changed=False)
    access = Access(MEMBERSHIP, trust, parts, parts, parts)
    chain = MEMBERSHIP.admit(THIEF.public, ROLES[role], owner, NOW_S)
    access.up(THIEF.id, Hello(THIEF.public, b"", chain, "", info=placement.hello_info(1.0, policy)))
    return access


async def handled(access: Access) -> set[str]:
    """Send one message of each type about JOB; return the types that reach a handler."""
    unused, reached = cast(Any, None), set()
    router = MessageRouter(unused, Wiring(), access.check, unused, unused)
    kinds = typing.get_args(messages.AnyMessage)
    router.messages = dict.fromkeys(
        kinds, lambda peer, message: reached.add(type(message).__name__)
    )
    nonsense = Nonsense(random.Random(1), THIEF, [JOB])
    completion = signed.sign(
        replace(nonsense.message(signed.Completion), job=JOB), signed.COMPLETION_DOMAIN, THIEF
    )
    meant = {"job": JOB, "spec": signed_spec(), "signed": completion, "sizes": (1,)}
    for kind in kinds:
        message = replace(
            nonsense.message(kind),
            **{name: meant[name] for name in kind.__struct_fields__ if name in meant},
        )
        try:
            await router._handle(router.messages, THIEF.id, message)
        except RefusedError:
            assert kind.__name__ not in reached
    return reached


def test_every_verb_has_a_rule() -> None:
    assert {
        kind.__name__ for kind in typing.get_args(messages.AnyMessage) if kind not in RULES
    } == REPLIES
    assert {*typing.get_args(asked.Request), *typing.get_args(events.Operation)} - {
        asked.Commit
    } == set(files.RULES)


async def test_a_submitter_neither_works_for_nor_leads_anothers_job() -> None:
    assert await handled(meeting("submitter")) == FOR_ALL
    assert await handled(meeting("worker")) == {kind.__name__ for kind in RULES}


async def test_a_peer_that_will_not_run_a_job_gets_neither_work_nor_key() -> None:
    access = meeting("member", Policy(sandbox=False))
    assert "Steal" not in await handled(access)
    access.changed(THIEF.id, messages.PolicyChanged(Policy(sandbox=False, trusted=(LEADER.id,))))
    assert "Steal" in await handled(access)


@pytest.mark.parametrize(
    ("role", "owner", "why"),
    [("worker", THIEF.id, "may not submit"), ("member", LEADER.id, "an owner")],
)
def test_a_job_of_a_worker_or_in_anothers_name_is_refused(
    role: str, owner: bytes, why: str
) -> None:
    job = sign_spec(
        replace(spec(submitter=THIEF), owner=owner),
        THIEF,
        MEMBERSHIP.admit(THIEF.public, ROLES[role], b"", NOW_S),
    )
    with pytest.raises(RefusedError, match=why):
        open_spec(job, lambda chain: MEMBERSHIP.check(chain, NOW_S), ROOT.public)


def test_only_its_owner_or_an_admin_who_insists_cancels_a_job() -> None:
    run: Any = SimpleNamespace(job=JOB, spec=spec())
    meeting("submitter", owner=LEADER.id).check_cancel(run, THIEF.id, force=False)
    meeting("admin").check_cancel(run, THIEF.id, force=True)
    for access, force in (
        (meeting("worker", owner=LEADER.id), True),
        (meeting("member"), True),
        (meeting("admin"), False),
    ):
        with pytest.raises(ControlError):
            access.check_cancel(run, THIEF.id, force)


async def test_a_worker_changes_files_only_for_a_running_job_and_never_views() -> None:
    async def is_leader(peer: PeerId) -> bool:
        return False

    async def allows(access: Access, what: Any, job: bytes = JOB) -> bool:
        request = (
            asked.Commit(events.Event(b"", what), job, GRANTED)
            if isinstance(what, events.Operation)
            else what
        )
        parts: Any = SimpleNamespace(
            may_submit=access.may_submit, replica=None, is_leader=is_leader
        )
        return await files.FileAccess(parts, parts, parts, access.works_for).allows(
            THIEF.id, request
        )

    worker, remove, views = (
        meeting("worker"),
        events.Remove(("data",)),
        FOLDER.removeprefix("grid://").rstrip("/"),
    )
    for what in (
        *(events.Confirmed(), asked.Found(anyway=True), asked.Enlist(b"")),
        *(
            events.Remove(("",), recursive=True),
            events.Rename("data", views),
            events.Write(((f"{views}/v", BlobId(b"")),), (), 0.0),
        ),
    ):
        assert not await allows(worker, what), what
        assert await allows(meeting("member"), what), what
    assert not await allows(meeting("admin"), events.Collected(()))
    assert await allows(worker, remove)
    assert not await allows(worker, remove, b"")
    assert not await allows(meeting("worker", Policy(sandbox=False)), remove)
    worker.jobs.board.close(JOB)
    assert not await allows(worker, remove)


@pytest.mark.parametrize("takeover", [False, True])
async def test_a_worker_writes_nothing_for_a_job_that_gave_it_no_work(takeover: bool) -> None:
    # This peer has no network, so it can't ask the job's leader about the sender.
    access = meeting("worker")
    if takeover:
        news = replace(announcement(epoch=2), leader=OTHER.id, leaders=((LEADER.id, 1),))
        assert access.jobs.board.hear(JOB, spec(), news, trio.current_time())
    for chain in (
        [],
        [grant(THIEF, THIEF)],
        [replace(grant(THIEF, THIEF), key=LEADER.public)],
        [grant(LEADER, OTHER)],
        [grant(OTHER, THIEF)],
        [grant(LEADER, THIEF, epoch=2)],
        [grant(LEADER, THIEF, job=bytes(32))],
    ):
        with pytest.raises(NoAnswer):
            access.works_for(THIEF.id, JOB, chain)
    assert access.works_for(THIEF.id, JOB, [grant(LEADER, OTHER), grant(OTHER, THIEF)])


async def test_a_worker_writes_nothing_for_a_job_that_has_long_been_silent() -> None:
    access = meeting("worker")
    access.jobs.board.hear(JOB, spec(), announcement(version=2), trio.current_time() - 3600)
    with pytest.raises(NoAnswer):
        access.works_for(THIEF.id, JOB, GRANTED)


def test_a_helper_shows_each_of_its_grants_and_at_last_the_latest() -> None:
    chains, rng, later = HeldChains(), random.Random(1), (grant(OTHER, THIEF, epoch=2),)
    for chain in (GRANTED, later):
        chains.add(open_chain(chain, JOB))
    assert {chains.show(rng) for _ in range(20)} == {GRANTED, later}
    chains.keep({})
    assert chains.show(rng) == later


def test_who_passes_news_on_can_not_name_itself_as_an_earlier_leader() -> None:
    with pytest.raises(BadSignature):
        check_announcement(
            replace(sign_announcement(announcement(), LEADER), leaders=((THIEF.id, 1),)), spec()
        )


async def test_a_worker_writes_nothing_for_a_revoked_members_job() -> None:
    worker = meeting("worker")
    worker.membership = Membership(
        ROOT.public, LEADER, MEMBERSHIP.chain, Amendments(revoked={LEADER.public})
    )
    assert not worker.works_for(THIEF.id, JOB, GRANTED)


async def test_a_write_that_overtakes_the_news_of_its_job_is_asked_for_again() -> None:
    with pytest.raises(NoAnswer):
        meeting("worker").works_for(THIEF.id, bytes(32), ())


def test_who_passes_news_on_can_not_make_the_job_depend_on_itself() -> None:
    thief = Membership(
        ROOT.public, THIEF, MEMBERSHIP.admit(THIEF.public, ROLES["member"], b"", NOW_S)
    )
    news = sign_announcement(announcement(), LEADER)
    check_announcement(news, spec())
    chain = thief.admit(LEADER.public, ROLES["member"], b"", NOW_S)
    for altered in (replace(news.spec, chain=chain), replace(news.spec, signature=bytes(64))):
        with pytest.raises(BadSignature):
            check_announcement(replace(news, spec=altered), spec())
