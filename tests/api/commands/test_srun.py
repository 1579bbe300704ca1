"""Runs the stand-in for srun in scripts, without peers. The meanings are those of srun(1)."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from grid.api.commands.slurm import runs as slurm
from grid.api.commands.slurm.srun import options, step
from tests import PATIENCE_S

pytestmark = pytest.mark.slow

Run = Callable[[str], tuple[str, str]]
AWAIT = 'await() { until [ -e "$1" ]; do sleep 0.01; done; }; export -f await\n'


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Runs a script that has two tasks and two cores, and returns its stdout and stderr."""
    (own := tmp_path / "run's own").mkdir()
    env = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "2", "SLURM_CPUS_ON_NODE": "2"}
    # Beside a real srun, ours is a shell function, to which a script can send no signal.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slurm.shutil, "which", lambda name: None)
        env |= slurm.install_tools(str(own))

    def run(script: str) -> tuple[str, str]:
        done = subprocess.run(
            ["bash", "-c", AWAIT + script],
            cwd=tmp_path,
            env=env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
        return done.stdout, done.stderr

    return run


@pytest.mark.parametrize(
    ("line", "values", "ignored"),
    [
        ("-ln3 -K -c 2", {"label": "", "ntasks": "3", "kill-on-bad-exit": "", "cpus-per-task": "2"}, []),
        ("--out a --ntasks=1 --lab --", {"output": "a", "ntasks": "1", "label": ""}, []),
        ("-N1 --exclusive -u --mpi=none --cpu_bind none", {}, []),
        ("-N 2 -p gpu --mem 1G --pty -vI5", {}, ["-N 2", "-p gpu", "--mem 1G", "--pty", "-v", "-I5"]),
    ],
)  # fmt: skip
def test_options_end_at_the_program(line, values, ignored):
    words = [*line.split(), "program", "-n"]
    found, notes = options.read(words)
    assert (words, notes) == (["program", "-n"], ignored)
    assert values.items() <= found.items()


def test_export_chooses_the_variables(run: Run):
    script = """export A=a B=b
        for list in ALL,A=new,C=c NONE A,C=c=d; do
            srun -n1 --export=$list sh -c 'echo $A/$B/$C/$SLURM_JOB_ID'
        done"""
    assert run(script) == ("a/b/c/7\n///7\na//c=d/7\n", "")


def test_stdin_reaches_the_tasks_that_are_named(run: Run):
    script = """printf abc > in
        for mode in all none 1 in; do printf x | srun -l -i $mode wc -c | sort | xargs; done
        head -c 300000 /dev/zero | srun sh -c '[ $SLURM_PROCID = 0 ] || wc -c' | xargs"""
    assert run(script) == ("0: 1 1: 1\n0: 0 1: 0\n0: 0 1: 1\n0: 3 1: 3\n300000\n", "")


def test_output_goes_where_the_options_say(run: Run):
    script = """say='echo out$SLURM_PROCID; echo err$SLURM_PROCID >&2'
        echo old > all; srun -o all.%J -e none sh -c "$say"; sort all.7.0
        srun -o logs/%s-%2t sh -c "$say"; srun -n1 -o logs/1-01 --open-mode=append echo more
        cat logs/1-01; srun -o 1 sh -c "$say" """
    assert run(script) == ("out0\nout1\nout1\nerr1\nmore\nout1\n", "err1\n")


def test_program_is_sought_on_path_and_then_in_the_folder(run: Run):
    script = """mkdir sub; echo 'echo own $1' | tee sub/solver > sub/echo; chmod +x sub/*
        srun -n1 -D sub solver 1; srun -n1 -D sub echo 2; srun -n1 cat <(echo 3)
        srun solver; echo $?; PATH=/nowhere; srun -n1 sub/solver 4; other; echo $?"""
    out, err = run(script)
    assert out == "own 1\n2\n3\n127\nown 4\n127\n"
    assert err.count("solver can't be started") == err.count("other: command not found") == 1


def test_ignored_options_get_one_note_and_bad_ones_an_error(run: Run):
    out, err = run("srun --mem=1G -p a echo ran; srun -n0 echo no || srun -t 1h echo no; echo $?")
    note, *errors = err.splitlines()
    assert (out, note) == ("ran\nran\n1\n", "srun: ignored on the grid: --mem=1G, -p a")
    assert ["is not valid" in line for line in errors] == [True, True]


def test_step_waits_for_cores_until_another_is_killed(run: Run):
    script = """srun -n1 bash -c 'touch a; await end' &
        srun -n1 bash -c 'touch b; await never' & second=$!
        await a; await b
        srun -n1 sh -c 'echo third' & third=$!
        srun -n1 --overlap echo overlapping
        disown $second; kill -KILL $second; wait $third; touch end
        srun -n1 -c9 srun echo nested"""
    # The pipes end only if the killed step's task does.
    assert run(script) == ("overlapping\nthird\nnested\n", "")


def test_steps_in_a_pipeline_do_not_wait_for_each_other(run: Run):
    assert run("srun -n1 -c9 seq 100000 | srun -n1 -c9 tail -1") == ("100000\n", "")


def test_status_is_the_highest_and_a_bad_exit_can_kill_the_rest(run: Run):
    script = """srun -n3 sh -c 'exit $((5 - SLURM_PROCID))'; echo $?
        srun -lK sh -c '[ $SLURM_PROCID = 0 ] || exit 3; sleep 1000; :'; echo $?"""
    assert run(script) == ("5\n137\n", "")


def test_signal_to_a_background_step_reaches_its_task(run: Run):
    script = """srun -n1 bash -c 'trap "exit 9" USR1; touch ready; await never' 2> /dev/null &
        await ready; kill -USR1 $!; wait $!; echo $?"""
    assert run(script) == ("9\n", "")


def test_step_that_outlasts_its_limit_gets_sigterm(capsys):
    with subprocess.Popen(["sleep", "1000"], process_group=0) as task:
        step._watch([task], [], os.getpgid(task.pid), os.devnull, [], 0.001, kills_on_failure=False)
    assert task.returncode == -15
    assert "time limit" in capsys.readouterr().err
