"""Slurm's commands, as people and workflow tools call them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, until
from tests.e2e.slurm.clusters import Cluster
from tests.e2e.slurm.test_lab import with_slurm

pytestmark = pytest.mark.slow

HOLD = "until [ -e {} ]; do sleep 0.05; done"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Grid(tmp_path_factory.mktemp("cluster"), shared=True) as grid:
        made = Cluster(grid)
        made.share()
        yield made


def test_job_writes_its_log_and_has_a_number_that_grid_takes(cluster: Cluster) -> None:
    said = cluster.out("""sbatch -p long -A lab -J first --wrap 'echo "$SLURM_JOB_ID"; exit 3'""")
    (job,) = re.findall(r"^Submitted batch job (\d+)$", said)
    assert cluster.ended(job) == {"": "FAILED"}
    assert (cluster.folder / f"slurm-{job}.out").read_text() == f"{job}\n"
    assert cluster.out(f"sacct -nP -o jobname,exitcode -j {job}") == "first|3:0"
    assert cluster.out("sacct -X -nP --format=JobIdRaw,State --name first") == f"{job}|FAILED"
    assert f"{job} F" in cluster.out("squeue --noheader -o '%i %t' -t all -u $(id -un)")
    assert cluster.laptop.show(job)["name"] == "first"


def test_script_is_read_at_once_and_the_command_line_wins(cluster: Cluster) -> None:
    cluster.laptop.script('#!/bin/sh\r\n#SBATCH -o own.log -a 1-$N\r\necho "$@"\r\n', "gone.sh")
    job = cluster.out("sbatch --parsable -a 7 --output '%a.log' gone.sh -x 'a b'; rm gone.sh")
    assert cluster.ended(job) == {"_7": "COMPLETED"}
    assert (cluster.folder / "7.log").read_text() == "-x a b\n"
    assert cluster("printf '#!/bin/sh\\nexit 4' | sbatch --wait -o /dev/null").status == 4


def test_runs_of_an_array_are_listed_and_cancelled_singly(cluster: Cluster) -> None:
    body = f"touch began$SLURM_ARRAY_TASK_ID; {HOLD.format('go')}; test $SLURM_ARRAY_TASK_ID != 4"
    job = cluster.out(f"sbatch --parsable --array=1-5%1 --wrap {shlex.quote(body)}")
    until((cluster.folder / "began1").exists, "the first run begins")
    assert cluster.states(job) == {"_[2-5%1]": "PENDING", "_1": "RUNNING"}
    assert cluster.out(f"squeue -h -r -o %K -t PD -j {job}").split() == ["2", "3", "4", "5"]
    cluster.out(f"scancel {job}_3 {job}_1")
    until((cluster.folder / "began2").exists, "the second run begins")
    assert cluster.out(f"sacct -nP -o state -j {job}_3") == "CANCELLED"
    (cluster.folder / "go").touch()
    ends = "CANCELLED", "COMPLETED", "CANCELLED", "FAILED", "COMPLETED"
    assert cluster.ended(job) == {f"_{index}": end for index, end in enumerate(ends, 1)}
    assert not (cluster.folder / "began3").exists()


def test_dependency_waits_and_a_cancelled_job_ends(cluster: Cluster) -> None:
    first = cluster.out(f"sbatch --parsable --wrap '{HOLD.format('never')}'")
    second = cluster.out(f"sbatch --parsable -d afterany:{first} --wrap true")
    assert cluster.out(f"squeue -h -o '%T %r' -j {second}") == "PENDING Dependency"
    cluster.out(f"scancel {first}")
    assert cluster.ended(first) == {"": "CANCELLED"}
    assert cluster.ended(second) == {"": "COMPLETED"}


def test_requeued_script_is_stopped_and_starts_again(cluster: Cluster) -> None:
    body = 'echo "run ${SLURM_RESTART_COUNT:-0}"; [ "$SLURM_RESTART_COUNT" = 2 ] && exit\n'
    body += "scontrol requeue $SLURM_JOB_ID; sleep 1000"
    cluster.out(f"sbatch --wait -o requeued.log --wrap {shlex.quote(body)}")
    lines = (cluster.folder / "requeued.log").read_text().splitlines()
    assert [line for line in lines if line.startswith("run")] == ["run 0", "run 1", "run 2"]


def test_failed_script_is_retried_after_a_fix_in_the_folder(cluster: Cluster) -> None:
    job = cluster.out("sbatch --parsable -o /dev/null --wrap 'test -e mended'")
    assert cluster.ended(job) == {"": "FAILED"}
    assert job in cluster.out("sacct -nP -o jobid -S now-1hour").split()
    (cluster.folder / "mended").touch()
    done = cluster.laptop("retry", job)
    assert (done.status, "counts as unchanged" in done.err) == (0, False)


def test_help_needs_no_script(cluster: Cluster) -> None:
    assert "Usage: sbatch" in cluster.out("sbatch --help")


def test_folder_that_is_reached_through_a_link_is_shared_under_that_path(grid: Grid) -> None:
    cluster = Cluster(grid)
    cluster.share()
    (link := cluster.folder.with_name("link")).symlink_to(cluster.folder)
    for words in "-o $PWD/linked.log --wrap true", """--wrap "ls $PWD/" """:
        line = f"cd {link}; sbatch --wait {words}"
        refusal = cluster(line).err
        assert f"--share {link}:rw@" in refusal
    (typed,) = re.findall("type: grid (set .*)", refusal)
    assert cluster.stations[0](*shlex.split(typed)).status == 0
    cluster.stations[1]("leave")
    until(lambda: "no machine shares" not in cluster(line).err, "the laptop knows of the share")
    cluster.out(f'cd {link}; sbatch --wait -o $PWD/linked.log --wrap "echo $PWD/linked.l*"')
    assert (cluster.folder / "linked.log").read_text() == f"{link}/linked.log\n"

    opened = cluster.stations[0]("set", "--share", str(cluster.folder))
    assert "every member's jobs can now read it" in opened.err


def test_job_inherits_variables_but_no_secret_unasked(cluster: Cluster) -> None:
    variables = {"RUN_NAME": "baseline-v2.1", "WHERE": "/usr/share", "ODD": "hunter2-hunter2"}
    cluster.out("sbatch --wait -o env.log --wrap 'env; : $RUN_NAME'", **variables, MY_TOKEN="t0ken")
    seen = (cluster.folder / "env.log").read_text()
    assert {"RUN_NAME=baseline-v2.1", "WHERE=/usr/share"} <= {*seen.splitlines()}
    assert "hunter2" not in seen
    assert "t0ken" not in seen
    line = "sbatch --wait --export=ALL -o token.log --wrap 'echo $MY_TOKEN'"
    assert "export SBATCH_EXPORT=ALL,MY_TOKEN" in cluster(line, MY_TOKEN="t0ken").error
    cluster.out(line, MY_TOKEN="t0ken", SBATCH_EXPORT="ALL,MY_TOKEN")
    assert (cluster.folder / "token.log").read_text() == "t0ken\n"


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("sbatch --hold --wrap true", "--hold"),
        ("sbatch --begin now+1hour --wrap true", "--begin"),
        ("sbatch --bogus=1 --wrap true", "--bogus"),
        ("sbatch -N2 --wrap true", "-N2"),
        ("sbatch -a 1-9999 --wrap true", "4,000"),
        ("SBATCH_TIMELIMIT=5 sbatch --wrap true", "SBATCH_TIMELIMIT"),
        ("echo true | sbatch", "#!/bin/bash"),
        ("sbatch -o /var/log/%j.out --wrap true", "--share /var/log:rw@"),
        ("sbatch -D ~ --wrap true", "too private"),
        ("sbatch --mem 900000G --wrap true", "Add --mem "),
        ("squeue -o '%i %C'", "%C"),
        ("squeue --sort=i", "--sort"),
        ("sacct -o JobID,MaxRSS", "MaxRSS"),
        ("scancel --signal=USR1 123456789", "--signal"),
        ("scancel 123456789", "no job 123456789"),
    ],
)
def test_what_the_grid_cannot_do_is_refused_by_name(
    cluster: Cluster, line: str, named: str
) -> None:
    done = cluster(line)
    assert (bool(done.status), done.out) == (True, "")
    assert named in done.err


@pytest.mark.skipif(bool(probe().why), reason="only a sandbox can keep a job out of a folder")
def test_colleagues_job_can_neither_read_nor_write_a_share_for_one_owner(cluster: Cluster) -> None:
    (secret := cluster.folder / "plans.txt").write_text("mine")
    colleague = cluster.stations[0]
    probing = f"import os\nos.system('cat {secret}; echo theirs > {secret}')"
    assert "mine" not in colleague.job(probing, "--without", str(secret)).out
    colleague.folder, own_folder = cluster.folder, colleague.folder
    try:
        assert (
            colleague("submit", "--in-place", "--timeout", "5s", "--", "cat", secret.name).out == ""
        )
    finally:
        colleague.folder = own_folder
    assert secret.read_text() == "mine"


@pytest.mark.clocks("failures")
def test_list_is_an_error_only_if_a_job_may_be_missing(grid: Grid) -> None:
    cluster = Cluster(grid)
    cluster.share()
    job = cluster.out(f"sbatch --parsable --wrap '{HOLD.format('never')}'")
    assert cluster.out("sacct -n -j 123456789") == ""
    for station in cluster.stations:
        station.kill()
    assert cluster.out("squeue -h -o %i") == job
    assert "may be incomplete" in cluster(f"sacct -j {job},123456789").err
    cluster.laptop.kill()
    assert cluster("squeue").status


COMPARED = r"""
cd "$(pwd -P)"
plain=$(sbatch --parsable -J a-long-name --wrap 'until [ -e stop ]; do sleep 0.1; done')
until [ "$(squeue -h -o %t -j $plain)" = R ]; do sleep 0.1; done
array=$(sbatch -d afterany:$plain -a 1-3,7%2 --wrap true | cut -d' ' -f4)
until [ "$(squeue -h -o %r -j $array)" = Dependency ]; do sleep 0.1; done
{
    squeue -j $plain | head -1
    squeue -j $plain -o '%i|%.6j|%12j|%t|%.9T|%A|%F|%K|%D|%u|%r'
    squeue -j $array -o '%i %t %R %M %K %F'
    squeue -j $array -h -r -o %i
    squeue --noheader --states=R,S,CG --format=%i --user=$(id -un)
    scontrol show config | grep -o '^M\(axArraySize\|inJobAge\) *= '
    sinfo -o %P | sed 's/^[a-z]*\*/NAME*/'
} | sed "s/$plain/PLAIN/g; s/$array/ARRAY/g"
touch stop
"""


@pytest.mark.full
def test_formats_are_those_of_a_real_slurm(cluster: Cluster, tmp_path: Path) -> None:
    assert cluster.out(COMPARED) == with_slurm(tmp_path, COMPARED).strip("\n")
