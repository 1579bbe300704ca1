"""Peers' file systems in one process, on trio's mock clock, with a network that a test can cut."""

from __future__ import annotations

import json
import random
from collections.abc import Awaitable, Callable
from itertools import accumulate
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import trio

from dht.core.identity import PeerId
from dht.supervision import Supervisor
from grid.api.remote_files.fs import Info
from grid.filesystem.node import FileNode
from grid.filesystem.peers import NoAnswer, Peers
from grid.filesystem.service import FileService
from grid.ipc import file_requests
from grid.protocol import messages
from grid.storage.blobs.disk import RealDisk
from grid.storage.blobs.fetch import Fetcher
from grid.storage.blobs.serving import BlobServer
from grid.storage.blobs.store import BlobStore
from grid.storage.exchange import Exchange
from grid.transport.errors import BlobMissing, PeerUnreachable, RemoteError
from tests.doubles.material import MEMBERSHIP

JOB = b"job"


class NoMembers:
    """The knowledge of a peer that has heard of no other member."""

    def all(self) -> list[PeerId]:
        return []

    def revoked(self) -> list[PeerId]:
        return []

    def creator(self) -> None:
        return None

    def name(self, peer: PeerId) -> str:
        return peer.hex()[:8]

    def beyond(self) -> dict[PeerId, list[PeerId]]:
        return {}

    def cut_off(self) -> dict[PeerId, str]:
        return {}

    async def test(self) -> None:
        pass


class QuickDisk(RealDisk):
    def fsync(self, fd: int) -> None:
        pass

    async def run(self, fn: Any, *args: Any) -> Any:
        await trio.sleep(0.001)
        return fn(*args)


class Host:
    """A peer that also acts as its own network. It reaches running hosts with the same `side`."""

    def __init__(self, world: World, quota_bytes: int) -> None:
        self.world, self.quota_bytes = world, quota_bytes
        self.id = world.rng.randbytes(20)
        self.home = world.root / self.id.hex()[:6]
        self.staging = Exchange(self.home, self.home)
        self.side, self.running = 0, False

    async def start(self) -> Host:
        await self.world.nursery.start(self._run)
        for host in self.world.hosts.values():
            if host.running and host.side == self.side:
                host.node.group.up()
        return self

    async def _run(self, task_status: Any) -> None:
        async with trio.open_nursery() as self._nursery:
            store = BlobStore(self.home / "blobs", 1 << 30, disk=QuickDisk())
            store.unpin("restart")
            self._server = BlobServer(store)
            peers, rng = (
                Peers(self, list, lambda peer: peer not in self.world.workers, NoMembers()),
                self.world.rng,
            )
            parts = peers, Fetcher(store, self.read_blob), self.quota_bytes, self.world.works_for
            self.node = FileNode(
                self.home / "files",
                *parts,
                store.disk,
                rng,
                rng.randbytes,
                Supervisor(self._nursery),
            )
            self.service = FileService(self.node, MEMBERSHIP)
            await self.node.start()
            self.running = True
            task_status.started()
            await trio.sleep_forever()

    def kill(self) -> None:
        self.running = False
        self._nursery.cancel_scope.cancel()

    # ---- as a mesh ----

    def connected(self) -> list[bytes]:
        return [peer for peer in self.world.hosts if self.hello(peer)]

    def hello(self, peer: bytes) -> Any:
        other = self.world.hosts[peer]
        reached = other is not self and self.running and other.running and other.side == self.side
        return SimpleNamespace(info=b"") if reached else None

    def incompatible(self) -> dict[bytes, str]:
        others = (host for host in self.world.hosts.values() if host.side != self.side)
        return {host.id: "0.13.0" for host in others if host.running and self.world.is_gap}

    def post(self, peer: bytes, data: bytes, urgent: bool = False) -> None:
        self.world.messages += 1
        if self.hello(peer):
            self.world.hosts[peer].node.group.mail(self.id, messages.decode(data))

    async def request(self, peer: bytes, data: bytes, timeout_s: float) -> bytes:
        self.world.messages += 1
        other, answers, done = self.world.hosts[peer], [], trio.Event()

        async def answer() -> None:
            try:
                answers.append(await other.node.request(self.id, messages.decode(data)))
            except NoAnswer:
                pass
            finally:
                done.set()

        await trio.sleep(0.001)
        if self.hello(peer):
            other._nursery.start_soon(answer)
            with trio.fail_after(timeout_s):
                await done.wait()
        if not answers or not self.hello(peer):
            raise RemoteError("failed", "no answer")
        return messages.encode(answers[0])

    async def read_blob(self, peer: bytes, blob: bytes, offset: int, length: int) -> bytes:
        if not self.hello(peer):
            raise PeerUnreachable(peer, "cut off")
        if (data := await self.world.hosts[peer]._server.read(blob, offset, length)) is None:
            raise BlobMissing(peer, blob)
        return data

    # ---- as its user, or on a worker as a job ----

    async def ask(self, request: file_requests.Request) -> Any:
        job = JOB if self.id in self.world.workers else b""
        answer = json.loads(
            await self.service.answer(job, self.staging, msgspec.msgpack.encode(request))
        )
        if "error" in answer:
            raise OSError(*answer["error"])
        return answer["result"]

    async def put(self, files: dict[str, bytes], overwrite: bool = True) -> int:
        staged = {path: self.world.rng.randbytes(8).hex() for path in files}
        for path, name in staged.items():
            (self.home / name).write_bytes(files[path])
        return await self.ask(file_requests.Write(tuple(staged.items()), overwrite))

    async def put_packed(self, files: dict[str, bytes]) -> int:
        name, ends = self.world.rng.randbytes(8).hex(), accumulate(map(len, files.values()))
        (self.home / name).write_bytes(b"".join(files.values()))
        parts = {
            path: (end - len(files[path]), len(files[path]))
            for path, end in zip(files, ends, strict=True)
        }
        return await self.ask(
            file_requests.WritePacked(
                tuple((path, name) for path in files), overwrite=True, parts=parts
            )
        )

    async def files(self) -> dict[str, bytes]:
        rows, _, _ = await self.ask(file_requests.List("", -1))
        found = {}
        for info in (Info(*row) for row in rows):
            blob, size, offset, length, _ = info.extent
            path = await self.ask(file_requests.Read(blob, size, 0, size, ""))
            found[info.path] = (self.home / path).read_bytes()[offset : offset + length]
        return found

    def blobs(self) -> list[Path]:
        return sorted(self.home.glob("blobs/??/*"))

    @property
    def held(self) -> int:
        return len(self.node.holdings.inventory(b""))


class World:
    def __init__(self, root: Path, nursery: trio.Nursery) -> None:
        self.root, self.nursery = root, nursery
        self.rng = random.Random(1)
        self.hosts: dict[bytes, Host] = {}
        self.messages = 0
        self.is_gap = False
        """True if the sides are releases that don't talk, and not parts of a network."""
        self.workers: set[bytes] = set()

    def works_for(self, peer: bytes, job: bytes, grants: object) -> bool:
        return job == JOB

    async def add(
        self, count: int, quota_bytes: int = 1 << 30, workers: bool = False
    ) -> list[Host]:
        hosts = [Host(self, quota_bytes) for _ in range(count)]
        self.hosts |= {host.id: host for host in hosts}
        self.workers |= {host.id for host in hosts if workers}
        return [await host.start() for host in hosts]

    async def heal(self) -> None:
        """Repair the network, and wait until there is one confirmed history of the catalogue."""
        running = [host for host in self.hosts.values() if host.running]
        for host in running:
            host.side = 0

        def united() -> bool:
            standings = [
                replica.standing for host in running if (replica := host.node.group.replica)
            ]
            return len({each.history for each in standings}) == 1 and all(
                s.leader and not s.provisional for s in standings
            )

        await until(united)


async def until(holds: Callable[[], object]) -> None:
    """Wait for at most two minutes of the mock clock."""
    with trio.fail_after(120):
        while not holds():  # noqa: ASYNC110
            await trio.sleep(1)


async def succeeds(act: Awaitable[object]) -> bool:
    try:
        await act
    except OSError:
        return False
    return True
