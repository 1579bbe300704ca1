"""Runs commands on several real peers, of which some die or lack the program."""

from __future__ import annotations

import gzip
import os
from pathlib import Path

import pytest

from tests.e2e.grids import Grid, runs, until
from tests.e2e.survival.jobs import ask, grow, see_each_other

pytestmark = pytest.mark.slow

ODD = (
    "plain {}", "-dash {}", "two  spaces {}", "it's \"{}\"", "line\nbreak {}", "{{}} {{#}} {}",
    "$(touch x) `y`; {}", "*?[{}]", "back\\slash {}", "größe 文 {}", "not utf-8 \udcff {}",
    "sub folder/-{}",
)  # fmt: skip


@pytest.mark.parametrize("count", [2 * len(ODD), pytest.param(1000, marks=pytest.mark.full)])
@pytest.mark.clocks("failures")
def test_gzip_with_odd_names_survives_the_leader(grid: Grid, tmp_path: Path, count: int) -> None:
    leader, *others = grow(grid, 3)
    (leader.folder / "sub folder").mkdir()
    texts = {ODD[n % len(ODD)].format(n) + ".txt": b"%d\n" % n * n for n in range(count)}
    for name, text in texts.items():
        (leader.folder / name).write_bytes(text)
    # The commands of the last two thirds wait for the test.
    script = f"""[ {{#}} -le {count // 3} ] || until [ -e {tmp_path}/go ]; do sleep 0.2; done
        gzip "$1" && echo {{#}}"""
    done = leader("submit", "-d", "--each", "**/*.txt", "--", "sh", "-c", script, "_", "{}")
    assert done.status == 0, done.err
    job = done.out.strip()
    until(lambda: others[0]("logs", job).out, "the first results are in the log")

    leader.kill()
    (tmp_path / "go").touch()
    into = tmp_path / "outputs"
    done = others[0]("result", job, "-o", str(into))
    runs(done, "".join(f"{number + 1}\n" for number in range(count)))
    found = {str(path.relative_to(into)): path for path in into.rglob("*") if path.is_file()}
    assert {name: gzip.decompress(path.read_bytes()) for name, path in found.items()} == {
        f"{name}.gz": text for name, text in texts.items()
    }


@pytest.mark.clocks("failures")
def test_limit_and_failed_count_survive_the_leader(grid: Grid, tmp_path: Path) -> None:
    leader, other, _ = grow(grid, 3)
    script = f"""[ $1 != 2 ] || exit 3; touch {tmp_path}/began-$1
        until [ -e {tmp_path}/go-$1 ]; do sleep 0.2; done; echo $1"""
    job = leader("submit", "-d", "-j2", "--array", "1-5", "--", "sh", "-c", script, "_").out.strip()

    def has_reached(done: int, began: str) -> bool:
        found = "".join(sorted(path.name[-1] for path in tmp_path.glob("began-*")))
        assert set(found) <= set(began), "more commands have begun than the limit allows"
        counts = [
            (each["done"], each["failed"], each["total"]) for each in other.show(job)["stages"]
        ]
        return (found, counts) == (began, [(done, 1, 5)])

    until(lambda: has_reached(0, "13"), "the failure counts while the first command runs")
    leader.kill()
    (tmp_path / "go-3").touch()
    until(lambda: has_reached(1, "134"), "the new leader has started one more command")
    for number in "145":
        (tmp_path / f"go-{number}").touch()
    done = other("result", job)
    assert (done.status, done.out, has_reached(4, "1345")) == (1, "1\n3\n4\n5\n", True)


def test_machines_that_lack_the_program_are_skipped(grid: Grid, tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    program = tmp_path / "bin" / "rare"
    program.write_text(f"#!/bin/sh\nuntil [ -e {tmp_path}/go ]; do sleep 0.2; done; echo $1\n")
    program.chmod(0o755)
    lacking = grid.home("lacking").start()
    grid.wrapper = ["env", f"PATH={program.parent}:{os.environ['PATH']}"]
    having = grid.home("having").start(lacking.invite)
    see_each_other([lacking, having])

    command = lacking.begin("submit", "--array", "1-4", "rare")
    job = command.lines_until("stderr", "job ").split()[-1]
    reason = "lacking can't run the job: the program rare is not installed"
    # A request is cheaper to repeat than a command.
    until(lambda: "not installed" in str(ask(having, "explain", job=job)), "the leader knows")
    until(lambda: reason in " ".join(having("explain", job).out.split()), "explain says so")
    (tmp_path / "go").touch()
    runs(command.finish(), "1\n2\n3\n4\n")
