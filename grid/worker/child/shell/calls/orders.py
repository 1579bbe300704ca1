"""The values that travel between a shell's embedded grid and the workers of the shell job."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from grid.ipc import wire


class StaysError(Exception):
    """Tasks must run in the shell. The text completes the sentence "They stay because they"."""


class Entry(NamedTuple):
    """A file, folder or link in the shell."""

    mode: int
    size: int
    mtime_ns: int
    target: str


Listing: TypeAlias = dict[str, Entry]
"""The entries below a folder by their relative paths, with each folder before its contents."""


class Process(NamedTuple):
    """The process in the shell that has made the calls. All paths are as it sees them."""

    key: str
    """A random text that tells the process from any other."""
    setup: wire.Setup
    variables: dict[bytes, bytes | None]
    """Its changes to the job's environment. None removes a variable."""
    path: list[str]
    """Its `sys.path`."""
    root: str
    """The folder with the job's files."""
    site: str
    """The folder with the packages that were added in the shell."""
    start_folder: str
    """The folder in which the shell has started."""
    host: str
    """The id of the shell's machine, in hex."""


class Scan(NamedTuple):
    """The shell's files at one moment. Each archive is a request for the blob of a tar file."""

    listing: Listing
    modules: wire.Fetch
    packages: wire.Fetch
    """The packages that were added in the shell."""


@dataclass
class Bundle:
    """Consecutive tasks of one stage. `grid tasks` shows only their numbers."""

    calls: range
    run: wire.Run = field(repr=False)
    arguments: bytes = field(repr=False)
    blobs: frozenset[str] = field(repr=False)
    """The names of the embedded grid's blobs that the shell's machine offers to these tasks."""


@dataclass
class Outcome:
    """The result of a bundle. If either of the last two fields is set, the others are empty."""

    reports: list[tuple[wire.Done | wire.Failed | wire.Print, bytes]] = field(default_factory=list)
    """The inner worker's messages, each with its body."""
    blobs: dict[str, wire.Fetch] = field(default_factory=dict)
    """The request that fetches each blob that the tasks have stored, by the blob's name."""
    lookups: list[str] = field(default_factory=list)
    """The paths outside the mirror that tasks have looked up, as templates for `format`."""
    missing_blob: str = ""
    """The name of a blob that a task has asked for, and that was not sent."""
    stays_because: str = ""
