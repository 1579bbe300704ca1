"""Every kind of job knows its commit, and `--reuse` and `grid retry` take that into account."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.doubles.repositories import FIRST_COMMIT, sh
from tests.e2e.grids import Grid, Peer, runs
from tests.e2e.reuse.conftest import job_of, summary, unshared
from tests.e2e.shells.desks import piped
from tests.e2e.shells.test_calls import run as run_in_shell

pytestmark = pytest.mark.slow

ASK = "git rev-parse HEAD; git branch --show-current; git describe --tags --dirty"
OUTPUT = """
import subprocess, grid
def output(line):
    return subprocess.check_output(line, shell=True, text=True)
"""
NEW_COMMIT = "git commit -qm next --allow-empty; git rev-parse HEAD"


def patient(grid: Grid) -> Grid:
    """Let the grid's commands wait for Git, however slow this machine is."""
    grid.stopped_clocks |= {"git"}
    return grid


def repository(peer: Peer, tmp_path: Path) -> Peer:
    """Let a peer's commands run in a subfolder of a repository with an edited file."""
    sh(tmp_path / "project", f"{FIRST_COMMIT}git tag v1; echo more >>a.txt")
    peer.folder = tmp_path / "project/src"
    return peer


@pytest.fixture(scope="module", params=["sandbox", "no sandbox"])
def _either(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Peer]:
    with patient(Grid(tmp_path_factory.mktemp("commits"), shared=True)) as grid:
        with pytest.MonkeyPatch.context() as patch:
            if request.param == "no sandbox":
                patch.setenv("GRID_SANDBOX", "off")
            peer = grid.found()
        yield peer


@pytest.fixture
def either(_either: Peer, tmp_path: Path) -> Peer:
    return repository(_either, tmp_path)


@pytest.fixture
def reusing(grid: Grid, tmp_path: Path) -> Peer:
    return repository(unshared(patient(grid)), tmp_path)


def test_script_and_its_tasks_know_the_commit(either: Peer) -> None:
    text = f"{OUTPUT}print(output({ASK!r}) + grid.submit(output, {ASK!r}).result(), end='')"
    done = either.job(text)
    runs(done, f"{sh(either.folder, ASK)}\n" * 2)
    assert sorted(path.name for path in either.folder.iterdir()) == ["job.py", "x.txt", "é.txt"]
    commit = sh(either.folder, "git rev-parse HEAD")
    job = job_of(done)
    assert f"commit {commit} on main, with uncommitted changes" in either("status", job).out
    shown = either("status", "--json", job).json
    assert (shown["commit"], shown["git_branch"], shown["is_dirty"]) == (commit, "main", True)


@pytest.mark.parametrize("options", [[], ["--resumable"], ["--env", "PATH=/usr/bin:/bin"]])
def test_command_knows_the_commit(either: Peer, options: list[str]) -> None:
    runs(either("submit", *options, "--", "sh", "-c", ASK), f"{sh(either.folder, ASK)}\n")


def test_slurm_script_in_a_login_shell_knows_the_commit(either: Peer) -> None:
    script = f"#!/bin/bash -l\n#SBATCH -o log.txt\n{ASK}\nsrun git rev-parse HEAD\n"
    done = either("submit", either.script(script, "job.sbatch"))
    assert done.status == 0, done.err
    expected = sh(either.folder, f"{ASK}; git rev-parse HEAD")
    assert (either.folder / "log.txt").read_text().strip() == expected


def test_shell_knows_the_commit_and_no_history(either: Peer) -> None:
    done = piped(either, "--", "sh", "-c", f"{ASK}; git log")
    assert (done.returncode, done.stdout.decode()) == (128, f"{sh(either.folder, ASK)}\n")
    assert b"not a git repository" in done.stderr


def test_task_from_a_shell_knows_the_commit_on_another_machine(grid: Grid, tmp_path: Path) -> None:
    peer = repository(patient(grid).found(slots=1), tmp_path)
    grid.join(peer, slots=1)
    text = f"""
        import subprocess
        def ask():
            return subprocess.getoutput({ASK!r}), is_in_shell()
        with core_taken():
            print(*grid.submit(ask).result())
        """
    assert run_in_shell(peer, text)[0] == f"{sh(peer.folder, ASK)} False\n"


def test_new_commit_keeps_the_results_of_tasks_that_did_not_ask(reusing: Peer) -> None:
    text = f"{OUTPUT}print(output('git rev-parse HEAD'), *grid.map(output, ['cat x.txt'] * 3))"
    assert reusing.job(text, "--file", "x.txt").status == 0
    commit = sh(reusing.folder, NEW_COMMIT)
    done = reusing.job(text, "--file", "x.txt", "--reuse", "last")
    assert (done.out.split()[0], summary(done)) == (commit, "3 of 3")


def test_path_of_git_is_the_same_in_every_job(reusing: Peer) -> None:
    text = f"{OUTPUT}import shutil\nprint(*grid.map(output, [shutil.which('git') + ' --version']))"
    assert reusing.job(text).status == 0
    sh(reusing.folder, NEW_COMMIT)
    assert summary(reusing.job(text, "--reuse", "last")) == "1 of 1"


def test_result_that_has_the_commit_is_reused_only_with_that_commit(reusing: Peer) -> None:
    text = f"{OUTPUT}print(*grid.map(output, ['git rev-parse HEAD']), end='')"
    assert reusing.job(text).status == 0
    sh(reusing.folder, "touch untracked")
    assert summary(reusing.job(text, "--reuse", "last")) == "1 of 1"
    commit = sh(reusing.folder, NEW_COMMIT)
    done = reusing.job(text, "--reuse", "last")
    runs(done, f"{commit}\n")
    assert "could have seen another commit" in summary(done)


def test_helper_reports_that_its_task_has_asked(grid: Grid, tmp_path: Path) -> None:
    peer = repository(unshared(patient(grid)), tmp_path)
    unshared(grid, peer.invite)
    assert peer("set", "--slots", "0").status == 0
    text = f"{OUTPUT}print(*grid.map(output, ['git rev-parse HEAD']), end='')"
    assert peer.job(text).status == 0
    commit = sh(peer.folder, NEW_COMMIT)
    done = peer.job(text, "--reuse", "last")
    runs(done, f"{commit}\n")
    assert "could have seen another commit" in summary(done)


def test_result_that_knows_the_tree_was_dirty_is_not_reused_for_a_clean_one(reusing: Peer) -> None:
    text = f"{OUTPUT}print(*grid.map(output, ['git diff --quiet; echo $?']), end='')"
    runs(reusing.job(text), "1\n")
    sh(reusing.folder, "git checkout -q ../a.txt")
    runs(reusing.job(text, "--reuse", "last"), "0\n")


def test_retry_keeps_the_answers_and_the_results(reusing: Peer) -> None:
    text = f"{OUTPUT}print(output({ASK!r}), *grid.map(output, [{ASK!r}]), flush=True)\n1 / 0"
    failed = reusing.job(text)
    assert failed.out.split() == sh(reusing.folder, ASK).split() * 2
    sh(reusing.folder, NEW_COMMIT)
    retried = reusing("retry", job_of(failed))
    assert (retried.out, summary(retried)) == (failed.out, "1 of 1")
