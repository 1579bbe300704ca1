"""Installs a job's packages into a new environment, without trusting the job or the packages.

A job lists its packages in a *lock*, a requirements file with pinned versions and hashes. A `Pin`
is one requirement of it. `environment.py` calls an `Installer` for each environment that it builds.

The problem. A private package index needs this machine's credentials, and the code of a package
must never see those. But installing can run such code: a package's build does, and so may the
environment's Python, which uv starts each time. The installation is therefore split into steps with
different rights. On a machine without a sandbox, nothing confines the steps.

- A lock may contain only pinned packages with hashes. Options, paths and variables are refused.
- Most wheels come from the package index that this machine is configured to use. We install them
  with uv, using the user's settings (see `uv_settings.py`). During this step uv runs no code from
  the packages. It can write only to the new environment and to its own cache.
- Whenever uv starts, it may run the environment's Python, and with it the code of packages that are
  already installed. All later steps therefore run in a job's sandbox, which has no credentials.
- Wheels that travel with the job (see `wheels.py`) are installed without network access.
- If the index fails, wheels from other members of the grid are installed like those (see
  `members.py`).
- Building a package runs its code. Packages without a wheel, and those given by URL, are therefore
  installed in a sandbox that has network access and a separate cache. Such builds happen only if
  the machine's owner allows them.
- With a sandbox, files are copied from the cache, and never linked. The only symbolic links allowed
  in the finished environment are those that uv made when it created the empty environment.

With a sandbox, `install` thus runs uv in up to three steps. The one with credentials must be first,
while the environment has no untrusted code:

    step                   installs                             credentials  network
    _install_ready_wheels  wheels from the index                yes          yes
    _from_index            packages that must be built          no           yes
    _from_wheels           wheels from the job or from members  no           no
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Final

import trio

from grid.platform import loader
from grid.storage import trees
from grid.worker.processes import indexes, tools, uv_settings
from grid.worker.processes.members import OWN_PACKAGE, IndexFailed, Members
from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed, Variables
from grid.worker.processes.watch import Limits
from grid.worker.processes.wheels import InstallPlan, Pin, Target, Wheel, requirements
from grid.worker.sandbox.sandbox import TMPDIR, Sandbox

SOURCES_MAX: Final = 32
"""The limit on how many packages in one lock may lack a wheel. Each failed run of uv reports only
one such package, so each of them costs an extra run.
"""
_NO_WHEEL: Final = re.compile(r"([\w.-]+)==\S+\s+has\s+no\s+(?:usable\s+)?wheels")
_BUILD_VARIABLES: Final = re.compile(
    r"(?i)PATH|NO_COLOR|\w+_PROXY|SSL_CERT_(FILE|DIR)"
    r"|UV_((DEFAULT_|EXTRA_)?INDEX(_URL)?|FIND_LINKS|OFFLINE|NATIVE_TLS|SYSTEM_CERTS"
    r"|TLS_CA_STORE|INSECURE_HOST|HTTP_(RETRIES|TIMEOUT)|NO_PROGRESS|NO_WRAP|PYTHON_DOWNLOADS)"
)
"""The environment variables that a package's build may see. A value that contains "@" is withheld,
because it may be a URL with a password.
"""


@dataclass(frozen=True)
class Prefix:
    """A conda environment, which conda calls a prefix (see `conda/prefix.py`).

    A job that uses conda has one in addition to its virtual environment. Its contents are
    untrusted.
    """

    path: str
    version: str
    """The version of its Python, such as "3.12.4", or "" if it has none."""
    variables: dict[str, str] = field(default_factory=dict, compare=False)
    """The variables that activate it. A search path has only the folders that activation adds."""

    @property
    def python(self) -> str:
        """The path of its Python."""
        return f"{self.path}/bin/python"

    @property
    def site(self) -> str:
        """The site-packages folder of its Python."""
        return f"{self.path}/lib/python{self.version.rpartition('.')[0]}/site-packages"

    def activated(self, outside: Variables) -> dict[str, str]:
        """Return the environment variables `outside`, as they are after activating the prefix.

        The prefix's folders are put at the front of the search paths.
        """
        paths: dict[str, str] = {
            name: self.variables[name] + os.pathsep + outside[name]
            for name in ("PATH", loader.LIBRARY_PATH)
            if name in self.variables and name in outside
        }
        return {**outside, **self.variables, **paths}


@dataclass(frozen=True)
class Installer:
    """Installs packages under a sandbox and resource limits.

    `builds` is True if this job's packages may be built here, which runs their code with network
    access. With a conda `prefix`, the packages are for conda's Python. They are then installed into
    the prefix, except in the step with credentials, which uses the virtual environment (see
    `_command`).
    """

    sandbox: Sandbox | None = None
    limits: Limits = Limits("this machine")  # noqa: RUF009 - it is immutable
    builds: bool = True
    members: Members | None = None
    """The way to get wheels from other members if this machine's index fails."""
    prefix: Prefix | None = None

    async def install_own_package(self, venv: Path, requirement: str = "") -> None:
        """Install msgspec (`OWN_PACKAGE`), which the grid's own code needs in every environment.

        `venv` must be empty. `requirement`, if given, is installed in place of msgspec.

        This step runs outside the sandbox, and uv starts the environment's Python, which could run
        the code of packages that are already installed. If the index fails and there are `members`,
        the package is left out, and each job gets it from them. Raises what `install` raises.
        """
        command = [tools.uv_program(), "pip", "install", "--python", str(venv / "bin/python")]
        command += ["--no-deps", "--no-compile-bytecode", "--link-mode", "copy"]
        command.append(requirement or f"{OWN_PACKAGE}=={metadata.version(OWN_PACKAGE)}")

        # `members.try_index` passes `defaults`, variables that make uv give up soon, and catches
        # IndexFailed. `recognized` turns an error of uv into that if it is about the index. The
        # settings are kept in the cache of environments, two levels above `venv`, which no job may
        # read.
        async def install(defaults: Variables) -> None:
            async with uv_settings.for_installs(venv.parent.parent) as settings:
                with IndexFailed.recognized():
                    await tools.run(command, venv.parent, {**defaults, **settings.variables})

        await (install({}) if self.members is None else self.members.try_index(install))

    async def install(self, lock_text: str, wheels: Sequence[Wheel], venv: Path) -> None:
        """Install the lock's packages into `venv`, whose parent folder is used for temporary files.

        `wheels` are those that travel with the job. Raises EnvironmentFailed if the installation
        fails or is unsafe, PeerError if a wheel can't be fetched, and OSError if the disk fails.
        """
        # Only without a sandbox may the lock have URLs of this machine's files.
        pins = requirements(lock_text, local_files=self.sandbox is None)
        if not pins:
            return
        # This is the interpreter outside `venv`, which a sandbox must show for `venv` to work.
        python = os.readlink(venv / "bin/python")
        # 1. Divide the pins into those that the job's own wheels satisfy on this platform
        # (`target`), and those that must come from the index.
        plan = InstallPlan(pins)
        if wheels:
            target = await Target.of(python, venv.parent)
            target = target.for_version(self.prefix.version) if self.prefix else target
            plan = await trio.to_thread.run_sync(InstallPlan.of, pins, wheels, target)
        # 2. Install from the index, and then from the wheels. Afterwards, check that the packages
        # have added no links or special files, and have left `pyvenv.cfg` alone.
        sensitive_before = await trio.to_thread.run_sync(_sensitive_entries, venv)
        try:
            from_members = await self._from_index_or_members(plan.from_index, venv, python)
        except EnvironmentFailed as error:
            # If a wheel of the job does not fit this machine, the error says that too.
            raise plan.explain(error) from None
        await self._from_wheels(plan.from_wheels, from_members, venv, python)
        if (
            self.sandbox
            and await trio.to_thread.run_sync(_sensitive_entries, venv) != sensitive_before
        ):
            raise EnvironmentFailed(
                f"{CANT_BUILD}a package has replaced the environment's Python, "
                "or left links or special files. Remove that package from the job"
            )

    async def _from_wheels(
        self, wheels: Mapping[Pin, Wheel], from_members: list[Pin], venv: Path, python: str
    ) -> None:
        """Fetch the wheels, and install each if it has one of its requirement's hashes.

        The wheels of the requirements in `from_members` have been fetched already.
        """
        if not wheels and not from_members:
            return
        folder = venv.with_name("wheels")
        folder.mkdir(exist_ok=True)
        for wheel in wheels.values():
            await wheel.save(folder / wheel.name)
        options = ["--no-config", "--no-cache", "--offline", "--no-index", "--no-build"]
        command = [*self._command([*wheels, *from_members], venv), *options]
        await self.in_sandbox([*command, "--find-links", str(folder)], venv.parent, [venv], python)

    async def _from_index_or_members(self, pins: list[Pin], venv: Path, python: str) -> list[Pin]:
        """Install packages from the index. Return those whose wheels members have sent instead.

        `members.obtain` tries the index through the callback `from_index`. If that raises
        IndexFailed, it downloads wheels into the folder "wheels", for `_from_wheels` to install.
        """
        if not pins:
            return []
        if self.members is None:
            await self._from_index(pins, venv, python, {})
            return []
        initial_states = await trio.to_thread.run_sync(_entry_states, venv)

        async def from_index(subset: list[Pin], defaults: Variables) -> None:
            try:
                with IndexFailed.recognized():
                    await self._from_index(subset, venv, python, defaults)
            except IndexFailed as error:
                # After IndexFailed, uv may run again with credentials, and would run any code that
                # a package has left. If the environment has changed, we therefore raise an error
                # that ends the installation.
                if await trio.to_thread.run_sync(_entry_states, venv) != initial_states:
                    raise EnvironmentFailed(str(error)) from None
                raise

        return await self.members.obtain(pins, from_index, python, venv.with_name("wheels"))

    async def _from_index(
        self, pins: list[Pin], venv: Path, python: str, defaults: Variables
    ) -> None:
        """Install packages from this machine's index, and build those that have no wheel there.

        `defaults` are variables for uv that apply unless the machine's owner has set them.
        """
        async with uv_settings.for_installs(venv.parent.parent) as machine_settings:
            settings = replace(
                machine_settings, variables={**defaults, **machine_settings.variables}
            )
            if self.sandbox is None:
                await tools.run(self._command(pins, venv), venv.parent, settings.variables)
                return
            # This is the step with credentials. The builds below run without them.
            to_build = await self._install_ready_wheels(self.sandbox, pins, venv, settings)
        if not to_build:
            return
        command = self._command(to_build, venv)
        build = partial(self.in_sandbox, command, venv.parent, [venv], python, network=True)
        try:
            await build(variables=_index_variables(settings.indexes))
        except EnvironmentFailed as error:
            # A build gets no credentials, so a private index may refuse it, which uv reports only
            # as text. Try again without naming that index: PyPI may have a file with the same hash.
            if not re.search(r"\b40[13] (Unauthorized|Forbidden)", str(error)):
                raise
            await build()

    async def _install_ready_wheels(
        self, sandbox: Sandbox, pins: list[Pin], venv: Path, settings: uv_settings.Settings
    ) -> list[Pin]:
        """Install the requirements that have wheels, and return the others, which must be built.

        A lock doesn't say which packages have a wheel. We therefore run uv with `--no-build`, move
        the package that its error names to `to_build`, and repeat until it succeeds.
        """
        work = venv.parent
        env = settings.variables
        # A requirement without a version is given by URL, and always counts as a build.
        to_build = [pin for pin in pins if not pin.version]
        cache = work / (await tools.run([tools.uv_program(), "cache", "dir"], work, env)).strip()
        await trio.Path(cache).mkdir(parents=True, exist_ok=True)
        sandbox_argv = sandbox.read_only(writable=[cache, settings.folder, venv])
        initial_states = await trio.to_thread.run_sync(_entry_states, venv)
        while True:
            if to_build and not self.builds:
                remedy = (
                    "on that machine, type: grid set --allow-network. "
                    "Or make that machine trust the submitter: grid trust PEER"
                )
                why = (
                    f"{to_build[0].name} has no wheel on the index, "
                    f"and building it on {self.limits.name} requires network access"
                )
                raise EnvironmentFailed(f"{CANT_BUILD}{why}: {remedy}")
            to_try = [pin for pin in pins if pin not in to_build]
            try:
                if to_try:
                    command = [
                        *sandbox_argv,
                        *self._command(to_try, venv, has_credentials=True),
                        "--no-build",
                    ]
                    await tools.run(command, work, env, limits=self.build_limits)
            except EnvironmentFailed as error:
                # uv names these packages only in its error's text.
                names = _NO_WHEEL.findall(str(error))
                without_wheel = [pin for pin in to_try if pin.name in names]
                # A malicious wheel could fake uv's message that a package has no wheel, and leave
                # files that would run during the next attempt. Retry only if the environment is
                # still untouched.
                if (
                    not without_wheel
                    or len(to_build) >= SOURCES_MAX
                    or await trio.to_thread.run_sync(_entry_states, venv) != initial_states
                ):
                    raise
                to_build += without_wheel
            else:
                return to_build

    def _command(self, pins: Iterable[Pin], venv: Path, has_credentials: bool = False) -> list[str]:
        """Write requirements to a file, and return the uv command that installs exactly those.

        uv runs the Python that it installs for, and conda's Python is untrusted. A command that
        `has_credentials` therefore installs into `venv`, and only picks wheels for conda's version.
        """
        lock = venv.with_name("requirements.txt")
        lock.write_text("\n".join(pin.line for pin in pins), encoding="utf-8")
        python = self.prefix.python if self.prefix and not has_credentials else venv / "bin/python"
        command = [tools.uv_program(), "pip", "install", "--python", str(python)]
        command += ["--python-version", self.prefix.version] if self.prefix else []
        # The lock lists every package, so uv resolves no dependencies and checks every hash.
        command += ["--no-deps", "--require-hashes", "--no-compile-bytecode", "-r", str(lock)]
        return command + (["--link-mode", "copy"] if self.sandbox else [])

    async def in_sandbox(
        self,
        argv: list[str],
        work: Path,
        writable: Sequence[Path],
        python: str,
        network: bool = False,
        variables: Variables | None = None,
        readable: Sequence[str] = (),
    ) -> str:
        """Run a program that may run the packages' code, and return the end of its stdout.

        It can read the temporary folder `work`, and write only to `writable` and to the prefix.
        """
        if self.prefix is not None:
            # A build finds conda's compilers and libraries by these variables. They are untrusted,
            # so they must not apply to the programs that start the sandbox.
            conda_variables = self.prefix.activated({"PATH": os.environ.get("PATH", os.defpath)})
            argv = ["/usr/bin/env", *map("=".join, conda_variables.items()), *argv]
            writable = [*writable, Path(self.prefix.path)]
        if self.sandbox is None:
            return await tools.run(argv, work, tools.install_variables())
        env = {
            name: value
            for name, value in {**tools.install_variables(), **(variables or {})}.items()
            if _BUILD_VARIABLES.fullmatch(name) and "@" not in value
        }
        env |= {"HOME": TMPDIR, "TMPDIR": TMPDIR} | loader.variables(loader.library_path())
        paths = [
            env.get("SSL_CERT_FILE", ""),
            env.get("SSL_CERT_DIR", ""),
            *env.get("UV_FIND_LINKS", "").split(","),
        ]
        readable = [*readable, tools.uv_program(), *filter(os.path.isabs, paths)]
        # Run a shell as process 1 of the sandbox. The kernel finishes the exit of process 1 only
        # after all other processes in the sandbox are gone, and bubblewrap waits for that exit. No
        # process of a build can therefore outlive this call.
        init_argv = ["/bin/sh", "-c", '"$@"; exit $?', "sh", *argv]
        with self.sandbox.command(
            init_argv,
            work,
            readable=readable,
            writable=writable,
            programs=[python],
            network=network,
            pid_max=self.limits.pid_max,
        ) as command:
            # `--as-pid-1` is an option of bubblewrap, so it must precede the program's arguments.
            command.argv.insert(command.argv.index("--seccomp"), "--as-pid-1")
            return await tools.run(command.argv, work, env, command.fds, self.build_limits)

    @property
    def build_limits(self) -> Limits:
        """The limits for an installation, whose files do not count as a job's scratch files."""
        return replace(self.limits, scratch_bytes=None)


def _index_variables(machine_indexes: indexes.Indexes) -> dict[str, str]:
    """Return variables that name the machine's indexes, for a sandbox that lacks its files."""
    # `extra` also has folders of wheels (`links`), which are not indexes.
    extra = [
        url
        for url in machine_indexes.extra
        if url.startswith("http") and url not in machine_indexes.links
    ]
    variables = {"UV_INDEX": " ".join(extra)} if extra else {}
    if machine_indexes.default.startswith("http"):
        variables["UV_DEFAULT_INDEX"] = machine_indexes.default
    return variables | dict(machine_indexes.variables)


def _entry_states(venv: Path) -> dict[str, tuple[int, int]]:
    """Return the mode and the change time of every entry in an environment, by path."""
    try:
        with trees.opened(venv, "") as top:
            return {
                name: (status.st_mode, status.st_ctime_ns)
                for name, status in trees.walk(top)
                if name != ".lock"
            }
    except trees.TooDeepError as error:
        raise EnvironmentFailed(f"{CANT_BUILD}its {error}") from None


def _sensitive_entries(venv: Path) -> dict[str, object]:
    """Return the state of an environment's links, special files and `pyvenv.cfg`.

    These entries decide which of the machine's files are visible in a sandbox that uses the
    environment, so packages must not change them.
    """
    plain = stat.S_IFREG, stat.S_IFDIR
    return {
        name: os.readlink(venv / name) if stat.S_ISLNK(mode) else changed_ns
        for name, (mode, changed_ns) in _entry_states(venv).items()
        if name == "pyvenv.cfg" or stat.S_IFMT(mode) not in plain
    }
