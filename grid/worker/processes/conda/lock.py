"""Defines how a job's lock lists its conda packages.

A lock is a requirements file with the job's pinned packages and their hashes. The conda packages
take up its first line, which is `# conda: ` and a `Lock` in JSON. That is a comment in pip's
format, so the code that reads the rest can ignore it.

A lock is untrusted. The patterns in this file keep its names from being paths or options, and
`channels.py` decides which channels a machine contacts.
"""

from __future__ import annotations

import os
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed

MARK: Final = "# conda: "
PACKAGES_MAX: Final = 4000
"""The limit on one environment's packages. Large environments have less than a thousand."""


class Package(msgspec.Struct, array_like=True):
    """One file of a channel."""

    channel: Annotated[str, Meta(pattern=r"\A[!-~]{1,500}\Z")]
    """A name or a URL, as `Channels.name` returns it."""
    subdir: Annotated[str, Meta(pattern=r"(?a)\A\w[\w-]{0,30}\Z")]
    file: Annotated[str, Meta(pattern=r"(?a)\A\w[\w.+!=-]{0,200}\.(conda|tar\.bz2)\Z")]
    sha256: Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class Solution(msgspec.Struct):
    """The packages for one kind of machine."""

    packages: Annotated[list[Package], Meta(max_length=PACKAGES_MAX)]
    python: Annotated[str, Meta(pattern=r"\A([0-9]\.[0-9]{1,2}\.[0-9]{1,3})?\Z")]
    """The version of the Python among the packages, or "" if there is none."""
    system: list[str]
    """The packages' requirements of the machine, such as "__glibc >=2.28"."""


class Lock(msgspec.Struct):
    """A job's conda packages."""

    solutions: dict[str, Solution]
    """The solutions by conda's name of their platform, such as "linux-64"."""
    runs_job: bool
    """True if conda's Python runs the job's own processes. In a batch job, only the commands
    use it, so it may be of any version.
    """

    @property
    def line(self) -> str:
        """The first line of the job's lock."""
        return f"{MARK}{msgspec.json.encode(self).decode()}\n"

    def for_this_machine(self) -> Solution:
        """Return the packages for this machine's platform. Raises EnvironmentFailed."""
        if own_platform() not in self.solutions:
            raise EnvironmentFailed(
                f"{CANT_BUILD}its conda packages are for {', '.join(self.solutions)!s:.80}, but "
                f"this machine is {own_platform()}. Submit the job from a machine of this kind"
            )
        return self.solutions[own_platform()]


def read(lock_text: str) -> Lock | None:
    """Return the conda packages in a job's lock, if it has any. Raises EnvironmentFailed."""
    if not lock_text.startswith(MARK):
        return None
    try:
        return msgspec.json.decode(lock_text.partition("\n")[0].removeprefix(MARK), type=Lock)
    except msgspec.DecodeError as error:
        raise EnvironmentFailed(
            f"{CANT_BUILD}its list of conda packages is not valid: {error!s:.200}. "
            "Submit the job again with the release of peergrid that this machine runs"
        ) from None


def own_platform() -> str:
    """Return conda's name of this machine's system and processor."""
    system, *_, processor = os.uname()
    return f"{system.lower().replace('darwin', 'osx')}-{processor.replace('x86_64', '64')}"
