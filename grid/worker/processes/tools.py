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
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from io import FileIO
from pathlib import Path
from typing import Final, TypeAlias

import trio

from grid.platform.memory import anonymous_file
from grid.protocol.errors import PeerError
from grid.worker.processes.low_priority import keep_low
from grid.worker.processes.watch import LimitError, Limits, Watch

MESSAGE_LINES_MAX: Final = 6
"""The maximum number of lines of uv's error message that are shown to the job's author."""
OUTPUT_BYTES_KEPT: Final = 64 << 10
CANT_BUILD: Final = "the job's environment can't be built: "
_ACCESS: Final = re.compile(
    r"UV_((DEFAULT_|EXTRA_)?INDEX\w*|FIND_LINKS|TORCH_BACKEND|OFFLINE|\w+_(URL|MIRROR)"
    r"|KEYRING_PROVIDER|CREDENTIALS_DIR|\w+_TOKEN|API_KEY|NATIVE_TLS|SYSTEM_CERTS|INSECURE_\w+"
    r"|HTTP_RETRIES|\w+_TIMEOUT|CONCURRENT_\w+|STACK_SIZE|CACHE_DIR|NO_CACHE|GIT_LFS|PREVIEW\w*"
    r"|CONFIG_FILE|NO_(SYSTEM_)?CONFIG|PYTHON_\w+|(NO_)?MANAGED_PYTHON|LIBC|NO_BUILD(_PACKAGE)?"
    r"|SKIP_WHEEL_FILENAME_CHECK)"
)
"""uv's variables that say where packages and interpreters come from, and how to get them."""
_VERSIONS: Final = re.compile(
    r"UV_((BUILD_)?CONSTRAINT|OVERRIDE|EXCLUDE\w*|RESOLUTION|PRERELEASE|FORK_STRATEGY"
    r"|NO_(SOURCES|BINARY)(_PACKAGE)?|NO_BUILD_ISOLATION)"
)
"""uv's variables that choose versions and files. `uv_settings.py` explains these kinds."""

Variables: TypeAlias = Mapping[str, str]
"""Environment variables, by name."""


class EnvironmentFailed(PeerError):
    """A job's environment can't be built. The message is meant for the job's author."""


def uv_program() -> str:
    """Return the path of uv. Raises EnvironmentFailed."""
    import uv

    try:
        return uv.find_uv_bin()
    except FileNotFoundError as error:
        raise EnvironmentFailed(
            "uv is not installed properly on this peer: the uv executable is missing. "
            "Reinstall peergrid on that machine"
        ) from error


def uv_variables() -> dict[str, str]:
    """Return the environment variables under which uv chooses the versions of packages."""
    choices = {name: value for name, value in os.environ.items() if _VERSIONS.fullmatch(name)}
    return install_variables() | choices


def install_variables(downloads: bool = False) -> dict[str, str]:
    """Return the environment variables for uv once the versions are fixed.

    `downloads` allows uv to download an interpreter. To install from this machine's indexes, use
    `uv_settings.for_installs` instead.
    """
    env = {
        name: value
        for name, value in os.environ.items()
        if name not in ("VIRTUAL_ENV", "CONDA_PREFIX")
        and (not name.startswith("UV_") or _ACCESS.fullmatch(name))
    }
    # Without this setting, uv would obey a uv.toml in any parent folder, even one that another user
    # has placed in /tmp.
    env["UV_PROJECT"] = "/"
    return env | {
        "UV_PYTHON_DOWNLOADS": "manual" if downloads else "never",
        "UV_NO_PROGRESS": "1",
        "UV_NO_WRAP": "1",
        "NO_COLOR": "1",
    }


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
