"""Has a job's code and input files copied, so that the job can continue on another machine.

Every replica keeps the blobs that the job's spec names, such as its code, lock and manifest. It
also keeps the packs, which are the blobs with the input files, if they are small. Larger inputs are
spread over the machines (see `grid.storage.copy_plan`), and a leader fetches only those that its
script opens.

The *spec* is the job's signed description, the *lock* lists its pinned packages, and the *manifest*
lists its input files with their packs.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import astuple

from dht.core.identity import short_id
from grid.ipc.patterns import SMALL_INPUTS_BYTES_MAX
from grid.protocol.codec import BlobSizes, SizedBlob
from grid.protocol.job import BlobRef, JobSpec, Stored
from grid.storage.blobs.blob import BlobId, StoreFull
from grid.storage.blobs.manifest import Manifest

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager

LISTED_MAX: Final = 16_384
"""The most blobs that the invitation to a replica lists, which keeps it within one message. The
packs of a larger job are found in its manifest.
"""
MANIFEST_RETRY_S: Final = 2.0
"""The pause before the manifest is searched for again, if no reachable peer has it."""
log = logging.getLogger(__name__)


def named(spec: JobSpec) -> BlobSizes:
    """Return the sizes of the job's blobs other than its packs."""
    values = (*astuple(spec), *(wheel.blob for wheel in spec.wheels))
    return {ref.id: ref.size for ref in values if isinstance(ref, BlobRef)}


def listed(spec: JobSpec, blobs: Iterable[BlobRef]) -> list[SizedBlob]:
    """Return the name and size of those of a new job's `blobs` that each replica is told about."""
    sizes = {ref.id: ref.size for ref in blobs}
    return list((sizes if len(sizes) <= LISTED_MAX else named(spec)).items())


async def keep_inputs(
    replica: Replica,
    copies: CopyManager,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Register the job's blobs with `copies`, which keeps enough copies of each on other machines.

    The task counts as started once the listed blobs are tracked.
    """
    spec_blobs = named(replica.spec)
    packs = {blob: size for blob, size in replica.info.blobs if blob not in spec_blobs}
    is_large = sum(packs.values()) > SMALL_INPUTS_BYTES_MAX
    for blob, size in replica.info.blobs:
        if is_large and blob in packs:
            copies.spread_input(blob, size)
        else:
            copies.add(blob, size, vital=True)
    task_status.started()
    # A job with more than `LISTED_MAX` blobs lists no packs, so they are read from its manifest.
    if not packs and replica.spec.inputs is not None:
        for blob, size in await _packs_in(replica.spec.inputs, copies):
            copies.spread_input(blob, size)
    copies.has_all_inputs.set()


async def _packs_in(manifest: BlobRef, copies: CopyManager) -> list[SizedBlob]:
    """Return the name and size of each pack in a manifest, waiting until that can be fetched."""
    store = copies.store
    while True:
        try:
            # Asking for one byte at offset 0 downloads the whole blob, if any peer has it.
            await copies.fetch(Stored(manifest.id, manifest.size, 0, 1))
            if path := await store.path(BlobId(manifest.id)):
                packs = (await store.disk.run(Manifest.read, path)).packs
                return [(blob, pack.size) for blob, pack in packs.items()]
        except ValueError:
            # The job's run reads the manifest too, and reports what is wrong with it.
            return []
        except (OSError, StoreFull) as error:
            log.debug("the manifest of job %s can't be read: %s", short_id(copies.job), error)
        await trio.sleep(MANIFEST_RETRY_S)
