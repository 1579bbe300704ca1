"""Tests `grid result --now`, which downloads the files of a running job."""

from pathlib import Path

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Peer, until

pytestmark = pytest.mark.slow


TRAINING = (
    GATE
    + """
import os
import grid

def write(name, text, mode="a"):
    with open(name, mode) as file:
        file.write(text)

def train(number):
    write(f"runs/{number}.events", "early\\n")
    write("all.log", f"task {number}\\n")
    write(f"runs/{number}.pt", str(number) * (3 << 20), "w")
    write(os.environ["GATE"] + f".task{number}", "")
    gate(1)
    write(f"runs/{number}.events", "late\\n")

os.mkdir("runs")
write("all.log", "begun\\n")
write("scratch.txt", "temporary")
list(grid.map(train, range(3)))
write(os.environ["GATE"] + ".script", "")
gate(2)
write("all.log", "ended\\n")
os.remove("scratch.txt")
"""
)


def fetched(peer: Peer, job: str, folder: Path) -> set[str]:
    done = peer("result", job, "-o", str(folder), "--now", "--json")
    assert (done.status, done.json["state"]) == (0, "running"), done.err
    return {file["name"] for file in done.json["files"]}


def test_files_of_the_script_and_of_running_tasks(three: list[Peer], tmp_path: Path) -> None:
    gate, out, viewer = Gate(tmp_path / "gate"), tmp_path / "out", three[2]
    job = three[0].detached(TRAINING, *gate.options)
    until(lambda: len([*tmp_path.glob("gate.task*")]) == 3, "each machine runs a task")
    events, models = ({f"runs/{n}.{kind}" for n in range(3)} for kind in ("events", "pt"))
    # The leader learns from a heartbeat that one helper has taken a task from another.
    got, wanted = set(), {"all.log", "scratch.txt", *events, *models}
    until(lambda: got.update(fetched(viewer, job, out)) or got == wanted, "all files are here")
    assert {(out / name).read_text() for name in events} == {"early\n"}
    assert (out / "runs/1.pt").read_text() == "1" * (3 << 20)
    assert fetched(viewer, job, out) == set()
    assert "may still change" in viewer("result", job, "-o", str(out), "--now").said

    gate.open(1)
    until((tmp_path / "gate.script").exists, "the map has ended")
    assert events <= fetched(viewer, job, out)
    assert {(out / name).read_text() for name in events} == {"early\nlate\n"}
    assert (out / "runs/2.pt").read_text() == "2" * (3 << 20)

    gate.open()
    final = viewer("result", job, "-o", str(out))
    assert final.status == 0, final.err
    assert (out / "all.log").read_text() == "begun\ntask 0\ntask 1\ntask 2\nended\n"
    assert sorted(path.name for path in out.iterdir()) == ["all.log", "runs", "scratch.txt"]
    assert "the job's output lacks scratch.txt" in final.said
    told = viewer("logs", job).err.splitlines()
    assert [line for line in told if str(tmp_path) not in line] == [], "the job noticed nothing"


def test_command_and_the_users_own_files(one: Peer, tmp_path: Path) -> None:
    gate, out = tmp_path / "gate", tmp_path / "out"
    text = f'echo 1 >>a; echo 1 >>b; : >"{gate}.seen"; until [ -e "{gate}" ]; do sleep 0.1; done'
    job = one("submit", "-d", "--", "sh", "-c", f"{text}; echo 2 >>a").out.strip()
    until((tmp_path / "gate.seen").exists, "the command runs")
    out.mkdir()
    (out / "b").write_text("mine\n")
    assert "not written: b" in one("result", job, "-o", str(out), "--now").said
    assert [(out / name).read_text() for name in "ab"] == ["1\n", "mine\n"]
    assert one("result", job, "--now").status == 2

    gate.touch()
    assert one("wait", job).status == 0
    assert one("result", job, "-o", str(out), "--now").status == 0
    assert [(out / name).read_text() for name in "ab"] == ["1\n2\n", "mine\n"]
