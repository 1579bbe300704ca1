"""Sends requests to the catalogue, which lists the files in the shared file system (grid://).

The catalogue is replicated on a few peers, one of which is its leader. Every peer has a
`CatalogueClient`, which finds that leader by asking all reachable peers for their status. This is
called a survey. A replica's status includes its *standing*: the leader that it follows, its
group's members, and where its log ends.

The catalogue is created only when it is first needed (`ensure`), so a grid may have none. The hard
part is to tell that case from one in which the catalogue's machines are merely out of reach.

- A change goes to the leader. If the leader fails, the change is sent again, to the next leader.
  Each change has an id that stays the same in every attempt, so the change is not applied twice.
- A query also goes to the leader. If too few replicas are reachable to elect a leader, the replica
  with the most up-to-date log answers, and marks its answer as possibly stale.
- If no replica is reachable but some peer remembers that a catalogue exists, the request fails. The
  file system must not appear empty merely because its machines are switched off.
- For the same reason, a peer that finds no sign of a catalogue must have asked enough of the grid
  (see `_is_conclusive`). Otherwise its empty listings are marked as stale, and it creates a
  catalogue only after a wait, and only if no absent member is known to be running. A machine that
  has joined and reaches nobody gives no listing at all, and creates nothing.
"""

from __future__ import annotations

import errno
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeAlias

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.filesystem import leader_claims
from grid.filesystem.events import Content, Errno, Operation, Outcome
from grid.filesystem.group import Group
from grid.filesystem.messages import VOTERS, Commit, Count, Found, List, Locate, Statuses
from grid.filesystem.peers import NoAnswer, Peers
from grid.protocol.signed import Signed

WAIT_S: Final = 90.0
"""The maximum time to wait for a leader. If the replicas lose their majority, the survivors form a
new group. This limit is several times as long as that takes.
"""
ELECTION_WAIT_S: Final = 10.0
"""The time that a query waits for an election before it accepts a stale answer. It is also the time
after which a request fails if no replica is reachable at all.
"""
RETRY_S: Final = 0.05
"""The pause between attempts grows by this amount each time. Each attempt surveys all peers, so the
attempts must slow down.
"""
RETRY_S_MAX: Final = 0.5
"""The longest pause between attempts."""
STALE_S: Final = 1.0
"""If the catalogue has no leader, queries go to one of its replicas for this long. Then the peers
are surveyed again.
"""
IF_LOST: Final = "Start one of them. If they are lost for good, type: grid fsck --accept-loss"
IF_UNUSED: Final = (
    "Start the other machines or, if they are running, type: grid doctor. "
    "To begin grid:// without them, type: grid fsck --create"
)

log = logging.getLogger(__name__)

GrantsOf: TypeAlias = Callable[[bytes], tuple[Signed, ...]]
"""Returns the signed grants which prove that this peer works for the given job."""


class CatalogueClient:
    """This peer's access to the catalogue, wherever its leader is."""

    def __init__(self, peers: Peers, group: Group, grants: GrantsOf) -> None:
        self.leader: PeerId | None = None
        """The peer that was last known to lead the catalogue."""
        self.grants = grants
        """A peer that may not submit jobs needs this proof to write files (see `GrantsOf`)."""
        self.is_conclusive = True
        """False if the last search for a catalogue reached too few members to rule one out."""
        self._peers = peers
        self._group = group
        self._stale_source: tuple[PeerId, float] | None = None
        """The replica that answers queries while there is no leader, and until what time."""

    async def commit(self, operation: Operation, job: bytes = b"") -> Outcome:
        """Apply `operation` to the catalogue on behalf of `job`, and return the outcome.

        Raises OSError if no leader answers in time. The operation may have taken effect even so.
        """
        # `event` gives the operation the random id by which the leader recognises a repetition.
        outcome: Outcome | None = await self.ask(Commit(self._group.event(operation), job), Outcome)
        # Without a catalogue, no path exists.
        return outcome or Outcome(Errno.ENOENT)

    async def holders(self, blob: bytes) -> list[PeerId]:
        """Return the peers that hold the content with the hash `blob`, connected peers first.

        Returns an empty list if the content is unknown or the catalogue is unreachable.
        """
        with suppress(OSError):
            if (content := await self.ask(Locate(blob=blob), Content | None)) is not None:
                # `hello` is a peer's greeting on its connection to us, or None if there is none.
                return sorted(
                    content.holders, key=lambda peer: self._peers.mesh.hello(peer) is None
                )
        return []

    async def ensure(self, anyway: bool = False, *, few: bool = False) -> None:
        """Have the catalogue created if this grid has none. Raises OSError.

        With `few`, it is created however few members answer. `anyway` implies `few`, and also
        replaces an existing catalogue, provided that all of its replicas are unreachable.

        Without either, if no peer has heard of a catalogue:

        1. If the survey was conclusive, the reachable peer with the lowest id is asked to found it.
        2. If not, we keep surveying for `ELECTION_WAIT_S`, in case more members appear.
        3. Then we dial the absent members. If one is running but unreachable (`cut_off`), we fail,
           since it may have a catalogue. If none is, we go ahead as in step 1.
        """
        began_s = trio.current_time()
        forced = anyway or few
        with trio.move_on_after(WAIT_S):
            # The query only tests for a catalogue: `ask` returns None if no peer has heard of one.
            while forced or await self.ask(List(), Any) is None:
                if forced or self.is_conclusive:
                    with suppress(NoAnswer):
                        # `Found` asks a peer to found the catalogue, unless there is one.
                        await self._peers.ask(min(await self._peers.survey()), Found(anyway))
                        # Force only once. The next round checks that a catalogue exists.
                        anyway = forced = False
                    await trio.sleep(RETRY_S)
                elif trio.current_time() < began_s + ELECTION_WAIT_S:
                    await trio.sleep(RETRY_S_MAX)
                else:
                    await self._peers.members.test()
                    if self._peers.cut_off():
                        raise self._too_few_error()
                    # The others seem to be switched off. If they have a catalogue after all, the
                    # two are merged when they return.
                    log.warning(
                        "creating grid:// although most members are unreachable. "
                        "Nothing needs to be done: their files are merged in when they return"
                    )
                    forced = True
            return
        raise OSError(errno.ETIMEDOUT, "no machine could create grid://: see grid doctor")

    def _too_few_error(self) -> OSError:
        return OSError(
            errno.EHOSTUNREACH,
            "this machine reaches too few others to tell whether the grid has files. "
            + self._peers.explain(IF_UNUSED),
        )

    def _is_conclusive(self, statuses: Statuses) -> bool:
        """Return whether a survey has covered enough members that one of them would know of a
        catalogue.

        That takes a majority, since any two majorities overlap. Exactly half is enough if it
        includes the grid's creator, so that a grid of two works while the second machine is off. A
        member also counts as covered if it is connected to a peer that answered: if that member led
        a catalogue, its own surveys would have told that peer. In a large grid, a survey never
        reaches a majority, so `VOTERS` answers are always enough.
        """
        members = self._peers.members
        # `beyond` maps members to those of our neighbours that are connected to them.
        covered = statuses.keys() | {
            peer
            for peer, neighbours in members.beyond().items()
            if any(each in statuses for each in neighbours)
        }
        # This is the number of covered members minus the number of the others.
        margin = len(covered) - sum(peer not in covered for peer in members.all())
        return (
            margin > 0 or (margin == 0 and members.creator() in covered) or len(statuses) >= VOTERS
        )

    async def ask(self, request: Commit | List | Locate | Count, kind: Any) -> Any:
        """Send `request`, and return the answer decoded as the type `kind`.

        Each attempt goes to the local replica's leader, or else to the leader from the last survey.
        Without either, a query may go to `_stale_source`. If there is nobody to ask or no answer,
        we pause, survey the peers and try again.

        Returns None if no reachable peer has heard of a catalogue. Raises OSError if there is no
        answer in time.
        """
        began_s = trio.current_time()
        pause_s = 0.0
        while (waited_s := trio.current_time() - began_s) < WAIT_S:
            # After a network split, this peer's replica may be merging into another group of
            # replicas. Until the merge ends, that group lacks the files that were written on this
            # side of the split. The merge holds this lock, so taking it waits for the merge.
            async with self._group.lock:
                replica = self._group.replica
            leader = (replica.standing.leader if replica is not None else None) or self.leader
            try:
                if leader is not None:
                    return await self._peers.ask(leader, request, kind)
                if (
                    self._stale_source
                    and trio.current_time() < self._stale_source[1]
                    and not isinstance(request, Commit)
                ):
                    return await self._peers.ask(
                        self._stale_source[0], replace(request, stale=True), kind
                    )
            except NoAnswer:
                self.leader = self._stale_source = None
                if isinstance(request, Commit) and not self._peers.may_submit(self._peers.me):
                    # `grants` proves that this peer runs tasks of the job. That proof can be large
                    # and the leader needs it only once, so it is sent only after a failed attempt.
                    request = replace(request, grants=self.grants(request.job))
            await trio.sleep(pause_s)
            pause_s = min(pause_s + RETRY_S, RETRY_S_MAX)
            if not await self._find_leader(patient=waited_s < ELECTION_WAIT_S):
                return None
        raise OSError(
            errno.ETIMEDOUT,
            "the machines that store the catalogue of grid:// did not agree in time. "
            + self._peers.explain("Start any machine that is off, and try again. See: grid status"),
        )

    async def is_leader(self, peer: PeerId) -> bool:
        """Return whether `peer` leads the catalogue. Unless `peer` is already known as the leader,
        survey the peers first.
        """
        if peer != self.leader:
            await self._find_leader(patient=True)
        return peer == self.leader

    async def _find_leader(self, patient: bool) -> bool:
        """Survey the peers to find the leader, or else a replica that can give stale answers.

        If `patient` is set, the caller prefers to wait for an election. No replica is then chosen
        for stale answers while enough replicas are reachable to elect a leader.

        Returns False if no peer has heard of a catalogue. Raises OSError if no replica is reachable
        and `patient` is not set. True only means that the caller should try again: `leader` or
        `_stale_source` is set if one was found.
        """
        statuses = await self._peers.survey()
        all_standings = [status.standing for status in statuses.values() if status.standing]
        # A standing is one replica's report on its log and its Raft group. `end[1]` is the index of
        # its last entry, so this leaves out the replicas with empty logs. `believed` leaves out any
        # self-declared leader with too little support, and its followers.
        credible_standings = [
            each for each in leader_claims.believed(statuses, self._peers.may_submit) if each.end[1]
        ]
        if best := leader_claims.best_leader(credible_standings):
            # This is the normal case: a replica follows a leader that has enough support.
            self.leader = best.leader
        elif leader_claims.best_leader(all_standings):
            # A peer claims to lead, but too few other peers confirm the claim. That peer might have
            # files that the other replicas lack, and a stale answer from those replicas would omit
            # them. So wait until there is a confirmed leader, which can merge the files.
            pass
        elif credible_standings:
            # There are replicas but no leader. Settle for stale answers if the wait is over, or if
            # no group has a reachable majority that could elect one. A standing's `node` is the
            # replica's own Raft id, and `members` has the ids of its whole group.
            awaits_election = patient and any(
                2 * sum(each.node in standing.members for each in all_standings)
                > len(standing.members)
                for standing in credible_standings
            )
            if not awaits_election:
                # Prefer the history (the version of the catalogue after a network split) with the
                # most replicas, and within it the most up-to-date log.
                replica_counts = Counter(each.history for each in credible_standings)
                best = max(
                    credible_standings,
                    key=lambda each: (replica_counts[each.history], each.history, each.end),
                )
                self._stale_source = PeerId(best.node.peer), trio.current_time() + STALE_S
        elif not any(status.knows_files for status in statuses.values()):
            # No replica has answered, and nobody remembers a catalogue.
            self.is_conclusive = self._is_conclusive(statuses)
            # Report that there is no catalogue. `is_conclusive` tells callers how certain that is.
            if self.is_conclusive or len(statuses) > 1 or self._peers.members.creator() in statuses:
                return False
            # Only this machine has answered, and it is not the grid's creator. So other members
            # exist, and it may be about to connect to them.
            if not patient:
                raise self._too_few_error()
        elif not patient:
            # Some peer remembers a catalogue, but none of its replicas has answered.
            raise OSError(
                errno.EHOSTUNREACH,
                "the machines that store the catalogue of grid:// don't answer. "
                + self._peers.explain(IF_LOST),
            )
        return True
