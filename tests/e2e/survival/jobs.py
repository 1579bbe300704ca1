"""Jobs whose peers die, stop and return, seen from outside: what ran, who leads, and what became of
it.

What is measured. Each task writes a line when it begins and one when it ends into a diary outside
the job, with the clock that all processes of a machine share: an execution. A task is *finished* at
a moment when an execution of it had ended by then, reported or not. It ran *again* if another
execution began after that moment. An execution that the moment interrupted was not finished: it
costs nothing here. A death may cost finished tasks that no replica had on record yet, and no
others.

Rules: nobody is told of a kill; whoever is asked about a job runs and can answer; every wait is for
an observed state. A job goes on only as far as the test lets it (`Watched.goes_on`): it is not over
before the test is done with it.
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
    """A script of `count` tasks that sleep; it waits at a gate before each part, and prints the sum
    of squares as it grows.
    """
    return NOTE + STEADY.format(count=count, part=part, task_s=task_s)


def printed(count: int) -> str:
    """What `steady` prints, whatever happens to whom."""
    totals = list(itertools.accumulate(i * i for i in range(count)))
    return "".join(f"{i} {total}\n" for i, total in enumerate(totals, 1)) + f"all {totals[-1]}\n"


@dataclass(frozen=True)
class Note:
    """An execution of a task began or ended."""

    ended: bool
    task: str
    peer: str
    at_s: float


@dataclass(frozen=True)
class Diary:
    """What ran, where and when, told by the tasks themselves."""

    path: Path

    @property
    def options(self) -> tuple[str, str]:
        """For `grid submit`."""
        return "--env", f"DIARY={self.path}"

    def notes(self) -> list[Note]:
        """All so far, in the order of their clock."""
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
        """How often each task began."""
        return Counter(note.task for note in self.notes() if not note.ended)

    def begun(self) -> int:
        """Executions so far."""
        return sum(not note.ended for note in self.notes())

    def finished(self, at_s: float) -> set[str]:
        """Tasks that had ended by then."""
        return {note.task for note in self.notes() if note.ended and note.at_s < at_s}

    def again(self, at_s: float) -> set[str]:
        """Tasks that had ended by then and began again later."""
        return self.finished(at_s) & {
            note.task for note in self.notes() if not note.ended and note.at_s > at_s
        }

    def pause_s(self, from_s: float, to_s: float) -> float:
        """The longest time in which no task began anywhere, of those that overlap this interval and
        were followed by work.
        """
        starts = [note.at_s for note in self.notes() if not note.ended]
        return max(
            (b - a for a, b in itertools.pairwise(starts) if b > from_s and a < to_s), default=0.0
        )


def ask(peer: Peer, method: str, **params: Any) -> Any:
    """What a command would ask of this peer, without starting one: for questions asked again and
    again. None: no answer.
    """
    with contextlib.suppress(ControlError, OSError), Client.open(peer.home) as client:
        return client.call(method, **params)
    return None


def grow(grid: Grid, count: int, *words: str, slots: int = 1) -> list[Peer]:
    """Start a grid of so many peers, the later ones at once; all see all."""
    first = grid.found(slots=slots)
    invite = str(first("invite", "--json", "--uses", str(count)).json["invite"])
    peers = [first, *(grid.home() for _ in range(count - 1))]
    start([peer for peer in peers if peer is not first], *words, invite, slots=slots)
    see_each_other(peers)
    return peers


def start(peers: Sequence[Peer], *words: str, slots: int = 1) -> None:
    """Start these at once, each with the home it has."""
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
    """Wait until each has written down whom it knows, as it does now and then: killed before that,
    it can't find back.
    """
    for peer in peers:
        until(lambda peer=peer: (peer.home / "contacts").exists(), "whom it knows is on disk")  # type: ignore[misc]


def revive(peers: Sequence[Peer], slots: int = 1) -> None:
    """Start again those that do not run."""
    start([peer for peer in peers if not peer.running], slots=slots)
    see_each_other(peers)


def freeze(peer: Peer) -> list[Pid]:
    """SIGSTOP to a peer and all its children, as when a laptop's lid closes."""
    assert peer.process is not None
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
    """A job that was submitted detached, asked after at whoever can answer."""

    id: str
    peers: list[Peer]
    diary: Diary
    gate: Gate
    parts: int = 0  # of `steady`, that the gate lets it do
    mute: list[Peer] = field(default_factory=list)  # they run, and can't be asked: stopped, cut off
    losses: list[Loss] = field(default_factory=list)

    # ---- what is seen ----

    @property
    def witnesses(self) -> list[Peer]:
        """Who can be asked."""
        return [peer for peer in self.peers if peer.running and peer not in self.mute]

    def shown(self) -> dict[str, Any]:
        """As the first witness has it that has it."""

        def look() -> dict[str, Any] | None:
            return next(
                (shown for peer in self.witnesses if (shown := ask(peer, "show", job=self.id))),
                None,
            )

        return until(look, f"somebody knows job {self.id[:8]}")

    def leader(self) -> Peer:
        """Who leads, of the witnesses; all that answer agree."""

        def look() -> Peer | None:
            answers = [
                shown for peer in self.witnesses if (shown := ask(peer, "show", job=self.id))
            ]
            named = {str(shown["leader"]) for shown in answers}
            return next((peer for peer in self.witnesses if named == {peer.id}), None)

        return until(look, f"a living peer leads job {self.id[:8]}")

    @property
    def over(self) -> bool:
        """Some witness has its outcome."""
        states = ((ask(peer, "show", job=self.id) or {}).get("state") for peer in self.witnesses)
        return any(state in ("finished", "failed", "cancelled") for state in states)

    def on_record(self) -> int:
        """Results that `steady` has shown: the log has them for good."""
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
        """Let `steady` do so many more parts, and wait until all of that is on record."""
        self.parts += parts
        self.gate.open(self.parts)
        until(
            lambda: self.on_record() >= self.parts * PART,
            f"part {self.parts} of job {self.id[:8]} is on record",
        )

    def is_amid(self) -> None:
        """Let `steady` do one more part; returns at some moment while it does (or when it has done
        it, on a slow machine).
        """
        wanted = self.diary.begun() + random.randint(1, PART)
        self.parts += 1
        self.gate.open(self.parts)
        until(lambda: self.diary.begun() >= wanted, f"job {self.id[:8]} is in part {self.parts}")

    def lose(self) -> float:
        """Somebody is lost from now on. Returns the time."""
        self.losses.append(Loss(self.on_record(), time.monotonic()))
        return self.losses[-1].at_s

    def kill(self, *peers: Peer) -> float:
        """SIGKILL to these peers alone, at once; all their children must end all the same. Returns
        when it was.
        """
        processes = [peer.process for peer in peers if peer.process is not None]
        trees = [pid for peer in peers for pid in peer.processes()]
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
        """A death that nobody is told of, not even by a connection that ends: what is sent to it is
        lost. `bury` it later.
        """
        at_s = self.lose()
        freeze(peer)
        self.mute.append(peer)
        return at_s

    def bury(self, peer: Peer) -> None:
        """End what was unplugged."""
        assert peer.process is not None
        for pid in (pids := peer.processes()):
            pid.send(signal.SIGKILL)
        peer.process.wait(PATIENCE_S)
        until(lambda: not any(pid.lives for pid in pids), "all of it ends")
        self.mute.remove(peer)

    @contextlib.contextmanager
    def frozen(self, peer: Peer) -> Iterator[float]:
        """A peer that is stopped meanwhile."""
        at_s = self.lose()
        pids = freeze(peer)
        self.mute.append(peer)
        try:
            yield at_s
        finally:
            # the peer last: its children's sockets are in order when it looks
            for pid in reversed(pids):
                pid.send(signal.SIGCONT)
            self.mute.remove(peer)

    # ---- what must hold ----

    def ends(self, out: str, count: int) -> dict[str, Any]:
        """Let it end: well, with this output, each task counted once, all witnesses of one opinion.
        Returns what is shown.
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
        """Tasks that ran again although they had finished when somebody was lost."""
        return set().union(*(self.diary.again(loss.at_s) for loss in self.losses))

    def spares_finished_work(self) -> None:
        """No loss had more tasks run again than had finished and were not on record."""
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
        """The ends of the peers' logs: for whoever reads a failure."""
        return "\n".join(
            f"--- {peer.home.name} {peer.id[:8]}\n{peer.log.read_text()[-1500:]}"
            for peer in self.peers
        )


def same(peer: Peer, shown: dict[str, Any]) -> bool:
    """This peer's account of an ended job agrees with that one in all that is said of its
    outcome.
    """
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
    """Submit a script that keeps a diary, detached; returns when the command did. gate: as a rule
    the job's own, closed.
    """
    name = os.urandom(4).hex()
    diary, gate = (
        Diary(through.folder.parent / f"diary-{name}"),
        gate or Gate(through.folder.parent / f"gate-{name}"),
    )
    done = through(
        "submit",
        "-d",
        *diary.options,
        *gate.options,
        *options,
        through.script(script, file),
        *arguments,
    )
    assert done.status == 0, done.err
    return Watched(done.out.strip(), list(peers), diary, gate)
