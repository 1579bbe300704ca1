"""Gets a job's packages from other members of the grid when this machine's package index fails.

A compute node without internet access, for example, can't reach PyPI. It can still install numpy if
the submitter's laptop downloads the wheel for it. This module asks, and `supplier.py` answers.

The job's *lock* lists its packages, each in a line (a *pin*) with a version and hashes. `obtain`
installs them in up to three steps:

1. It tries the index, but without the usual retries of uv, the installer. This step is skipped if
   the index `is_suspect`, which means that it was recently unreachable.
2. It looks for each wheel in the cache, and then asks members. They are asked one after the other,
   so that only one of them downloads each wheel. This peer can be among them: if its index lacks
   only one package, its own `Supplier` downloads the others as single wheels.
3. It gives the index a second chance for whatever is still missing.

Members are not trusted. A wheel is accepted only if the lock has its hash. The lock has the hashes
of all platforms' wheels, however, and a wheel's name is not hashed. The platform that is recorded
inside the wheel is therefore checked too.

One package is in no lock: msgspec, which peergrid itself needs in a job (see `own_package.py`).
Without a hash, a copy is trusted by its origin. The cache records that as the copy's *voucher*:

    this peer's id        this peer got it from its own index or installation
    the submitter's id    the submitter supplied it, so it may serve that submitter's jobs
    a job's id            another member supplied it, so it may serve only that job

`wanted.vouchers` lists the vouchers that a search accepts, and is empty for every other package.
"""

from __future__ import annotations

import logging
import random
import re
import shutil
import zipfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dht.core.callbacks import PeerPredicate
from dht.core.identity import PeerId
from grid.peer.asking import request
from grid.peer.wheels import own_package
from grid.peer.wheels.cache import (
    WHEEL_BYTES_MAX,
    Ranks,
    StoredWheel,
    Wanted,
    rank,
    ranks_of,
    sha256_of,
)
from grid.peer.wheels.index import IMPATIENT
from grid.protocol import limits
from grid.protocol.codec import CodecError
from grid.protocol.job import WHEELS_MAX, JobId, JobSpec, WheelRef, first_leader
from grid.protocol.messages import Wheels, WheelsWanted
from grid.storage.blobs.blob import BLOB_ERRORS, BlobId, StoreFull
from grid.transport.errors import RemoteError, TransportError
from grid.worker.processes.members import FromIndex, IndexFailed
from grid.worker.processes.tools import CANT_BUILD, EnvironmentFailed, Variables
from grid.worker.processes.wheels import Pin, Target

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.wheels.supplier import Supplier
    from grid.transport.mesh import Mesh
    from grid.worker.workspace import Services

MEMBERS_MAX: Final = 16
"""The number of members that are asked in one attempt. At most half of them are chosen because they
store the job's log. The others are random neighbours, so later attempts reach further members.
"""
MEMBER_S_MAX: Final = 600.0
"""The time that one member gets to supply its wheels. It leaves a third of an installation's time
for other members.
"""
ANSWER_S_MAX: Final = 30.0
"""The time limit for one answer. The member may first have to fetch the job's lock."""
ASK_S_MIN: Final = 0.2
"""The shortest interval between two requests to one member."""
FETCHES_MAX: Final = 4
"""The number of wheels that are fetched and checked at once."""
DESCRIPTION_BYTES_MAX: Final = 4 << 10
"""The part of a wheel's file WHEEL that is searched for tags. The file has a few lines."""
REASONS: Final = {
    "unreachable": "its index can't be reached",
    "absent": "its index has no wheel of it that fits this machine and the job's lock",
    "denied": "its index refuses its credentials",
    "large": f"the wheel is larger than {WHEEL_BYTES_MAX >> 30} GiB",
    "untrusted": "it doesn't run this submitter's jobs",
    "ended": "the job has ended",
    "busy": "it has too many downloads",
}
"""The phrase for each code by which a member says why it lacks a package (`Wheels.lacking`)."""
OTHER_REASON: Final = "its download has failed, as its peer.log says"
log = logging.getLogger(__name__)


@dataclass
class _Search:
    """The state of one search for wheels."""

    missing: dict[str, Wanted]
    """The packages that have not arrived yet, by their `key`, such as "numpy==2.1.0"."""
    tags: tuple[str, ...]
    """The wheel tags that the job's Python can load, best first, such as "py3-none-any"."""
    ranks: Ranks
    """The rank of each of `tags`. The best has rank 0."""
    use: Callable[[Path, str], object]
    """A blocking function that takes the path and the name of a wheel that has been checked."""
    reasons: dict[str, dict[PeerId, str]] = field(default_factory=dict)
    """The reason why each member has not supplied a package, by the package's key."""

    def note(self, key: str, member: PeerId, reason: str) -> None:
        """Record a reason, unless the member already has one for this package."""
        self.reasons.setdefault(key, {}).setdefault(member, reason)


@dataclass
class Borrower:
    """Finds the wheels of one job.

    The code that builds a job's environment calls it through the interface
    `grid.worker.processes.members.Members`.
    """

    job: JobId
    spec: JobSpec
    services: Services
    jobs: JobRegistry
    mesh: Mesh
    supplier: Supplier
    rng: random.Random

    async def try_index(self, install: Callable[[Variables], Awaitable[object]]) -> bool:
        """Run `install` against this machine's index without retries. Return True if it succeeds.

        The attempt is skipped if the index was recently unreachable.
        """
        if not self.supplier.index.is_suspect:
            # `watched` notes whether uv reaches the index, which sets `is_suspect`. `IMPATIENT` has
            # the environment variables that turn off uv's retries.
            with suppress(IndexFailed), self.supplier.index.watched():
                await install(IMPATIENT)
                return True
        return False

    async def obtain(
        self, pins: list[Pin], from_index: FromIndex, python: str, folder: Path
    ) -> list[Pin]:
        """Install `pins` from the index, or else collect their wheels in `folder`.

        `from_index(pins, variables)` runs uv with these environment variables, and `python` is the
        job's interpreter. Return the pins whose wheels are in `folder`, which the caller must still
        install. Raises EnvironmentFailed if neither the index nor a member supplies a package.
        """
        index = self.supplier.index
        # Step 1.
        if await self.try_index(partial(from_index, pins)):
            return []
        # Step 2. The quick attempt has failed or was skipped. `target` describes the job's
        # interpreter and platform. Pins for other platforms are dropped. A pin that has a URL
        # instead of a version is left to step 3.
        target = await Target.of(python, folder.parent)
        pins = await trio.to_thread.run_sync(list, filter(target.needs, pins))
        package_by_pin = {pin: Wanted.of(pin) for pin in pins if pin.version}
        await trio.Path(folder).mkdir(exist_ok=True)
        # If the index lacks one package, it can still supply the others.
        suppliers = self._members() if index.is_suspect else [self.services.me, *self._members()]
        search = await self._search(
            list(package_by_pin.values()),
            target,
            lambda path, name: shutil.copyfile(path, folder / name),
            suppliers,
        )
        supplied_pins = [
            pin for pin, package in package_by_pin.items() if package.key not in search.missing
        ]
        # Step 3. The index gets a second chance for the pins that no member has supplied.
        if remaining_pins := [pin for pin in pins if pin not in supplied_pins]:
            try:
                with index.watched():
                    # The index may only be slow, so it gets uv's usual time limits and retries.
                    await from_index(remaining_pins, {})
            except IndexFailed as error:
                # If only pins with a URL were left, members play no part in the error.
                if not search.missing:
                    raise
                detail = str(error).removeprefix(CANT_BUILD)
                # The last of uv's chain of causes says why, such as "Connection refused". uv gives
                # only text, and it serves here only to word the error.
                cause = detail.rpartition("cause: ")[2] if error.is_unreachable else detail
                # If the index is down, it is chance which package uv names. Machines that differed
                # in that would each have their error shown (see `grid.scheduler.waiting.gist`).
                explanation = self._explain(search, "" if error.is_unreachable else detail)
                raise EnvironmentFailed(f"{explanation}\nThe index was tried: {cause}") from None
        return supplied_pins

    async def unpack_own_package(self, python: str, site: Path) -> None:
        """Unpack a msgspec that fits `python` into `site`. Raises EnvironmentFailed."""
        me = self.services.me
        submitter = first_leader(self.spec)
        # The arguments of `wanted` are the vouchers that a cached copy may have. A copy from
        # another member is unverified code, and may run only in a sandbox.
        if self.services.sandbox is None:
            wanted = own_package.wanted(me)
            members = []
        else:
            wanted = own_package.wanted(me, submitter, self.job)
            members = self._members(self._may_vouch)
        target = await Target.of(python, site.parent)
        suppliers = [me, *members]
        if self.supplier.index.is_suspect:
            suppliers = [*members, me]
        search = await self._search(
            [wanted], target, lambda path, name: own_package.unpack(path, site), suppliers
        )
        if search.missing:
            rule = (
                "Only the job's leader and its owner's machines may supply it"
                if self.services.sandbox is not None
                else "A machine without a sandbox doesn't take it from other members"
            )
            raise EnvironmentFailed(
                f"{self._explain(search)} peergrid needs this package under the job's Python "
                f"{self.spec.python}. {rule}. A peer that runs on Python {self.spec.python} "
                "needs no copy."
            )

    # ---- members ----

    def _members(self, may_supply: PeerPredicate = lambda peer: True) -> list[PeerId]:
        """Return the members to ask, in order.

        The last member that supplied a wheel comes first. Next is the submitter, which has most
        likely reached an index. The job's replicas and random neighbours follow.
        """
        # The board is this peer's table of the jobs that it has heard of. An entry names the job's
        # present leader and the `holders` of its log. `first_leader` is the submitter.
        entry = self.jobs.announced(self.job)
        connected = sorted(self.mesh.connected())
        replicas = entry.holders if entry is not None else self.spec.replicas
        self.rng.shuffle(connected)
        likely = (self.supplier.last_good, first_leader(self.spec), *replicas[: MEMBERS_MAX // 2])
        members = [
            PeerId(peer)
            for peer in dict.fromkeys((*likely, *connected))
            if peer is not None and peer != self.services.me and may_supply(PeerId(peer))
        ]
        # A member that is not connected may be switched off, and finding that out takes seconds.
        return sorted(members[:MEMBERS_MAX], key=lambda peer: peer not in connected)

    def _may_vouch(self, peer: PeerId) -> bool:
        """Return whether a member may supply code for this job that no lock vouches for."""
        entry = self.jobs.announced(self.job)
        return (
            peer == first_leader(self.spec)
            or (entry is not None and peer == entry.leader)
            or self.mesh.owner_of(peer) == self.spec.owner
        )

    async def _search(
        self,
        packages: list[Wanted],
        target: Target,
        use: Callable[[Path, str], object],
        members: list[PeerId],
    ) -> _Search:
        """Look for each package in the cache and then on `members`, and `use` what is found."""
        tags = tuple(target.tags)
        search = _Search({each.key: each for each in packages}, tags, ranks_of(tags), use)
        for wanted in packages:
            if wheel := self.supplier.cache.find(wanted, search.ranks):
                await self._take(search, wanted, wheel, self.services.me)
        for member in members:
            if not search.missing:
                break
            # The member's fetches run in the nursery, and may outlast its last answer. The timeout
            # remains the reason unless they too end in time. `note` keeps any more specific reason.
            reason = f"it took longer than {MEMBER_S_MAX:.0f} s"
            with trio.move_on_after(MEMBER_S_MAX):
                async with trio.open_nursery() as nursery:
                    reason_if_in_time = await self._ask_until_answered(search, member, nursery)
                reason = reason_if_in_time
            for key in search.missing:
                search.note(key, member, reason)
        return search

    async def _ask_until_answered(
        self, search: _Search, member: PeerId, nursery: trio.Nursery
    ) -> str:
        """Ask one member for the missing wheels, and fetch them in `nursery` as they are offered.

        Return the reason that applies to the packages for which the member gives no answer.
        """
        unanswered = dict(search.missing)
        limiter = trio.CapacityLimiter(FETCHES_MAX)

        async def take(wanted: Wanted, wheel: WheelRef) -> None:
            async with limiter:
                await self._take(search, wanted, wheel, member)

        # A package that is neither offered nor lacking is still being downloaded, so ask again.
        while unanswered:
            next_s = trio.current_time() + ASK_S_MIN
            answer = await self._ask(member, list(unanswered.values())[:WHEELS_MAX], search.tags)
            if isinstance(answer, str):
                return answer
            for key, wheel in answer.offers:
                if wanted := unanswered.pop(key, None):
                    nursery.start_soon(take, wanted, wheel)
            for key, code in answer.lacking:
                if unanswered.pop(key, None):
                    search.note(key, member, REASONS.get(code, OTHER_REASON))
            await trio.sleep_until(next_s if unanswered else 0)
        return OTHER_REASON

    async def _ask(
        self, member: PeerId, packages: list[Wanted], tags: tuple[str, ...]
    ) -> Wheels | str:
        """Return a member's answer, or the reason why there is none."""
        if member == self.services.me:
            return await self.supplier.supply(packages, self.spec.python, tags)
        question = WheelsWanted(self.job, tuple(each.key for each in packages), tags)
        try:
            with trio.fail_after(limits.STEAL_TIMEOUT_S):
                await self.mesh.connect(member)
            answer = await request(self.mesh, member, question, ANSWER_S_MAX)
        except RemoteError:
            return "it has refused the request"
        except (TransportError, CodecError, trio.TooSlowError):
            answer = None
        return answer if isinstance(answer, Wheels) else "it doesn't answer"

    # ---- wheels ----

    async def _take(self, search: _Search, wanted: Wanted, wheel: WheelRef, member: PeerId) -> None:
        """Fetch, check and use a wheel that a member has offered, or note why that has failed."""
        store = self.services.store
        fetcher = self.services.fetcher
        blob = BlobId(wheel.blob.id)
        assert fetcher is not None, "a peer with a mesh has a fetcher"
        # Only msgspec has vouchers, and it has a lower limit on its size.
        size_max = own_package.UNPACKED_BYTES_MAX if wanted.vouchers else WHEEL_BYTES_MAX
        is_from_this_peer = member == self.services.me
        was_stored = store.has(blob)
        # A file has no rank unless its name says that it is a fitting wheel of this package.
        if wanted.rank(wheel.name, search.ranks) is None or wheel.blob.size > size_max:
            search.note(wanted.key, member, "it has offered a file that doesn't fit")
            return
        with self._pinned(blob):
            try:
                path = await fetcher.fetch(
                    blob, wheel.blob.size, [] if is_from_this_peer else [member]
                )
            except (*BLOB_ERRORS, OSError) as error:
                is_local_error = isinstance(error, StoreFull | OSError)
                reason = (
                    f"this machine can't store it: {error}" if is_local_error else "it has gone"
                )
                search.note(wanted.key, member, reason)
                return
            try:
                sha256 = await trio.to_thread.run_sync(_check, path, wanted, search.ranks)
                await trio.to_thread.run_sync(search.use, path, wheel.name)
            except OSError as error:
                search.note(wanted.key, member, f"this machine can't store it: {error}")
                return
            # `zipfile` raises many kinds of errors for a malformed file.
            except Exception as error:
                log.warning(
                    "%s from %s is refused: %s. Other sources are tried, so nothing is needed "
                    "unless the job can't install its packages",
                    wheel.name,
                    self.jobs.names([member]),
                    error,
                )
                search.note(wanted.key, member, "it has offered a file that is not the job's wheel")
                sha256 = ""
        # The wheel was refused. Delete it now that it is unpinned, unless the store had it before.
        if not sha256:
            if not was_stored:
                store.discard(blob)
            return
        del search.missing[wanted.key]
        if not is_from_this_peer:
            # A wheel without a hash in the lock may be reused for the submitter's later jobs if the
            # submitter has supplied it. From any other member, it is valid only for this job.
            voucher = member if member == first_leader(self.spec) else self.job
            self.supplier.cache.add(StoredWheel(wheel, sha256, voucher if wanted.vouchers else b""))
            self.supplier.last_good = member

    @contextmanager
    def _pinned(self, blob: BlobId) -> Iterator[None]:
        """Keep a blob from being evicted from the store. This is not a pin of the lock."""
        owner = f"wheel-{id(trio.lowlevel.current_task())}"
        self.services.store.pin(owner, blob)
        try:
            yield
        finally:
            self.services.store.unpin(owner)

    def _explain(self, search: _Search, detail: str = "") -> str:
        """Return the message for a failed search. `detail` is uv's error, which names a package."""
        missing = list(search.missing.values())
        words = re.findall(r"[\w-]+", detail)
        # Explain the missing package that uv's error names, or else the first one.
        wanted = next((each for each in missing if each.name in words), missing[0])
        by_reason: dict[str, list[PeerId]] = {}
        for member, reason in search.reasons.get(wanted.key, {}).items():
            if member != self.services.me:
                by_reason.setdefault(reason, []).append(member)
        member_reasons = "; ".join(
            f"{self.jobs.names(members)}: {why}" for why, members in by_reason.items()
        )
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        index_problem = "can't be reached" if self.supplier.index.is_suspect else "doesn't have it"
        return (
            f"{CANT_BUILD}{wanted.name} {wanted.version}{more} can't be obtained: this machine's "
            f"index {index_problem}, and no other member has supplied a wheel"
            f"{f' ({member_reasons})' if member_reasons else ''}. "
            "Keep a member online whose index has such a wheel, "
            "or start this machine's peer with UV_DEFAULT_INDEX set to an index that has it."
        )


def _check(path: Path, wanted: Wanted, ranks: Ranks) -> str:
    """Return a wheel's SHA-256 hash. Raises ValueError if it is not the wanted one. This blocks."""
    sha256 = sha256_of(path)
    if wanted.rules_out(sha256):
        raise ValueError(f"its hash {sha256} is not in the job's lock")
    with zipfile.ZipFile(path) as wheel:
        # The file WHEEL lists the tags of the platforms for which the wheel was built.
        names = [x for x in wheel.namelist() if re.fullmatch(r"[^/]+\.dist-info/WHEEL", x)]
        if len(names) != 1 or wheel.getinfo(names[0]).compress_type > zipfile.ZIP_DEFLATED:
            raise ValueError(f"it is not a wheel: its descriptions are {names[:3]}")
        with wheel.open(names[0]) as file:
            description = file.read(DESCRIPTION_BYTES_MAX).decode(errors="replace")
    tags = re.findall(r"(?m)^Tag: *(\S{1,255})", description)
    if all(rank(tag, ranks) is None for tag in tags):
        raise ValueError(f"it is made for {', '.join(tags)}")
    return sha256
