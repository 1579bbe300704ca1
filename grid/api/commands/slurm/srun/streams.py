"""Connects the standard streams of a step's tasks, as `--input`, `--output` and `--error` ask.

Each of these options is "all", "none", the number of a task, or a filename pattern. A task uses
srun's own stream or the file directly, unless its lines get labels or several tasks need stdin.
"""

from __future__ import annotations

import contextlib
import os
from typing import IO, Final

from . import formats

READ_BYTES: Final = 64 << 10
"""The size of one read from stdin, which is the usual capacity of a pipe."""


def connect(fd: int, mode: str, variables: dict[str, str], *, appends: bool = False) -> int:
    """Return the descriptor for the stream `fd` of the task with these variables.

    The result is `fd` itself if the task uses srun's stream. Raises OSError.
    """
    if mode.lower() in ("all", "-", "", variables["SLURM_PROCID"]):
        return fd
    is_task = mode.isdecimal() and int(mode) < int(variables["SLURM_STEP_NUM_TASKS"])
    path = os.devnull if is_task or mode.lower() == "none" else formats.file_name(mode, variables)
    if fd == 0:
        return os.open(path, os.O_RDONLY)
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    # The tasks may share a file, so they all append to it.
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    return os.open(path, flags if appends else flags | os.O_TRUNC, 0o666)


def broadcast(pipes: list[IO[bytes]]) -> None:
    """Copy stdin into each of the pipes for as long as its task reads, and then close them."""
    reading = pipes.copy()
    with contextlib.suppress(OSError):
        while reading and (data := os.read(0, READ_BYTES)):
            for pipe in reading.copy():
                try:
                    pipe.write(data)
                    pipe.flush()
                except BrokenPipeError:
                    reading.remove(pipe)
    for pipe in pipes:
        with contextlib.suppress(BrokenPipeError):
            pipe.close()


def label(pipe: IO[bytes], fd: int, prefix: str) -> None:
    """Copy the lines from a task's pipe to `fd`, each with the prefix and in a single write."""
    with contextlib.suppress(BrokenPipeError), pipe, open(fd, "wb", closefd=False) as target:
        for line in pipe:
            target.write(prefix.encode() + line.removesuffix(b"\n") + b"\n")
            target.flush()
