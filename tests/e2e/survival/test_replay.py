"""Tests that ordinary scripts continue after their leader (the peer that runs them) dies.

No finished task may run again, and no output that was already shown may change.

A few scripts share a grid. They are submitted from one peer that runs no tasks itself. That peer is
killed when every script is halfway through, which means that it has printed "half" and is waiting
at a gate. The gate opens only after the peer's death, so the test knows exactly which tasks had
finished.
"""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from grid.ipc.control_client import ControlError
from tests.e2e.gates import Gate
from tests.e2e.grids import Done, Grid, Peer, until
from tests.e2e.survival.jobs import Watched, ask, become_idle, see_each_other, start, submit
from tests.e2e.survival.ordinary import DIVERGENT, HALF, ORDINARY

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

TOLD = "grid: "
"""The prefix of the lines that the grid itself writes to the script's stderr."""
ALL = ORDINARY | DIVERGENT
TOGETHER = 3
"""The number of scripts that lose their leader together. Their replays all start at once, and more
of them would load a small machine enough to cause further elections.
"""


@dataclass
class Ended:
    """The outcome of a script whose leader died halfway through."""

    job: Watched
    released: str = ""
    done: Done = field(default_factory=lambda: Done(-1, "", "it never ended"))
    stderr: str = ""
    files: dict[str, str] = field(default_factory=dict)
    # The output of `grid show` on a peer that outlived the leader.
    shown: dict[str, Any] = field(default_factory=dict)

    @property
    def told(self) -> list[str]:
        """The grid's own messages about running the script again."""
        return [line for line in self.stderr.splitlines() if line.startswith(TOLD)]


class Halves(dict[str, Ended]):
    """The outcome of each script. A group of scripts is run when one of its outcomes is first
    needed.
    """

    def __init__(self, folders: pytest.TempPathFactory) -> None:
        self._folders = folders

    def __missing__(self, name: str) -> Ended:
        names = list(ALL)
        first = names.index(name) // TOGETHER * TOGETHER
        self.update(run(names[first : first + TOGETHER], self._folders.mktemp("halves")))
        return self[name]


@pytest.fixture(scope="module")
def ended(tmp_path_factory: pytest.TempPathFactory) -> Halves:
    """Provide the outcome of each script, which is run on demand."""
    return Halves(tmp_path_factory)


def run(names: Sequence[str], root: Path) -> dict[str, Ended]:
    """Run each of these scripts halfway, kill their leader, and return their outcomes."""
    gate = Gate(root / "gate")
    with Grid(root) as grid:
        submitter = grid.home().start("--no-work")
        others = [grid.home() for _ in range(2)]
        start(others, str(submitter("invite", "--json", "--uses", "2").json["invite"]), slots=2)
        peers = [submitter, *others]
        see_each_other(peers)

        jobs: dict[str, Ended] = {}
        for name in names:
            text, arguments = HALF + ALL[name].text, ALL[name].arguments
            file = f"script{list(ALL).index(name)}.py"
            for module, source in ALL[name].modules.items():
                submitter.script(source, module)
            job = submit(submitter, peers, text, gate=gate, file=file, arguments=arguments)
            jobs[name] = Ended(job)
            # A script that doesn't get halfway fails only its own test.
            with contextlib.suppress(AssertionError):
                until(partial(at_half, name, jobs[name], others[0]), f"{name} is at half time")
        with contextlib.suppress(AssertionError):
            become_idle(peers)
        jobs[names[0]].job.kill(submitter)
        loss = jobs[names[0]].job.losses[0]
        gate.open()

        for each in jobs.values():
            each.job.losses[:] = [loss]
            with contextlib.suppress(subprocess.TimeoutExpired):
                folder = others[0].folder / each.job.id
                each.done = others[0]("result", each.job.id, "-o", str(folder))
                each.files = {
                    str(path.relative_to(folder)): path.read_text()
                    for path in folder.rglob("*")
                    if path.is_file()
                }
            each.shown = ask(others[0], "show", job=each.job.id) or {}
            with contextlib.suppress(ControlError):
                each.stderr = each.job.output(others[0])[1]

        assert not any("Traceback" in peer.log.read_text() for peer in peers), "\n".join(
            p.log.read_text() for p in peers
        )
        return jobs


def at_half(name: str, each: Ended, witness: Peer) -> bool:
    """Return whether the script has printed "half" and its tasks so far have ended.

    If the tasks make calls, the printed line alone counts. See `Script.nests`.
    """
    each.released = each.job.stdout(witness)
    if not each.released.endswith("half\n"):
        return False
    stages = (ask(witness, "show", job=each.job.id) or {"stages": []})["stages"]
    have_ended = all(stage["done"] + stage["failed"] == stage["total"] for stage in stages)
    return have_ended or ALL[name].nests


@pytest.mark.parametrize("name", ALL)
def test_replay_runs_nothing_twice_that_had_ended(ended: dict[str, Ended], name: str) -> None:
    script, each = ALL[name], ended[name]
    assert each.released.endswith("half\n")
    assert (each.done.status, each.done.out) == (0, each.released + script.out), (
        each.done,
        each.stderr,
    )
    wasted = each.job.wasted()
    why = [note for note in each.job.diary.notes() if note.task in wasted]
    assert wasted == script.again, (each.job.losses, why, each.job.logs())
    assert script.stderr in each.stderr
    assert each.files.items() >= script.files.items()
    assert each.shown["epoch"] > 1
    assert each.shown["leader"] != each.job.peers[0].id


@pytest.mark.parametrize("name", ORDINARY)
def test_replay_of_an_ordinary_script_is_not_told(ended: dict[str, Ended], name: str) -> None:
    assert ended[name].done.status == 0
    assert ended[name].told == []


@pytest.mark.parametrize("name", DIVERGENT)
def test_replay_that_differs_is_told_once(ended: dict[str, Ended], name: str) -> None:
    assert len(ended[name].told) == 1, ended[name].stderr
