"""Types the commands that `grid status`, `jobs`, `result`, `wait` and `submit` offer on failure.

Each job fails for as long as the file `fault` exists. An offered line must thus end with the job's
own status at worst, and must never be refused.
"""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.display.jobs import job_lines
from cli.options import job_rows
from tests.e2e.grids import Done, Grid, Peer, until
from tests.e2e.lab.test_retry import queue

pytestmark = pytest.mark.slow

VARIABLES = {"MODE": "off1", "TOKEN": "a-long-secret"}
ENV = [f"--env={name}={value}" for name, value in VARIABLES.items()]
OFFERED = re.compile(r"(?:: +|  +)(grid [a-z]+ .*?)(?:  .*)?$", re.MULTILINE)
"""Matches a command that follows its purpose, and ends the line or a column."""
SCRIPT = """\
import os
def work(item):
    open(f"out{{item}}", "w").close()
    assert item != 2 or not os.path.exists({fault!r})
{calls}
"""
MAP = "import grid\nfor item in 1, 2: grid.submit(work, item).result()"


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Peer]]:
    """Two machines of one owner, a third of that owner that may not submit, and a colleague's."""
    with Grid(tmp_path_factory.getbasetemp() / "offers", shared=True) as grid:
        grid.root.mkdir()
        desk = grid.found()
        invites = {
            "laptop": ["--same-owner"],
            "worker": ["--same-owner", "--role", "worker"],
            "colleague": [],
        }
        peers = {"desk": desk}
        for name, options in invites.items():
            invite = desk("invite", "--json", *options).json["invite"]
            peers[name] = grid.home().start(invite)
        for peer in peers.values():
            until(lambda peer=peer: len(peer.status()["peers"]) == 4, "the peers see each other")
        yield peers


@pytest.fixture
def fault(tmp_path: Path) -> Path:
    (tmp_path / "fault").touch()
    return tmp_path / "fault"


@pytest.fixture
def desk(machines: dict[str, Peer], tmp_path: Path, fault: Path) -> Peer:
    """The machine that submits, in a new folder with the programs."""
    desk = machines["desk"]
    desk.folder = tmp_path / "my project"
    desk.folder.mkdir()
    desk.script(f'[ "$1" != 2 ] || [ ! -e {fault} ] || exit 1\necho "$MODE" > out$1\n', "work.sh")
    desk.script(SCRIPT.format(fault=str(fault), calls=MAP), "calls.py")
    desk.script(SCRIPT.format(fault=str(fault), calls="work(2)"), "train.py")
    return desk


def offers_in(done: Done) -> list[str]:
    said = done.out + done.err
    assert VARIABLES["TOKEN"] not in said
    return OFFERED.findall(said)


def offers(peer: Peer, job: str) -> list[str]:
    """Return the different lines that the commands offer for a job."""
    outputs = [peer(command, job) for command in ("wait", "status", "result", "jobs")]
    return [*dict.fromkeys(line for done in outputs for line in offers_in(done))]


def reruns(lines: list[str]) -> list[str]:
    return [line for line in lines if line.startswith(("grid retry", "grid submit"))]


def type_line(peer: Peer, line: str) -> Done:
    """Type a line in a shell that has exported its variables, and check that it isn't refused."""
    exported = {name: value for name, value in VARIABLES.items() if name in line}
    done = peer(*shlex.split(line)[1:], **exported)
    assert done.status in (0, 1), f"{line}: {done.err}"
    assert "error:" not in done.err, f"{line}: {done.err}"
    return done


@pytest.mark.parametrize(
    ("words", "commands"),
    [
        (["calls.py"], ["submit"]),
        (["--name", "my *job's", "--output", ".", "calls.py"], ["submit"]),
        (["--resumable", "train.py"], ["retry", "submit"]),
        (["--array", "1-3", "work.sh"], ["retry", "submit"]),
        (["--in-place", "--array", "1-3", "work.sh"], ["retry"]),
        (["--", "sh", "work.sh", "2"], []),
    ],
    ids=["script", "named", "resumable", "batch", "in-place", "command"],
)
def test_each_offered_line_works(desk: Peer, fault: Path, words: list[str], commands) -> None:
    summary = desk("submit", *ENV, *words)
    assert summary.status == 1, summary.err
    lines = [*dict.fromkeys(offers_in(summary) + offers(desk, desk.show("last")["id"]))]
    assert [line.split()[1] for line in reruns(lines)] == commands
    assert [line for line in lines if line.startswith("grid logs")]
    # The second time, a download finds its folder there.
    for line in 2 * [line for line in lines if line not in reruns(lines)]:
        type_line(desk, line)
    fault.unlink()
    for line in reruns(lines):
        assert type_line(desk, line).status == 0


def test_only_a_machine_that_may_retry_is_offered_that(desk: Peer, machines, fault: Path) -> None:
    job = queue(desk, *ENV, "--array", "1-3", "work.sh")
    for name in ("colleague", "worker"):
        lines = offers(machines[name], job)
        assert reruns(lines) == []
        for line in lines:
            type_line(machines[name], line)
    assert "doesn't let it submit" in machines["worker"]("status", job).err
    (line,) = reruns(offers(machines["laptop"], job))
    assert "Export MODE, TOKEN first" in machines["laptop"]("status", job).err
    fault.unlink()
    assert type_line(machines["laptop"], line).status == 0
    assert reruns(offers(desk, job)) == []


def test_line_has_what_the_whole_pipeline_needs(desk: Peer, fault: Path) -> None:
    first = queue(desk, ENV[0], "--array", "1-3", "work.sh")
    second = queue(desk, ENV[1], "--after", first, "--resumable", "train.py")
    line = f"grid retry {first[:8]} --env MODE=off1 --env TOKEN"
    assert reruns(offers(desk, second)) == [line]
    assert line in offers(desk, first)
    assert desk("retry", second).error.endswith(line.replace("=off1", ""))
    fault.unlink()
    assert type_line(desk, line).status == 0
    assert desk("wait", "train.py").status == 0


def test_line_has_the_short_value_that_the_newest_attempt_had(desk: Peer, fault: Path) -> None:
    job = queue(desk, "--env", "MODE=offline", "--resumable", "train.py")
    assert reruns(offers(desk, job))[0] == f"grid retry {job[:8]} --env MODE=offline"
    retry = desk("retry", "-d", job, "--env", "MODE=online").out.strip()
    line = reruns(offers(desk, retry))[0]
    assert line == f"grid retry {retry[:8]} --env MODE=online"
    fault.unlink()
    assert desk(*shlex.split(line)[1:]).status == 0


def test_line_of_a_retry_waits_for_the_retried_dependency(desk: Peer, fault: Path) -> None:
    first = queue(desk, "--array", "1-3", "work.sh")
    queue(desk, "--after", first, "--resumable", desk.script("raise SystemExit(1)", "later.py"))
    assert desk("wait", "later.py").status == 125
    fault.unlink()
    assert desk("retry", first).status == 1
    line = reruns(offers(desk, "later.py"))[-1]
    desk.script("", "later.py")
    assert desk("wait", type_line(desk, line).out.strip()).status == 0


def test_line_does_not_wait_for_the_failed_job_itself(desk: Peer, fault: Path) -> None:
    queue(desk, "--", "true")
    job = queue(desk, "--after", "last", "--resumable", "train.py")
    line = reruns(offers(desk, job))[-1]
    fault.unlink()
    assert desk("wait", type_line(desk, line).out.strip()).status == 0


@pytest.mark.parametrize(
    "words", [["--each-line", "-", "work.sh"], ["--resumable", "--", "xargs", "sh", "work.sh"]]
)
def test_piped_input_is_left_to_fill_in(desk: Peer, fault: Path, words: list[str]) -> None:
    items = "1\n2\n" if "-" in words else "2\n"
    summary = desk("submit", *words, stdin=items)
    assert "Replace INPUT_FILE" in summary.err
    fault.unlink()
    line = offers_in(summary)[-1].replace("INPUT_FILE", desk.script(items, "items.txt"))
    assert type_line(desk, line).status == 0
    assert (desk.folder / "out2").exists()


def test_edits_in_place_change_the_offer(desk: Peer, fault: Path) -> None:
    slurm = desk.script("#SBATCH --array=1-2\nexit 1\n", "job.sh")
    edited = queue(desk, "--in-place", slurm)
    job = queue(desk, "--in-place", "--array", "1-3", "work.sh")
    assert [desk("wait", each).status for each in (edited, job)] == [1, 1]
    desk.script("#SBATCH --array=1-2\n", slurm)
    assert reruns(offers(desk, edited)) == []
    assert "but you have edited it" in desk("status", edited).err
    assert reruns(offers(desk, job)) == [f"grid retry {job[:8]} --keep-finished"]
    fault.unlink()
    assert type_line(desk, f"grid retry {job[:8]} --keep-finished").status == 0


def test_job_that_was_reused_twice_points_to_the_newest(desk: Peer, fault: Path) -> None:
    words = "--array", "1-3", "work.sh"
    job = queue(desk, *words)
    assert desk("wait", job).status == 1
    assert desk("submit", "--reuse", job, *words).status == 1
    fault.unlink()
    assert desk("submit", "--reuse", job, *words).status == 0
    assert offers_in(desk("wait", job))[-1] == f"grid status {desk.show('last')['id'][:8]}"


@pytest.mark.clocks("failures")
def test_output_of_a_task_is_not_offered_once_its_keeper_is_gone(grid: Grid) -> None:
    leader = grid.found()
    helper, _ = grid.join(leader, "--tag", "far"), grid.join(leader)
    job = leader.detached("import grid\nlist(grid.map(int, 'x'))", "--tag", "far")
    until(lambda: "--task 0:0" in helper("status", job).out, "the helper knows of the failure")
    assert helper("wait", job).status == 1
    leader.stop()
    for line in offers(helper, job):
        type_line(helper, line)


def test_table_names_the_job_of_its_row_and_no_namesake(desk: Peer) -> None:
    for program in ("echo older; exit 1", "echo newer"):
        desk("submit", "--name", "twin", "--", "sh", "-c", program)
    rows = job_rows(desk("jobs", "--json", "--state", "failed", "twin").json["jobs"])
    (line,) = OFFERED.findall("".join(text for text, _ in job_lines(rows, 120, 24)[1]))
    assert type_line(desk, line).out == "older\n"
