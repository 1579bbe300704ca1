"""Tries each offered GPU from inside the sandbox, for `grid doctor --gpu`.

The trial (`platform/gpu_trial.py`) gets the same devices, system call filter and variables as a
task with that GPU. It doesn't queue, so it works while jobs run, and while no peer does.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from grid.ipc.answers.machines import Check
from grid.ipc.phrases import series
from grid.platform import loader, nvidia
from grid.worker import gpu_devices
from grid.worker.sandbox.sandbox import Sandbox
from grid.worker.sharing.gpus import Gpus

SCRIPT: Final = Path(nvidia.__file__).with_name("gpu_trial.py")
TRIAL_S_MAX: Final = 15.0
"""The time limit for a trial. All GPUs are tried at once, which normally takes a few seconds."""
KILL_S: Final = 2.0
"""The time for a trial to die. One that is stuck in the driver never does, and is left behind."""


def checks(devices: tuple[str, ...], sandbox: Sandbox | None) -> list[Check]:
    """Try these GPUs, and return a line of `grid doctor` for each. This function blocks."""
    if not devices:
        if nvidia.read():
            return [Check("gpu", ok=False, text="no GPU is offered", hint="grid set --gpus all")]
        return [Check("gpu", ok=False, text="NVIDIA's driver finds no GPU", hint="nvidia-smi")]
    nvidia.create_devices()
    with ThreadPoolExecutor(len(devices)) as threads:
        found = list(threads.map(partial(_check, sandbox), devices))
    if nvidia.read() and (cuda := nvidia.newest_cuda()):
        found.append(
            Check("cuda", ok=True, text=f"the driver supports CUDA up to {cuda[0]}.{cuda[1]}")
        )
    return found


def _check(sandbox: Sandbox | None, device: str) -> Check:
    steps, failure = _run(device, sandbox)
    title = f"{gpu_devices.label(device)}: a job {'in the' if sandbox else 'without a'} sandbox"
    if not failure:
        return Check("gpu", ok=True, text=f"{title} can {series(steps, len(steps))}")
    hint = "nvidia-smi"
    if sandbox is not None and not _run(device, None)[1]:
        failure += ". It works outside the sandbox"
        hint = "report this line as a bug of peergrid"
    if worked := steps[:-1]:
        title += f" can {series(worked, len(worked))}, but"
    return Check("gpu", ok=False, text=f"{title} can't {steps[-1]}: {failure}", hint=hint)


def _run(device: str, sandbox: Sandbox | None) -> tuple[list[str], str]:
    """Run one trial. Return the steps that it began, and the reason for its failure or ""."""
    python = os.path.realpath(sys.executable)
    argv = [python, "-I", "-S", str(SCRIPT)]
    env = loader.variables(loader.library_path())
    env |= gpu_devices.variables(Gpus(), (device,), sees_all=False)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="grid-")))
        fds: tuple[int, ...] = ()
        if sandbox is not None:
            command = stack.enter_context(
                sandbox.command(argv, folder, protected=[SCRIPT], programs=[python], gpu=True)
            )
            argv, fds = command.argv, command.fds
        out, err = (stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(2))
        process = subprocess.Popen(
            argv, pass_fds=fds, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=err
        )
        try:
            status = process.wait(TRIAL_S_MAX)
            err.seek(0)
            last_line = err.read().strip().rpartition("\n")[2]
            failure = (last_line or f"it ended with status {status}") if status else ""
        except subprocess.TimeoutExpired:
            failure = f"the driver doesn't answer within {TRIAL_S_MAX:g} s"
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(KILL_S)
        out.seek(0)
        return out.read().splitlines() or ["start"], failure
