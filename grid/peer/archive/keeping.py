"""Saves an ended job's calls and results, so that `--reuse` and `grid retry` can use them later.

The calls and results are in the job's Raft log, which is deleted after the job ends. Before that,
each peer with a replica of the log calls `keep`, which writes two files into the job's folder:

    folders.REUSABLE        a `Kept`, whose main part is the *call index* (`book.Earlier`): the
                            job's stages, with the arguments and results of their tasks
    folders.REUSABLE_BLOBS  the blobs that reuse needs, such as large results and the job's code

The peer's archive of ended jobs protects those blobs from eviction, and counts them towards its
share of the disk. When a user later types `grid submit --reuse`, the submitting peer asks one of
these peers for the index (see `grid.peer.reuse.requests`).

A long job has moved its older history out of the log, into blobs called *volumes*. Reading them is
slow, and most jobs are never reused. `keep` therefore indexes only the recent history, and saves a
snapshot that refers to the volumes. `whole` builds the complete index on demand.

A later job must know whether its `--env` values are the same, but those may be secrets. Only their
names and a keyed digest are therefore kept. The digest's key is derived from the job's own key, and
is encrypted on the disk. Only the machines of the job's owner are given it, so other members can't
test guesses against the digest.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from blake3 import blake3
from msgspec.structs import replace

from dht.core.identity import Identity
from grid.ipc.patterns import SMALL_INPUTS_BYTES_MAX
from grid.ipc.reuse import book
from grid.peer.archive import folders
from grid.protocol import codec, env_encryption
from grid.protocol.codec import BlobSizes
from grid.protocol.job import FINISHED, first_leader
from grid.replication.state import exposure
from grid.replication.state.snapshot import decode_state, encode_state
from grid.scheduler.recorder import recorded_leaders
from grid.scheduler.reuse import earlier
from grid.scheduler.summary import unpack_outcome
from grid.storage.blobs.blob import BlobId
from grid.storage.copies import owner_of

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.storage.blobs.store import BlobStore

INHERITED_DOMAIN: Final = b"inherited variables"
KEY_DOMAIN: Final = "grid/reuse-env/1"
log = logging.getLogger(__name__)


class Kept(msgspec.Struct, array_like=True, frozen=True):
    """The content of the file `folders.REUSABLE`."""

    earlier: bytes
    """The encoded call index (`book.Earlier`)."""
    env_digest: bytes
    wrapped_key: bytes
    """The key of `env_digest`, encrypted so that only this peer can read it."""
    sealed: tuple[bytes, tuple[int, ...]] | None = None
    """The job's last snapshot and its leaders' Raft terms, or None if the job has no volumes.
    `earlier` lacks the compacted history in the volumes, and `whole` restores it from these.
    """
    wrapped_inherited: bytes = b""
    """The variables that `JobSpec.inherited` names, encrypted like `wrapped_key`."""


def env_digest(env: Mapping[str, str], key: bytes) -> bytes:
    """Return the keyed digest of a job's variables. A job without any has an empty key."""
    return blake3(codec.encode(sorted(env.items())), key=key or bytes(32)).digest()


def env_key(kept: Kept, job: bytes, identity: Identity) -> bytes:
    """Return the key of `kept.env_digest`. Raises RefusedError if another peer has wrapped it."""
    return env_encryption.unwrap(kept.wrapped_key, job + KEY_DOMAIN.encode(), identity)


def inherited(kept: Kept, job: bytes, identity: Identity) -> dict[str, str]:
    """Return a job's inherited variables. Raises what `env_key` raises, or CodecError."""
    data = env_encryption.unwrap(kept.wrapped_inherited, job + INHERITED_DOMAIN, identity)
    return codec.decode(data, dict[str, str]) if data else {}


def keep(replica: Replica, folder: Path, identity: Identity, store: BlobStore) -> list[bytes]:
    """Write the reusable part of an ended job to its folder, unless this replica lacks it.

    Return the blobs that it needs. An error of the disk is only logged, and the job then can't be
    reused from this machine.
    """
    state = replica.job_state
    spec = replica.spec
    # Reuse must know which results may depend on data outside the job, such as the network (their
    # *exposure*). A stored log may be too old to have that. It doesn't matter for a job that has
    # opened no stage (`next_stage` is 0), which has no results.
    if state.outcome is None or (state.next_stage and not exposure.is_recorded(state.notes)):
        return []
    # 1. Build `Kept`. With the Raft terms (`epochs`) in which the job had a leader, `extract` can
    # check that every one of those leaders has logged the exposure.
    epochs = [epoch for _, epoch in recorded_leaders(replica, first_leader(spec))]
    variables = env_encryption.decrypt_env(spec, replica.key)
    typed = tuple(name for name in variables if name not in spec.inherited)
    untyped = {name: variables[name] for name in variables if name not in typed}
    call_index = replace(earlier.extract(replica.job, state, epochs), variables=typed)
    has_succeeded = unpack_outcome(state.outcome).state == FINISHED
    if has_succeeded:
        call_index = replace(call_index, programs={})
    # `replica.key` encrypts the job's `--env` values. It is empty if there are none, and the
    # digest's key is then empty too.
    key = replica.key and blake3(replica.key, derive_key_context=KEY_DOMAIN).digest()
    kept = Kept(
        codec.encode(call_index),
        env_digest(variables, key),
        env_encryption.wrap(key, replica.job + KEY_DOMAIN.encode(), identity),
        (encode_state(state), tuple(epochs)) if state.compacted_history.volumes else None,
        env_encryption.wrap(
            codec.encode(untyped) if untyped else b"", replica.job + INHERITED_DOMAIN, identity
        ),
    )
    # 2. Collect the blobs to keep: for `--reuse`, for `grid retry`, and for the volumes.
    blobs: BlobSizes = {}
    # `--reuse` needs blobs only if some stage has results, and has the hashes (`stage.key`) by
    # which a later job recognises the same call. If the job has volumes (`kept.sealed`), such a
    # stage may be hidden in them. The blobs are the job's code and input files, which are compared
    # with the new job's, and those that hold arguments and results.
    if kept.sealed or any(stage.key and stage.results for stage in call_index.stages):
        blobs = {ref.id: ref.size for ref in (spec.code, spec.inputs) if ref is not None}
        blobs |= {part.blob: part.blob_size for part in earlier.parts_of(call_index)}
    # `replica.info.blobs` lists the files that a peer needs in order to run the job's script.
    inputs = {blob: size for blob, size in replica.info.blobs if store.has(BlobId(blob))}
    is_small = sum(inputs.values()) <= SMALL_INPUTS_BYTES_MAX
    if is_small and not has_succeeded:
        # `grid retry` needs all that the job was submitted with. Large inputs would crowd out the
        # results, so they only stay in the machines' caches.
        blobs |= inputs
    if kept.sealed or call_index.programs:
        # Only reading the volumes, or the records of resumable programs, would tell which blobs
        # they refer to. Keep the volumes, and every blob that this machine has pinned for the job.
        blobs |= {blob: store.size(blob) or 0 for blob in store.pinned_by(owner_of(replica.job))}
        # Each `stored` is a piece of `size` bytes within a blob of `blob_size` bytes.
        blobs |= {
            stored.blob: stored.blob_size
            for stored in state.compacted_history.blobs()
            if stored.size
        }
    try:
        # The files are not synced. If a power cut damages them, the tasks merely run again.
        (folder / folders.REUSABLE_BLOBS).write_bytes(codec.encode(list(blobs.items())))
        (folder / folders.REUSABLE).write_bytes(codec.encode(kept))
    except OSError as error:
        log.warning(
            "the results of %s can't be kept for --reuse: %s. "
            "Unless another machine keeps them, their tasks would have to run again. "
            "To check the disk: grid doctor",
            spec.name,
            error,
        )
        return []
    return list(blobs)


def programs(folder: Path) -> Mapping[str, bytes]:
    """Return the notes about an ended job's resumable programs, or none if they are not kept."""
    try:
        kept = codec.decode(folders.read(folder / folders.REUSABLE), Kept)
        return codec.decode(kept.earlier, book.Earlier).programs
    except (OSError, codec.CodecError):
        return {}


async def whole(kept: Kept, job: bytes, store: BlobStore) -> bytes:
    """Return the encoded `book.Earlier`, completed from the volumes that this machine has.

    Raises OSError or ValueError.
    """
    if kept.sealed is None:
        return kept.earlier
    snapshot, epochs = kept.sealed
    state = decode_state(snapshot)
    paths = [
        (each, await store.path(BlobId(each.blob))) for each in state.compacted_history.volumes
    ]

    def extract() -> bytes:
        earlier.restore_history(
            state, ((volume, path.read_bytes()) for volume, path in paths if path)
        )
        variables = codec.decode(kept.earlier, book.Earlier).variables
        return codec.encode(replace(earlier.extract(job, state, epochs), variables=variables))

    return await trio.to_thread.run_sync(extract, abandon_on_cancel=True)
