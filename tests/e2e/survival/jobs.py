"""A harness that kills, stops and restarts a job's peers, and observes the job from outside.

Each task writes a line to a *diary* when it begins and when it ends. The diary is a file outside
the job, and its times come from the clock that all processes of a machine share. One run of a task
is an *execution*.

A task is *finished* at a given moment if one of its executions has ended, whether or not the result
was reported. The task ran *again* if another execution began after that moment. An interrupted
execution does not count as finished. A peer's death may cause finished tasks to run again only if
no replica of the job's log had recorded their results.

- No peer is notified of a kill.
- Questions about a job go only to *witnesses*, the peers that are running and can answer.
- Every wait is for an observed state.
- A job advances only as far as the test lets it (`Watched.goes_on`), so it can't end too early.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from grid.ipc.control_client import Client, ControlError
from grid.protocol.limits import HEARTBEAT_S
from grid.replication.raft.limits import ELECTION_S
from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, Pid, until

NOTE = (
    GATE
    + """
import os, time
import grid

def note(what, key):
    line = f"{what} {key} {grid.context().peer} {time.monotonic_ns()}\\n"
    diary = os.open(os.environ["DIARY"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(diary, line.encode())
    os.close(diary)
"""
)
"""What a script that keeps a diary begins with: one write a line, appended whole or not at all."""

IDLE_LOOKS = 5
"""The looks of `become_idle`, half a heartbeat apart. By the third, each helper has sent a
heartbeat. By the fourth, the leader has answered, and by the fifth, the helper has the answer.
"""

PART = 20
STEADY = """
def work(i):
    note("+", i)
    time.sleep({task_s})
    note("-", i)
    return i * i

total = 0
for part, lo in enumerate(range(0, {count}, {part}), 1):
    gate(part)
    for i, value in enumerate(grid.map(work, range(lo, min(lo + {part}, {count}))), lo + 1):
        total += value
        print(i, total, flush=True)
print("all", total)
"""


def steady(count: int, part: int = PART, task_s: float = 0.02) -> str:
    """Return a script that runs `count` sleeping tasks, in parts of `part` tasks.

    Before each part, the script waits until the test lets it continue. It prints a running sum of
    squares.
    """
    return NOTE + STEADY.format(count=count, part=part, task_s=task_s)


def printed(count: int) -> str:
    """Return the output that the script from `steady` must print, whichever peers fail."""
    totals = list(itertools.accumulate(i * i for i in range(count)))
    return "".join(f"{i} {total}\n" for i, total in enumerate(totals, 1)) + f"all {totals[-1]}\n"


@dataclass(frozen=True)
class Note:
    """A line of the diary, which says that an execution of a task began or ended."""

    ended: bool
    task: str
    peer: str
    at_s: float


@dataclass(frozen=True)
class Diary:
    """The tasks' own record of where and when they ran."""

    path: Path

    @property
    def options(self) -> tuple[str, str]:
        """The options that `grid submit` needs for the diary."""
        return "--env", f"DIARY={self.path}"

    def notes(self) -> list[Note]:
        """Return all notes so far, sorted by time."""
        if not self.path.exists():
            return []
        # a line that is being written may be seen in part
        whole = self.path.read_text().rpartition("\n")[0]
        words = (line.split() for line in whole.splitlines())
        return sorted(
            (Note(w[0] == "-", w[1], w[2], int(w[3]) / 1e9) for w in words),
            key=lambda note: note.at_s,
        )

    def executions(self) -> Counter[str]:
        """Return how often each task began."""
        return Counter(note.task for note in self.notes() if not note.ended)

    def begun(self) -> int:
        """Return the number of executions that have begun."""
        return sum(not note.ended for note in self.notes())

    def finished(self, at_s: float) -> set[str]:
        """Return the tasks that had ended by `at_s`."""
        return {note.task for note in self.notes() if note.ended and note.at_s < at_s}

    def again(self, at_s: float) -> set[str]:
        """Return the tasks that had ended by `at_s` and began again later."""
        return self.finished(at_s) & {
            note.task for note in self.notes() if not note.ended and note.at_s > at_s
        }

    def pause_s(self, from_s: float, to_s: float) -> float:
        """Return the longest gap between two task starts that overlaps the given interval."""
        starts = [note.at_s for note in self.notes() if not note.ended]
        return max(
            (b - a for a, b in itertools.pairwise(starts) if b > from_s and a < to_s), default=0.0
        )


def ask(peer: Peer, method: str, **params: Any) -> Any:
    """Send a request to the peer, and return its answer, or None if there is none.

    This avoids starting a command, so it suits polling.
    """
    with contextlib.suppress(ControlError, OSError), Client.open(peer.home) as client:
        return client.call(method, **params)
    return None


def grow(
    grid: Grid, count: int, *words: str, slots: int = 1, same_owner: bool = False
) -> list[Peer]:
    """Start a grid of `count` peers, and wait until they all see each other."""
    first = grid.found(slots=slots)
    options = ["--uses", str(count), *["--same-owner"] * same_owner]
    invite = str(first("invite", "--json", *options).json["invite"])
    peers = [first, *(grid.home() for _ in range(count - 1))]
    start([peer for peer in peers if peer is not first], *words, invite, slots=slots)
    see_each_other(peers)
    return peers


def start(peers: Sequence[Peer], *words: str, slots: int = 1) -> None:
    """Start these peers together, each with its existing data folder."""
    with ThreadPoolExecutor(max(len(peers), 1)) as pool:
        for started in [pool.submit(peer.start, *words, slots=slots) for peer in peers]:
            started.result()


def see_each_other(peers: Sequence[Peer]) -> None:
    """Wait until each of these lists all of them as alive."""
    wanted = {peer.id for peer in peers}
    for peer in peers:

        def sees(peer: Peer = peer) -> bool:
            status = ask(peer, "status") or {"peers": []}
            return wanted <= {row["id"] for row in status["peers"] if row["state"] == "alive"}

        until(sees, f"{peer.home.name} sees all")


def can_come_back(peers: Sequence[Peer]) -> None:
    """Wait until each peer has saved its contacts, which it does periodically.

    A peer that is killed before that can't find the grid when it restarts.
    """
    for peer in peers:
        until(lambda peer=peer: (peer.home / "contacts").exists(), "whom it knows is on disk")  # type: ignore[misc]


def become_idle(peers: Sequence[Peer]) -> None:
    """Wait until none of these peers runs a task, or holds one that has finished elsewhere.

    A peer that stalls loses its lease, and another peer runs its tasks. The first peer may still
    begin these tasks later, and the diary would then show them as run again. Its slots don't show
    them while it has no worker yet. But the leader answers its next heartbeat with the order to
    drop them, so we ask all peers repeatedly until that exchange must have happened. A stall can't
    shorten this wait, because a stalled peer doesn't answer.
    """
    for look in range(IDLE_LOOKS):
        time.sleep(HEARTBEAT_S / 2 if look else 0)
        for peer in peers:
            # A peer lists itself first.
            until(lambda peer=peer: not peer.status()["peers"][0]["slots"]["busy"], "no task runs")  # type: ignore[misc]


def revive(peers: Sequence[Peer], slots: int = 1) -> None:
    """Restart those of the peers that are not running."""
    start([peer for peer in peers if not peer.running], slots=slots)
    see_each_other(peers)


def freeze(peer: Peer) -> list[Pid]:
    """Send SIGSTOP to a peer and all its children, as if a laptop's lid had closed."""
    assert peer.process is not None
    peer.will_fail()
    peer.process.send_signal(signal.SIGSTOP)  # first, so that it asks for no more children
    stopped: list[Pid] = []
    while more := [pid for pid in peer.processes() if pid not in stopped]:
        for pid in more:
            pid.send(signal.SIGSTOP)
        stopped += more
    return stopped


@dataclass(frozen=True)
class Loss:
    """A peer of a job died, stopped or left."""

    on_record: int
    at_s: float


@dataclass
class Watched:
    """A job that was submitted detached, and is observed through any peer that can answer."""

    id: str
    peers: list[Peer]
    diary: Diary
    gate: Gate
    # The number of parts that the script from `steady` may run.
    parts: int = 0
    # These peers are alive but can't answer, because they are stopped or cut off.
    mute: list[Peer] = field(default_factory=list)
    losses: list[Loss] = field(default_factory=list)
    # The time at which `is_amid` let a part begin, until the next loss.
    amid_since_s: float | None = None

    # ---- what is seen ----

    @property
    def witnesses(self) -> list[Peer]:
        """The peers that can be asked about the job."""
        return [peer for peer in self.peers if peer.running and peer not in self.mute]

    def shown(self) -> dict[str, Any]:
        """Return the job's description from the first witness that knows the job."""

        def look() -> dict[str, Any] | None:
            return next(
                (shown for peer in self.witnesses if (shown := ask(peer, "show", job=self.id))),
                None,
            )

        return until(look, f"somebody knows job {self.id[:8]}")

    def leader(self) -> Peer:
        """Return the witness that leads the job, once all witnesses that answer agree on it."""

        def look() -> Peer | None:
            answers = [
                shown for peer in self.witnesses if (shown := ask(peer, "show", job=self.id))
            ]
            named = {str(shown["leader"]) for shown in answers}
            return next((peer for peer in self.witnesses if named == {peer.id}), None)

        return until(look, f"a living peer leads job {self.id[:8]}")

    @property
    def over(self) -> bool:
        """True if some witness knows the job's outcome."""
        states = ((ask(peer, "show", job=self.id) or {}).get("state") for peer in self.witnesses)
        return any(state in ("finished", "failed", "cancelled") for state in states)

    def on_record(self) -> int:
        """Return how many results the script has shown. These are safely in the job's log."""
        return self.stdout().partition("all")[0].count("\n")

    def output(self, through: Peer | None = None) -> tuple[str, str]:
        """The driver's stdout and stderr that a witness shows by now."""
        shown = {"stdout": bytearray(), "stderr": bytearray()}
        with Client.open((through or self.witnesses[0]).home) as client:
            for name, _data, body in client.stream(
                "logs", job=self.id, follow=False, stage=None, index=None
            ):
                shown.get(name, bytearray()).extend(body)
        return shown["stdout"].decode(), shown["stderr"].decode()

    def stdout(self, through: Peer | None = None) -> str:
        """The driver's stdout that a witness shows by now."""
        return self.output(through)[0]

    # ---- what is done ----

    def goes_on(self, parts: int = 1) -> None:
        """Let the script run `parts` more parts, and wait until their results are in the log."""
        self.parts += parts
        self.gate.open(self.parts)
        until(
            lambda: self.on_record() >= self.parts * PART,
            f"part {self.parts} of job {self.id[:8]} is on record",
        )

    def is_amid(self) -> None:
        """Let the script run one more part, and return while that part is running.

        On a slow machine, the part may already have ended.
        """
        become_idle(self.witnesses)
        wanted = self.diary.begun() + random.randint(1, PART)
        self.parts += 1
        self.amid_since_s = time.monotonic()
        self.gate.open(self.parts)
        until(lambda: self.diary.begun() >= wanted, f"job {self.id[:8]} is in part {self.parts}")

    def lose(self) -> float:
        """Record that a peer is being lost, and return the current time."""
        on_record = self.on_record()
        since_s, self.amid_since_s = self.amid_since_s, None
        if since_s is not None and time.monotonic() - since_s > ELECTION_S:
            # A peer may have been given up during this part, and may hold tasks that are on record.
            self.goes_on(0)
            become_idle(self.witnesses)
            on_record = self.on_record()
        self.losses.append(Loss(on_record, time.monotonic()))
        return self.losses[-1].at_s

    def kill(self, *peers: Peer) -> float:
        """Send SIGKILL to these peers together, and return the time of the kill.

        Their child processes get no signal, but must end anyway.
        """
        processes = [peer.process for peer in peers if peer.process is not None]
        trees = [pid for peer in peers for pid in peer.processes()]
        peers[0].will_fail()
        at_s = self.lose()
        for process in processes:
            process.kill()
        try:
            for process in processes:
                process.wait(PATIENCE_S)
            until(lambda: not any(pid.lives for pid in trees), "the peers' children end")
        finally:
            for pid in trees:
                pid.send(signal.SIGKILL)
        return at_s

    def unplug(self, peer: Peer) -> float:
        """Simulate a death that leaves the peer's connections open. Call `bury` later.

        Messages to the peer are lost, and the other peers get no sign of the death.
        """
        at_s = self.lose()
        freeze(peer)
        self.mute.append(peer)
        return at_s

    def bury(self, peer: Peer) -> None:
        """Kill a peer that `unplug` has stopped."""
        assert peer.process is not None
        for pid in (pids := peer.processes()):
            pid.send(signal.SIGKILL)
        peer.process.wait(PATIENCE_S)
        until(lambda: not any(pid.lives for pid in pids), "all of it ends")
        self.mute.remove(peer)

    @contextlib.contextmanager
    def frozen(self, peer: Peer) -> Iterator[float]:
        """Keep a peer stopped for the duration of the `with` block."""
        at_s = self.lose()
        pids = freeze(peer)
        self.mute.append(peer)
        try:
            yield at_s
        finally:
            # Wake the peer last, so that its children are already running when it checks their
            # sockets.
            for pid in reversed(pids):
                pid.send(signal.SIGCONT)
            self.mute.remove(peer)

    # ---- what must hold ----

    def ends(self, out: str, count: int) -> dict[str, Any]:
        """Let the job end, check it, and return its description.

        The job must succeed with the output `out`, each task must be counted once, and all
        witnesses must agree.
        """
        self.gate.open()
        first = self.witnesses[0]
        done = first("result", self.id)
        assert (done.status, done.out) == (0, out), (done, self.logs())
        shown: dict[str, Any] = first.show(self.id)
        assert (shown["state"], shown["exit_code"]) == ("finished", 0)
        assert [
            sum(stage[key] for stage in shown["stages"]) for key in ("total", "done", "failed")
        ] == [count, count, 0]
        assert sum(tally["done"] for tally in shown["peers"].values()) == count, shown["peers"]
        for peer in self.witnesses[1:]:
            until(lambda peer=peer: same(peer, shown), f"{peer.home.name} has the same outcome")  # type: ignore[misc]
            assert self.stdout(peer) == out
        return shown

    def wasted(self) -> set[str]:
        """Return the tasks that ran again although they had finished when a peer was lost."""
        return set().union(*(self.diary.again(loss.at_s) for loss in self.losses))

    def spares_finished_work(self) -> None:
        """Check that no loss repeated more tasks than were finished but not yet in the log."""
        for loss in self.losses:
            again, finished = self.diary.again(loss.at_s), len(self.diary.finished(loss.at_s))
            why = [note for note in self.diary.notes() if note.task in again]
            assert len(again) <= finished - loss.on_record, (
                len(again),
                finished,
                loss,
                why,
                self.logs(),
            )

    def logs(self) -> str:
        """Return the last part of each peer's log, to help diagnose a failed test."""
        return "\n".join(
            f"--- {peer.home.name} {peer.id[:8]}\n{peer.log.read_text()[-1500:]}"
            for peer in self.peers
        )


def same(peer: Peer, shown: dict[str, Any]) -> bool:
    """Return whether this peer reports the same outcome for an ended job as `shown` does."""
    told = ask(peer, "show", job=shown["id"]) or {}
    return all(
        told.get(key) == shown[key]
        for key in ("state", "exit_code", "stages", "recovered", "error")
    )


def submit(
    through: Peer,
    peers: Sequence[Peer],
    script: str,
    *options: str,
    gate: Gate | None = None,
    file: str = "job.py",
    arguments: Sequence[str] = (),
) -> Watched:
    """Submit a script that keeps a diary, detached, and return when the command has exited.

    `gate` controls how far the script may run. By default, the job gets a new, closed gate.
    """
    name = os.urandom(4).hex()
    diary, gate = (
        Diary(through.folder.parent / f"diary-{name}"),
        gate or Gate(through.folder.parent / f"gate-{name}"),
    )
    done = through(
        "submit",
        "-d",
        *through.known_leader,
        *diary.options,
        *gate.options,
        *options,
        through.script(script, file),
        *arguments,
    )
    assert done.status == 0, done.err
    return Watched(done.out.strip(), list(peers), diary, gate)
