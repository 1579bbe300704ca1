"""Where a peer's replicas are on its disk: a folder for each job, and in it one for each branch."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from grid.replication import aside
from grid.replication.journal.journal import (
    MARK_NAME,
    NEW_NAME,
    FaultHook,
    Journal,
    JournalDamaged,
    ReplicaInfo,
    destroy,
    no_fault,
)
from grid.storage.blobs.disk import Disk


@dataclass(frozen=True)
class ReplicaStore:
    """at: told of each named point in the work of replicas and journals."""

    folder: Path
    disk: Disk
    at: FaultHook = no_fault

    def place(self, job: bytes, branch: bytes) -> Path:
        """Return the folder of one replica."""
        return self.folder / job.hex() / f"raft-{branch.hex() or 'root'}"

    def places(self) -> list[Path]:
        """Return the folders of all replicas, whole or not."""
        found: list[Path] = []
        with suppress(FileNotFoundError):
            # There may be 10,000 ended jobs, for which `glob` is slow.
            for job in os.listdir(self.folder):
                with suppress(OSError):
                    found += [
                        self.folder / job / name
                        for name in os.listdir(f"{self.folder}/{job}")
                        if name.startswith("raft-")
                    ]
        return sorted(found)

    async def create(self, info: ReplicaInfo) -> Journal:
        """Make a new replica, which is on the disk when this returns. Raises OSError.

        A journal that is in its place could not be opened, and is set aside.
        """
        place = self.place(info.job, info.branch.name)
        if self.holds_data(place):
            aside.move(
                self.folder.parent,
                place,
                "the job's journal could not be opened, and its group replaced it",
            )
        return await Journal.create(place, info, self.disk, self.at)

    def holds_data(self, place: Path) -> bool:
        """Return True if the folder has more than a crash leaves while a journal is made or
        removed.
        """
        return any(path.name not in (NEW_NAME, MARK_NAME) for path in place.glob("*"))

    def set_aside(self, place: Path, reason: str) -> Path:
        """Keep an unreadable journal where no peer loads it, and return that path. Raises OSError.

        The job's spec and output go with it, unless an outcome or another branch still needs them.
        Without a journal they would be taken for leftovers and removed.
        """
        job = place.parent
        in_use = (job / "outcome").exists() or any(other != place for other in job.glob("raft-*"))
        return aside.move(self.folder.parent, place if in_use else job, reason)

    async def open(self, place: Path) -> Journal:
        """Return the journal of the replica in this folder. Raises as `Journal.open`."""
        journal = await Journal.open(place, self.disk, self.at)
        if self.place(journal.info.job, journal.info.branch.name) != place:
            await journal.close()
            raise JournalDamaged("this journal is of another replica")
        return journal

    async def destroy(self, place: Path) -> None:
        """Forget what is in this folder, which nobody has open. Raises OSError."""
        await destroy(place, self.disk)
