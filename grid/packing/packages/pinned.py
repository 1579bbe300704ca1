"""Holds the packages that uv has chosen for a job, and writes the job's lock.

uv describes its choice in the standard format `pylock.toml` (PEP 751), which includes the URL or
path of each file. That description stays on the submitting machine. The job's lock, in the format
of pip's requirements files, has only names, versions, markers and hashes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, TypeAlias

from grid.packing.terms import TomlTable, canonicalize_name

OWN_NAME: Final = "peergrid"
"""The name of this package. Jobs never install it, because every machine has it."""
NO_FILE: Final = "0" * 64
"""A hash that no file has. It keeps a machine from installing a namesake from its index."""


@dataclass(frozen=True)
class Package:
    """One version of a package, and the place that it comes from."""

    entry: TomlTable
    """The package's table in `pylock.toml`, with absolute paths."""
    wheel: Path | None = field(default=None, compare=False)
    """A wheel of the package that has been made already."""
    extras: Sequence[str] = field(default=(), compare=False)
    """For a package that is installed, the requirements that apply only with one of its extras."""

    @property
    def name(self) -> str:
        """The package's normalized name."""
        return canonicalize_name(self.entry["name"])

    @property
    def version(self) -> str:
        """The package's version. It may be "" if the package has yet to be built."""
        return str(self.entry.get("version", ""))

    @property
    def index(self) -> str:
        """The URL of the package's index, or "" if it doesn't come from an index."""
        return str(self.entry.get("index", "")).rstrip("/")

    @property
    def files(self) -> list[TomlTable]:
        """The tables of the package's wheels and of its source distribution on an index."""
        return [*self.entry.get("wheels", ()), *filter(None, [self.entry.get("sdist")])]

    @property
    def hashes(self) -> set[str]:
        """The SHA-256 hashes of the package's files on its index."""
        return {file.get("hashes", {}).get("sha256", "") for file in self.files} - {""}

    @property
    def folder(self) -> Path | None:
        """The folder from which the package is built, if it comes from one."""
        return Path(self.entry["directory"]["path"]) if "directory" in self.entry else None

    @property
    def pin(self) -> str:
        """A requirement that only this version satisfies."""
        return f"{self.name}=={self.version}{self.condition}"

    @property
    def condition(self) -> str:
        """The end of a requirement that limits it to the package's platforms, or ""."""
        return f" ; {self.entry['marker']}" if "marker" in self.entry else ""

    @property
    def exact(self) -> str:
        """A requirement that names one of the package's files, so that no index is consulted."""
        from urllib.parse import quote

        if self.wheel is not None:
            return f"{self.name} @ {self.wheel.as_uri()}"
        entry = self.entry
        place = entry.get("vcs") or entry.get("directory") or entry.get("archive") or self.files[0]
        url = place.get("url") or Path(place["path"]).as_uri()
        if "vcs" in entry:
            url = f"{place['type']}+{url}@{place['commit-id']}"
        if place.get("subdirectory"):
            url += f"#subdirectory={quote(place['subdirectory'])}"
        return f"{self.name} @ {url}{self.condition}"

    def changed(self, **values: Any) -> Package:
        """Return a copy with these values in its table."""
        return replace(self, entry={**self.entry, **values})


Packages: TypeAlias = list[Package]
"""Chosen or installed packages. One name may occur with a version for each platform."""


def read(text: str, folder: Path) -> Packages:
    """Return the packages in the text of a `pylock.toml`, whose paths are relative to `folder`."""
    import tomllib

    entries = tomllib.loads(text).get("packages", [])
    for entry in entries:
        for value in (*entry.values(), *entry.get("wheels", ())):
            if isinstance(value, dict) and "path" in value:
                value["path"] = str((folder / value["path"]).resolve())
                # An editable install would only point to the folder, which is not sent.
                value.pop("editable", None)
    return [package for package in map(Package, entries) if package.name != OWN_NAME]


def write(packages: Iterable[Package], folder: Path) -> Path:
    """Write a `pylock.toml` into `folder`, and return its path."""
    import tomli_w

    path = folder / "pylock.toml"
    entries = [dict(package.entry) for package in packages]
    document = {"lock-version": "1.0", "created-by": OWN_NAME, "packages": entries}
    path.write_text(tomli_w.dumps(document), "utf-8")
    return path


def lock_line(package: Package, more_hashes: Iterable[str] = ()) -> str:
    """Return the package's part of a job's lock."""
    hashes = sorted({*package.hashes, *more_hashes}) or [NO_FILE]
    lines = [f"{package.name}=={package.version or 0}{package.condition}"]
    return " \\\n    ".join([*lines, *(f"--hash=sha256:{each}" for each in hashes)]) + "\n"


def names_in(packages: Iterable[Package]) -> set[str]:
    """Return the names of these packages."""
    return {package.name for package in packages}
