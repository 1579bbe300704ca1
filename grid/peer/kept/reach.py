"""Finds out for `grid show` whether all output files of an ended job can be downloaded now.

The files are blobs on several machines, some of which may be off. This module fetches the job's
list of files, asks the reachable machines which of the blobs they have (see `holdings.py`), and
counts the files that none of them has.
"""

from __future__ import annotations

import secrets
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc.control_client import ControlError
from grid.protocol import codec, listing
from grid.protocol.job import JobId, Outcome
from grid.scheduler.summary import machines_in
from grid.storage.blobs.blob import BLOB_ERRORS

if TYPE_CHECKING:
    from grid.ipc.answers.jobs import Description
    from grid.peer.jobs.held_files import HeldFiles
    from grid.peer.kept.holdings import Census, Holdings

PAGES_S: Final = 30.0
"""The time limit for fetching a long list of files. Without the list, no file can be downloaded."""


async def add_reach(shown: Description, holdings: Holdings, held_files: HeldFiles) -> None:
    """Fill in `kept_on` and `unreachable_files` of an ended job. Raises ControlError."""
    job = JobId(bytes.fromhex(shown.id))
    files_by_blob = await _files_by_blob(job, held_files) if shown.files else Counter()
    blobs = list(files_by_blob or ())

    def missing(census: Census) -> list[bytes]:
        return [blob for blob in blobs if not census.states[job, blob]]

    # The job's id, in place of a blob's, stands for its outcome and its printed output.
    parts = [(job, name) for name in (job, *blobs)]
    census = await holdings.census(parts, lambda found: not missing(found), machines_in(shown))
    holders = {peer for states in census.states.values() for peer in states}
    shown.kept_on = sorted(peer.hex() for peer in holders)
    if files_by_blob is None:
        shown.unreachable_files = shown.files
    else:
        shown.unreachable_files = sum(map(files_by_blob.__getitem__, missing(census)))


async def _files_by_blob(job: JobId, held_files: HeldFiles) -> Counter[bytes] | None:
    """Return the number of files in each blob, or None if their list can't be had."""
    pin_owner = f"reach:{secrets.token_hex(8)}"
    try:
        with trio.move_on_after(PAGES_S), suppress(ControlError, OSError, *BLOB_ERRORS):
            outcome = codec.decode((await held_files.queries.ask(job, "outcome", {}))[1], Outcome)
            files = await held_files.listed(job, outcome, pin_owner)
            stored_files = (
                file for file in files if file.whole and file.name != listing.PLACEHOLDER
            )
            return Counter(bytes.fromhex(file.blob) for file in stored_files)
        return None
    finally:
        held_files.copy_holder.store.unpin(pin_owner)
