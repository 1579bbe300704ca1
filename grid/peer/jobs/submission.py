"""Turns a submission from this machine's user into a signed job.

`grid submit` packs a script into files in the peer's staging folder, and sends the peer a
dictionary (the submission) with their paths and the job's options. This module moves those files
into the peer's store, where they become blobs. It then builds the job's description (the
`JobSpec`), chooses the peers that will store replicas of the job's log, and signs the spec.

The blobs are pinned (marked as in use) under a temporary name, so that the store can't evict them
before the job pins them itself. A rejected submission releases its pins and raises ControlError.

Input files travel in blobs called *packs*. These may be large, so they are renamed into the store
without being read, and are flushed to the disk in the background. `grid submit` first asks which
packs the peer has (the request `stock`), and stages only the others.
"""

from __future__ import annotations

import os
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from dht.core.membership import Membership, Role
from grid.ipc import gpu_memory, script_header
from grid.ipc.control_client import ControlError
from grid.ipc.job_numbers import ARRAY_RUNS_MAX, number_of
from grid.ipc.phrases import format_size
from grid.ipc.units import IDLE_S_MAX, checked_gpus, checked_grace, too_little_memory
from grid.peer.asking import for_each
from grid.peer.members.profile import user
from grid.peer.params import bad_request
from grid.protocol import env_encryption, limits
from grid.protocol.checkout import Checkout
from grid.protocol.job import (
    WHEEL_NAME,
    WHEELS_MAX,
    BlobRef,
    InPlace,
    JobKind,
    JobOptions,
    JobSpec,
    SignedSpec,
    Steps,
    WheelRef,
    job_id,
    sign_spec,
)
from grid.protocol.policy import ALLOW_NETWORK, Refusal
from grid.protocol.queueing import needs_of
from grid.protocol.traits import NeedNames, Trait, traits_in
from grid.replication.raft.limits import MEMBERS_MAX
from grid.scheduler.obstacles import in_words
from grid.storage.blobs.blob import BlobId, BlobMissing, StoreFull
from grid.storage.blobs.manifest import names_in
from grid.storage.blobs.store import BlobStore
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.kademlia.contact import Contact
    from dht.node import Node
    from grid.peer.control import Call
    from grid.peer.policy.access import Access
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

REPLICAS_MAX: Final = MEMBERS_MAX - 1
"""A larger `--replicas` is lowered to this. New members join a Raft group one at a time, as
learners, so one place stays free.
"""
CANDIDATES_ASKED: Final = 2
"""The desired number of candidates for each replica of the job's log. A candidate is a connected
peer that may run the job. If there are too few, this peer connects to more. The replicas preferably
go to the candidates that have been running longest.
"""
CANDIDATES_S: Final = 0.5
"""The time that a submission waits for more connections if it has too few candidates."""
SEARCHED_MAX: Final = 256
"""If no connected peer can run a job, this peer tries at most this many others."""
SEARCH_S: Final = 3.0
"""The time limit for making those connections."""
FLUSH_AFTER_S: Final = 3.0
"""The delay before packs are flushed. Flushing at once would slow the writes that start the job."""
NONCES_MAX: Final = 32
"""The tries to find free numbers for a job. Beyond 50,000 known jobs, the best may have to do."""
MORE_ROOM: Final = "free space, or give the peer a home on a larger disk"


@dataclass
class Submissions:
    """Accepts the jobs that this machine's user submits."""

    membership: Membership
    store: BlobStore
    node: Node
    mesh: Mesh
    choose: Callable[[JobSpec], list[PeerId]]
    """A function that returns the peers that will store a job's log, with this peer first."""
    rng: random.Random
    access: Access
    check_owners: Callable[[JobSpec, Access], None]
    reuse: Callable[[JobSpec, dict[str, Any], str], Awaitable[tuple[JobSpec, BlobRef]]]
    """A function that adds the reusable results to a spec (see `grid.peer.reuse.requests`)."""
    retry: Callable[[dict[str, Any], str, bytes], Awaitable[tuple[JobSpec, list[BlobRef]]]]
    """A function that makes the spec of `grid retry` (see `grid.peer.reuse.retries`)."""
    place_detached: Callable[[JobSpec, str], Awaitable[JobSpec]]
    """A function that says where a detached job may start (see `grid.peer.queue.placement`)."""
    place_watched: Callable[[JobSpec, dict[str, Any]], Awaitable[JobSpec]]
    """A function that does so for a watched job and its submission (`grid.peer.queue.watched`)."""
    known_jobs: Callable[[], Iterable[bytes]]
    """A function that returns the ids of all jobs that this peer knows of."""
    _unflushed: dict[BlobId, None] = field(default_factory=dict)
    """The packs that may not be on the disk yet. The store's quota bounds their number."""
    _adopted: trio.Event = field(default_factory=trio.Event)

    def declare(self, wiring: Wiring) -> None:
        """Handle the request that precedes a submission, and flush packs in the background."""
        wiring.methods(self.stock)
        wiring.task(self.flush)

    async def stock(self, call: Call) -> None:
        """Prepare for a job's input files, and reply with the hashes of the packs that are here.

        The file "hashes" lists the packs that the client expects this peer to have. Those that it
        has stay pinned until the client disconnects. "size" is the size of all the job's packs. If
        the others can't fit, the request fails before the client has copied anything.
        """
        store = self.store
        pin_owner = f"stock:{secrets.token_hex(8)}"
        try:
            expected_packs = names_in(await trio.Path(str(call.params["hashes"])).read_bytes())
            stored_packs = [blob for blob in expected_packs if await self._hold(blob, pin_owner)]
            new_bytes = call.params["size"] - sum(store.size(blob) or 0 for blob in stored_packs)
            if new_bytes > (room := max(0, store.quota_bytes - store.pins.total_bytes)):
                text = (
                    f"the job's new input files take {format_size(new_bytes)}, but this machine's "
                    f"peer has room for {format_size(room)}"
                )
                raise ControlError(
                    "disk-full", text, f"{MORE_ROOM}, and restart the peer: grid set --restart"
                )
            # `leave_free` evicts unpinned blobs until the disk has this many free bytes, if it can.
            store.leave_free(new_bytes + limits.FREE_BYTES_MIN)
            await call.event("held", body=b"".join(stored_packs))
            await call.reply()
            # Keep the pins until the client disconnects, which cancels this handler.
            await trio.sleep_forever()
        except OSError as error:
            raise _unreadable(error) from None
        finally:
            store.unpin(pin_owner)

    async def flush(self) -> None:
        """Make the adopted packs survive a power cut. This runs for as long as the peer does."""
        while True:
            await self._adopted.wait()
            await trio.sleep(FLUSH_AFTER_S)
            packs, self._unflushed, self._adopted = self._unflushed, {}, trio.Event()
            for blob in packs:
                await trio.lowlevel.checkpoint()
                # `secure` flushes a blob, and "" means that it adds no pin. Errors are ignored,
                # because a lost pack is fetched from other machines when it is needed.
                with suppress(BlobMissing, StoreFull, OSError):
                    await self.store.secure(blob, "")

    async def _hold(self, blob: BlobId, pin_owner: str) -> bool:
        """Pin a blob, and return whether the store has it undamaged."""
        await trio.lowlevel.checkpoint()
        # The pin comes first, so that a blob that is found intact can't be evicted afterwards.
        self.store.pin(pin_owner, blob)
        return await self.store.intact(blob)

    async def _adopt_packs(self, index: Path, pin_owner: str) -> list[BlobRef]:
        """Move the staged packs into the store, and return all packs that `index` lists.

        The file `index` holds the packs' hashes, one after another. Each pack that the store lacks
        is staged in the same folder, with its hash in hex as its name.
        """
        packs = []
        for blob in names_in(await trio.Path(index).read_bytes()):
            if not await self._hold(blob, pin_owner):
                await self.store.adopt(index.with_name(blob.hex()), owner=pin_owner, blob=blob)
            packs.append(BlobRef(bytes(blob), self.store.size(blob) or 0))
            self._unflushed[blob] = None
        self._adopted.set()
        return packs

    def check_allowed(self) -> None:
        """Raise ControlError unless this member may submit jobs."""
        if not self.membership.roles & Role.SUBMIT:
            hint = (
                "to change its role, type grid leave --forget, then join with an invite from: "
                "grid invite --role member"
            )
            raise ControlError("role", "this machine's membership doesn't let it submit jobs", hint)

    async def accept(
        self, submission: dict[str, Any], pin_owner: str, *, is_detached: bool = False
    ) -> tuple[JobSpec, SignedSpec, list[BlobRef], bytes]:
        """Store a submission's files, and return (spec, signed spec, blobs, key).

        The blobs are pinned under the name `pin_owner`. The key decrypts the job's environment
        variables, and is empty if there are none. Raises ControlError if the submission is
        rejected. The pins are then released, as they are on cancellation.
        """
        self.check_allowed()
        key = secrets.token_bytes(env_encryption.KEY_BYTES) if submission.get("env") else b""
        try:
            # 1. Build the spec, from an earlier job for `grid retry`, or else from the staged
            # files.
            make = self.retry if submission.get("retry") else self._make
            spec, blobs = await make(submission, pin_owner, key)
            if submission.get("reuse"):
                # `book` is the blob that lists the earlier results which this job may reuse.
                spec, book = await self.reuse(spec, submission, pin_owner)
                blobs.append(book)
            # A retry too runs only on this release, whichever ran the job before.
            spec = replace(spec, needs=(*traits_in(spec.needs), self.access.jobs.needs.own_name))
            # 2. Choose the replicas, and check that `--verify` has machines of enough owners.
            spec = await self._choose_replicas(
                spec, bool((submission.get("options") or {}).get("here"))
            )
            self.check_owners(spec, self.access)
            # 3. Decide where a job that queues may start. Only a retry has a placement already,
            # copied from the old spec. That is decided anew, but a script that was tied to this
            # machine stays tied to it.
            stays = spec.placement is not None and spec.placement.on == self.mesh.id
            spec = replace(spec, placement=None, is_unreserved=False)
            if is_detached:
                spec = await self.place_detached(spec, "here" if stays else script_on(submission))
            else:
                spec = await self.place_watched(spec, submission)
            # If a script makes calls, its resources are for the tasks, which wait for them.
            if spec.is_unreserved and submission.get("makes_no_calls"):
                elsewhere = "If another one has it, add --script-on any. "
                raise ControlError(
                    "usage",
                    f"no machine that may run the script has {in_words(needs_of(spec))}",
                    "see what the machines offer with grid status. "
                    + ("" if script_on(submission) == "any" else elsewhere)
                    + "To run without it, leave out --gpus, --memory or --tag",
                )
            spec = replace(spec, is_unreserved=spec.is_unreserved and is_detached)
        except (ControlError, trio.Cancelled):
            self.store.unpin(pin_owner)
            raise
        except OSError as error:
            self.store.unpin(pin_owner)
            raise _unreadable(error) from None
        except (KeyError, TypeError, msgspec.ValidationError) as error:
            self.store.unpin(pin_owner)
            raise bad_request(f"the submission is malformed ({error!r})") from None
        except StoreFull as error:
            self.store.unpin(pin_owner)
            raise ControlError("disk-full", str(error), MORE_ROOM) from None
        return *self._sign(spec), blobs, key

    def _sign(self, spec: JobSpec) -> tuple[JobSpec, SignedSpec]:
        """Sign a spec, with a nonce that keeps its numbers apart from those of all known jobs."""
        taken = [number_of(job.hex()) for job in self.known_jobs()]
        by_distance = {}
        for _ in range(NONCES_MAX):
            signed = sign_spec(spec, self.membership.identity, self.membership.chain)
            number = number_of(job_id(signed.payload).hex())
            distance = min((abs(number - other) for other in taken), default=ARRAY_RUNS_MAX)
            by_distance[distance] = spec, signed
            if distance >= ARRAY_RUNS_MAX:
                break
            spec = replace(spec, nonce=secrets.token_bytes(len(spec.nonce)))
        return by_distance[max(by_distance)]

    def notes(self, spec: JobSpec, submission: dict[str, Any]) -> list[str]:
        """Return notes for the submitter about lowered options and risks to the job."""
        # `explain` says which machines won't run the job, and how to change that.
        notes = [reason.text for reason in self.access.explain(spec)]
        replicas = job_options(submission.get("options") or {}).replicas
        if replicas > REPLICAS_MAX:
            notes.append(
                f"--replicas {replicas} was lowered to the maximum of {REPLICAS_MAX}. "
                "No action is needed"
            )
        elif replicas < spec.options.replicas:
            notes.append(
                f"--replicas {replicas} was raised to {spec.options.replicas}, because the script "
                "needs the network and must run on another machine. "
                f"To run such jobs here, type: {ALLOW_NETWORK}"
            )
        if problem := too_little_memory(spec.options.memory_bytes):
            notes.append(problem)
        if not self.access.trust.policy.sandbox and not self.access.refusal(spec):
            notes.append(
                "this machine has no sandbox: here the job has all your user's rights. See: grid "
                "doctor"
            )
        return notes

    async def _choose_replicas(self, spec: JobSpec, here: bool) -> JobSpec:
        """Return the spec with `replicas` set to the peers that will store the job's log.

        Raises ControlError if no peer may run the job. If `here` is true, the job has to run on
        this machine, so ControlError is also raised if this peer refuses it.
        """
        if spec.options.replicas > REPLICAS_MAX:
            spec = replace(spec, options=replace(spec.options, replicas=REPLICAS_MAX))
        # Connect to more peers if `choose` would have too few candidates. `access.runners` returns
        # the candidates among the given peers.
        candidate_shortfall = CANDIDATES_ASKED * spec.options.replicas - len(
            self.access.runners(self.mesh.connected(), spec)
        )
        await self._connect(self.node.contacts(), candidate_shortfall, CANDIDATES_S)
        # `refusal` is this peer's reason not to run the job, or None. For its own job, only one
        # reason is left here: the job asks for the network, and this peer forbids that.
        if self.access.refusal(spec):
            if here:  # Only `grid sql` sets this, for a query that reads from a database server.
                text = (
                    "the database must be queried from this machine, which doesn't allow jobs to "
                    "use the network"
                )
                raise ControlError(Refusal.NETWORK.value, text, ALLOW_NETWORK)
            if not self.access.runners(self.mesh.connected(), spec):
                await self.connect_widely()
            if not self.access.runners(self.mesh.connected(), spec):
                text = "the job asks for the network, which no machine that would run it allows"
                trust_hints = [
                    reason.text
                    for reason in self.access.explain(spec)
                    if reason.code == Refusal.TRUST.value
                ]
                hint = ". ".join(
                    [f"on a machine that runs tasks, type: {ALLOW_NETWORK}", *trust_hints]
                )
                raise ControlError(Refusal.NETWORK.value, text, hint)
            # This peer stores the first replica but can't run the job. Only a peer with a replica
            # can run the job's script. The job therefore needs a second replica on another peer.
            spec = replace(
                spec, options=replace(spec.options, replicas=max(2, spec.options.replicas))
            )
        return replace(spec, replicas=tuple(self.choose(spec)))

    async def connect_widely(self) -> None:
        """Connect to more members of the grid. Call this if no connected peer can run a job."""
        await self._connect(await self.node.crawl(), SEARCHED_MAX, SEARCH_S)

    async def _connect(self, contacts: Iterable[Contact], count: int, timeout_s: float) -> None:
        """Try to connect to `count` random contacts that are not connected yet.

        Attempts that have not finished after `timeout_s` are abandoned.
        """
        connected = {self.membership.identity.id, *self.mesh.connected()}
        others = [contact for contact in contacts if contact.id not in connected]

        async def connect(contact: Contact) -> None:
            with suppress(TransportError):
                await self.mesh.connect(contact.id, [contact.address])

        if others and count > 0:
            await for_each(connect, self.rng.sample(others, min(count, len(others))), timeout_s)

    async def _make(
        self, submission: dict[str, Any], pin_owner: str, key: bytes
    ) -> tuple[JobSpec, list[BlobRef]]:
        """Move the submission's files into the store. Return the unsigned spec and its blobs."""
        store = self.store
        store.leave_free(limits.FREE_BYTES_MIN)
        options = submission.get("options") or {}
        gpus, priority, grace_s = _checked_demands(options)
        needs = _needs_of(submission)
        # Store the files. `adopt` moves a staged file into the store, and `put` stores bytes.
        # Both add the blob to `blobs` through `needed`, and return its reference.
        blobs: list[BlobRef] = []

        def needed(ref: BlobRef) -> BlobRef:
            blobs.append(ref)
            return ref

        async def adopt(path: str) -> BlobRef:
            size = os.stat(path).st_size
            name = await store.adopt(Path(path), owner=pin_owner, durable=True)
            return needed(BlobRef(bytes(name), size))

        async def put(data: bytes) -> BlobRef:
            name = await store.put(data, owner=pin_owner, durable=True)
            return needed(BlobRef(bytes(name), len(data)))

        if submission.get("packs"):
            blobs += await self._adopt_packs(Path(submission["packs"]), pin_owner)
        wheels = [WheelRef(path.name, await adopt(str(path))) for path in _wheels(submission)]
        stdin, lock = options.get("stdin"), submission.get("lock")
        # Build the spec. Its calls of `adopt` and `put` store the remaining files.
        spec = JobSpec(
            nonce=secrets.token_bytes(16),
            grid=self.membership.grid,
            submitter=self.membership.identity.public,
            owner=bytes(self.membership.owner),
            name=str(submission["name"]),
            script=str(submission["script"]),
            argv=tuple(submission["argv"]),
            code=await adopt(str(submission["code"])),
            python=str(submission["python"]),
            seed=int(options["seed"]) if options.get("seed") is not None else secrets.randbits(63),
            created_s=time.time(),
            options=job_options(options),
            lock=await put(lock.encode()) if lock else None,
            inputs=await adopt(str(submission["manifest"])) if submission.get("manifest") else None,
            stdin=await put(await trio.Path(str(stdin)).read_bytes()) if stdin else None,
            env=tuple(sorted((submission.get("locale") or {}).items())),
            sealed_env=env_encryption.encrypt_env(submission.get("env") or {}, key),
            owner_name=user(),
            cwd=str(submission.get("cwd") or ""),
            # With `lay_out`, a peer downloads all input files before its first task.
            lay_out=bool(submission.get("lay_out")),
            unsent=await adopt(str(submission["unsent"])) if submission.get("unsent") else None,
            needs=needs,
            priority=priority,
            gpus=gpus,
            wheels=tuple(wheels),
            platforms=msgspec.convert(submission.get("platforms") or (), NeedNames),
            in_place=msgspec.convert(submission.get("in_place"), InPlace | None),
            after=msgspec.convert(options.get("after") or (), Steps),
            kind=msgspec.convert(submission.get("kind"), JobKind | None),
            stdin_path=str(options.get("stdin-path") or ""),
            arguments=str(submission.get("arguments", "")),
            variant=env_encryption.variant(
                bytes.fromhex(submission.get("arguments_hash", "")),
                submission.get("env") or {},
                self.membership.identity,
            ),
            limits_threads=bool(options.get("limit-threads")),
            is_coreless=options.get("cpus") == 0,
            grace_s=grace_s,
            idle_s=min(float(options.get("idle-timeout") or 0), IDLE_S_MAX),
            linked=msgspec.convert(submission.get("linked") or (), tuple[str, ...]),
            checkout=msgspec.convert(submission.get("checkout"), Checkout | None),
            inherited=msgspec.convert(submission.get("inherited") or (), tuple[str, ...]),
            array=str(options.get("array") or ""),
        )
        return spec, blobs


def _needs_of(submission: dict[str, Any]) -> NeedNames:
    needs = msgspec.convert(submission.get("needs") or (), NeedNames)
    if submission.get("in_place") and Trait.COMMANDS in needs:
        needs = *needs, Trait.RECORDS
    return needs


def script_on(submission: dict[str, Any]) -> str:
    """Return the submission's value of `--script-on`, or "" if it has none."""
    return str((submission.get("options") or {}).get("script-on") or "")


def _wheels(submission: dict[str, Any]) -> list[Path]:
    """Return the paths of the job's wheels. Raises ControlError if no peer would accept them."""
    paths = sorted(map(Path, submission.get("wheels") or ()), key=lambda path: path.name)
    if len(paths) > WHEELS_MAX:
        raise ControlError(
            "bad-request",
            f"{len(paths)} wheels would be uploaded with the job, but the limit is {WHEELS_MAX}",
            "use fewer packages that are not on the package index",
        )
    for path in paths:
        if not WHEEL_NAME.fullmatch(path.name):
            raise bad_request(f"{path.name!r} is not the name of a wheel")
    return paths


def _checked_demands(options: dict[str, Any]) -> tuple[float, int, float]:
    """Return the job's GPUs per task, its priority and its grace period. Raises ControlError."""
    gpus = options.get("gpus", 1 if options.get("gpu-memory") else 0)
    try:
        return (
            checked_gpus(msgspec.convert(gpus or 0, float)),
            msgspec.convert(options.get("priority") or 0, script_header.OPTIONS["priority"]),
            checked_grace(msgspec.convert(options.get("grace", limits.STOP_S), float)),
        )
    except ValueError as error:
        raise bad_request(f"the submission's gpus, priority or grace is invalid: {error}") from None


def job_options(options: dict[str, Any]) -> JobOptions:
    """Return a job's options from those given to `grid submit`, with defaults for the rest."""
    return JobOptions(
        retries=int(options.get("retries") or 0),
        task_timeout_s=float(options.get("task-timeout") or 0.0),
        timeout_s=float(options.get("timeout") or 0.0),
        cpus=int(options.get("cpus") or 1),
        memory_bytes=int(options.get("memory") or 0),
        tags=(*(options.get("tags") or ()), *gpu_memory.needed(options.get("gpu-memory"))),
        replicas=int(options.get("replicas") or 5),
        verify=str(options.get("verify") or "").removeprefix("none"),
        strict=bool(options.get("strict")),
        alone_after_s=float(options.get("alone-after", JobOptions().alone_after_s)),
        network=bool(options.get("network")),
    )


def _unreadable(error: OSError) -> ControlError:
    return ControlError(
        "staging",
        f"the submission can't be read: {error.strerror or error}",
        "check the free space and permissions of the peer's home, and submit again",
    )
