"""A shell job outlives its user's machine and its connections, but never starts again by itself."""

from __future__ import annotations

import pytest

from tests import PATIENCE_S
from tests.doubles.nvidia import Card
from tests.doubles.packages import wheel
from tests.e2e.cables import Cables
from tests.e2e.gpus.stations import ON_LINUX, Station, colleague
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.networks.checks import join, link
from tests.e2e.networks.conftest import lab  # noqa: F401
from tests.e2e.networks.lab import Lab
from tests.e2e.shells.desks import Shell, desk_in, piped

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

COUNTS = "for n in $(seq 3000); do echo line-$n; [ $n = 1500 ] && until [ -e go ]; do sleep 0.02; done; done"


def has_snapshot_with(peer: Peer, job: str) -> bool:
    return "safe snapshot" in peer("status", job).out and len(peer.show(job)["replicas"]) == 3


def test_the_shell_goes_on_without_the_laptop_and_another_machine_returns_to_it(grid: Grid):
    laptop = desk_in(grid).laptop
    invite = laptop("invite", "--json", "--same-owner").json["invite"]
    tablet = grid.home("tablet").start("--no-work", invite)
    with Shell(laptop, "shell") as shell:
        job = shell.ready().job
        shell.press("answer=42; until [ -e go ]; do sleep 0.02; done; echo result-$answer\r")
        shell.see("result-.answer")
        laptop.kill()
    assert piped(tablet, job, "--", "touch", "go").returncode == 0
    with Shell(tablet, "shell", job) as shell:
        shell.see("^result-42$")
        shell.press("exit $answer\r")
        assert shell.finish() == 42
        assert "grid result" in shell.text


def test_a_cut_connection_through_a_relay_comes_back_with_all_output(lab: Lab) -> None:  # noqa: F811
    relay = lab.machine("vm", lab.public()).start("--no-work")
    homes = [lab.machine(name, lab.home(random_ports=True)) for name in ("ws", "lap")]
    (station,) = join(relay, homes[:1])
    (laptop,) = join(relay, homes[1:], "--no-work")
    with Shell(laptop, "shell") as shell:
        job = shell.ready().job
        assert link(laptop, station) == "relayed"
        shell.press(f"(until [ -e cut ]; do sleep 0.02; done; sleep 1; touch go) & {COUNTS}\r")
        shell.see("^line-1500$")
        piped(laptop, job, "--", "touch", "cut")
        homes[1].filter("input", "drop")
        homes[1].filter("output", "drop")
        shell.see("the connection was lost")
        homes[1].filter("input", "")
        homes[1].filter("output", "")
        shell.see("^line-3000$")
        lines = [
            each for each in shell.written.split() if each.startswith(b"line-") and b"$" not in each
        ]
        assert lines == [b"line-%d" % number for number in range(1, 3001)]
        shell.press("exit 0\r")
        assert shell.finish() == 0


@pytest.mark.parametrize("cause", ["began to rest", "was lost"])
def test_an_interrupted_shell_ends_with_a_clear_line_and_retry_has_its_files(
    grid: Grid, tmp_path, cause
):
    _, laptop, station = desk_in(grid)
    with Shell(laptop, "shell") as shell:
        job = shell.ready().job
        spare = grid.join(station)
        until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
        shell.run("echo kept-$((1 + 1)) > notes.txt")
        if cause == "was lost":
            until(lambda: has_snapshot_with(laptop, job), "the snapshot has a copy")
            station.kill()
        else:
            assert station("pause").status == 0
        assert shell.finish() == 125, shell.text
        assert f"the shell has ended, because ws {cause}" in shell.text
        assert shell.is_cooked
    assert not any("bash" in pid.arguments[:1] for pid in spare.processes())
    got = tmp_path / "got"
    laptop("result", job, "-o", str(got))
    assert [path.read_text() for path in got.rglob("notes.txt")] == ["kept-2\n"]
    with Shell(laptop, "retry", job) as shell:
        assert "kept-2" in shell.ready().run("cat notes.txt")
        shell.press("exit\r")
        assert shell.finish() == 0
    assert (laptop.folder / "notes.txt").read_text() == "kept-2\n"


def test_machines_without_slots_end_a_lost_shell_without_its_packages(grid: Grid, tmp_path):
    laptop = grid.home("lap").start("--no-work")
    invite = laptop("invite", "--json", "--same-owner", "--uses", "2").json["invite"]
    station = grid.home("ws").start(invite)
    tablet = grid.home("tablet").start("--no-work", invite)
    until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
    with Shell(laptop, "shell", "--with", str(wheel(tmp_path, "gridbase"))) as shell:
        job = shell.ready().job
        shell.run("echo kept-$((1 + 1)) > notes.txt")
        until(lambda: has_snapshot_with(laptop, job), "the snapshot has a copy")
        station.kill()
        assert shell.finish() == 125, shell.text
        assert "the shell has ended, because ws was lost" in shell.text
    installed = [any(peer.home.glob("envs/**/gridbase*")) for peer in (station, laptop, tablet)]
    assert installed == [True, False, False]
    grid.join(laptop)
    with Shell(laptop, "retry", job) as shell:
        assert "kept-2" in shell.ready().run("python -c 'import gridbase' && cat notes.txt")
        shell.press("exit\r")
        assert shell.finish() == 0


def test_a_shell_that_is_lost_at_once_ends_although_no_machine_has_slots(grid: Grid) -> None:
    laptop = grid.home("lap").start("--no-work")
    invite = laptop("invite", "--json", "--same-owner", "--uses", "2").json["invite"]
    station = grid.home("ws").start(invite)
    grid.home("tablet").start("--no-work", invite)
    until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
    with Shell(laptop, "shell") as shell:
        shell.ready()
        station.kill()
        assert shell.finish() == 125, shell.text
        assert "the shell has ended, because ws was lost" in shell.text


@pytest.mark.parametrize(
    "until_it", ["takes over", pytest.param("gives up", marks=pytest.mark.full)]
)
def test_a_laptop_that_is_cut_off_does_not_end_the_shell(grid: Grid, cables: Cables, until_it):
    """The laptop takes the job over by itself, and finds the shell lost. It is wrong."""
    station = cables.plug(grid.home("ws"), 0)
    laptop = cables.plug(grid.home("lap"), 1, station.invite)
    with Shell(laptop, "shell") as shell:
        job = shell.ready().job
        shell.run("answer=42")
        cables.cut(0, 1)
        cables.cut(1, 0)
        shell.see("the connection was lost")
        until(lambda: laptop.show(job)["leader"] == laptop.id, "the laptop takes over")
        if until_it == "gives up":
            until(lambda: laptop.show(job).get("failed_alone"), "it gives up", 3 * PATIENCE_S)
            shell.see("or this one is cut off")
        cables.reconnect(0, 1)
        cables.reconnect(1, 0)

        def answers() -> bool:
            shell.press("echo is-$answer\r")
            while shell.read(1):
                pass
            return "is-42" in shell.text

        until(answers, "the terminal is back")
        shell.press("echo kept > notes.txt; exit\r")
        assert shell.finish() == 0, shell.text
    assert (laptop.folder / "notes.txt").read_text() == "kept\n"


@ON_LINUX
def test_a_shell_has_its_card_until_the_cards_owner_needs_it(grid: Grid) -> None:
    desk = Station(grid, "desk", Card(), Card())
    laptop = colleague(grid, desk.start("--when-idle"))
    with Shell(laptop, "shell", "--gpus", "1") as shell:
        job = shell.ready().job
        shell.press("python -c 'import cuda, time; cuda.compute(4); time.sleep(1000)'\r")
        desk.until_grid_uses()
        seen = piped(laptop, job, "--", "sh", "-c", "echo $CUDA_VISIBLE_DEVICES").stdout.split(b",")
        assert len(seen) == 1
        assert seen[0].strip()
        desk.owner_runs(gib=2)
        assert shell.finish() == 125
        assert "desk stops a command, because GPU 0 is in use" in shell.text
        assert "the shell has ended, because" in shell.text


@pytest.mark.full
def test_without_a_terminal_a_lost_shell_is_not_awaited_for_ever(grid: Grid) -> None:
    _, laptop, station = desk_in(grid)
    shell = laptop.begin("shell", "--", "sh", "-c", "touch begun; sleep 1000")
    until(lambda: not piped(laptop, "shell", "--", "test", "-e", "begun").returncode, "it runs")
    station.kill()
    done = shell.finish()
    assert done.status == 125
    assert "out of reach" in done.err
