"""A job's Python environment: built once by uv from the job's lock, and shared by jobs with the
same.

It is built under a temporary name and renamed when it is whole. One build runs at a time for each
cache folder, across processes. A build that has begun goes on when its job is over, for the next
job with the same packages. Whoever uses an environment holds a lock on its marker, so that it is
not removed under a job.
"""

from __future__ import annotations

import contextlib
import fcntl
import getpass
import os
import platform
import re
import secrets
import stat
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

import trio
from blake3 import blake3

from dht.supervision import Nursery
from grid.platform import features, loader
from grid.storage import trees
from grid.worker.processes.tools import EnvironmentFailed as EnvironmentFailed
from grid.worker.processes.tools import run_uv

if TYPE_CHECKING:
    from grid.worker.processes.installer import Installer

ENVIRONMENTS_MAX: Final = 16
"""Kept in one folder; the longest unused go first. uv's cache makes building one again cheap."""
OWN_PACKAGES: Final = ("cloudpickle", "msgspec")
"""What a job's processes need of ours; our own copies don't load under another Python."""
BUILD_S_MAX: Final = 900.0
"""Large wheels over a slow line; a hang beyond that is an error."""
INSTALL_S_MAX: Final = 300.0
"""An interpreter is some 30 MB; where there is no way to it, uv notices in seconds."""
LOCK_POLL_S: Final = 0.1
"""Between two looks at a lock that another process holds for the time of a build."""
NOT_FOR_WORKERS: Final = ("PYTHONPATH", "PYTHONWARNINGS", "PYTHONINSPECT")
"""Variables of a script that its workers don't start with. The path and the warning filters reach
them as the script has them by then, and a worker has no terminal for a prompt."""
REFUSED: Final = "# refused: "
"""What a lock begins with that nobody can install; the rest of the line says why."""


class _Lease:
    """A shared lock on an environment's marker, for as long as this object lives."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def keep(self) -> None:
        """Let the program hold it that this process becomes."""
        os.set_inheritable(self._fd, True)

    def __del__(self) -> None:
        os.close(self._fd)


@dataclass(frozen=True)
class Environment:
    """An interpreter and what it may import: `path`, or the standard library and `sites`."""

    python: str
    path: tuple[str, ...] = ()
    sites: tuple[str, ...] = ()
    """site-packages folders; their .pth files count."""
    prefix: str = ""
    """sys.prefix; "": the base interpreter's."""
    lease: object = field(default=None, compare=False, repr=False)
    flags: tuple[str, ...] = ()
    """Options of the interpreter, such as -O."""
    library_path: tuple[str, ...] = field(default_factory=loader.library_path)
    """The folders in which the loader looks first. The interpreter itself may need them to
    start.
    """
    script_variables: Mapping[str, str] | None = field(default=None, compare=False, repr=False)
    """Under `python job.py`, the environment variables that the script was started with."""

    def keep(self) -> None:
        """Keep it also while the program runs that this process becomes (`os.exec*`)."""
        if isinstance(self.lease, _Lease):
            self.lease.keep()

    @classmethod
    def bare(cls) -> Environment:
        """The standard library of the interpreter that runs this peer."""
        return cls(base_python())

    @classmethod
    def caller(
        cls,
        python: str,
        path: Iterable[str],
        prefix: str = "",
        flags: Iterable[str] = (),
        script_variables: Mapping[str, str] | None = None,
    ) -> Environment:
        """The environment of the program that asks, such as `python job.py`."""
        entries = tuple(entry or os.getcwd() for entry in path)
        sites = tuple(
            entry for entry in entries if Path(entry).name in ("site-packages", "dist-packages")
        )
        return cls(
            python, entries, sites, prefix, flags=tuple(flags), script_variables=script_variables
        )

    def start_variables(self) -> dict[str, str]:
        """Return the environment variables with which the interpreter is started.

        On a peer these are as few as possible, since a job can read them. Under `python job.py`
        they are all of the script's, because a preloaded library may read any variable as it
        starts.
        """
        if self.script_variables is None:
            found = loader.variables(self.library_path)
        else:
            found = {
                name: value
                for name, value in self.script_variables.items()
                if name not in NOT_FOR_WORKERS
            }
        if not found.get("PYTHONHASHSEED", "").isdigit():  # sets must have one order in all workers
            found["PYTHONHASHSEED"] = "0"
        return found | features.variables()

    def variables(self) -> dict[str, str]:
        """Return what programs need to know of this machine, as environment variables."""
        found = {"HOME": os.path.expanduser("~"), "PATH": os.environ.get("PATH") or os.defpath}
        # a user without a name, as containers have them
        with contextlib.suppress(KeyError, OSError):
            found["USER"] = found["LOGNAME"] = getpass.getuser()
        if self.prefix:
            found["PATH"] = os.path.join(self.prefix, "bin") + os.pathsep + found["PATH"]
        if os.path.isdir(os.environ.get("TMPDIR", "")):
            found["TMPDIR"] = os.environ["TMPDIR"]
        return found | loader.variables(self.library_path) | features.variables()


def base_python() -> str:
    """The interpreter behind this process's virtual environment."""
    return getattr(sys, "_base_executable", None) or sys.executable


def python_minor() -> str:
    """Such as 3.11."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def environment_key(lock_text: str, python: str = "") -> str:
    """Name the environment. python: the minor version, if it isn't ours."""
    system = (sysconfig.get_platform(), *platform.libc_ver())
    parts = (
        lock_text,
        python or sys.implementation.cache_tag,
        platform.python_version(),
        *system,
        base_python(),
    )
    return blake3(os.fsencode("\0".join(map(str, parts)))).hexdigest()[:32]


async def ensure(
    lock_text: str,
    python: str,
    cache_dir: Path,
    nursery: Nursery | None = None,
    installer: Installer | None = None,
) -> Environment:
    """Return the environment of a lock (pip's requirements format, pinned, with hashes), built if
    it is not there.

    `python` is the job's minor version, such as "3.11"; where it is not this peer's, uv finds or
    installs it. Raises EnvironmentFailed. Cancelling kills the build, unless it has begun in a
    `nursery`, which lasts longer than the caller. Without an `installer` the lock is trusted.
    """
    if not re.fullmatch(r"3\.[0-9]{1,2}", python):  # uv would run a path
        raise EnvironmentFailed(f"{python[:40]!r} is no version of Python")
    if lock_text.startswith(REFUSED):
        raise EnvironmentFailed(lock_text.removeprefix(REFUSED).strip())
    cache_dir = _folder(cache_dir)
    key = environment_key(lock_text, python if python != python_minor() else "")
    environment = _open(cache_dir, key, python)
    if environment is not None:
        return environment
    held = await _locked(cache_dir / "build.lock")
    found: list[Environment | Exception] = []
    done = trio.Event()

    async def install() -> None:
        with held:
            try:
                found.append(await _install(lock_text, python, cache_dir, key, installer))
            except Exception as error:  # it is the caller's, who may have gone
                found.append(error)
            done.set()

    if nursery is None:
        await install()
    else:
        nursery.start_soon(install)
    await done.wait()
    if isinstance(found[0], Exception):
        raise found[0]
    return found[0]


async def _install(
    lock_text: str, python: str, cache_dir: Path, key: str, installer: Installer | None
) -> Environment:
    """Return the environment, built if it is not there by now. Called with the build lock held."""
    environment = _open(cache_dir, key, python)
    if environment is None:
        await _build(lock_text, python, cache_dir, key, installer)
        environment = _open(cache_dir, key, python)
    await trio.to_thread.run_sync(_evict, cache_dir, key)
    assert environment is not None
    return environment


def _folder(path: Path) -> Path:
    """The absolute path of a folder, made if need be."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise EnvironmentFailed(
            f"no environments can be kept in {path}: {error.strerror}"
        ) from error
    return Path(os.path.abspath(path))


def _open(cache_dir: Path, key: str, python: str) -> Environment | None:
    """The environment if it is there, leased."""
    folder = cache_dir / key
    fd = os.open(cache_dir / f"{key}.used", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    lease = _Lease(fd)
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return None  # being evicted: the build lock is held, and after it we look again
    if not (folder / "bin" / "python").exists():
        return None
    os.utime(fd)
    site = folder / "lib" / f"python{python}" / "site-packages"
    return Environment(str(folder / "bin" / "python"), (), (str(site),), str(folder), lease)


async def _locked(path: Path) -> IO[bytes]:
    """Return the file, locked among processes and tasks until it is closed."""
    file = path.open("ab")
    try:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return file
            await trio.sleep(LOCK_POLL_S)
    except BaseException:  # Cancelled, as a rule
        file.close()
        raise


async def _build(
    lock_text: str, python: str, cache_dir: Path, key: str, installer: Installer | None
) -> None:
    """Build under a temporary name and publish. Called with the build lock held."""
    await trio.to_thread.run_sync(_remove_stale, cache_dir)
    work = cache_dir / f"{key}-{secrets.token_hex(4)}.tmp"
    work.mkdir()
    try:
        venv = work / "venv"
        lock = work / "requirements.txt"
        lock.write_text(lock_text, encoding="utf-8")
        with trio.move_on_after(BUILD_S_MAX) as scope:
            interpreter = (
                base_python() if python == python_minor() else await _interpreter(work, python)
            )
            await run_uv(
                work, "venv", "--relocatable", "--no-project", "--python", interpreter, str(venv)
            )
            install = ("pip", "install", "--no-deps", "--python", str(venv / "bin" / "python"))
            # first: uv starts that Python, which will run what the lock's packages say
            if python != python_minor():
                # it would take each start of a peer ten milliseconds
                from importlib import metadata

                own = [f"{name}=={metadata.version(name)}" for name in OWN_PACKAGES]
                await run_uv(work, *install, "--link-mode", "copy", *own)
            if lock_text.strip() and installer is not None:
                await installer.install(lock_text, venv)
            elif lock_text.strip():
                # Everything is in the lock: nothing is resolved, and nothing comes whose hash is
                # not there. Compiled now, since nobody can write to it later: each process would
                # compile all that it imports.
                await run_uv(
                    work, *install, "--require-hashes", "--compile-bytecode", "-r", str(lock)
                )
        if scope.cancelled_caught:
            raise EnvironmentFailed(
                f"building the job's environment took longer than {BUILD_S_MAX:.0f} s"
            )
        await trio.to_thread.run_sync(_freeze, venv)
        venv.chmod(0o755)  # a folder can be renamed into another only if it can be written to
        # one that broke, since its interpreter went, say
        await trio.to_thread.run_sync(trees.remove, cache_dir / key)
        os.rename(venv, cache_dir / key)
        (cache_dir / key).chmod(0o555)
    except OSError as error:
        raise EnvironmentFailed(
            f"the job's environment can't be built here: {error.strerror or error}"
        ) from error
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(trees.remove, work)


async def _interpreter(folder: Path, python: str) -> str:
    """Return another Python of this machine, installed if need be. Raises EnvironmentFailed."""
    find = ("python", "find", "--no-project", "--system", python)
    try:
        return (await run_uv(folder, *find)).strip()
    except EnvironmentFailed:
        pass
    advice = f"the job needs Python {python}, this peer runs {python_minor()}: install it there with: uv python install {python}"
    if os.environ.get("UV_PYTHON_DOWNLOADS") == "never":
        raise EnvironmentFailed(advice)
    with trio.move_on_after(INSTALL_S_MAX):
        try:
            await run_uv(folder, "python", "install", "--no-bin", python, downloads=True)
            return (await run_uv(folder, *find)).strip()
        except EnvironmentFailed as error:
            raise EnvironmentFailed(f"{advice} ({error})") from None
    raise EnvironmentFailed(f"{advice} (to fetch it took longer than {INSTALL_S_MAX:.0f} s)")


def _freeze(folder: Path) -> None:
    """Take everybody's right to write away, from the leaves up."""
    for path in _walk_up(folder):
        mode = path.lstat().st_mode
        if not stat.S_ISLNK(mode):
            path.chmod(stat.S_IMODE(mode) & ~0o222)


def _walk_up(folder: Path) -> Iterator[Path]:
    for parent, folders, files in os.walk(folder, topdown=False):
        for name in (*files, *folders):
            yield Path(parent, name)
    yield folder


def _remove_stale(cache_dir: Path) -> None:
    """Remove what processes that were killed left. Called with the build lock held."""
    for folder in cache_dir.glob("*.tmp"):
        trees.remove(folder)


def _evict(cache_dir: Path, keep: str) -> None:
    """Remove the longest unused environments over the bound. Needs the build lock."""
    found = []
    for marker in cache_dir.glob("*.used"):
        if (cache_dir / marker.stem).is_dir():
            found.append((marker.stat().st_mtime, marker))
        elif marker.stem != keep:
            marker.unlink(missing_ok=True)  # of a build that failed
    found.sort()
    excess = len(found) - ENVIRONMENTS_MAX
    for _, marker in found:
        if excess <= 0:
            return
        if marker.stem != keep and _evict_one(cache_dir, marker):
            excess -= 1


def _evict_one(cache_dir: Path, marker: Path) -> bool:
    with open(marker, "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        grave = cache_dir / f"{marker.stem}.tmp"
        (cache_dir / marker.stem).chmod(0o755)
        os.rename(cache_dir / marker.stem, grave)
        trees.remove(grave)
        marker.unlink(missing_ok=True)
        return True
