"""Remembers which blobs in this peer's store are wheels.

A job's lock (its list of pinned packages) names a wheel by its SHA-256 hash, but the store names a
blob by its BLAKE3 hash. The wheel cache maps one to the other, so that later jobs and other members
reuse a wheel. It pins nothing: if the store evicts a wheel, that wheel is simply fetched again. The
list survives a restart, and a damaged list counts as empty.

A wheel is normally trusted because the lock has its hash. Jobs also need msgspec, which the lock
need not list (see `own_package.py`). Such a wheel is trusted by its origin instead, which is
recorded as its *voucher*.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name, canonicalize_version

from dht.atomic import replacing
from grid.protocol import codec
from grid.protocol.job import WHEEL_NAME, WheelRef
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.store import BlobStore
from grid.worker.processes.wheels import Pin

RECORDS_MAX: Final = 4_096
"""The number of the newest wheels that are remembered. It allows for about ten large projects."""
WHEEL_BYTES_MAX: Final = 4 << 30
"""The size of the largest wheel that is exchanged. PyTorch with CUDA has about 2.5 GiB."""

Ranks: TypeAlias = Mapping[str, int]
"""The tags of the wheels that a machine can load, each with its rank. The best has rank 0."""


def ranks_of(tags: Iterable[str]) -> Ranks:
    """Return the ranks of tags that are listed with the best first."""
    return {tag: rank for rank, tag in enumerate(tags)}


def rank(tag: str, ranks: Ranks) -> int | None:
    """Return the best rank of a wheel's tag, or None if the wheel doesn't fit.

    A tag such as "py2.py3-none-any" stands for all combinations of its three parts.
    """
    parts = [part.split(".") for part in tag.split("-")[-3:]]
    combinations = map("-".join, itertools.product(*parts))
    return min((ranks[each] for each in combinations if each in ranks), default=None)


def sha256_of(path: Path) -> str:
    """Return the hash by which a lock would name a file. This blocks while it reads."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


class StoredWheel(codec.Struct, frozen=True):
    """A wheel in the store."""

    wheel: WheelRef
    sha256: str
    voucher: bytes = b""
    """The id that says which jobs may use the wheel without a hash in their lock. This peer's id
    allows all jobs, a submitter's id allows that peer's jobs, a job's id allows that job, and b""
    allows none.
    """


@dataclass(frozen=True)
class Wanted:
    """A package, and the conditions under which a wheel counts as that package."""

    name: str
    version: str
    hashes: frozenset[str] = frozenset()
    """The SHA-256 hashes in the job's lock."""
    vouchers: tuple[bytes, ...] = ()
    """The accepted values of `StoredWheel.voucher`, for a package that no lock lists."""
    versions: str = ""
    """A specifier of the versions that may take the place of `version`, or ""."""

    @classmethod
    def of(cls, pin: Pin) -> Wanted:
        """Return the package that a line of a lock asks for."""
        words = (word.lower().partition("--hash=sha256:") for word in pin.line.split())
        return cls(pin.name, pin.version, frozenset(digest for _, _, digest in words if digest))

    @property
    def key(self) -> str:
        """The package's name in messages between peers."""
        return self.name if self.vouchers else f"{self.name}=={self.version}"

    def rank(self, file_name: str, ranks: Ranks) -> int | None:
        """Return the rank of a file, or None unless it names a fitting wheel of this package."""
        if not WHEEL_NAME.fullmatch(file_name):
            return None
        name, version, *_ = file_name.split("-")
        if canonicalize_name(name) != self.name:
            return None
        with suppress(ValueError):
            # As in a requirement, "2.1" also stands for a local version such as "2.1+cpu".
            exact = canonicalize_version(self.version)
            if SpecifierSet(self.versions or f"=={exact}").contains(version, prereleases=True):
                return rank(file_name.removesuffix(".whl"), ranks)
        return None

    def rules_out(self, sha256: str) -> bool:
        """Return whether a lock lists this package, but no file with this hash."""
        return not self.vouchers and sha256 not in self.hashes

    def accepts(self, record: StoredWheel) -> bool:
        """Return whether the wheel's hash is in the lock, or its voucher is an accepted one."""
        return record.sha256 in self.hashes or record.voucher in self.vouchers


class WheelCache:
    """The list of this peer's wheels, which is stored in the file `path`."""

    def __init__(self, path: Path, store: BlobStore) -> None:
        self._path = path
        self._store = store
        self._records: list[StoredWheel] = []
        with suppress(OSError, codec.CodecError):
            self._records = codec.decode(path.read_bytes(), list[StoredWheel])

    def find(self, wanted: Wanted, ranks: Ranks) -> WheelRef | None:
        """Return the stored wheel of a package that fits best, or None."""
        ranked_wheels = [
            (wheel_rank, record.wheel)
            for record in reversed(self._records)
            if wanted.accepts(record)
            and self._store.has(BlobId(record.wheel.blob.id))
            and (wheel_rank := wanted.rank(record.wheel.name, ranks)) is not None
        ]
        # Among wheels of the same rank, the one that was added last wins.
        _, best_wheel = min(ranked_wheels, key=lambda each: each[0], default=(None, None))
        return best_wheel

    def add(self, record: StoredWheel) -> None:
        """Remember a wheel whose hash has been computed on this machine."""
        self._records = [*(each for each in self._records if each != record), record][-RECORDS_MAX:]
        # If the list can't be written, the wheel is only fetched again after a restart.
        with suppress(OSError):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with replacing(self._path) as file:
                file.write(codec.encode(self._records))
