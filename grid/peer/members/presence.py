"""Tells people what becomes of machines and jobs: which machine went away, which took over a job,
what ended.

Once a second this peer compares the machines that it can reach, and who leads which job, with what
it saw before. A machine is gone when neither the DHT nor the mesh reaches it; if it said goodbye,
it has left. Only messages to people depend on this.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.protocol.job import CANCELLED, FINISHED, JobId, first_leader

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.job_registry import JobRegistry
    from grid.protocol.gossip.job_board import Entry
    from grid.transport.mesh import Mesh

LOOK_S: Final = 1.0
DHT_MISSES_S: Final = 15.0
"""For the DHT to notice that a machine is gone; a lost connection tells it earlier."""
GONE_SHOWN_S: Final = 3600.0
"""For so long `grid status` lists a machine that went away."""
NAMES_MAX: Final = 4_096
NAME_CHARS_MAX: Final = 64
CHANGES_TOLD_MAX: Final = 8
"""Jobs told of by name after one look: a script may submit hundreds a second."""
NEWS_CHARS_MAX: Final = 1_000
NEWS_MAX: Final = 64
"""More than a screen shows."""


class Presence:
    """The machines this peer has met, and the latest news."""

    def __init__(
        self, name: str, node: Node, mesh: Mesh, jobs: JobRegistry, tell: Callable[[str], None]
    ) -> None:
        """tell: called with each piece of news, one line."""
        self.news: deque[tuple[float, str]] = deque(maxlen=NEWS_MAX)
        """When (trio's clock) and what, the oldest first."""
        self._node = node
        self._mesh = mesh
        self._jobs = jobs
        self._tell_user = tell
        self._names: dict[PeerId, str] = {jobs.me: name}
        self._gone_s: dict[PeerId, float] = {}
        self._copies: dict[PeerId, tuple[str, float]] = {}
        self._reached: set[PeerId] = set()
        self._leaders: dict[JobId, PeerId | None] | None = None
        """Who led each known job at the last look; None: it was over."""

    def name(self, peer: PeerId) -> str:
        """Return what people call a machine: the start of its id until its name is known."""
        return self._names.get(peer) or peer.hex()[:8]

    def names(self, peers: Iterable[PeerId]) -> str:
        """Return the names of several machines in words: "desk, lap and old"."""
        *first, last = (self.name(peer) for peer in peers)
        return f"{', '.join(first)} and {last}" if first else last

    def met(self, peer: PeerId, name: str) -> None:
        """Note what a machine that just answered is called. It is told of when it goes, even if it
        came since the last look.
        """
        self._reached.add(peer)
        if name and (peer in self._names or len(self._names) < NAMES_MAX):
            self._names[peer] = name[:NAME_CHARS_MAX]

    def gone(self) -> dict[PeerId, float]:
        """Return the machines that went away lately, and how many seconds ago."""
        now_s = trio.current_time()
        self._gone_s = {
            peer: at_s for peer, at_s in self._gone_s.items() if now_s - at_s < GONE_SHOWN_S
        }
        return {peer: now_s - at_s for peer, at_s in self._gone_s.items()}

    def copies(self) -> dict[PeerId, str]:
        """Return the machines of which a copy was turned away lately, and the copy's address."""
        until_s = trio.current_time() - GONE_SHOWN_S
        self._copies = {peer: copy for peer, copy in self._copies.items() if copy[1] > until_s}
        return {peer: address for peer, (address, _) in self._copies.items()}

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            self._look()
            await trio.sleep(LOOK_S)

    def _look(self) -> None:
        while self._mesh.twins.found:
            peer, address = self._mesh.twins.found.popitem()
            address = address[:NAME_CHARS_MAX]
            if self.copies().get(peer) != address:
                self.tell(
                    f"a copy of {self.name(peer)} at {address} was turned away. There, type: grid join --new-identity"
                )
            self._copies[peer] = address, trio.current_time()
        connected = set(self._mesh.connected())
        reached = connected | {contact.id for contact in self._node.contacts()}
        gone = self.gone()
        for peer in sorted(reached.intersection(gone)):
            if peer in connected or gone[peer] > DHT_MISSES_S:
                del self._gone_s[peer]
                self.tell(f"{self.name(peer)} is back")
        moved = self._moved()
        lost = {*(self._reached - reached), *(set(moved) - connected - {self._jobs.me})} - set(gone)
        self._reached = reached
        self._gone_s |= dict.fromkeys(sorted(lost), trio.current_time())
        left = {peer for peer in lost if self._node.has_left(peer)}
        for peer in sorted(left - set(moved)):
            self.tell(f"{self.name(peer)} has left")
        if quiet := sorted(lost - left - set(moved)):
            are_gone = f"{self.names(quiet)} {'is' if len(quiet) == 1 else 'are'} gone"
            self.tell(are_gone if reached else f"lost contact with {self.names(quiet)}")
        for peer, jobs in moved.items():
            what = "has left" if peer in left else "is gone"
            self.tell("; ".join([f"{self.name(peer)} {what}", *jobs] if peer in lost else jobs))

    def _moved(self) -> dict[PeerId, list[str]]:
        """Return what to say of jobs that moved, by earlier leader; tell of new and ended ones."""
        entries = self._jobs.board.entries()
        before, self._leaders = (
            self._leaders,
            {job: entry.leader if entry.live else None for job, entry in entries},
        )
        moved: dict[PeerId, list[str]] = {}
        if before is None:
            return moved
        changed = [
            (job, entry)
            for job, entry in entries
            if job not in before or before[job] != self._leaders[job]
        ]
        for job, entry in changed[:CHANGES_TOLD_MAX]:
            old, new = before.get(job), self._leaders[job]
            if new is None:
                self.tell(self._ended(job, entry))
            elif old is None:
                self.tell(
                    f"{entry.spec.name} was submitted on {self.name(first_leader(entry.spec))}"
                )
            else:
                where = "here" if new == self._jobs.me else f"on {self.name(new)}"
                moved.setdefault(old, []).append(
                    f"{entry.spec.name}{self._progress(job)} continues {where}"
                )
        if len(changed) > CHANGES_TOLD_MAX:
            self.tell(f"{len(changed) - CHANGES_TOLD_MAX} more jobs began or ended")
        return moved

    def _ended(self, job: JobId, entry: Entry) -> str:
        name, state = entry.spec.name, entry.announcement.state
        shown = self._jobs.describe(job)
        if state != FINISHED or not shown.get("ended_s"):
            return f"{name} {'was ' * (state == CANCELLED)}{state}{self._progress(job)}"
        tasks = sum(stage["done"] for stage in shown["stages"])
        return f"{name} finished in {shown['ended_s'] - shown['submitted_s']:.0f} s: {tasks} task{'s' * (tasks != 1)}"

    def _progress(self, job: JobId) -> str:
        done, total = self._jobs.counted(job)
        return f" ({done}/{total})" if total else ""

    def tell(self, text: str) -> None:
        """Add a line to the news."""
        text = " ".join(text[:NEWS_CHARS_MAX].splitlines())  # names are other members' choice
        self.news.append((trio.current_time(), text))
        self._tell_user(text)
