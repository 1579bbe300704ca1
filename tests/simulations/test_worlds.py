"""Tests that simulated grids (worlds) run, replay exactly, and report their violations."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache

import msgspec
import pytest
from typer.testing import CliRunner

from simulations import scenario, world
from simulations.cli import app
from simulations.doubles import signatures, timers
from simulations.faults import POINTS
from simulations.programs import PROGRAMS, serial
from tests import PATIENCE_S

LONG_ONES = ("leaders", "everything", "suspend", "dht", "nats")
"""The scenarios that are replayed although their worlds take several seconds."""
SEEDS = {
    "history": (1, 54),  # With 54, a volume is being stored when the job ends.
    # These worlds have revealed faults of the product.
    "points": (20238, 20564),
    "suspend": (20189,),
    "oneway": (2,),
    "overnet": (20008, 30004),
    # `test_planted.py` needs to know that these worlds are clean.
    "actors": (5,),
    "elections": (1, 4),
    "pipeline": (2,),
    # The first four worlds reveal planted bugs. The others have revealed faults of the product.
    "everything": (
        1,
        25,
        154,
        841,
        132,
        178,
        438,
        442,
        486,
        594,
        596,
        627,
        962,
        1050,
        1081,
        1121,
        1324,
        1394,
        1497,
        1767,
    ),
}


def seeds_of(name: str) -> tuple[int, ...]:
    """Return the seeds with which a scenario must run clean."""
    return SEEDS.get(name, (1,))


@cache
def _world(name: str, seed: int) -> world.Report:
    """Run a world in this process, once for all the tests that need it."""
    return world.run(scenario.load(name), seed)


@cache
def _hashes_elsewhere(names: tuple[str, ...]) -> dict[str, str]:
    """Run worlds in one process with another hash seed, and return the hashes of their traces."""
    code = "from simulations import scenario, world"
    for name in names:
        code += f"; print(world.run(scenario.load({name!r}), {seeds_of(name)[0]}).trace_hash)"
    other_hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    output = subprocess.check_output(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONHASHSEED": other_hash_seed},
        text=True,
        timeout=3 * PATIENCE_S,
    )
    return dict(zip(names, output.split(), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["pair", *(pytest.param(name, marks=pytest.mark.slow) for name in LONG_ONES)]
)
def test_one_seed_replays_one_run_whatever_the_hash_seed(name: str) -> None:
    hashes = _hashes_elsewhere(LONG_ONES if name in LONG_ONES else (name,))
    assert hashes[name] == _world(name, seeds_of(name)[0]).trace_hash


@pytest.mark.slow
def test_shortcuts_change_no_run(monkeypatch: pytest.MonkeyPatch) -> None:
    with_shortcuts = _world("pair", 1)
    monkeypatch.setattr(timers, "SHORTCUTS", [])
    monkeypatch.setattr(signatures, "SHORTCUTS", [])
    assert world.run(scenario.load("pair"), 1).trace_hash == with_shortcuts.trace_hash


@pytest.mark.slow
def test_another_seed_is_another_run() -> None:
    assert _world("pair", 1).trace_hash != _world("pair", 2).trace_hash


class StoppingWorld(world.World):
    """A world whose faults end while a peer is shutting down."""

    async def play(self):
        host = self.hosts[0]
        host.peer.stop.cancel()
        await self._start_all()
        assert (host.lives, host.up) == (2, True)
        await self._end()


def test_peer_that_stops_as_the_faults_end_is_started_again():
    assert world.run(scenario.load("pair"), 1, make=StoppingWorld).violations == []


QUICK = ("pair", "strict")
"""The scenarios of the default run."""


@pytest.mark.parametrize(
    ("name", "seed"),
    [
        pytest.param(name, seed, marks=[] if name in QUICK else pytest.mark.slow)
        for name in scenario.names(swarm=True)
        for seed in seeds_of(name)
    ],
)
def test_scenario_runs_clean(name: str, seed: int) -> None:
    assert _world(name, seed).violations == []


@pytest.mark.slow
def test_world_in_which_an_expected_event_never_happens_is_a_violation() -> None:
    of = scenario.Scenario("flat", "", peers=2, job=(), expects=("relayed links",))
    (violation,) = world.run(of, 1).violations
    assert "expects relayed links" in violation


@pytest.mark.slow
def test_scenario_with_nats_needs_the_real_dht() -> None:
    with pytest.raises(msgspec.ValidationError, match="dht = true"):
        msgspec.convert({"name": "homes", "about": "", "site": [{}]}, scenario.Scenario)


@pytest.mark.slow
def test_every_persist_and_send_point_is_one_that_a_seed_kills_at() -> None:
    assert {point for point in POINTS if point.startswith("before persist")}
    chosen = {POINTS[seed % len(POINTS)] for seed in range(1, len(POINTS) + 1)}
    assert chosen == set(POINTS)


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_serial_run_is_the_same_every_time(program: str) -> None:
    assert serial(program, 40, 0.1) == serial(program, 40, 0.1)
    assert serial(program, 40, 0.1).stdout


@pytest.mark.slow
def test_a_wrong_world_is_told_with_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(of: scenario.Scenario, seed: int, show: object = None) -> world.Report:
        return world.Report(of.name, seed, ["something is wrong"])

    monkeypatch.setattr(world, "run", broken)
    done = CliRunner().invoke(app, ["swarm", "pair", "--seeds", "7..8", "--processes", "1"])
    assert done.exit_code == 1
    assert "python -m simulations run pair --seed 7" in done.output
    assert CliRunner().invoke(app, ["run", "pair", "--seed", "7"]).exit_code == 1


@pytest.mark.slow
def test_a_trace_tells_messages_syncs_and_releases() -> None:
    lines: list[str] = []
    report = world.run(scenario.load("pair"), 5, lines.append)
    assert report.trace_lines == len(lines)
    kinds = {line.split()[1] for line in lines}
    assert {"message", "request", "fsync", "persist", "release", "final"} <= kinds
