"""Builds and caches the Python environments in which jobs run.

A job lists its packages in its *lock*, a requirements file with pinned versions and hashes (like
`uv.lock`, and unrelated to the file locks below). The peer calls `ensure`, which has uv build a
virtual environment from that list. Jobs with the same lock share one read-only environment.

`ensure` first tries `_open`, which finds a cached environment. Otherwise `_open_or_build` takes the
build lock and calls `_install`, which builds the environment (`_build`) and evicts old ones.

- An environment is built under a temporary name, and renamed when it is complete.
- A file lock, called the build lock, allows only one build at a time in each cache folder, even
  across processes.
- Its packages are compiled afterwards, while jobs already use it (see `package_bytecode.py`).
- Environments share their equal files on the disk (see `shared_files.py`).
- A build is killed once no job needs it, so that it keeps no other build waiting.
- Each environment has a marker file. A running job holds a shared file lock on the marker, called
  its *lease*, which prevents the environment from being evicted.
- A job's lock may also list conda packages. They go into a second folder, the conda *prefix*, which
  belongs to the environment and is removed with it (see `conda/prefix.py`). The library py-rattler
  installs them, and runs in a cached environment of its own.

In a cache folder, `<key>` is a hash of all that determines an environment:

    <key>/            the finished virtual environment
    <key>.conda/      its conda packages, if any
    <key>.used        its marker, with the time of the last use and the blob id of the job's lock
    *.tmp/            an environment that is being built or deleted
    bytecode/         compiled files that have not been moved into their environment yet
    conda-downloads/  the conda packages' archives, which all environments share
    build.lock        held while environments are built, changed or evicted
    compile.lock      held while compiling, and taken before build.lock
"""

from __future__ import annotations

import contextlib
import fcntl
import getpass
import logging
import os
import platform
import re
import secrets
import stat
import sys
import sysconfig
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final, TypeAlias

import msgspec
import trio
from blake3 import blake3

from dht.supervision import Nursery
from grid.ipc import phrases
from grid.platform import features, loader
from grid.storage import trees
from grid.worker.processes import package_bytecode, shared_files
from grid.worker.processes.tools import EnvironmentFailed as EnvironmentFailed
from grid.worker.processes.tools import Variables, run_uv

if TYPE_CHECKING:
    from grid.worker.processes.conda.lock import Solution
    from grid.worker.processes.installer import Installer, Prefix
    from grid.worker.processes.wheels import Wheel

ENVIRONMENTS_MAX: Final = 16
"""The number of environments that a cache folder keeps. The least recently used are evicted first,
and uv's own cache makes rebuilding them cheap.
"""
BUILD_S_MAX: Final = 900.0
"""The time limit for a build. It allows for large wheels over a slow connection."""
COMPILE_S_MAX: Final = 3600.0
"""The time limit for compiling an environment's packages, which runs at the lowest priority."""
INSTALL_S_MAX: Final = 300.0
"""The time limit for downloading an interpreter, which is about 30 MB. If there is no connection,
uv fails within seconds.
"""
LOCK_POLL_S: Final = 0.1
"""The interval between attempts to take the build lock while another build holds it."""
NEED_POLL_S: Final = 0.05
"""The interval between checks that some job still needs an installation."""
NOT_FOR_WORKERS: Final = ("PYTHONPATH", "PYTHONWARNINGS", "PYTHONINSPECT")
"""The environment variables that workers do not inherit from the script. The first two are
unnecessary, because workers receive the script's current import path and warning filters.
PYTHONINSPECT would open a prompt, and workers have no terminal.
"""
REFUSED: Final = "# refused: "
"""A lock text that starts with this prefix marks packages that can't be installed on any machine.
The rest of the line gives the reason.
"""
RATTLER: Final = "py-rattler==0.30.*"
"""The library that solves and installs conda packages. Each minor version may change its API."""
_DOWNLOADS: Final = "conda-downloads"
"""The subfolder of a cache folder that holds the conda packages' files under their hashes."""
_CONDA_RECORD: Final = "conda.json"
"""The file that describes a prefix. It lies beside the prefix, where no package can write."""
_COMPILED: Final = "compiled"
"""The empty folder in an environment that shows that its packages have been compiled."""

log = logging.getLogger(__name__)
_compiling: set[Path] = set()
"""The environments that this process is compiling, or is waiting to compile."""
_awaited: list[Path] = []
"""The missing environments that this process waits for, once for each waiting call."""

_InstallPackages: TypeAlias = Callable[[Path], Awaitable[None]]
"""A function that installs a job's packages into the virtual environment at a path."""


class _Lease:
    """A shared lock on an environment's marker file, held until this object is freed."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __del__(self) -> None:
        os.close(self.fd)


@dataclass(frozen=True)
class Environment:
    """A Python interpreter and the packages that it may import.

    If `path` is given, it replaces `sys.path`. Otherwise the interpreter has the standard library
    and the folders in `sites`.
    """

    python: str
    path: tuple[str, ...] = ()
    sites: tuple[str, ...] = ()
    """The site-packages folders, whose .pth files are processed too."""
    prefix: str = ""
    """The value for `sys.prefix`, or "" to keep that of the base interpreter."""
    lease: object = field(default=None, compare=False, repr=False)
    """The `_Lease` that protects a cached environment from eviction while this object exists."""
    flags: tuple[str, ...] = ()
    """The interpreter's command-line options, such as -O."""
    library_path: tuple[str, ...] = field(default_factory=loader.library_path)
    """The folders that the dynamic loader searches first. The interpreter may need them to
    start.
    """
    script_variables: Variables | None = field(default=None, compare=False, repr=False)
    """The environment variables that the script was started with, if the user ran it directly with
    `python job.py`. Otherwise None.
    """
    conda: Prefix | None = None
    """The job's conda packages, whose programs come first on PATH."""
    open_files_max: int = 0
    """The soft limit on open files in the job's processes, or 0 if they inherit the peer's."""
    sqlglot: Environment | None = None
    """The environment whose sqlglot replaces the peer's (see `grid.worker.private_sqlglot`)."""
    preloaded: tuple[str, ...] = field(default=(), compare=False)
    """Further modules that the fork server imports for its children. They may start no thread."""

    @property
    def is_conda(self) -> bool:
        """True if the interpreter is one of the conda packages, and therefore untrusted."""
        return self.conda is not None and self.conda.python == self.python

    @property
    def has_datafusion(self) -> bool:
        """True if the job can run queries. Its packages are untrusted, so no file is opened."""
        return any(os.path.lexists(f"{folder}/datafusion") for folder in self.path or self.sites)

    def keep(self) -> None:
        """Protect the environment from eviction even after this process calls `os.exec*`."""
        if isinstance(self.lease, _Lease):
            os.set_inheritable(self.lease.fd, True)

    def label(self, lock_id: bytes) -> None:
        """Record the blob of the job's lock, by which `remove_unused` knows who needs this."""
        if isinstance(self.lease, _Lease):
            with contextlib.suppress(OSError):
                os.pwrite(self.lease.fd, lock_id, 0)

    def release(self) -> None:
        """Allow the environment's eviction, without waiting for the garbage collector."""
        if isinstance(self.lease, _Lease):
            fcntl.flock(self.lease.fd, fcntl.LOCK_UN)

    @classmethod
    def bare(cls) -> Environment:
        """Return an environment with this peer's interpreter and only the standard library."""
        return cls(base_python())

    @classmethod
    def caller(
        cls,
        python: str,
        path: Iterable[str],
        prefix: str = "",
        flags: Iterable[str] = (),
        script_variables: Variables | None = None,
    ) -> Environment:
        """Return the environment of a user's own process, such as `python job.py`."""
        entries = tuple(entry or os.getcwd() for entry in path)
        sites = tuple(
            entry for entry in entries if Path(entry).name in ("site-packages", "dist-packages")
        )
        return cls(
            python, entries, sites, prefix, flags=tuple(flags), script_variables=script_variables
        )

    def start_variables(self) -> dict[str, str]:
        """Return the environment variables with which the interpreter is started.

        A peer passes as few as possible, because a job can read them. Under `python job.py`,
        workers get the script's own variables, because a library named in `LD_PRELOAD` may read any
        of them at startup.
        """
        if self.script_variables is None:
            env = loader.variables(self.library_path)
        else:
            env = {
                name: value
                for name, value in self.script_variables.items()
                if name not in NOT_FOR_WORKERS
            }
        # A fixed hash seed gives sets the same order in all workers.
        if not env.get("PYTHONHASHSEED", "").isdigit():
            env["PYTHONHASHSEED"] = "0"
        # `features.variables` passes on `GRID_FORCE_FALLBACKS`, if this process has it.
        return env | features.variables()

    def variables(self) -> dict[str, str]:
        """Return the machine-specific environment variables that a job's code sees, such as HOME
        and PATH. `start_variables` has only those that the interpreter starts with.
        """
        env = {"HOME": os.path.expanduser("~"), "PATH": os.environ.get("PATH") or os.defpath}
        # In a container, the user may have no name.
        with contextlib.suppress(KeyError, OSError):
            env["USER"] = env["LOGNAME"] = getpass.getuser()
        if self.prefix and not self.is_conda:
            env["PATH"] = os.path.join(self.prefix, "bin") + os.pathsep + env["PATH"]
        if os.path.isdir(os.environ.get("TMPDIR", "")):
            env["TMPDIR"] = os.environ["TMPDIR"]
        env |= loader.variables(self.library_path) | features.variables()
        return self.conda.activated(env) if self.conda else env


def base_python() -> str:
    """Return the path of the interpreter on which this process's virtual environment is based."""
    return getattr(sys, "_base_executable", None) or sys.executable


def python_minor() -> str:
    """Return this interpreter's version without the patch level, such as "3.11"."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def environment_key(lock_text: str, python_version: str = "") -> str:
    """Return an environment's cache key. A `python_version` of "" means this interpreter's."""
    system = (sysconfig.get_platform(), *platform.libc_ver())
    parts = (
        lock_text,
        python_version or sys.implementation.cache_tag,
        platform.python_version(),
        *system,
        base_python(),
    )
    return blake3(os.fsencode("\0".join(map(str, parts)))).hexdigest()[:32]


async def ensure(
    lock_text: str,
    python_version: str,
    cache_dir: Path,
    nursery: Nursery | None = None,
    installer: Installer | None = None,
    wheels: Sequence[Wheel] = (),
    is_needed: Callable[[], bool] = lambda: False,
) -> Environment:
    """Return the environment for the packages in `lock_text`, building it first if it is not in
    `cache_dir`.

    `python_version` is the job's, such as "3.11". If this peer runs another version, uv
    finds or installs the job's version. Without an `installer`, the packages are trusted and
    installed without a sandbox. `wheels` are those that travel with the job. One is fetched only if
    it fits this machine and the environment has to be built.

    If a `nursery` is given, the build runs there, and the packages are compiled there after this
    function has returned. The build then survives the caller's cancellation for as long as
    `is_needed` returns True, or another call waits for the same environment. Without a nursery,
    cancellation kills the build. Raises EnvironmentFailed if the build fails.
    """
    _check_job(lock_text, python_version)
    # These imports are late because they would slow down every start of the peer.
    from grid.worker.processes import namesakes
    from grid.worker.processes.conda import lock
    from grid.worker.processes.installer import Installer

    cache_dir = _folder(cache_dir)
    job_installer = installer or Installer()
    # `conda_lock` is the lock's conda section, if any. `solution` is its list for this machine.
    conda_lock = lock.read(lock_text)
    solution = conda_lock.for_this_machine() if conda_lock else None
    # `runs_job` means that conda's Python runs the job's own processes. This machine then needs no
    # other copy of that version, and makes the virtual environment with the peer's Python.
    python_version = python_minor() if conda_lock and conda_lock.runs_job else python_version

    async def install_packages(venv: Path) -> None:
        """Fill a new virtual environment. `key` and `rattler_env` are assigned below by then."""
        # Workers need msgspec, and the peer's copy is compiled for the peer's Python only.
        if python_version != python_minor():
            await job_installer.install_own_package(venv)
        if solution is not None:
            folder = cache_dir / f"{key}.conda"
            if await _install_conda(
                solution, rattler_env, folder, job_installer, lock_text, wheels, venv
            ):
                return
        await job_installer.install(lock_text, wheels, venv)
        await trio.to_thread.run_sync(namesakes.check, lock_text, venv)

    key = _key_of(lock_text, wheels, python_version, cache_dir, job_installer, bool(conda_lock))
    environment = _open(cache_dir, key, python_version)
    if conda_lock and environment is None:
        # Building py-rattler's environment takes the build lock. `install_packages` runs under that
        # lock, so asking for the environment there would deadlock.
        rattler_env = await rattler(cache_dir, nursery)
    environment = environment or await _open_or_build(
        install_packages, python_version, cache_dir, key, nursery, is_needed
    )
    # Note the virtual environment's folder first, since `_with_conda` may replace `prefix`.
    venv = Path(environment.prefix)
    if conda_lock:
        environment = _with_conda(environment, conda_lock.runs_job)
    # The compilation may outlast the job, and so needs a lease of its own.
    compiled = replace(environment, lease=_open(cache_dir, key, python_version))
    if nursery is None:
        await _compile(compiled, venv, job_installer)
    else:
        nursery.start_soon(_compile, compiled, venv, job_installer)
    return environment


def _check_job(lock_text: str, python_version: str) -> None:
    """Raise EnvironmentFailed if no environment may be built for this lock and version."""
    # The version string is untrusted and is passed to uv. If it were a path, uv would execute that
    # file.
    if not re.fullmatch(r"3\.[0-9]{1,2}", python_version):
        raise EnvironmentFailed(
            f"{python_version[:40]!r} is not a valid version of Python. "
            "If peergrid packed this job, report that as a bug"
        )
    if lock_text.startswith(REFUSED):
        raise EnvironmentFailed(lock_text.removeprefix(REFUSED).strip())


async def _install_conda(
    solution: Solution,
    rattler_env: Environment,
    conda_folder: Path,
    job_installer: Installer,
    lock_text: str,
    wheels: Sequence[Wheel],
    venv: Path,
) -> bool:
    """Install conda's packages into `conda_folder`. Return whether a Python is among them.

    If so, the Python packages are installed for it too. `rattler_env` has the tool that installs
    conda packages.
    """
    from grid.worker.processes.conda import prefix

    downloads = conda_folder.parent / _DOWNLOADS
    # `venv.parent` is the temporary folder of this build.
    conda_prefix = await prefix.install(
        solution, rattler_env.prefix, job_installer, conda_folder, downloads, venv.parent
    )
    (conda_folder / _CONDA_RECORD).write_bytes(msgspec.json.encode(conda_prefix))
    if conda_prefix.version:
        await prefix.add_packages(
            conda_prefix,
            rattler_env.prefix,
            job_installer,
            lock_text,
            wheels,
            venv.parent,
        )
    return bool(conda_prefix.version)


def _key_of(
    lock_text: str,
    wheels: Sequence[Wheel],
    python_version: str,
    cache_dir: Path,
    job_installer: Installer,
    has_conda: bool,
) -> str:
    """Return the name under which an environment is cached."""
    # The key covers the job's wheels as well as its lock. A lock accepts the hashes of all
    # platforms' wheels, so a job could send another platform's wheel under a false name. The broken
    # environment must not be shared with other jobs that have the same lock.
    key_text = "".join([lock_text, *(f"\n{wheel.name} {wheel.content_id}" for wheel in wheels)])
    # Installed conda packages contain their absolute path, so the key covers `cache_dir`. Their
    # install scripts run only in a sandbox, and have network access only if `builds` is set. Both
    # affect the result, so the key covers them too.
    if has_conda:
        key_text += f"\n{cache_dir} {job_installer.builds} {job_installer.sandbox is None}"
    return environment_key(key_text, python_version if python_version != python_minor() else "")


async def _compile(environment: Environment, venv: Path, installer: Installer) -> None:
    """Compile the packages unless that is done. After a failure, the next job tries again.

    The reference to `environment` keeps its lease, so it is not evicted meanwhile.
    """
    if venv in _compiling or os.access(venv / _COMPILED, os.F_OK):
        return
    _compiling.add(venv)
    try:
        with await _locked(venv.with_name("compile.lock")), trio.move_on_after(COMPILE_S_MAX):
            # Another process may have held the lock for the same environment.
            if not os.access(venv / _COMPILED, os.F_OK):
                await _add_bytecode(environment.conda, venv, installer)
    except (EnvironmentFailed, OSError, trees.TooDeepError) as error:
        log.warning(
            "the packages in %s can't be compiled: %s. "
            "They still work, but import more slowly. The next job that uses them tries again",
            venv,
            error,
        )
    finally:
        _compiling.remove(venv)


async def _add_bytecode(conda: Prefix | None, venv: Path, installer: Installer) -> None:
    """Compile the packages, and move the bytecode into place. Needs the compile lock."""
    staging = venv.with_name("bytecode")
    base_interpreter = await trio.to_thread.run_sync(os.readlink, venv / "bin/python")
    # `conda.version` is set if conda supplies the Python. The packages are then in its prefix.
    interpreter, root = (
        (conda.python, Path(conda.path)) if conda and conda.version else (base_interpreter, venv)
    )

    def finish() -> None:
        """Make the new bytecode read-only, share equal files, and move it into the environment."""
        _freeze(staging)
        shared_files.link(staging, venv.with_name(shared_files.FOLDER))
        package_bytecode.move(staging, root)
        # The environment is read-only, except for the moment of marking it as compiled.
        venv.chmod(0o755)
        os.mkdir(venv / _COMPILED, 0o555)
        venv.chmod(0o555)

    await trio.to_thread.run_sync(trees.remove, staging)
    staging.mkdir()
    try:
        command = package_bytecode.command(interpreter, root, staging)
        # `staging` is passed both as the command's temporary folder and as a writable one.
        await installer.in_sandbox(
            command, staging, [staging], base_interpreter, readable=[str(root)]
        )
        with await _locked(venv.with_name("build.lock")):
            await trio.to_thread.run_sync(finish)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(trees.remove, staging)


async def rattler(cache_dir: Path, nursery: Nursery | None = None) -> Environment:
    """Return an environment that has only py-rattler. Raises EnvironmentFailed."""
    from grid.worker.processes.installer import Installer

    install = partial(Installer().install_own_package, requirement=RATTLER)
    key = environment_key(RATTLER)
    return await _open_or_build(install, python_minor(), _folder(cache_dir), key, nursery)


def _with_conda(environment: Environment, runs_job: bool) -> Environment:
    """Add its conda packages to an environment. With `runs_job`, they replace its Python."""
    from grid.worker.processes.installer import Prefix

    conda = msgspec.json.decode(
        Path(f"{environment.prefix}.conda", _CONDA_RECORD).read_bytes(), type=Prefix
    )
    if runs_job:
        environment = replace(
            environment, python=conda.python, sites=(conda.site,), prefix=conda.path
        )
    return replace(environment, conda=conda)


async def _open_or_build(
    install_packages: _InstallPackages,
    python_version: str,
    cache_dir: Path,
    key: str,
    nursery: Nursery | None,
    is_needed: Callable[[], bool] = lambda: False,
) -> Environment:
    """Return the environment `key`, and build it first if necessary (see `ensure`)."""
    folder = cache_dir / key
    # The build may run in another trio task, which then releases the lock. It puts its one result
    # or error into `outcome`, and sets `done`.
    outcome: list[Environment | Exception] = []
    done = trio.Event()

    async def install() -> None:
        try:
            outcome.append(await _install(install_packages, python_version, cache_dir, key))
        # The error is passed to the caller of `ensure`, unless that caller has been cancelled.
        # Raising the error here would cancel all other tasks in the nursery.
        except Exception as error:
            outcome.append(error)
        done.set()

    async def install_and_unlock() -> None:
        with build_lock:
            await run_while(lambda: folder in _awaited or is_needed(), install)

    _awaited.append(folder)
    try:
        # Another job may build this environment, and the lock may then pass to a third job's build.
        # We therefore keep looking for the environment while we wait for the lock.
        while (environment := _open(cache_dir, key, python_version)) is None:
            with trio.move_on_after(LOCK_POLL_S):
                build_lock = await _locked(cache_dir / "build.lock")
                break
        if environment is not None:
            return environment
        if nursery is None:
            await install_and_unlock()
        else:
            nursery.start_soon(install_and_unlock)
        await done.wait()
    finally:
        _awaited.remove(folder)
    if isinstance(outcome[0], Exception):
        raise outcome[0]
    return outcome[0]


async def run_while(is_needed: Callable[[], bool], work: Callable[[], Awaitable[None]]) -> None:
    """Run `work`, and cancel it once `is_needed` returns False."""

    async def watch() -> None:
        while is_needed():  # noqa: ASYNC110 - the condition has no event
            await trio.sleep(NEED_POLL_S)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await work()
        nursery.cancel_scope.cancel()


async def _install(
    install_packages: _InstallPackages, python_version: str, cache_dir: Path, key: str
) -> Environment:
    """Build the environment unless another build just did, and return it. Needs the build lock."""
    environment = _open(cache_dir, key, python_version)
    if environment is None:
        await _build(install_packages, python_version, cache_dir, key)
        environment = _open(cache_dir, key, python_version)
    await trio.to_thread.run_sync(_evict, cache_dir, key)
    assert environment is not None, f"environment {key} is missing after its build"
    return environment


def _folder(path: Path) -> Path:
    """Create a folder if necessary, and return its absolute path."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise EnvironmentFailed(
            f"no environments can be stored in {path}: {error.strerror}. "
            "Make it a writable folder on a disk with free space"
        ) from error
    return Path(os.path.abspath(path))


def _open(cache_dir: Path, key: str, python_version: str) -> Environment | None:
    """Return a cached environment with a lease that prevents its eviction, or None if it is
    absent.
    """
    folder = cache_dir / key
    fd = os.open(cache_dir / f"{key}.used", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    lease = _Lease(fd)
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        # The environment is being evicted. The caller checks again once it has the build lock.
        return None
    if not (folder / "bin" / "python").exists():
        return None
    os.utime(fd)
    # A free-threaded build has a folder such as "python3.14t".
    sites = sorted(map(str, folder.glob(f"lib/python{python_version}*/site-packages")))
    return Environment(str(folder / "bin" / "python"), (), tuple(sites), str(folder), lease)


async def _locked(path: Path) -> IO[bytes]:
    """Wait for an exclusive lock on a file, and return the open file. Close it to unlock."""
    file = path.open("ab")
    try:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return file
            await trio.sleep(LOCK_POLL_S)
    # This is usually trio.Cancelled.
    except BaseException:
        file.close()
        raise


async def _build(
    install_packages: _InstallPackages, python_version: str, cache_dir: Path, key: str
) -> None:
    """Build an environment under a temporary name, and rename it into place. Needs the build
    lock.
    """
    # A broken environment may be in the way, for example one whose interpreter was removed.
    await trio.to_thread.run_sync(trees.remove, cache_dir / key)
    await trio.to_thread.run_sync(_remove_stale, cache_dir)
    work = cache_dir / f"{key}-{secrets.token_hex(4)}.tmp"
    work.mkdir()
    try:
        venv = work / "venv"
        with trio.move_on_after(BUILD_S_MAX) as scope:
            interpreter = (
                base_python()
                if python_version == python_minor()
                else await _interpreter(work, python_version)
            )
            await run_uv(
                work, "venv", "--relocatable", "--no-project", "--python", interpreter, str(venv)
            )
            await install_packages(venv)
        if scope.cancelled_caught:
            raise EnvironmentFailed(
                f"building the job's environment took longer than {BUILD_S_MAX:.0f} s: "
                "check this machine's connection to its package index, or use fewer packages"
            )
        for folder in filter(os.path.exists, (venv, cache_dir / f"{key}.conda")):
            await trio.to_thread.run_sync(_freeze, folder)
        await trio.to_thread.run_sync(shared_files.link, venv, cache_dir / shared_files.FOLDER)
        # A folder must be writable to be moved to another parent.
        venv.chmod(0o755)
        os.rename(venv, cache_dir / key)
        (cache_dir / key).chmod(0o555)
    except OSError as error:
        raise EnvironmentFailed(
            f"the job's environment can't be built here: {error.strerror or error}. "
            f"Check the free space and the permissions of {cache_dir}"
        ) from error
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(_remove_stale, cache_dir)


async def _interpreter(folder: Path, python: str) -> str:
    """Find or install another version of Python, and return its path. Raises EnvironmentFailed."""
    find = ("python", "find", "--no-project", "--system", python)
    try:
        return (await run_uv(folder, *find)).strip()
    except EnvironmentFailed:
        pass
    advice = (
        f"the job needs Python {python}, but this peer runs {python_minor()}: "
        f"install Python {python} on the peer with: uv python install {phrases.command(python)}"
    )
    if os.environ.get("UV_PYTHON_DOWNLOADS") == "never":
        raise EnvironmentFailed(advice)
    with trio.move_on_after(INSTALL_S_MAX):
        try:
            await run_uv(folder, "python", "install", "--no-bin", python, downloads=True)
            return (await run_uv(folder, *find)).strip()
        except EnvironmentFailed as error:
            raise EnvironmentFailed(f"{advice} ({error})") from None
    raise EnvironmentFailed(f"{advice} (the download took longer than {INSTALL_S_MAX:.0f} s)")


def _freeze(folder: Path) -> None:
    """Remove all write permissions from a folder and its contents."""
    for path in (folder, *folder.rglob("*")):
        mode = path.lstat().st_mode
        if not stat.S_ISLNK(mode):
            path.chmod(stat.S_IMODE(mode) & ~0o222)


def _remove_stale(cache_dir: Path) -> None:
    """Remove temporary folders, and conda packages without an environment. Needs the build lock."""
    orphans = [each for each in cache_dir.glob("*.conda") if not each.with_suffix("").exists()]
    for folder in (*cache_dir.glob("*.tmp"), *orphans):
        trees.remove(folder)


def _evict(cache_dir: Path, kept_key: str) -> None:
    """Remove the least recently used environments above the limit. Needs the build lock."""
    markers_by_age = []
    for marker in cache_dir.glob("*.used"):
        if (cache_dir / marker.stem).is_dir():
            markers_by_age.append((marker.stat().st_mtime, marker))
        elif marker.stem != kept_key:
            # A marker without an environment is left over from a failed build.
            marker.unlink(missing_ok=True)
    markers_by_age.sort()
    excess = len(markers_by_age) - ENVIRONMENTS_MAX
    for _, marker in markers_by_age:
        if excess > 0 and marker.stem != kept_key and _evict_one(cache_dir, marker):
            excess -= 1
    _remove_unlinked(cache_dir)


async def remove_unused(cache_dir: Path, needed_locks: Collection[bytes]) -> int:
    """Remove the environments that are neither in use nor for these locks, and count them.

    An environment without a label may be for any lock.
    """

    def remove() -> int:
        count = 0
        for marker in cache_dir.glob("*.used"):
            label = marker.read_bytes()
            is_needed = label in needed_locks if label else bool(needed_locks)
            if not is_needed and (cache_dir / marker.stem).is_dir():
                count += _evict_one(cache_dir, marker)
        _remove_unlinked(cache_dir)
        return count

    with await _locked(_folder(cache_dir) / "build.lock"):
        return await trio.to_thread.run_sync(remove)


def _remove_unlinked(cache_dir: Path) -> None:
    # Each environment has hard links to the downloads that it was built from, and to its own files.
    # A file with a single link is therefore used by no environment.
    for file in (*cache_dir.glob(f"{_DOWNLOADS}/*"), *cache_dir.glob(f"{shared_files.FOLDER}/*")):
        if file.stat().st_nlink == 1:
            file.unlink()


def _evict_one(cache_dir: Path, marker: Path) -> bool:
    """Remove an environment and return True, unless it is in use."""
    with open(marker, "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        # Rename first, so that a crash can't leave a half-deleted environment under its key.
        doomed = cache_dir / f"{marker.stem}.tmp"
        (cache_dir / marker.stem).chmod(0o755)
        os.rename(cache_dir / marker.stem, doomed)
        _remove_stale(cache_dir)
        marker.unlink(missing_ok=True)
        return True
