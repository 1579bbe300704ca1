"""Answers other members' requests for wheels.

A request names a job, some of its packages, and the kinds of wheels that the asking machine can
load. Wheels that are already in the cache are offered at once. Others are downloaded in the
background, and the asking machine repeats its request until each package has an answer.

A download uses this machine's index and credentials on behalf of others, so it is restricted:

- The asking member must be allowed to run the job, and the job must not have ended.
- The package must be in the job's signed lock (its list of pinned packages), with the wheel's hash,
  or be one that peergrid itself needs.
- This machine must trust the job's submitter, whose jobs could read the package anyway. It need not
  run tasks itself.
- Downloads of one package take turns, so a wheel is downloaded once however many members ask.
"""

from __future__ import annotations

import logging
import math
import re
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import trio

from dht.core.identity import PeerId
from grid.ipc import sql_parser
from grid.peer.wheels import own_package
from grid.peer.wheels.cache import Ranks, StoredWheel, Wanted, WheelCache, ranks_of, sha256_of
from grid.peer.wheels.index import AGAIN_S, Index, Lacking
from grid.protocol.errors import RefusedError, in_one_line
from grid.protocol.job import BlobRef, JobId, JobSpec, WheelRef, first_leader
from grid.protocol.messages import Wheels, WheelsWanted
from grid.protocol.policy import Refusal
from grid.storage import trees
from grid.storage.job_blobs import JobData
from grid.worker.processes.environment import BUILD_S_MAX
from grid.worker.processes.indexes import without_credentials
from grid.worker.processes.members import OWN_PACKAGE
from grid.worker.processes.wheels import requirements

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.policy.access import Access
    from grid.worker.workspace import Services

HOLD_S: Final = 3.0
"""An answer is held back this long for unfinished downloads, so that small wheels need only one
request. A request also waits this long for the announcement of a job that has just begun.
"""
LOOK_S: Final = 0.1
"""The interval between looks for that announcement."""
DOWNLOADS_MAX: Final = 4
"""The number of wheels that are downloaded at once."""
ORDERS_MAX: Final = 2_048
"""The number of downloads that may wait, run or be remembered as failed. It allows for several
large projects on several platforms.
"""
LOCK_BYTES_MAX: Final = 16 << 20
"""The size of the largest lock that is read for another member. 300 packages take about 1 MiB."""
log = logging.getLogger(__name__)


@dataclass
class _Order:
    """The download of one package for one kind of machine."""

    done: trio.Event = field(default_factory=trio.Event)
    code: str = ""
    """The reason for its failure, as in `Wheels.lacking`."""
    failed_s: float = math.inf
    """The time of the failure. Until then it is infinite, so that the order doesn't expire."""


class Supplier:
    """Owns this peer's wheel cache and its downloads from the index."""

    def __init__(self, services: Services, jobs: JobRegistry, access: Access) -> None:
        self._services = services
        self._jobs = jobs
        self._access = access
        folder = services.environments / "wheels"
        self.cache = WheelCache(folder / "shelf", services.store)
        self.index = Index()
        self.last_good: PeerId | None = None
        """The member that has most recently supplied a wheel to this peer."""
        self._download_folder = folder / "downloads"
        self._orders: dict[tuple[Wanted, int], _Order] = {}
        """The unfinished and recently failed downloads, by package and hash of the wheel tags."""
        self._package_mutexes: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._limiter = trio.CapacityLimiter(DOWNLOADS_MAX)
        # A peer that was killed may have left unfinished downloads behind.
        with suppress(OSError):
            trees.remove(self._download_folder)

    async def answer(self, peer: PeerId, request: WheelsWanted) -> Wheels:
        """Answer a request. Raises RefusedError, or another PeerError if the lock is unusable."""
        job = JobId(request.job)
        with trio.move_on_after(HOLD_S):
            while self._known(job) is None:  # noqa: ASYNC110 - two tables may learn of it
                await trio.sleep(LOOK_S)
        spec, is_live = self._known(job) or (None, False)
        if spec is None or not self._access.runs(peer, spec):
            raise RefusedError("only a peer that may run a known job may ask for its wheels")
        # `OWN_PACKAGE` is msgspec, which peergrid itself needs. The lock has no hash for it, so a
        # cached wheel counts if it was stored for this peer, the job's submitter or the job. Their
        # ids are the package's `vouchers`.
        allowed_packages = {
            OWN_PACKAGE: own_package.wanted(self._services.me, first_leader(spec), job)
        }
        if request.packages != (OWN_PACKAGE,):
            allowed_packages |= await self._locked(job, spec, peer)
        if not all(key in allowed_packages for key in request.packages):
            raise RefusedError("a requested package is not in the job's lock")
        # `refusal` is the code with which new downloads are refused, or "". Cached wheels are
        # offered in any case.
        refusal = "" if is_live else "ended"
        # If this machine would not run the job itself, it still downloads for a submitter that it
        # trusts. It may merely lack the role of a worker.
        if self._access.refusal(spec) in (Refusal.ROLE, Refusal.TRUST):
            refusal = "" if is_live and self._access.trusts(spec) else "untrusted"
        packages = [allowed_packages[key] for key in dict.fromkeys(request.packages)]
        return await self.supply(packages, spec.python, request.tags, refusal)

    async def supply(
        self, packages: list[Wanted], python: str, tags: tuple[str, ...], refusal: str = ""
    ) -> Wheels:
        """Return the state of these packages within `HOLD_S`, and start the missing downloads.

        If a code is given as `refusal`, no download starts, but those that have started go on. A
        job that is shorter than its installation thus still leaves the machine ready for the next.
        """
        # The version string is untrusted, and is passed to uv.
        if not re.fullmatch(r"3\.[0-9]{1,2}", python):
            raise RefusedError(f"{python[:40]!r} is not a valid version of Python")
        ranks = ranks_of(tags)
        tags_hash = hash(tags)
        now_s = trio.current_time()
        # Forget old failures, so that those downloads are tried again.
        self._orders = {
            key: order for key, order in self._orders.items() if now_s - order.failed_s < AGAIN_S
        }
        # Start or join a download for each package that is not cached. `orders` holds the ones that
        # this request waits for.
        orders: dict[Wanted, _Order] = {}
        failure_codes: dict[str, str] = {}
        for wanted in packages:
            await trio.lowlevel.checkpoint()
            if self.cache.find(wanted, ranks):
                continue
            key = wanted, tags_hash
            if key not in self._orders:
                if refusal or len(self._orders) >= ORDERS_MAX:
                    failure_codes[wanted.key] = refusal or "busy"
                    continue
                self._orders[key] = _Order()
                self._services.nursery.start_soon(self._fill_order, key, python, ranks)
            orders[wanted] = self._orders[key]
        with trio.move_on_after(HOLD_S):
            for order in orders.values():
                await order.done.wait()
        failure_codes |= {wanted.key: order.code for wanted, order in orders.items() if order.code}
        cached_wheels = {wanted.key: self.cache.find(wanted, ranks) for wanted in packages}
        # Return the offers and the failures. An unfinished download is in neither list.
        return Wheels(
            tuple((key, wheel) for key, wheel in cached_wheels.items() if wheel),
            tuple((key, code) for key, code in failure_codes.items() if not cached_wheels[key]),
        )

    def _known(self, job: JobId) -> tuple[JobSpec, bool] | None:
        """Return a job's verified spec and whether the job is live, or None if it is unknown."""
        if entry := self._jobs.announced(job):
            return entry.spec, entry.live
        local_job = self._jobs.get(job)
        return None if local_job is None else (local_job.spec, local_job.life.outcome is None)

    async def _locked(self, job: JobId, spec: JobSpec, peer: PeerId) -> dict[str, Wanted]:
        """Return the packages in a job's lock by key, and sqlglot, peergrid's SQL parser.

        The lock is fetched from `peer` if necessary.
        """
        if spec.lock is None or spec.lock.size > LOCK_BYTES_MAX:
            return {}
        data = JobData(job, self._services.store, self._services.fetcher)
        # `owner` is the name under which blobs are pinned. With a name of our own, `close` doesn't
        # release the pins of the running job.
        data.owner = f"wheels-{id(data)}"
        try:
            text = (await data.read(spec.lock, [peer])).decode(errors="replace")
        except OSError as error:
            raise RefusedError(f"the job's lock can't be read: {error.strerror}") from None
        finally:
            data.close()
        return await trio.to_thread.run_sync(_packages_in, sql_parser.LOCK + text)

    async def _fill_order(self, key: tuple[Wanted, int], python: str, ranks: Ranks) -> None:
        """Put a fitting wheel in the cache, or record why that has failed."""
        wanted, _tags_hash = key
        order = self._orders[key]
        package_mutex = self._package_mutexes.setdefault(wanted.name, trio.Lock())
        try:
            async with package_mutex, self._limiter:
                with trio.fail_after(BUILD_S_MAX):
                    if not self.cache.find(wanted, ranks):
                        await self._download(wanted, python, ranks)
        except Lacking as error:
            order.code = error.code
        # The asking member must get an answer, whatever has gone wrong here.
        except Exception as error:
            log.warning(
                "%s can't be supplied: %s. Other sources are tried. If the job can't install its "
                "packages, check this machine's package index and free disk space",
                wanted.key,
                without_credentials(in_one_line(error)),
            )
            order.code = "failed"
        if order.code:
            order.failed_s = trio.current_time()
        else:
            del self._orders[key]
        order.done.set()

    async def _download(self, wanted: Wanted, python: str, ranks: Ranks) -> None:
        self._download_folder.mkdir(parents=True, exist_ok=True)
        path = self._download_folder / secrets.token_hex(8)
        try:
            # Only `OWN_PACKAGE` has vouchers. If this peer's own installation of it fits the asking
            # machine (has a `rank`), that is packed as a wheel, and no index is needed.
            name = own_package.installed_name() if wanted.vouchers else ""
            if wanted.rank(name, ranks) is not None:
                await trio.to_thread.run_sync(own_package.pack, path)
            else:
                name = await self.index.download(wanted, python, ranks, path)
            size = path.stat().st_size
            sha256 = await trio.to_thread.run_sync(sha256_of, path)
            # The lock lists the package, but no file with this hash.
            if wanted.rules_out(sha256):
                raise Lacking("absent")
            blob = await self._services.store.adopt(path, durable=True)
            self.cache.add(
                StoredWheel(WheelRef(name, BlobRef(blob, size)), sha256, self._services.me)
            )
        finally:
            path.unlink(missing_ok=True)


def _packages_in(lock_text: str) -> dict[str, Wanted]:
    """Return the packages of a lock that an index can have. Those with a URL are left out."""
    packages = (Wanted.of(pin) for pin in requirements(lock_text) if pin.version)
    return {wanted.key: wanted for wanted in packages}
