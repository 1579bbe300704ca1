"""Runs five array scripts in the styles of universities' guides, and compares their files.

`expected.json` has the files that Debian's Slurm 22.05 gave for the scripts in `lab`. A test of the
full tier checks that against a real Slurm, and writes the file anew if it is missing.
"""

from __future__ import annotations

import copy
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import Peer

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
EXPECTED = HERE / "expected.json"
STYLES = ("basic", "folders", "python", "samples", "sweep")


def files_in(folder: Path) -> list[list[str]]:
    """Return the name and text of each file that the script has written, with job ids masked."""
    given = HERE / "lab" / folder.name
    return sorted(
        [re.sub(r"\d{7,}", "ID", text) for text in (str(name), (folder / name).read_text())]
        for name in (path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
        if not (given / name).exists() or (given / name).read_text() != (folder / name).read_text()
    )


def copy_of(style: str, folder: Path) -> Path:
    ignored = shutil.ignore_patterns("__pycache__")
    return shutil.copytree(HERE / "lab" / style, folder / style, ignore=ignored)


def with_slurm(folder: Path, script: str) -> str:
    """Run a shell script in `folder` beside a real Slurm, and return its stdout."""
    if os.geteuid() or not shutil.which("slurmctld"):
        pytest.skip("this test needs root, and Debian's slurmctld, slurmd and slurm-client")
    return subprocess.run(
        ["bash", HERE / "with_slurm.sh", folder / "slurm", "bash", "-ec", script],
        cwd=folder,
        env=os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        stdout=subprocess.PIPE,
        text=True,
        timeout=3 * PATIENCE_S,
        check=True,
    ).stdout


def test_scripts_give_the_files_that_slurm_gave(one: Peer, tmp_path: Path) -> None:
    peer, found, statuses = copy.copy(one), {}, {}
    for style in STYLES:
        peer.folder = copy_of(style, tmp_path)
        (script,) = peer.folder.glob("job.*")
        done = peer("submit", script.name)
        found[style], statuses[style] = files_in(peer.folder), done.status
        if style == "basic":
            assert done.out.count(" of job ") == done.err.count("between two lines") == 3
            assert "between two lines" not in done.out
    assert found == json.loads(EXPECTED.read_text())
    assert statuses == dict.fromkeys(STYLES, 0) | {"samples": 1}


def test_file_of_a_stopped_run_comes_back_with_the_reason(one: Peer, tmp_path: Path) -> None:
    peer = copy.copy(one)
    peer.folder = tmp_path
    peer.script(
        """#SBATCH --array=1-2 --output=%a.log
        echo begun
        if [ $SLURM_ARRAY_TASK_ID = 1 ]; then kill -KILL $$; else kill -KILL $PPID; fi""",
        "job.sbatch",
    )
    assert peer("submit", "job.sbatch").status == 1
    assert (tmp_path / "1.log").read_text().startswith("begun\ngrid: killed by signal 9")
    assert (tmp_path / "2.log").read_text().endswith(" --task 0:1\n")


def test_script_that_ends_after_its_signal_has_timed_out(one: Peer, tmp_path: Path) -> None:
    peer = copy.copy(one)
    peer.folder = tmp_path
    peer.script(
        """#SBATCH --signal=B:USR1@3599 --time=60 --output=log
        trap 'exit 0' USR1
        sleep 1000 & wait""",
        "job.sbatch",
    )
    assert peer("submit", "job.sbatch").status == 124
    assert "after the signal for its time limit" in (tmp_path / "log").read_text()


@pytest.mark.full
def test_real_slurm_gives_the_expected_files(tmp_path: Path) -> None:
    folders = [copy_of(style, tmp_path / "lab") for style in STYLES]
    with_slurm(
        tmp_path,
        """module() { :; }; export -f module  # This cluster has no modules to load.
        for style in lab/*; do (cd $style && sbatch job.*); done
        while [ "$(squeue --noheader)" ]; do sleep 0.2; done""",
    )
    found = {folder.name: files_in(folder) for folder in folders}
    if not EXPECTED.exists():
        EXPECTED.write_text(json.dumps(found, indent=1) + "\n")
    assert found == json.loads(EXPECTED.read_text())


@pytest.mark.full
def test_recipe_for_borrowed_machines_adds_every_machine_of_an_array(tmp_path: Path) -> None:
    page = (HERE.parents[2] / "docs/operate/borrowed.md").read_text()
    (recipe,) = re.findall(r"```sh\n(#!/bin/bash\n#SBATCH.*?)```", page, re.DOTALL)
    (tmp_path / "peer.sbatch").write_text(recipe)
    (project := tmp_path / "project").mkdir()
    (project / "plain.sh").write_text("env | grep ^SLURM || echo nothing")
    (project / "array.sh").write_text("#SBATCH -a 7\necho $SLURM_ARRAY_TASK_ID $SLURM_MEM_PER_NODE")
    out = with_slurm(
        tmp_path,
        """export HOME=$PWD TMPDIR=$PWD GRID_HOME=$PWD/desk
        grid join -d --slots 1 --listen localhost:0 --no-discovery >&2
        grid invite --uses 3 --role worker --same-owner > grid-invite
        sbatch --array=1-3 --cpus-per-task=1 --mem=1G peer.sbatch >&2
        until [ "$(grid status --json | grep -o '"until_s": *[0-9]' | wc -l)" = 3 ]; do
            [ "$(squeue --noheader --array | wc -l)" = 3 ] || { cat slurm-*.out >&2; exit 1; }
            sleep 1
        done
        grid pause >&2
        cd project
        grid submit plain.sh < /dev/null
        grid submit array.sh""",
    )
    # The variables of the peers' own Slurm jobs don't reach the grid's jobs.
    assert out == "nothing\n7\n"
