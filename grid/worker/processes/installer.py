"""Installs a job's packages into a new environment, without trusting the job or the packages.

A job lists its packages in a lock, a requirements file with pinned versions and hashes.
`environment.py` calls an `Installer` for each environment that it builds. On a machine without a
sandbox, the steps are the same, but nothing confines them.

- A lock may contain only pinned packages with hashes. Options, paths and variables are refused.
- Most wheels come from the package index that this machine is configured to use. We install them
  with uv, using the user's settings (see `uv_settings.py`). During this step uv runs no code from
  the packages. It can write only to the new environment and to its own cache.
- Whenever uv starts, it may run the environment's Python, and with it the code of packages that are
  already installed. All later steps therefore run in a job's sandbox, which has no credentials.
- Wheels that travel with the job (see `wheels.py`) are installed without network access.
- If the index fails, wheels from other members are installed like those (see `members.py`).
- Building a package runs its code. Packages without a wheel, and those given by URL, are therefore
  installed in a sandbox that has network access and a separate cache. Such builds happen only if
  the machine's owner allows them.
- With a sandbox, files are copied from the cache, and never linked. The only symbolic links allowed
  in the finished environment are those that uv made when it created the empty environment.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Final

import trio

from grid.platform import loader
from grid.storage import trees
from grid.worker.processes import indexes, tools, uv_settings
from grid.worker.processes.members import OWN_PACKAGE, IndexFailed, Members
from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed
from grid.worker.processes.watch import Limits
from grid.worker.processes.wheels import Pin, Plan, Target, Wheel, requirements
from grid.worker.sandbox.sandbox import TMPDIR, Sandbox

SOURCES_MAX: Final = 32
"""The limit on how many packages in one lock may lack a wheel. Each failed run of uv reports only
one such package, so each of them costs an extra run.
"""
_NO_WHEEL: Final = re.compile(r"([\w.-]+)==\S+\s+has\s+no\s+(?:usable\s+)?wheels")
_FOR_BUILDS: Final = re.compile(
    r"(?i)PATH|NO_COLOR|\w+_PROXY|SSL_CERT_(FILE|DIR)"
    r"|UV_((DEFAULT_|EXTRA_)?INDEX(_URL)?|FIND_LINKS|OFFLINE|NATIVE_TLS|SYSTEM_CERTS"
    r"|INSECURE_HOST|HTTP_(RETRIES|TIMEOUT)|NO_PROGRESS|NO_WRAP|PYTHON_DOWNLOADS)"
)
"""The environment variables that a package's build may see. A value that contains "@" is withheld,
because it may be a URL with a password.
"""


@dataclass(frozen=True)
class Installer:
    """Installs packages under a sandbox and resource limits.

    `builds` is True if this job's packages may be built here, which runs their code with network
    access.
    """

    sandbox: Sandbox | None = None
    limits: Limits = Limits("this machine")  # noqa: RUF009 - it is immutable
    builds: bool = True
    members: Members | None = None

    async def install_own_package(self, venv: Path) -> None:
        """Install `OWN_PACKAGE` from this machine's index into `venv`, which must be empty.

        This step runs outside the sandbox, and uv starts the environment's Python, which could run
        the code of packages that are already installed. If the index fails and there are `members`,
        the package is left out, and each job gets it from them. Raises what `install` raises.
        """
        command = [tools.uv_program(), "pip", "install", "--python", str(venv / "bin/python")]
        command += ["--no-deps", "--no-compile-bytecode", "--link-mode", "copy"]
        command.append(f"{OWN_PACKAGE}=={metadata.version(OWN_PACKAGE)}")

        async def install(defaults: Mapping[str, str]) -> None:
            async with uv_settings.for_installs(venv.parent.parent) as settings:
                with IndexFailed.recognized():
                    await tools.run(command, venv.parent, {**defaults, **settings.variables})

        await (install({}) if self.members is None else self.members.try_index(install))

    async def install(self, lock_text: str, wheels: Sequence[Wheel], venv: Path) -> None:
        """Install the lock's packages into `venv`, whose parent folder is used for temporary files.

        `wheels` are those that travel with the job. Raises EnvironmentFailed if the installation
        fails or is unsafe, PeerError if a wheel can't be fetched, and OSError if the disk fails.
        """
        pins = requirements(lock_text, local_files=self.sandbox is None)
        if not pins:
            return
        python, plan = os.readlink(venv / "bin/python"), Plan(pins)
        if wheels:
            target = await Target.of(python, venv.parent)
            plan = await trio.to_thread.run_sync(Plan.of, pins, wheels, target)
        sensitive = await trio.to_thread.run_sync(_sensitive_entries, venv)
        try:
            borrowed = await self._from_index_or_members(plan.from_index, venv, python)
        except EnvironmentFailed as error:
            raise plan.explain(error) from None
        await self._from_wheels(plan.from_wheels, borrowed, venv, python)
        # Compile now, because the environment will be read-only and can't cache bytecode later.
        # Errors are ignored, since packages contain files that are not meant to be compiled.
        with suppress(EnvironmentFailed):
            await self._in_sandbox(tools.compile_command(python, venv), venv, python)
        if self.sandbox and await trio.to_thread.run_sync(_sensitive_entries, venv) != sensitive:
            raise EnvironmentFailed(
                f"{CANT_BUILD}a package has replaced the environment's Python, "
                "or left links or special files"
            )

    async def _from_wheels(
        self, wheels: Mapping[Pin, Wheel], borrowed: list[Pin], venv: Path, python: str
    ) -> None:
        """Fetch the wheels, and install each if it has one of its requirement's hashes.

        The wheels of the requirements in `borrowed` have been fetched already.
        """
        if not wheels and not borrowed:
            return
        folder = venv.with_name("wheels")
        folder.mkdir(exist_ok=True)
        for wheel in wheels.values():
            await wheel.save(folder / wheel.name)
        options = ["--no-config", "--no-cache", "--offline", "--no-index", "--no-build"]
        command = self._command([*wheels, *borrowed], venv)
        await self._in_sandbox([*command, *options, "--find-links", str(folder)], venv, python)

    async def _from_index_or_members(self, pins: list[Pin], venv: Path, python: str) -> list[Pin]:
        """Install packages from the index. Return those whose wheels members have sent instead."""
        if not pins:
            return []
        if self.members is None:
            await self._from_index(pins, venv, python, {})
            return []
        empty = await trio.to_thread.run_sync(_listing, venv)

        async def from_index(some: list[Pin], defaults: Mapping[str, str]) -> None:
            try:
                with IndexFailed.recognized():
                    await self._from_index(some, venv, python, defaults)
            except IndexFailed as error:
                # As in `_without_builds`, uv may run again only if the environment is untouched.
                if await trio.to_thread.run_sync(_listing, venv) != empty:
                    raise EnvironmentFailed(str(error)) from None
                raise

        return await self.members.obtain(pins, from_index, python, venv.with_name("wheels"))

    async def _from_index(
        self, pins: list[Pin], venv: Path, python: str, defaults: Mapping[str, str]
    ) -> None:
        """Install packages from this machine's index, and build those that have no wheel there.

        `defaults` are variables for uv that apply unless the machine's owner has set them.
        """
        async with uv_settings.for_installs(venv.parent.parent) as found:
            settings = replace(found, variables={**defaults, **found.variables})
            if self.sandbox is None:
                await tools.run(self._command(pins, venv), venv.parent, settings.variables)
                return
            sources = await self._without_builds(self.sandbox, pins, venv, settings)
        if not sources:
            return
        build = partial(self._in_sandbox, self._command(sources, venv), venv, python, network=True)
        try:
            await build(variables=_index_variables(settings.indexes))
        except EnvironmentFailed as error:
            # A build gets no credentials. If the machine's index wants some, PyPI may have the file
            # with the lock's hash.
            if not re.search(r"\b40[13] (Unauthorized|Forbidden)", str(error)):
                raise
            await build()

    async def _without_builds(
        self, sandbox: Sandbox, pins: list[Pin], venv: Path, settings: uv_settings.Settings
    ) -> list[Pin]:
        """Install the requirements that have wheels, and return the others, which must be built."""
        work, env = venv.parent, settings.variables
        sources = [pin for pin in pins if not pin.version]
        cache = work / (await tools.run([tools.uv_program(), "cache", "dir"], work, env)).strip()
        await trio.Path(cache).mkdir(parents=True, exist_ok=True)
        confined = sandbox.read_only(writable=[cache, settings.folder, venv])
        empty = await trio.to_thread.run_sync(_listing, venv)
        while True:
            if sources and not self.builds:
                how = (
                    "on that machine, type: grid leave; grid join -d --allow-network. "
                    "Or make that machine trust the submitter: grid trust PEER"
                )
                why = (
                    f"{sources[0].name} has no wheel on the index, "
                    f"and building it on {self.limits.name} requires network access"
                )
                raise EnvironmentFailed(f"{CANT_BUILD}{why}: {how}")
            wheels = [pin for pin in pins if pin not in sources]
            try:
                if wheels:
                    command = [*confined, *self._command(wheels, venv), "--no-build"]
                    await tools.run(command, work, env, limits=self._limits)
            except EnvironmentFailed as error:
                names = _NO_WHEEL.findall(str(error))
                more = [pin for pin in wheels if pin.name in names]
                # A malicious wheel could fake uv's message that a package has no wheel, and leave
                # files that would run during the next attempt. Retry only if the environment is
                # still untouched.
                if (
                    not more
                    or len(sources) >= SOURCES_MAX
                    or await trio.to_thread.run_sync(_listing, venv) != empty
                ):
                    raise
                sources += more
            else:
                return sources

    def _command(self, pins: Iterable[Pin], venv: Path) -> list[str]:
        """Write requirements to a file, and return the uv command that installs exactly those."""
        lock = venv.with_name("requirements.txt")
        lock.write_text("\n".join(pin.line for pin in pins), encoding="utf-8")
        command = [tools.uv_program(), "pip", "install", "--python", str(venv / "bin/python")]
        # The lock lists every package, so uv resolves no dependencies and checks every hash.
        command += ["--no-deps", "--require-hashes", "--no-compile-bytecode", "-r", str(lock)]
        return command + (["--link-mode", "copy"] if self.sandbox else [])

    async def _in_sandbox(
        self,
        argv: list[str],
        venv: Path,
        python: str,
        network: bool = False,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        """Run a program that may run the packages' code. It can write only to `venv`."""
        if self.sandbox is None:
            await tools.run(argv, venv.parent, tools.install_variables())
            return
        env = {
            name: value
            for name, value in {**tools.install_variables(), **(variables or {})}.items()
            if _FOR_BUILDS.fullmatch(name) and "@" not in value
        }
        env |= {"HOME": TMPDIR, "TMPDIR": TMPDIR} | loader.variables(loader.library_path())
        paths = [
            env.get("SSL_CERT_FILE", ""),
            env.get("SSL_CERT_DIR", ""),
            *env.get("UV_FIND_LINKS", "").split(","),
        ]
        readable = [tools.uv_program(), *filter(os.path.isabs, paths)]
        # Run a shell as process 1 of the sandbox. The kernel finishes the exit of process 1 only
        # after all other processes in the sandbox are gone, and bubblewrap waits for that exit. No
        # process of a build can therefore outlive this call.
        first = ["/bin/sh", "-c", '"$@"; exit $?', "sh", *argv]
        with self.sandbox.command(
            first,
            venv.parent,
            readable=readable,
            writable=[venv],
            programs=[python],
            network=network,
            pid_max=self.limits.pid_max,
        ) as command:
            command.argv.insert(command.argv.index("--seccomp"), "--as-pid-1")
            await tools.run(command.argv, venv.parent, env, command.fds, self._limits)

    @property
    def _limits(self) -> Limits:
        # Installed packages don't count against the limit for a job's scratch files.
        return replace(self.limits, scratch_bytes=None)


def _index_variables(found: indexes.Indexes) -> dict[str, str]:
    """Return variables that name the machine's indexes, for a sandbox that lacks its files."""
    extra = [url for url in found.extra if url.startswith("http") and url not in found.links]
    variables = {"UV_INDEX": " ".join(extra)} if extra else {}
    if found.default.startswith("http"):
        variables["UV_DEFAULT_INDEX"] = found.default
    return variables | dict(found.variables)


def _listing(venv: Path) -> dict[str, tuple[int, int]]:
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
        for name, (mode, changed_ns) in _listing(venv).items()
        if name == "pyvenv.cfg" or stat.S_IFMT(mode) not in plain
    }
