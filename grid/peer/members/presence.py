"""Reports to the user when machines come and go, and when jobs start, move or end.

Once a second, the peer checks which machines it can reach and which machine leads each job. Each
change since the previous check becomes a line of text, which the peer logs and `grid status` shows.
A machine is reported as *gone* when it is neither connected nor a contact in the DHT. If it
announced its departure, it is reported as having *left*.

This module affects only what users read, and never what the peer decides.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from dht.core.statements import NAME_CHARS_MAX
from dht.ticks import next_tick
from grid.ipc.answers.jobs import time_taken
from grid.ipc.answers.status import News
from grid.ipc.phrases import plural
from grid.protocol.job import CANCELLED, FINISHED, PENDING, JobId, first_leader

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.job_registry import JobRegistry
    from grid.peer.members.names import Names
    from grid.peer.wiring import Wiring
    from grid.protocol.gossip.job_board import Entry
    from grid.transport.mesh import Mesh

LOOK_S: Final = 1.0
DHT_MISSES_S: Final = 15.0
"""The time that the DHT may take to drop a machine that is gone. For this long after a machine is
reported as gone, its entry in the DHT is no proof that it is back.
"""
GONE_SHOWN_S: Final = 3600.0
"""The time for which `grid status` lists a machine that is gone."""
CHANGES_REPORTED_MAX: Final = 8
"""The number of jobs that one check reports by name. A program that submits jobs in a loop may
create hundreds of jobs each second.
"""
NEWS_CHARS_MAX: Final = 1_000
NEWS_MAX: Final = 64
"""The number of recent lines that are kept, which is more than fit on a screen."""


class Presence:
    """The machines that this peer reaches or has lost, and the recent events to show the user."""

    def __init__(
        self,
        names: Names,
        node: Node,
        mesh: Mesh,
        jobs: JobRegistry,
        tell: Callable[[str, bool], None],
    ) -> None:
        """`tell(text, is_loss)` shows one line to the user."""
        # `name` gives one machine's name, and `names` a phrase for several, such as "desk and lap".
        self.name = names.name
        self.names = names.series
        self.news: deque[News] = deque(maxlen=NEWS_MAX)
        """The recent lines, oldest first, each with its time on trio's clock."""
        self._node = node
        self._mesh = mesh
        self._jobs = jobs
        self._notify_user = tell
        self._names = names
        self._gone_s: dict[PeerId, float] = {}
        """The time at which each machine was lost, on trio's clock."""
        self._copies: dict[PeerId, tuple[str, float]] = {}
        """The address of each machine's clone, and the time at which it was last seen."""
        self._reached: set[PeerId] = set()
        self._leaders: dict[JobId, PeerId | None] | None = None
        """The leader of each known job at the last check, or None for a job that had ended. The
        attribute itself is None before the first check.
        """

    def declare(self, wiring: Wiring) -> None:
        """Note each new connection, and check for changes in the background."""
        wiring.on_up.append(lambda peer, hello: self.met(peer, hello.name))
        wiring.task(self.run)

    def met(self, peer: PeerId, name: str) -> None:
        """Record the name of a machine that has just answered.

        The machine is also marked as reachable. It may disconnect before the next periodic check,
        and the mark lets that check report it as gone.
        """
        self._reached.add(peer)
        self._names.remember(peer, name)

    def gone(self) -> dict[PeerId, float]:
        """Return the machines that were lost recently, each with the seconds since then."""
        now_s = trio.current_time()
        self._gone_s = {
            peer: at_s for peer, at_s in self._gone_s.items() if now_s - at_s < GONE_SHOWN_S
        }
        return {peer: now_s - at_s for peer, at_s in self._gone_s.items()}

    def copies(self) -> dict[PeerId, str]:
        """Return the machines that were recently cloned, each with the address of its clone.

        A clone is a second machine with the same identity. Its connections are rejected.
        """
        until_s = trio.current_time() - GONE_SHOWN_S
        self._copies = {peer: copy for peer, copy in self._copies.items() if copy[1] > until_s}
        return {peer: address for peer, (address, _) in self._copies.items()}

    async def run(self) -> None:
        """Check for changes periodically, until cancelled."""
        while True:
            self._check()
            await next_tick(LOOK_S)

    def _check(self) -> None:
        """Report clones, returned machines, lost machines and changed jobs."""
        # 1. Report clones, once for each address.
        while self._mesh.duplicates.found:
            peer, address = self._mesh.duplicates.found.popitem()
            address = address[:NAME_CHARS_MAX]
            if self.copies().get(peer) != address:
                self.tell(
                    f"a copy of {self.name(peer)} at {address} was rejected. "
                    "On the copy, type: grid join --new-identity -d"
                )
            self._copies[peer] = address, trio.current_time()
        # 2. Report the machines that are back. A connection proves that at once, but an entry in
        # the DHT may be left over from before the loss.
        connected = set(self._mesh.connected())
        reachable = connected | {contact.id for contact in self._node.contacts()}
        gone_for_s = self.gone()
        for peer in sorted(reachable.intersection(gone_for_s)):
            if peer in connected or gone_for_s[peer] > DHT_MISSES_S:
                del self._gone_s[peer]
                self.tell(f"{self.name(peer)} is back")
        moves_by_old_leader = self._check_jobs()
        # 3. Find the newly lost machines. These were reachable at the last check (`_reached`) and
        # no longer are, or they have just lost a job's leadership and are not connected. The latter
        # count even while the DHT still lists them.
        newly_lost = {
            *(self._reached - reachable),
            *(set(moves_by_old_leader) - connected - {self._jobs.me}),
        } - set(gone_for_s)
        self._reached = reachable
        self._gone_s |= dict.fromkeys(sorted(newly_lost), trio.current_time())
        # 4. Report the lost machines from which no job has moved. If nobody at all is reachable,
        # the fault may be this machine's, so the text doesn't claim that the others are gone.
        left_cleanly = {peer for peer in newly_lost if self._node.has_left(peer)}
        for peer in sorted(left_cleanly - set(moves_by_old_leader)):
            self.tell(f"{self.name(peer)} has left")
        if vanished := sorted(newly_lost - left_cleanly - set(moves_by_old_leader)):
            are_gone = f"{self.names(vanished)} {'is' if len(vanished) == 1 else 'are'} gone"
            self.tell(
                are_gone if reachable else f"lost contact with {self.names(vanished)}",
                bool(reachable),
            )
        # 5. Give each former leader one line, such as "desk is gone; lap now leads a.py".
        for peer, job_texts in moves_by_old_leader.items():
            verb = "has left" if peer in left_cleanly else "is gone"
            parts = [f"{self.name(peer)} {verb}", *job_texts] if peer in newly_lost else job_texts
            self.tell("; ".join(parts), is_loss=peer in newly_lost - left_cleanly)

    def _check_jobs(self) -> dict[PeerId, list[str]]:
        """Report new and ended jobs, and return the texts about jobs that have a new leader.

        The texts are grouped by the job's former leader. If that machine is gone, the caller can
        then report the machine and its jobs in one line.
        """
        entries = self._jobs.announcements()
        previous_leaders = self._leaders
        self._leaders = {job: entry.leader if entry.live else None for job, entry in entries}
        moves_by_old_leader: dict[PeerId, list[str]] = {}
        if previous_leaders is None:
            return moves_by_old_leader
        changed = [
            (job, entry)
            for job, entry in entries
            if job not in previous_leaders or previous_leaders[job] != self._leaders[job]
        ]
        name_counts = Counter(entry.spec.name for _, entry in entries) if changed else Counter()
        for job, entry in changed[:CHANGES_REPORTED_MAX]:
            label = entry.spec.name
            # The jobs of a sweep differ only in their arguments. A command's name may have them.
            if name_counts[label] > 1 and not label.endswith(entry.spec.arguments):
                label += f" {entry.spec.arguments}"
            old_leader = previous_leaders.get(job)
            new_leader = self._leaders[job]
            if new_leader is None:
                self.tell(self._ended(job, entry, label))
            elif entry.announcement.state == PENDING and entry.announcement.epoch > 1:
                # Queued jobs get a new leader whenever they wake, which is no news.
                continue
            elif old_leader is None:
                self.tell(f"{label} was submitted on {self.name(first_leader(entry.spec))}")
            else:
                # A leader keeps the job's log. Its commands may wait, or run on another machine.
                name = "this machine" if new_leader == self._jobs.me else self.name(new_leader)
                moves_by_old_leader.setdefault(old_leader, []).append(
                    f"{name} now leads {label}{self._progress(job)}"
                )
        if len(changed) > CHANGES_REPORTED_MAX:
            self.tell(
                f"{len(changed) - CHANGES_REPORTED_MAX} more jobs began or ended. See: grid jobs"
            )
        return moves_by_old_leader

    def _ended(self, job: JobId, entry: Entry, label: str) -> str:
        state = entry.announcement.state
        description = self._jobs.describe(job)
        if state != FINISHED or not (elapsed := time_taken(description)):
            verb = f"was {state}" if state == CANCELLED else state
            if description.is_idle:
                verb = "was idle, and ended"
            return f"{label} {verb}{self._progress(job)}"
        tasks = sum(stage.done for stage in description.stages)
        return f"{label} finished in {elapsed}" + (f": {plural(tasks, 'task')}" if tasks else "")

    def _progress(self, job: JobId) -> str:
        done, total = self._jobs.counted(job)
        return f" ({done}/{total})" if total else ""

    def tell(self, text: str, is_loss: bool = False) -> None:
        """Report one line to the user, and keep it as `News` for `grid status`.

        `is_loss` highlights the line. It means that a machine is gone without having announced it.
        """
        # Other members of the grid choose the names in the text. Line breaks are removed so that a
        # name can't forge additional lines.
        text = " ".join(text[:NEWS_CHARS_MAX].splitlines())
        self.news.append(News(trio.current_time(), text, is_loss))
        self._notify_user(text, is_loss)
