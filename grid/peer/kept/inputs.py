"""Deletes the script and the input files of a job that `grid forget` removes.

After a job's end, these blobs stay in the store as a cache, so that the next job with the same
inputs sends nothing. The store doesn't know which jobs they belong to. This module therefore reads
each job's *manifest*, the list of its input files and of the blobs (*packs*) that contain them. A
blob that another running or archived job also uses is spared.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from grid.peer.archive.archive import inputs_of
from grid.peer.archive.retention import delete_pinned
from grid.protocol.job import JobId
from grid.storage.blobs.blob import BLOB_ERRORS, BlobId
from grid.storage.blobs.manifest import Manifest

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.storage.blobs.store import BlobStore


async def unshared(
    job: JobId, more: Collection[bytes], jobs: JobRegistry, store: BlobStore
) -> list[bytes]:
    """Return the job's input blobs, except those that other kept or running jobs use.

    `more` lists further input blobs of the job, which another machine has named.
    """
    inputs_by_job = {
        job_id: inputs_of(entry.spec) for job_id, entry in jobs.announcements() if entry.live
    }
    inputs_by_job |= {hosted.job: inputs_of(hosted.spec) for hosted in jobs.hosted_jobs()}
    inputs_by_job |= {job_id: entry.inputs for job_id, entry in jobs.archived.entries.items()}
    entry = jobs.announced(job)
    job_inputs = inputs_by_job.pop(job, inputs_of(entry.spec) if entry is not None else ())
    unshared_blobs = dict.fromkeys([*more, *await _with_packs(job_inputs, store)])
    for other_inputs in dict.fromkeys(inputs_by_job.values()):
        for blob in await _with_packs(other_inputs, store) if unshared_blobs else ():
            unshared_blobs.pop(blob, None)
    return list(unshared_blobs)


async def _with_packs(inputs: tuple[bytes, ...], store: BlobStore) -> list[bytes]:
    """Extend a result of `inputs_of` by the packs in its manifest, if this machine has that."""
    with suppress(OSError, *BLOB_ERRORS):
        # `inputs` is (code,) or (code, manifest).
        if len(inputs) > 1 and (path := await store.path(BlobId(inputs[1]))):
            return [*inputs, *(await store.disk.run(Manifest.read, path)).packs]
    return list(inputs)


def free(blobs: Iterable[bytes], store: BlobStore) -> None:
    """Delete each of these blobs as soon as nothing has it pinned."""
    # The store deletes by the owner of a pin, so the blobs first get a common owner.
    for blob in filter(store.has, map(BlobId, blobs)):
        store.pin("forgotten", blob)
    delete_pinned(store, "forgotten")
