"""A program keeps the processes that it needs while it saves, and every saver gets SIGTERM.

Each command runs below a process that stands in for the worker. The file `stop` orders the stop,
and the file `late` puts the clock past half of the grace period.
"""

import json
import os
import subprocess
import sys
import textwrap

import pytest

from grid.platform.features import HAS_PROC
from tests import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not HAS_PROC, reason="it needs /proc")]

WORKER = """
import functools, json, os, sys, tempfile, types
from grid.api.commands import process
from grid.api.commands.slurm import runs as slurm
from grid.api.commands.slurm.srun import step
from grid.ipc import wire
from grid.platform import termination

class Session:
    setup = types.SimpleNamespace(is_resumable=True)
    stop_order = property(lambda _: wire.Stop(False, 1e6) if os.path.exists("stop") else None)

process.current = Session
process.LIVE_AFTER_S = 1e9
termination.time = types.SimpleNamespace(monotonic=lambda: 1e6 * os.path.exists("late"))
own = os.path.abspath(tempfile.mkdtemp(dir="."))
ended = process.execute(
    ["bash", "-c", sys.argv[1]], os.devnull, 0, steps=functools.partial(step.groups, own),
    env={**os.environ, **slurm.install_tools(own)},
)
print(json.dumps([ended.is_unfinished, ended.out.decode().split(), ended.err.decode()]))
"""
START = """
import multiprocessing, os, signal, sys, time
from concurrent.futures import ProcessPoolExecutor

def touch(name):
    open(name, "w").close()

def stop_and_wait():
    stops = []
    signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
    touch("stop")
    while not stops:
        time.sleep(0.01)
    # This leaves a helper that has had the signal time to die of it.
    time.sleep(0.6)
    assert len(stops) == 1
"""


def run(folder, line, program=""):
    """Return the words that a shell's line prints until it has been stopped."""
    (folder / "train.py").write_text(START + textwrap.dedent(program))
    env = os.environ | {"PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}
    argv = [sys.executable, "-c", WORKER, line]
    out = subprocess.check_output(
        argv, cwd=folder, env=env, start_new_session=True, timeout=PATIENCE_S
    )
    is_stopped, words, errors = json.loads(out)
    assert is_stopped, errors
    return words


@pytest.mark.parametrize("start", ["", "srun "])
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_pool_serves_the_step_after_the_signal_and_ends_with_its_parent(tmp_path, start, method):
    program = f"""
        if __name__ == "__main__":
            pool = ProcessPoolExecutor(2, multiprocessing.get_context({method!r}))
            list(pool.map(time.sleep, [0.1, 0.1]))
            stop_and_wait()
            print(pool.submit(abs, -7).result(), flush=True)
            os._exit(0)
    """
    assert run(tmp_path, f"{start}python train.py; echo went on", program) == ["7"]


@pytest.mark.parametrize(
    "line",
    [
        "python train.py 2>&1 | tee log",
        "trap : TERM; python train.py | cat | tee log",
        "exec > >(tee log); python train.py",
        'python train.py | while read -r word; do echo "$word" | tee -a log; done',
    ],
)
def test_reader_passes_on_what_is_printed_during_the_save(tmp_path, line):
    assert run(tmp_path, line, 'stop_and_wait(); print("saved")') == ["saved"]
    assert (tmp_path / "log").read_text() == "saved\n"


def test_reader_never_takes_partial_input_for_the_whole(tmp_path):
    assert run(tmp_path, "python train.py | wc -l", 'stop_and_wait(); print("row")') == []


def test_forked_saver_below_a_launcher_gets_the_signal_at_once(tmp_path):
    program = """
        signal.signal(signal.SIGTERM, lambda *_: None)
        if os.fork():
            os.wait()
        else:
            stop_and_wait()
            print("saved")
    """
    assert run(tmp_path, "python train.py", program) == ["saved"]


def test_shell_runs_its_trap_without_waiting_for_its_subshell(tmp_path):
    line = 'trap "echo saved; exit" TERM; (touch stop; while :; do sleep 1; done)'
    assert run(tmp_path, line) == ["saved"]


def test_worker_for_which_the_saver_waits_is_signalled_halfway(tmp_path):
    program = """
        if not os.fork():
            time.sleep(1e6)
        stop_and_wait()
        touch("late")
        os.wait()
        print("saved")
    """
    assert run(tmp_path, "python train.py", program) == ["saved"]


def test_data_loader_lives_until_the_save_is_done(tmp_path):
    program = """
        if not os.fork():
            with open("/proc/self/comm", "w") as name:
                name.write("pt_data_worker")
            signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
            touch("loading")
            time.sleep(1e6)
        while not os.path.exists("loading"):
            time.sleep(0.01)
        stop_and_wait()
        touch("late")
        time.sleep(1)
        print(os.waitpid(-1, os.WNOHANG)[0] or "alive")
    """
    assert run(tmp_path, "python train.py", program) == ["alive"]
