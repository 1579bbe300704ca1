"""Keeps the large blobs of a job's output on the user's disk until they can get their names.

Output files appear only when the job has ended, but the peer downloads them as they are finished
(see `grid.peer.commands.downloads`). They wait in a hidden folder on the destination's file system,
so that a rename puts each in its place. Hidden folders are never sent with a job.

A file in the folder is named after its blob, and is complete unless its name has a suffix. The
folder stays if a download is interrupted, and the next download of the job continues with it.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from cli.destination import STAGING_PREFIX
from cli.display.console import console
from cli.display.progress import Transfer
from cli.display.text import clean, short
from grid.ipc.answers.following import Copying
from grid.ipc.control_client import Client, ControlError, typed
from grid.ipc.phrases import command, format_size

BLOBS_PER_REQUEST: Final = 5_000
"""The number of blobs that one request names. They take about a third of the largest request."""


class Staging:
    """The staging folder for downloading `job` into the folder `into`, which need not exist."""

    def __init__(self, job: str, into: Path, is_early: bool = False) -> None:
        self.is_early = is_early
        """True for `grid result --now`, which may run beside the job's final download."""
        self._job = job
        option, suffix = (" --now", "-now") if is_early else ("", "")
        self.resume = command("grid", "result", short(job), "-o", into) + option
        """The command that continues the download."""
        # `into` is not created yet, because a new folder may receive files that an existing one may
        # not. The staging folder of an earlier attempt can therefore lie in any folder above it.
        into = Path(os.path.realpath(into))
        existing_folders = [each for each in (into, *into.parents) if os.path.isdir(each)]
        candidates = [each / f"{STAGING_PREFIX}{job[:16]}{suffix}" for each in existing_folders]
        device = existing_folders[0].stat().st_dev
        # Continue an earlier attempt's folder if there is one, or else use the nearest place.
        self.folder = next((each for each in candidates if is_ours(each, device)), candidates[0])

    def begin(self, client: Client) -> None:
        """Have the peer download finished files for as long as `client` stays connected."""
        # The answer is never read. After a failure, `complete` downloads the files.
        if self._is_usable():
            client.stream("download_early", job=self._job, folder=os.fsencode(self.folder))

    def complete(self, client: Client, blobs: Mapping[str, int], files_bytes: int) -> set[str]:
        """Make the folder hold exactly `blobs`, and return those that no machine could provide.

        `blobs` maps hashes to sizes, and `files_bytes` is the size of all files that are still to
        be written. Raises ControlError if they don't fit on the disk. A blob may also be absent
        afterwards because the peer can't write to the folder.
        """
        lost: set[str] = set()
        if not self._is_usable():
            return lost
        # What has arrived needs no further space, and blobs that are not wanted are deleted.
        for path in self.folder.glob("*"):
            with suppress(FileNotFoundError):
                if path.stem in blobs:
                    files_bytes -= path.stat().st_blocks * 512
                else:
                    path.unlink()
        disk = shutil.disk_usage(self.folder.parent)
        # Some network file systems report a size of 0.
        if disk.total and files_bytes > disk.free:
            raise ControlError(
                "disk",
                f"the job's files need another {format_size(files_bytes)}, but the disk of "
                f"{clean(str(self.folder.parent))} has only {format_size(disk.free)} free",
            )
        missing = [
            hash_and_size for hash_and_size in blobs.items() if self.path(hash_and_size[0]) is None
        ]
        unrequested_bytes = sum(size for _, size in missing)
        progress = Transfer(sum(blobs.values()))
        for start in range(0, len(missing), BLOBS_PER_REQUEST):
            batch = missing[start : start + BLOBS_PER_REQUEST]
            unrequested_bytes -= sum(size for _, size in batch)
            stream = client.stream(
                "download", job=self._job, folder=os.fsencode(self.folder), blobs=batch
            )
            for _, data, _ in stream:
                progress.show(unrequested_bytes + typed(Copying, data).missing)
            lost.update(typed(list[str], stream.result))
        return lost

    def path(self, blob: str) -> str | None:
        """Return the path of the complete blob, or None if it is not in the folder."""
        path = os.path.join(self.folder, blob)
        return path if os.path.isfile(path) and self._is_usable() else None

    def drop(self, blob: str) -> None:
        """Delete a blob that no further file needs, unless it has been moved to its name."""
        if path := self.path(blob):
            os.unlink(path)

    def mention(self) -> None:
        """Tell the user how to continue, if the folder exists."""
        if os.path.isdir(self.folder):
            console.say(
                f"The files that have arrived so far are kept in {clean(str(self.folder))}. "
                f"To get all files: {self.resume}"
            )

    def remove(self) -> None:
        """Delete the folder, if it exists."""
        shutil.rmtree(self.folder, ignore_errors=True)

    def _is_usable(self) -> bool:
        return not os.path.lexists(self.folder) or is_ours(self.folder)


def is_ours(folder: str | Path, device: int | None = None) -> bool:
    """Return whether `folder` is this user's, and no link. In /tmp, anyone could have made it."""
    try:
        status = os.lstat(folder)
    except OSError:
        return False
    return (
        stat.S_ISDIR(status.st_mode)
        and status.st_uid == os.getuid()
        and device in (None, status.st_dev)
    )
