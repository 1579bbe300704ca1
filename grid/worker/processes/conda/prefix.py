"""Builds the folder of a job's conda packages, which conda calls a prefix.

A prefix can't be moved, because its path is written into its files. It is therefore built in its
final place, beside the job's virtual environment, and counts as complete once that exists.

The work is done by py-rattler, a library that implements conda. It runs in a child process
(`tool.py`), from a virtual environment of its own, whose path is the parameter `rattler`. Each run
of that process is one *step*: "solve", "download", "link" (conda's word for installing) or "adopt"
(moving pip packages into the prefix). The steps are separate because only some of them are given
this machine's credentials for conda channels:

- Downloading needs those credentials. It unpacks nothing, and names each file by its verified hash.
  All prefixes share these files by hard links, so each is downloaded once.
- Unpacking, post-link scripts and activation scripts run in a sandbox that can write only to the
  prefix. It has a network only if this machine trusts the submitter or has `--allow-network`.
  Without a sandbox, post-link scripts are skipped.
- Everything in a prefix is untrusted, including its Python and its symbolic links. The peer neither
  runs nor reads any of it.
"""

from __future__ import annotations

import logging
import os
import sysconfig
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import trio

from grid.worker.processes import tools
from grid.worker.processes.conda.channels import Channels
from grid.worker.processes.conda.lock import Solution
from grid.worker.processes.installer import Installer, Prefix
from grid.worker.processes.watch import Limits
from grid.worker.processes.wheels import Wheel

log = logging.getLogger(__name__)

ANSWER_BYTES_MAX: Final = 16 << 20
"""The limit on the output of a step. The record of a package has about 1 KB."""
_TOOL: Final = str(Path(__file__).with_name("tool.py"))
_START: Final = f"import asyncio, runpy; asyncio.run(runpy.run_path({_TOOL!r})['main']())"
"""py-rattler's coroutines need asyncio's event loop, which exists only in the child process."""


class _Linked(msgspec.Struct):
    """The result of the step `link`. It is untrusted, because that step runs packages' code.

    `variables` are the environment variables that activate the prefix. `skipped` names the packages
    whose post-link scripts were not run.
    """

    variables: dict[
        Annotated[str, msgspec.Meta(pattern=r"\A[^=\0]+\Z")],
        Annotated[str, msgspec.Meta(pattern=r"\A[^\0]*\Z")],
    ]
    skipped: list[str]


async def ask(
    rattler: str,
    channels: Channels,
    folder: Path,
    step: str,
    limits: Limits | None = None,
    /,
    **arguments: Any,
) -> Any:
    """Run a step of `tool.py` with this machine's credentials, and return its result.

    `rattler` is the environment that has py-rattler. No job may be able to read `folder`. Raises
    EnvironmentFailed or OSError.
    """
    arguments["checks_tls"] = str(channels.certificates).lower() not in ("false", "no", "0")
    with tempfile.TemporaryDirectory(".tmp", dir=folder) as name:
        argv = _command(rattler, Path(name), step, arguments)
        env = tools.install_variables() | channels.variables()
        answer = await tools.run(argv, Path(name), env, limits=limits, kept_bytes=ANSWER_BYTES_MAX)
    return msgspec.json.decode(answer)


async def install(
    solution: Solution, rattler: str, installer: Installer, folder: Path, store: Path, work: Path
) -> Prefix:
    """Install conda packages into a prefix in the new `folder`, and return that prefix.

    `solution` lists the exact packages. `store` holds the downloads of all prefixes, and `work` is
    a temporary folder. Raises EnvironmentFailed or OSError.
    """
    channels = await trio.to_thread.run_sync(Channels.configured)
    path = folder / "env"
    # 1. Download the packages that `store` lacks, and link all of them into `folder`.
    missing_urls = {
        pkg.sha256: f"{channels.locate(pkg.channel, installer.builds)}/{pkg.subdir}/{pkg.file}"
        for pkg in solution.packages
        if not (store / pkg.sha256).exists()
    }
    for new_folder in (store, path):
        new_folder.mkdir(parents=True, exist_ok=True)
    download = {"files": missing_urls, "system": solution.system, "store": str(store)}
    # As for jobs, limits apply only where there is a sandbox, because measuring needs /proc.
    limits = installer.build_limits if installer.sandbox else None
    await ask(rattler, channels, store.parent, "download", limits, **download)
    for pkg in solution.packages:
        os.link(store / pkg.sha256, folder / pkg.file)
    # 2. Unpack them in the sandbox. `installer.builds` is True if packages may use the network.
    prefix = Prefix(str(path), solution.python)
    arguments = {
        "archives": [str(folder / pkg.file) for pkg in solution.packages],
        "prefix": prefix.path,
        "runs_scripts": installer.sandbox is not None,
    }
    answer = await replace(installer, prefix=prefix).in_sandbox(
        _command(rattler, work, "link", arguments),
        work,
        [],
        os.readlink(Path(rattler, "bin/python")),
        network=installer.builds,
        readable=[rattler, _TOOL, str(folder)],
    )
    try:
        link_result = msgspec.json.decode(answer, type=_Linked)
    except msgspec.DecodeError:
        raise tools.EnvironmentFailed(
            f"{tools.CANT_BUILD}its conda packages set too many or invalid variables: "
            "check their activation scripts (etc/conda/activate.d)"
        ) from None
    if link_result.skipped:
        log.warning(
            "no sandbox, so no post-link script is run for: %s. "
            "If these packages fail, see why there is no sandbox: grid doctor",
            ", ".join(link_result.skipped),
        )
    # A batch job starts its Python scripts with this interpreter.
    python = {"GRID_CONDA_PYTHON": prefix.python} if solution.python else {}
    return replace(prefix, variables=link_result.variables | python)


async def add_packages(
    prefix: Prefix,
    rattler: str,
    installer: Installer,
    lock_text: str,
    wheels: Sequence[Wheel],
    work: Path,
) -> None:
    """Install a lock's Python packages for the prefix's Python. `work` is a temporary folder.

    uv must not start that Python while it has this machine's credentials. It therefore installs
    from the index into a virtual environment of the peer's Python, and the files are moved from
    there. Raises what `Installer.install` raises.
    """
    python = os.readlink(Path(rattler, "bin/python"))
    staging_venv = work / "stage"
    await tools.run_uv(
        work, "venv", "--relocatable", "--no-project", "--python", python, str(staging_venv)
    )
    # Without `members`, the installer doesn't ask other peers for wheels if the index fails.
    installer = replace(installer, prefix=prefix, members=None)
    await installer.install(lock_text, wheels, staging_venv)
    # Move the files from the staging environment's site-packages to the prefix's.
    source = staging_venv / Path(sysconfig.get_path("purelib", "venv", {"base": "."}))
    argv = _command(rattler, work, "adopt", {"source": str(source), "site": prefix.site})
    await installer.in_sandbox(argv, work, [staging_venv], python, readable=[rattler, _TOOL])


def _command(rattler: str, folder: Path, step: str, arguments: dict[str, Any]) -> list[str]:
    """Write a step's arguments into `folder`, and return the command that runs the step."""
    (folder / "step.json").write_bytes(msgspec.json.encode(arguments))
    return [f"{rattler}/bin/python", "-I", "-c", _START, step, str(folder / "step.json")]
