"""Runs the tasks of one step on this machine, and exits with the highest of their statuses.

This emulates Slurm's `srun` inside a batch script. A step is one call of it: `srun -n 4 ./solve` is
a step with four tasks, which are local processes.

The steps of one run of a script share a folder, in which they keep three things:

- The size of the file `steps` is the number of the next step.
- A step locks one byte of the file `cpus` for each processor that it uses. The system releases the
  locks however the step ends. Byte 0 is a mutex for acquiring processors. Without it, two steps
  could deadlock, each holding a part of what the other needs.
- The folder `groups` has a file for each running step, named after its process group.

The tasks have a process group of their own, so that a signal reaches all of their processes. srun
stays outside that group, and passes on the signals that it gets. A guard process leads the group,
and kills it if srun is killed.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import math
import os
import shutil
import signal
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from threading import Thread
from typing import Any, Final

from . import formats, options, streams

GROUPS: Final = "groups"
LOOK_S: Final = 0.02
"""The interval at which a step looks for free processors, signals and ended tasks."""
NOTE_AFTER_S: Final = 30.0
"""A step says that it waits once it has been first in the queue for this long."""
KILL_AFTER_S: Final = 30.0
"""The time between SIGTERM and SIGKILL at a step's own limit. This is Slurm's default."""
FORWARDED: Final = "SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGALRM"


def main(folder: str, *words: str) -> int:
    """Run srun with these arguments, and return its exit status."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    argv = list(words)
    values, ignored = options.read(argv)
    try:
        for name in ("multi-prog", "test-only"):
            if name in values:
                raise ValueError(
                    f"--{name} is not supported on the grid: start each program itself"
                )
        if not argv:
            raise ValueError("give a program to run")
        if ignored and "quiet" not in values:
            _say(f"ignored on the grid: {', '.join(ignored)}")
        return _run(folder, values, argv)
    except (ValueError, OSError) as error:
        _say(str(error))
        return 1


def groups(folder: str, *, takes_sigterm: bool = False) -> list[int]:
    """Return the process groups of the running steps that share this folder.

    With `takes_sigterm`, the caller sends them that signal, and their sruns don't pass it on.
    """
    names = os.listdir(f"{folder}/{GROUPS}")
    for name in names if takes_sigterm else ():
        with contextlib.suppress(FileNotFoundError):
            os.truncate(f"{folder}/{GROUPS}/{name}", 1)
    return [int(name) for name in names]


def _run(folder: str, values: dict[str, str], argv: list[str]) -> int:
    """Run `argv` as a step, and return its exit status. `values` has srun's options by name."""
    task_count = options.tasks(values)
    cpus = task_count * options.count("cpus-per-task", values.get("cpus-per-task", "1"))
    if not (time_match := formats.TIME.fullmatch(values.get("time", "0"))):
        raise ValueError(f"--time={values['time']} is not valid: write it as in 30 or 2:30:00")
    # 1. Wait for processors, unless that could deadlock. A step within a step, which inherits
    # SLURM_STEP_ID, would wait for those of its own parent. In `srun A | srun B`, B would wait for
    # those of A, which can't end until B reads its output.
    is_piped = stat.S_ISFIFO(os.fstat(0).st_mode) and not {"exclusive", "exact"} & values.keys()
    if "overlap" not in values and "SLURM_STEP_ID" not in os.environ and not is_piped:
        total = int(os.environ.get("SLURM_CPUS_ON_NODE", "1"))
        _wait_for_cpus(folder, total if "whole" in values else min(cpus, total), total)

    # 2. Give each task its variables, and its descriptors for stdin, stdout and stderr.
    step_env = _variables(folder, values, task_count)
    task_envs = [
        step_env | {"SLURM_PROCID": str(n), "SLURM_LOCALID": str(n)} for n in range(task_count)
    ]
    output = values.get("output", "all")
    stream_options = values.get("input", "all"), output, values.get("error", output)
    appends = values.get("open-mode", "").lower().startswith("a")
    # All files are opened first, so that none is emptied after a task has written to it.
    task_fds = [
        [
            streams.connect(fd, mode, task_env, appends=appends)
            for fd, mode in enumerate(stream_options)
        ]
        for task_env in task_envs
    ]
    os.chdir(values.get("chdir", "."))
    # Descriptor 0 is srun's own stdin. If several tasks read it, each needs a copy through a pipe.
    shares_stdin = sum(fds[0] == 0 for fds in task_fds) > 1

    # 3. Start the tasks and wait for them. With `--label`, their output goes through threads
    # (`labellers`) that put the task's rank before each line.
    with _process_group(folder) as (group, signals):
        tasks = []
        labellers = []
        for rank, (env, fds) in enumerate(zip(task_envs, task_fds, strict=True)):
            stdin = subprocess.PIPE if shares_stdin else fds[0]
            out, err = (subprocess.PIPE, subprocess.PIPE) if "label" in values else fds[1:]
            try:
                task = _start(argv, env, stdin=stdin, stdout=out, stderr=err, process_group=group)
            except OSError as error:
                _say(f"{argv[0]} can't be started: {error.strerror}")
                return 127 if error.errno == errno.ENOENT else 126
            tasks.append(task)
            prefix = f"{rank:{len(str(task_count - 1))}}: "
            for pipe, fd in ((task.stdout, fds[1]), (task.stderr, fds[2])):
                if pipe:
                    labellers.append(Thread(target=streams.label, args=(pipe, fd, prefix)))
                    labellers[-1].start()
        if shares_stdin:
            pipes = [task.stdin for task in tasks]
            Thread(target=streams.broadcast, args=(pipes,), daemon=True).start()
        kills_on_failure = values.get("kill-on-bad-exit", "0") != "0"
        _watch(
            tasks,
            labellers,
            group,
            f"{folder}/{GROUPS}/{group}",
            signals,
            formats.seconds(time_match),
            kills_on_failure=kills_on_failure,
        )
    # As in a shell, a task that was killed by signal N has the status 128 + N.
    return max(128 - task.returncode if task.returncode < 0 else task.returncode for task in tasks)


def _wait_for_cpus(folder: str, needed: int, total: int) -> None:
    """Take `needed` of the job's `total` processors, and hold them until this process ends."""
    fd = os.open(f"{folder}/cpus", os.O_WRONLY | os.O_CREAT, 0o600)
    # `lockf` takes a length and then an offset, so this locks byte 0, the mutex.
    fcntl.lockf(fd, fcntl.LOCK_EX, 1)
    locked_cpus: set[int] = set()
    note_s = time.monotonic() + NOTE_AFTER_S
    while True:
        for cpu in range(1, total + 1):
            with contextlib.suppress(BlockingIOError, PermissionError):
                fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, cpu)
                locked_cpus.add(cpu)
            if len(locked_cpus) == needed:
                fcntl.lockf(fd, fcntl.LOCK_UN, 1)
                return
        if time.monotonic() > note_s:
            _say("this step waits until others free their cores: to start it now, add --overlap")
            note_s = math.inf
        time.sleep(LOOK_S)


def _variables(folder: str, values: dict[str, str], count: int) -> dict[str, str]:
    """Give the step its number, and return the variables that all of its tasks get."""
    with open(f"{folder}/steps", "ab", buffering=0) as steps:
        steps.write(b".")
        number = steps.tell() - 1
    export = values.get("export", "ALL")
    # The empty prefix matches every variable.
    exported_prefixes = "" if formats.has_all(export) else ("SLURM", "TMPDIR")
    env = {name: value for name, value in os.environ.items() if name.startswith(exported_prefixes)}
    env |= formats.exported(export)
    env |= dict.fromkeys(("SLURM_STEP_ID", "SLURM_STEPID"), str(number))
    env |= dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_TASKS"), str(count))
    if "cpus-per-task" in values:
        env["SLURM_CPUS_PER_TASK"] = values["cpus-per-task"]
    if "chdir" in values:
        env["PWD"] = os.path.abspath(values["chdir"])
    return env


@contextlib.contextmanager
def _process_group(folder: str) -> Iterator[tuple[int, list[int]]]:
    """Yield a new process group, and a list that collects the signals which are meant for it."""
    reader, writer = os.pipe()
    # The guard keeps this mask, and so survives the signals that its group gets.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if not (guard := os.fork()):
        try:
            os.close(writer)
            # Nothing is ever written, so this returns only when srun has died.
            os.read(reader, 1)
            os.unlink(f"{folder}/{GROUPS}/{os.getpid()}")
        finally:
            os.setpgid(0, 0)
            os.killpg(0, signal.SIGKILL)
    os.setpgid(guard, guard)
    os.close(os.open(entry := f"{folder}/{GROUPS}/{guard}", os.O_CREAT, 0o600))
    signals: list[int] = []
    for name in FORWARDED:
        signal.signal(signal.Signals[name], lambda number, _: signals.append(number))
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        yield guard, signals
    finally:
        # The group is spared, because a task's child may still be saving its state after SIGTERM.
        os.unlink(entry)
        os.kill(guard, signal.SIGKILL)
        os.waitpid(guard, 0)


def _start(argv: list[str], env: dict[str, str], **more: Any) -> subprocess.Popen[bytes]:
    """Start a program from srun's PATH, or else from the working folder. Raises OSError."""
    path = shutil.which(argv[0]) or os.path.join(".", argv[0])
    # The script's other descriptors stay open, for arguments such as `<(sort names)`.
    more |= {"env": env, "close_fds": False}
    try:
        return subprocess.Popen(argv, executable=path, **more)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
        # As a shell would, treat an executable file without a `#!` line as a shell script.
        return subprocess.Popen(["/bin/sh", path, *argv[1:]], **more)


def _watch(
    tasks: list[subprocess.Popen[bytes]],
    labellers: list[Thread],
    group: int,
    entry: str,
    signals: list[int],
    limit_s: float,
    *,
    kills_on_failure: bool,
) -> None:
    """Send the group the signals that are due, until all tasks and their output have ended.

    The group's file `entry` is empty unless the worker sends SIGTERM itself (see `groups`).
    """
    deadline_s = time.monotonic() + (limit_s or math.inf)
    has_timed_out = has_sent_sigterm = False
    while True:
        statuses = [task.poll() for task in tasks]
        if None not in statuses and not any(map(Thread.is_alive, labellers)):
            return
        if (kills_on_failure and any(statuses)) or time.monotonic() > deadline_s + KILL_AFTER_S:
            signals.append(signal.SIGKILL)
        elif time.monotonic() > deadline_s and not has_timed_out:
            has_timed_out = True
            _say(
                f"the step is stopped at its time limit of {limit_s} s: "
                "to allow more, raise srun's --time"
            )
            signals.append(signal.SIGTERM)
        while signals:
            number = signals.pop(0)
            # At the job's time limit, a script's trap often repeats the SIGTERM that srun has had.
            # Many programs take a second one as the order to end without saving.
            has_sent_sigterm |= os.path.getsize(entry) > 0
            if number != signal.SIGTERM or not has_sent_sigterm:
                with contextlib.suppress(OSError):
                    os.killpg(group, number)
            has_sent_sigterm |= number == signal.SIGTERM
        time.sleep(LOOK_S)


def _say(text: str) -> None:
    sys.stderr.write(f"srun: {text}\n")
