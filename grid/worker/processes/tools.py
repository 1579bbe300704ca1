"""Runs uv and the other programs that build a job's Python environment.

`environment.py` and `installer.py` call these functions. If a program fails, its output is reduced
to a short explanation for the job's author.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from io import FileIO
from pathlib import Path
from typing import Final

import trio

from grid.platform.memory import anonymous_file
from grid.worker.processes.low_priority import keep_low
from grid.worker.processes.uv_command import EnvironmentFailed as EnvironmentFailed
from grid.worker.processes.uv_command import Variables as Variables
from grid.worker.processes.uv_command import install_variables as install_variables
from grid.worker.processes.uv_command import uv_program as uv_program
from grid.worker.processes.uv_command import uv_variables as uv_variables
from grid.worker.processes.watch import LimitError, Limits, Watch

MESSAGE_LINES_MAX: Final = 6
"""The maximum number of lines of uv's error message that are shown to the job's author."""
OUTPUT_BYTES_KEPT: Final = 64 << 10
CANT_BUILD: Final = "the job's environment can't be built: "


async def run_uv(folder: Path, *arguments: str, downloads: bool = False) -> str:
    """Run uv without a sandbox, and return its stdout. Raises EnvironmentFailed or OSError."""
    return await run([uv_program(), *arguments], folder, install_variables(downloads))


async def run(
    argv: Sequence[str],
    folder: Path,
    env: Variables,
    fds: Sequence[int] = (),
    limits: Limits | None = None,
    kept_bytes: int = OUTPUT_BYTES_KEPT,
) -> str:
    """Run a program in `folder`, and return the last `kept_bytes` bytes of its stdout.

    The program inherits `fds`, and is killed if it exceeds `limits` or the call is cancelled.
    Raises EnvironmentFailed with the program's error message if it fails, and OSError if it can't
    start.
    """
    exceeded: list[LimitError] = []
    with FileIO(anonymous_file("stdout")) as out, FileIO(anonymous_file("stderr")) as err:
        # `subprocess` is used directly because trio would start the process from a temporary
        # thread, and a sandbox dies with the thread that started it.
        start = partial(subprocess.Popen, cwd=folder, env=env, pass_fds=fds, start_new_session=True)
        process = start(argv, stdin=subprocess.DEVNULL, stdout=out, stderr=err)
        try:
            watch = Watch(limits, _Running([process.pid]), folder) if limits else None
            async with trio.open_nursery() as nursery:
                # In a peer, the program and its children get low priority. The event would end
                # that, but cancelling the nursery does so here.
                keep_low(nursery, process.pid, trio.Event())
                # If the program exceeds a limit, the watch adds the error to `exceeded`.
                if watch is not None:
                    nursery.start_soon(watch.run, exceeded.append)
                await trio.to_thread.run_sync(process.wait, abandon_on_cancel=True)
                nursery.cancel_scope.cancel()
        finally:
            if process.returncode is None:
                # macOS raises PermissionError for a process group that has just exited.
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        stdout = _tail(out.fileno(), kept_bytes)
        stderr = _tail(err.fileno(), kept_bytes)
    if exceeded or process.returncode:
        raise EnvironmentFailed(
            CANT_BUILD + (str(exceeded[0]) if exceeded else extract_error(stderr or stdout))
        )
    return stdout


@dataclass
class _Running:
    """The `watch.Watched` of a single program, which has no workers."""

    pids: list[int]
    children: tuple[()] = ()


def _tail(fd: int, size: int) -> str:
    return os.pread(fd, size, max(0, os.fstat(fd).st_size - size)).decode(errors="replace")


def extract_error(text: str) -> str:
    """Extract the error message from uv's stderr, without progress lines and decoration.

    Other members may see the message. An index's URL can have a password or a token in any part, so
    only the host and the end of the path, which names the package, are kept.
    """
    raw = re.sub(r"(?i)(https?://)(?:\S*@)?([^\s`'\"),]*)", _shortened, text).splitlines()
    start = next(
        (i for i, line in enumerate(raw) if line.lstrip().startswith(("error", _CROSS))), 0
    )
    lines = [line.strip(_ORNAMENT) for line in raw[start:]]
    kept = [line.removeprefix("error: ") for line in lines if line and not line.startswith(_NOISE)]
    if not kept:
        return "uv failed and did not say why"
    more = len(kept) - MESSAGE_LINES_MAX
    return "\n".join(kept[:MESSAGE_LINES_MAX]) + (f"\n({more} more lines)" if more > 0 else "")


def _shortened(url: re.Match[str]) -> str:
    host, *path = url[2].partition("?")[0].rstrip("/").split("/")
    return url[1] + "/".join([host, *(["...", path[-1]] if len(path) > 1 else path)])


_CROSS: Final = "\u00d7"
_ORNAMENT: Final = f" \t\u2502\u2570\u2500\u25b6\u251c{_CROSS}"
"""The box-drawing characters and spaces that uv puts around its error messages."""
_NOISE = (
    "Using ",
    "Resolved ",
    "Prepared ",
    "Downloading ",
    "Downloaded ",
    "Creating ",
    "Activate with",
)
