"""The report of `grid fsck` on the shared file system grid://."""

from msgspec import Struct

from grid.ipc.answers.values import Named


class Store(Named):
    """One machine's part of the file system."""

    keeps_names: bool
    """True if it has a replica of the catalogue."""
    used_bytes: int
    """The size of its copies."""
    quota_bytes: int
    """Its quota (`grid set --storage`)."""
    damaged: int
    """The number of its copies that are damaged and not repaired yet."""
    cache_bytes: int | None = None
    """The size of its [read cache](../use/filesystem.md#the-read-cache). It is null if the
    machine is too old to tell.
    """
    cache_limit_bytes: int | None = None
    """The limit of that cache."""


class CutOff(Named):
    """A machine that is running but can't be reached."""

    why: str
    """The reason, for people."""


class FileReport(Struct):
    """The answer to `file_requests.Check`."""

    files: int
    """The number of files in `grid://`."""
    bytes: int
    """Their total size, without copies."""
    wanted: int
    """The number of copies that each file should have: 3, or fewer if fewer running machines store
    files.
    """
    under_replicated: int
    """The number of files that have copies on running machines, but fewer than that."""
    unavailable: int
    """The number of files that have no reachable copy."""
    examples: tuple[str, ...]
    """The paths of up to 10 unavailable files."""
    only_here: int
    """The number of files whose reachable copies are all here, apart from any on machines that are
    leaving.
    """
    stale: bool
    """True if the answer may be out of date, as when most replicas of the catalogue are
    unreachable.
    """
    peers: list[Store]
    """The machines that answered."""
    absent: list[str] = []
    """The names of the known members that did not answer."""
    unreachable: list[CutOff] = []
    """The machines that are running but can't be reached from here."""
