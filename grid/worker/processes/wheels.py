"""Decides which of a job's packages come from wheels that travel with the job.

A job lists its packages in a lock, a requirements file with pinned versions and hashes. Packages
that other machines can't get from an index, such as a git dependency, travel with the job as
wheels. The lock lists them like all others, by name, version and hash.

- If a travelling wheel fits the job's Python on this machine, no index is asked for its package.
- Otherwise this machine's own index is tried. Only a file with one of the lock's hashes is accepted
  from there, so a stranger's package of the same name is neither installed nor built.

Locks and the names of wheels are untrusted.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import packaging
import trio
from packaging import tags as wheel_tags
from packaging.markers import Marker, UndefinedEnvironmentName
from packaging.utils import canonicalize_name, canonicalize_version

from grid.protocol.job import WHEEL_NAME
from grid.worker.processes import tools
from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed

# Matches a line of a lock: `name[extras]`, then `==version` or ` @ url`, an optional ` ; marker`,
# and one or more hashes.
_LINE: Final = re.compile(
    r"(?P<name>[a-z0-9][\w.-]*)(\[[\w.,-]+\])?"
    r"(==(?P<version>[\w.+!]+)| @ (?P<scheme>https?|file)://[\w.:/%+~=?&#@-]+)"
    r"""( ;(?P<marker>( [\w'"(<>=!~][\w'"().<>=!~*,-]*)+))?( --hash=\w+:[0-9a-f]+)+""",
    re.ASCII | re.IGNORECASE,
)
_DESCRIBE: Final = """
import json, sys
sys.path.append(sys.argv[1])
from packaging import markers, tags
print(json.dumps(markers.default_environment()), *tags.sys_tags(), sep="\\n")
"""
"""A program that prints its interpreter's marker variables, and then its tags, the best first."""


@dataclass(frozen=True)
class Pin:
    """One requirement of a lock."""

    line: str
    name: str
    """The package's normalized name."""
    version: str
    """The version, or "" if the package is given by URL."""
    marker: str
    """The condition under which the package is installed, or ""."""


def requirements(lock_text: str, local_files: bool = False) -> list[Pin]:
    """Return a lock's requirements. Raises EnvironmentFailed if the lock contains anything else.

    URLs of this machine's files are accepted only if `local_files` is true.
    """
    pins = []
    for text in lock_text.replace("\\\n", " ").splitlines():
        line = " ".join(text.split())
        if not line or line.startswith("#"):
            continue
        match = _LINE.fullmatch(line)
        if not match or ((match["scheme"] or "").lower() == "file" and not local_files):
            raise EnvironmentFailed(
                f"{CANT_BUILD}{line[:80]!r} is not a valid requirement: expected a package "
                "with a pinned version or an http(s) URL, followed by a hash. "
                "If peergrid packed this job, report that as a bug"
            )
        name = canonicalize_name(match["name"])
        pins.append(Pin(line, name, match["version"] or "", match["marker"] or ""))
    return pins


@dataclass(frozen=True)
class Wheel:
    """A wheel that is fetched only if it is needed. An invalid `name` raises EnvironmentFailed."""

    name: str
    """The file's name, such as "six-1.17.0-py2.py3-none-any.whl"."""
    save: Callable[[Path], Awaitable[object]]
    """A function that writes the wheel to a path."""
    content_id: str = ""
    """A hash of the content, if the name is not trusted to identify it."""

    def __post_init__(self) -> None:
        if not WHEEL_NAME.fullmatch(self.name):
            raise EnvironmentFailed(
                f"{CANT_BUILD}{self.name[:80]!r} is not the name of a wheel: "
                "give the file its standard name, such as tool-1.0-py3-none-any.whl"
            )

    @classmethod
    def local(cls, path: Path) -> Wheel:
        """Return the wheel that is stored at `path` on this machine."""
        return cls(
            path.name,
            lambda target: trio.to_thread.run_sync(partial(shutil.copyfile, path, target)),
        )

    @property
    def tag(self) -> str:
        """The Pythons and platforms that the wheel is made for, such as "py2.py3-none-any"."""
        return "-".join(self.name.removesuffix(".whl").split("-")[-3:])

    @property
    def release(self) -> tuple[str, str]:
        """The normalized name and version of the wheel's package."""
        name, version, *_ = self.name.split("-")
        return canonicalize_name(name), canonicalize_version(version)


@dataclass(frozen=True)
class Target:
    """An interpreter on this machine, as far as the choice of packages depends on it."""

    markers: Mapping[str, str]
    """The values of the variables in requirements' markers."""
    tags: Sequence[str]
    """The tags of the wheels that it can load, the best first."""

    @classmethod
    async def of(cls, python: str, folder: Path) -> Target:
        """Ask the interpreter `python`, in `folder`. Raises EnvironmentFailed or OSError."""
        # That interpreter may lack `packaging`, so `_DESCRIBE` imports our copy from this folder.
        packaging_folder = str(Path(packaging.__file__).parents[1])
        command = [python, "-I", "-S", "-B", "-c", _DESCRIBE, packaging_folder]
        answer = await tools.run(command, folder, tools.install_variables(), kept_bytes=1 << 20)
        markers, *tags = answer.splitlines()
        return cls(json.loads(markers), tags)

    def for_version(self, version: str) -> Target:
        """Return another version of CPython on this machine, such as "3.12.4"."""
        major, minor, _ = map(int, version.split("."))
        tags = (
            *wheel_tags.cpython_tags((major, minor), [f"cp{major}{minor}"]),
            *wheel_tags.compatible_tags((major, minor), f"cp{major}{minor}"),
        )
        markers = {"python_version": f"{major}.{minor}", "python_full_version": version}
        return Target({**self.markers, **markers}, [*map(str, tags)])

    def needs(self, pin: Pin) -> bool:
        """Return whether a requirement applies here. If in doubt, it does, and uv decides."""
        with suppress(ValueError, UndefinedEnvironmentName, RecursionError):
            return not pin.marker or Marker(pin.marker).evaluate(dict(self.markers))
        return True

    def best(self, wheels: Iterable[Wheel]) -> Wheel | None:
        """Return the wheel that suits this interpreter best, or None if it can load none."""
        # A tag such as "py2.py3-none-any" stands for all combinations of its three parts.
        offers = [(wheel, [part.split(".") for part in wheel.tag.split("-")]) for wheel in wheels]
        for tag in self.tags if offers else ():
            python, abi, platform = tag.split("-")
            for wheel, (pythons, abis, platforms) in offers:
                if python in pythons and abi in abis and platform in platforms:
                    return wheel
        return None


@dataclass
class InstallPlan:
    """The origin of each package that this machine must install."""

    from_index: list[Pin] = field(default_factory=list)
    from_wheels: dict[Pin, Wheel] = field(default_factory=dict)
    misfits: dict[str, str] = field(default_factory=dict)
    """The packages of `from_index` whose travelling wheels don't fit, each with an explanation."""

    @classmethod
    def of(cls, pins: Iterable[Pin], wheels: Iterable[Wheel], target: Target) -> InstallPlan:
        """Divide the requirements that apply to `target` between `wheels` and the index."""
        plan = cls()
        offers: dict[tuple[str, str], list[Wheel]] = {}
        for wheel in wheels:
            offers.setdefault(wheel.release, []).append(wheel)
        for pin in filter(target.needs, pins):
            offered = offers.get((pin.name, canonicalize_version(pin.version)), [])
            if best := target.best(offered):
                plan.from_wheels[pin] = best
                continue
            plan.from_index.append(pin)
            if offered:
                # The first tag on Linux has no version of the C library, which may be the obstacle.
                machine_tag = next(
                    (tag for tag in target.tags if "-linux_" not in tag), target.tags[0]
                )
                plan.misfits[pin.name] = (
                    f"the job's wheel of {pin.name} {pin.version} is for {offered[0].tag}, "
                    f"but this machine is {machine_tag}"
                )
        return plan

    def explain(self, error: EnvironmentFailed) -> EnvironmentFailed:
        """Return the error to report after the index has failed with `error`."""
        if not self.misfits:
            return error
        detail = str(error).removeprefix(CANT_BUILD)
        # uv names the package only in its error's text.
        words = set(re.findall(r"[\w-]+", detail))
        name = next((name for name in self.misfits if name in words), next(iter(self.misfits)))
        return EnvironmentFailed(
            f"{CANT_BUILD}{self.misfits[name]}. Submit the job from a machine of this kind, or put "
            f"a wheel for it on this machine's index.\nThe index was tried: {detail}"
        )
