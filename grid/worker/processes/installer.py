"""Installs the packages of a lock that may be hostile.

Rules:
- a lock names pinned packages with hashes and nothing else: no options, paths or variables;
- wheels come from this machine's own index. uv then has the user's settings, but runs none of their
  code, and can write only to the new environment and its cache;
- what must be built, or comes from a URL, is installed in a sandbox with network and a cache of its
  own, if this machine allows that;
- an environment shares no file with a cache, and has no link but those that uv gave it.
"""

from __future__ import annotations

import os
import re
import stat
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import trio

from grid.platform import loader
from grid.storage import trees
from grid.worker.processes import tools
from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed
from grid.worker.processes.watch import Limits
from grid.worker.sandbox.sandbox import TMPDIR, Sandbox

SOURCES_MAX: Final = 32
"""Packages without a wheel; uv names one at each attempt."""
_LINE: Final = re.compile(
    r"([a-z0-9][\w.-]*)(\[[\w.,-]+\])?(==[\w.+!]+| @ https?://[\w.:/%+~=?&#@-]+)"
    r"""( ;( [\w'"(<>=!~][\w'"().<>=!~*,-]*)+)?( --hash=\w+:[0-9a-f]+)+""",
    re.ASCII | re.IGNORECASE,
)
_NO_WHEEL: Final = re.compile(r"([\w.-]+)==\S+\s+has\s+no\s+(?:usable\s+)?wheels")
_FOR_BUILDS: Final = re.compile(
    r"(?i)PATH|NO_COLOR|\w+_PROXY|SSL_CERT_(FILE|DIR)"
    r"|UV_((DEFAULT_|EXTRA_)?INDEX(_URL)?|FIND_LINKS|OFFLINE|NATIVE_TLS|SYSTEM_CERTS|NO_PROGRESS|PYTHON_DOWNLOADS)"
)
"""Variables that a package's own code gets, unless they hold a password."""


def requirements(lock_text: str) -> list[str]:
    """Return a lock's requirements, each in one line. Raises EnvironmentFailed if it says anything
    else.
    """
    lines = [" ".join(line.split()) for line in lock_text.replace("\\\n", " ").splitlines()]
    lines = [line for line in lines if line and not line.startswith("#")]
    for line in lines:
        if not _LINE.fullmatch(line):
            raise EnvironmentFailed(
                f"{CANT_BUILD}{line[:80]!r} is no package with a version or http(s) URL, and a hash"
            )
    return lines


@dataclass(frozen=True)
class Installer:
    """builds: the code of this job's packages may run here with the network, which building
    takes.
    """

    sandbox: Sandbox
    limits: Limits
    builds: bool

    async def install(self, lock_text: str, venv: Path) -> None:
        """Fill a new environment, whose parent folder is for this alone. Raises EnvironmentFailed,
        OSError.
        """
        lines, python = requirements(lock_text), os.readlink(venv / "bin/python")
        frame = await trio.to_thread.run_sync(_frame, venv)
        sources = await self._install_wheels(lines, venv)
        if sources:
            await self._in_sandbox(_install(sources, venv), venv, python, network=True)
        # Nobody can write to it later, so each process would compile all that it imports.
        with suppress(EnvironmentFailed):  # packages bring files that aren't meant to be compiled
            await self._in_sandbox(
                [python, "-I", "-S", "-m", "compileall", "-qq", "-j0", str(venv / "lib")],
                venv,
                python,
            )
        if await trio.to_thread.run_sync(_frame, venv) != frame:
            raise EnvironmentFailed(
                f"{CANT_BUILD}a package has replaced its Python, or left links or special files"
            )

    async def _install_wheels(self, lines: list[str], venv: Path) -> list[str]:
        """Return the requirements that are left."""
        work, sources = venv.parent, [line for line in lines if " @ " in line]
        cache = await trio.Path(work / (await tools.run_uv(work, "cache", "dir")).strip()).resolve()
        temporary = await trio.Path(work / "tmp").resolve()
        for folder in (cache, temporary):
            await folder.mkdir(parents=True, exist_ok=True)
        confined = self.sandbox.read_only(writable=[cache, temporary, venv])
        env = tools.uv_variables() | {"TMPDIR": str(temporary)}
        empty = await trio.to_thread.run_sync(_listing, venv)
        while True:
            if sources and not self.builds:
                how = "type there: grid leave; grid join -d --allow-network. Or trust the submitter there: grid trust PEER"
                why = f"{_name(sources[0])} has no wheel on the index, and building it on {self.limits.name} takes the network"
                raise EnvironmentFailed(f"{CANT_BUILD}{why}: {how}")
            wheels = [line for line in lines if line not in sources]
            try:
                if wheels:
                    await tools.run(
                        [*confined, *_install(wheels, venv), "--no-build"],
                        work,
                        env,
                        limits=self._limits,
                    )
            except EnvironmentFailed as error:
                names = _NO_WHEEL.findall(str(error))
                more = [line for line in wheels if _name(line) in names]
                # A wheel can make uv say anything, and what it has left would run in the next
                # attempt.
                if (
                    not more
                    or len(sources) >= SOURCES_MAX
                    or await trio.to_thread.run_sync(_listing, venv) != empty
                ):
                    raise
                sources += more
            else:
                return sources

    async def _in_sandbox(
        self, argv: list[str], venv: Path, python: str, network: bool = False
    ) -> None:
        env = {
            name: value
            for name, value in tools.uv_variables().items()
            if _FOR_BUILDS.fullmatch(name) and "@" not in value
        }
        env |= {"HOME": TMPDIR, "TMPDIR": TMPDIR} | loader.variables(loader.library_path())
        paths = [
            env.get("SSL_CERT_FILE", ""),
            env.get("SSL_CERT_DIR", ""),
            *env.get("UV_FIND_LINKS", "").split(","),
        ]
        readable = [tools.uv_program(), *filter(os.path.isabs, paths)]
        # bubblewrap waits for the sandbox's first process, which is gone only when all others are.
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
        return replace(self.limits, scratch_bytes=None)  # packages are no scratch files


def _install(lines: list[str], venv: Path) -> list[str]:
    """Return the command that installs these requirements, and nothing whose hash is not there."""
    lock = venv.with_name("requirements.txt")
    lock.write_text("\n".join(lines), encoding="utf-8")
    options = [
        "--no-deps",
        "--require-hashes",
        "--no-compile-bytecode",
        "--link-mode",
        "copy",
        "-r",
        str(lock),
    ]
    return [tools.uv_program(), "pip", "install", "--python", str(venv / "bin/python"), *options]


def _name(line: str) -> str:
    return re.split(r"[ =\[]", line)[0]


def _listing(venv: Path) -> dict[str, tuple[int, int]]:
    """Return the mode of all that is in an environment, and when it was changed last."""
    try:
        with trees.opened(venv, "") as top:
            return {
                name: (status.st_mode, status.st_ctime_ns)
                for name, status in trees.walk(top)
                if name != ".lock"
            }
    except trees.TooDeepError as error:
        raise EnvironmentFailed(f"{CANT_BUILD}its {error}") from None


def _frame(venv: Path) -> dict[str, object]:
    """Return what decides which of the machine's files a sandbox with this environment sees."""
    plain = stat.S_IFREG, stat.S_IFDIR
    return {
        name: os.readlink(venv / name) if stat.S_ISLNK(mode) else changed_ns
        for name, (mode, changed_ns) in _listing(venv).items()
        if name == "pyvenv.cfg" or stat.S_IFMT(mode) not in plain
    }
