"""Creates, finds and deletes the folders in which this peer stores its replicas of job logs.

A replica is this peer's copy of a job's log, and its files are called its journal. Each job has a
folder, with one subfolder for each branch (separate history) of the job. Most jobs have only the
original history, whose subfolder is `raft-root`. `supervision.py` uses this module.
"""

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
    """The replicas below `folder`. Tests use the hook `at` to simulate a crash during a write."""

    folder: Path
    disk: Disk
    at: FaultHook = no_fault

    def place(self, info: ReplicaInfo) -> Path:
        """Return the folder of one replica."""
        return self.folder / info.job.hex() / f"raft-{info.branch.name.hex() or 'root'}"

    def places(self) -> list[Path]:
        """Return the folders of all replicas, including incomplete ones."""
        folders: list[Path] = []
        with suppress(FileNotFoundError):
            # `os.listdir` is used because there may be 10,000 ended jobs, and `glob` is slow on
            # that many folders.
            for job in os.listdir(self.folder):
                with suppress(OSError):
                    folders += [
                        self.folder / job / name
                        for name in os.listdir(f"{self.folder}/{job}")
                        if name.startswith("raft-")
                    ]
        return sorted(folders)

    async def create(self, info: ReplicaInfo) -> Journal:
        """Create the journal of a new replica. It is on disk when this returns. Raises OSError.

        The folder may still hold an old journal that could not be opened. The old journal is moved
        aside rather than overwritten.
        """
        place = self.place(info)
        if self.holds_data(place):
            aside.move(
                self.folder.parent,
                place,
                "the job's journal could not be opened, so a new replica replaced it",
            )
        return await Journal.create(place, info, self.disk, self.at)

    def holds_data(self, place: Path) -> bool:
        """Return whether the folder holds any data.

        Leftover files from an interrupted creation or deletion of a journal don't count as data.
        """
        return any(path.name not in (NEW_NAME, MARK_NAME) for path in place.glob("*"))

    def set_aside(self, place: Path, reason: str) -> Path:
        """Move an unreadable journal to a folder from which it is not loaded. Return the new path.

        If an unfinished job has no journal, its description and output are later deleted as
        leftovers. They are therefore moved too, unless the job has ended or another branch still
        needs them. Raises OSError.
        """
        job = place.parent
        in_use = (job / "outcome").exists() or any(other != place for other in job.glob("raft-*"))
        return aside.move(self.folder.parent, place if in_use else job, reason)

    async def open(self, place: Path) -> Journal:
        """Open the journal in the folder `place`. Raises the same errors as `Journal.open`."""
        journal = await Journal.open(place, self.disk, self.at)
        if self.place(journal.info) != place:
            await journal.close()
            raise JournalDamaged(f"the journal in {place} belongs to a different job or branch")
        return journal

    async def destroy(self, place: Path) -> None:
        """Delete the journal in the folder `place`, which must not be open. Raises OSError."""
        await destroy(place, self.disk)
