"""Makes a signed job of what a command has staged.

Files become durable blobs, pinned under one name until the job has taken them over. A submission
that is wrong leaves nothing behind but a one-line error.
"""

from __future__ import annotations

import os
import random
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from dht.core.identity import PeerId
from dht.core.membership import Membership, Role
from grid.api.client import ControlError
from grid.peer.params import bad_request
from grid.peer.profile import user
from grid.protocol import limits
from grid.protocol.job import BlobRef, JobOptions, JobSpec, SignedSpec, sign_spec
from grid.storage.blobs.blob import StoreFull
from grid.storage.blobs.store import BlobStore
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.contact import Contact
    from dht.node import Node
    from grid.transport.mesh import Mesh

CANDIDATES_ASKED: Final = 2
"""Peers to choose a job's replicas from, for each that is wanted: the oldest of so many."""
CANDIDATES_S: Final = 0.5
"""For connections to them, when a job is submitted before there are enough."""


@dataclass
class Submissions:
    """Accepts submissions of this machine's user."""

    membership: Membership
    store: BlobStore
    node: Node
    mesh: Mesh
    choose: Callable[[int], list[PeerId]]
    """Returns so many of the connected peers to keep a job's log."""
    rng: random.Random
    check_owners: Callable[[str], None] = lambda verify: None

    def check_allowed(self) -> None:
        """Raise ControlError unless this member may submit jobs."""
        if not self.membership.roles & Role.SUBMIT:
            hint = "join with an invite of another role: grid invite --role member"
            raise ControlError("role", "this machine's membership doesn't let it submit jobs", hint)

    async def accept(self, submission: dict[str, Any], pins: str) -> tuple[JobSpec, SignedSpec, list[BlobRef]]:
        """Return the job's spec, plain and signed, and its pinned blobs. Raises ControlError."""
        self.check_allowed()
        try:
            spec, blobs = await self._make(submission, pins)
            self.check_owners(spec.options.verify)
        except ControlError:
            self.store.unpin(pins)
            raise
        except OSError as error:
            self.store.unpin(pins)
            raise ControlError("staging", f"the submission can't be read: {error.strerror or error}") from None
        except (KeyError, TypeError) as error:
            self.store.unpin(pins)
            raise bad_request(f"its submission is malformed ({error!r})") from None
        except StoreFull as error:
            self.store.unpin(pins)
            raise ControlError("disk-full", str(error), "free space, or give the peer a home on a larger disk") from None
        return spec, sign_spec(spec, self.membership.identity, self.membership.chain), blobs

    async def _candidates(self, count: int) -> list[PeerId]:
        """Return peers to keep the job, this one first. Connects to some if too few are connected.
        """
        connected, me = set(self.mesh.connected()), self.membership.identity.id
        others = [contact for contact in self.node.contacts() if contact.id != me and contact.id not in connected]
        missing = min(len(others), CANDIDATES_ASKED * count - len(connected))
        if missing > 0:

            async def connect(contact: Contact) -> None:
                with suppress(TransportError):
                    await self.mesh.connect(contact.id, [contact.address])

            with trio.move_on_after(CANDIDATES_S):
                async with trio.open_nursery() as nursery:
                    for contact in self.rng.sample(others, missing):
                        nursery.start_soon(connect, contact)
        return self.choose(count)

    async def _make(self, submission: dict[str, Any], pins: str) -> tuple[JobSpec, list[BlobRef]]:
        store = self.store
        store.leave_free(limits.FREE_BYTES_MIN)
        options = submission.get("options") or {}
        blobs: list[BlobRef] = []

        def needed(ref: BlobRef) -> BlobRef:
            blobs.append(ref)
            return ref

        async def adopt(path: str) -> BlobRef:
            size = os.stat(path).st_size
            return needed(BlobRef(bytes(await store.adopt(Path(path), owner=pins, durable=True)), size))

        async def put(data: bytes) -> BlobRef:
            return needed(BlobRef(bytes(await store.put(data, owner=pins, durable=True)), len(data)))

        for pack in submission.get("pack_paths") or ():
            await adopt(str(pack))
        stdin, lock = options.get("stdin"), submission.get("lock")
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
            env=tuple(sorted((submission.get("env") or {}).items())),
            replicas=tuple(await self._candidates(job_options(options).replicas)),
            owner_name=user(),
            cwd=str(submission.get("cwd") or ""),
            left=tuple(submission.get("left") or ()),
            lay_out=bool(submission.get("lay_out")),
            unsent=await adopt(str(submission["unsent"])) if submission.get("unsent") else None,
        )
        return spec, blobs


def job_options(options: dict[str, Any]) -> JobOptions:
    """Return the options of a job from those of `grid submit`, with defaults for the rest."""
    return JobOptions(
        retries=int(options.get("retries") or 0),
        task_timeout_s=float(options.get("task-timeout") or 0.0),
        timeout_s=float(options.get("timeout") or 0.0),
        cpus=int(options.get("cpus") or 1),
        memory_bytes=int(options.get("memory") or 0),
        tags=tuple(options.get("tags") or ()),
        replicas=int(options.get("replicas") or 5),
        verify=str(options.get("verify") or "").removeprefix("none"),
        strict=bool(options.get("strict")),
        alone_after_s=float(options.get("alone-after", JobOptions().alone_after_s)),
        network=bool(options.get("network")),
    )
