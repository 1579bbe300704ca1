"""Members exchange wheels. Their stores, uv and indexes are real; only the mesh is a stand-in."""

from __future__ import annotations

import os
import random
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.peer.wheels import own_package
from grid.peer.wheels.cache import StoredWheel, sha256_of
from grid.peer.wheels.exchange import WheelExchange
from grid.protocol.errors import RefusedError
from grid.protocol.job import BlobRef, JobId, JobSpec, WheelRef
from grid.protocol.messages import Wheels, WheelsWanted, decode, encode
from grid.protocol.policy import Refusal
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.fetch import Fetcher
from grid.storage.blobs.serving import BlobServer
from grid.storage.blobs.store import BlobStore
from grid.worker.processes.environment import base_python, python_minor
from grid.worker.processes.members import IndexFailed
from grid.worker.processes.tools import EnvironmentFailed
from grid.worker.processes.wheels import Pin, requirements
from tests.doubles import material, packages

JOB = JobId(b"j" * 32)
PYTHON = "cp" + python_minor().replace(".", "")
MAC = f"{PYTHON}-{PYTHON}-macosx_11_0_arm64"
ANY = "py3-none-any"


class Member:
    """One peer's part in the exchange. Its installer never reaches an index."""

    def __init__(self, group: Group, name: str, peer: bytes = b"") -> None:
        self.id = PeerId(peer or name.encode().ljust(20))
        self.group, self.name, self.folder = group, name, group.folder / name
        self.owner = bytes(self.id)
        self.asked = 0
        self.attempts: list[Mapping[str, str]] = []
        self.lie: Wheels | None = None
        self.store = BlobStore(self.folder / "blobs", 1 << 30)
        self.services: Any = SimpleNamespace(
            me=self.id,
            store=self.store,
            fetcher=Fetcher(self.store, group.read),
            environments=self.folder,
            nursery=group.nursery,
            sandbox=object(),
        )
        self.access: Any = SimpleNamespace(
            runs=lambda peer, spec: True, refusal=lambda spec: None, trusts=lambda spec: False
        )
        group.members[self.id] = self
        self.restart()

    def restart(self) -> None:
        group: Any = self.group
        self.exchange = WheelExchange(self.services, group, self.access, group, random.Random(1))

    async def _from_index(self, pins: list[Pin], variables: Mapping[str, str]) -> None:
        self.attempts.append(variables)
        raise IndexFailed("Connection refused", is_unreachable=True)

    async def obtain(self) -> list[str]:
        """Return the names of the wheels that this member gets for the job."""
        folder = self.folder / f"wheels-{os.urandom(4).hex()}"
        members = self.exchange.members(JOB, self.group.spec)
        await members.obtain(requirements(self.group.lock), self._from_index, base_python(), folder)
        return sorted(os.listdir(folder))

    async def ask(self, *wanted: str, tags: tuple[str, ...] = (ANY,)) -> Wheels:
        """Return this member's final answer to a request."""
        while True:
            answer = await self.exchange.answer(self.id, WheelsWanted(JOB, wanted, tags))
            if len(answer.offers) + len(answer.lacking) == len(wanted):
                return answer

    async def stored(self, file: Path, name: str = "") -> WheelRef:
        content = await trio.Path(file).read_bytes()
        return WheelRef(name or file.name, BlobRef(await self.store.put(content), len(content)))


class Group:
    """Connects members, and stands in for their meshes and their tables of jobs."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self.folder, self.nursery = folder, nursery
        self.members: dict[PeerId, Member] = {}
        self.submitter = Member(self, "laptop", material.LEADER.id)
        self.spec: JobSpec = replace(material.spec(), python=python_minor())
        self.lock, self.live, self.leader = "", True, self.submitter.id

    async def submit(self, lock: str) -> None:
        for member in self.members.values():
            blob = await member.store.put(lock.encode())
        self.lock, self.spec = lock, replace(self.spec, lock=BlobRef(blob, len(lock)))

    def announced(self, job: JobId) -> Any:
        return SimpleNamespace(spec=self.spec, live=self.live, leader=self.leader, holders=())

    def names(self, peers: list[PeerId]) -> str:
        return ", ".join(self.members[peer].name for peer in peers)

    def connected(self) -> list[PeerId]:
        return list(self.members)

    async def connect(self, peer: PeerId) -> None:
        await trio.lowlevel.checkpoint()

    def owner_of(self, peer: PeerId) -> bytes:
        return self.members[peer].owner

    async def request(self, peer: PeerId, message: bytes, timeout_s: float) -> bytes:
        member, request = self.members[peer], decode(message)
        assert isinstance(request, WheelsWanted)
        member.asked += 1
        return encode(member.lie or await member.exchange.answer(peer, request))

    async def read(self, peer: PeerId, name: bytes, offset: int, length: int) -> bytes:
        return await BlobServer(self.members[peer].store).read(name, offset, length) or b""


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[packages.Index]:
    with packages.serve(tmp_path / "index") as served:
        monkeypatch.setenv("UV_DEFAULT_INDEX", served.url)
        monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "cache"))
        yield served


@pytest.fixture
async def group(tmp_path: Path, index: packages.Index, nursery: trio.Nursery) -> Group:
    return Group(tmp_path, nursery)


def downloads(index: packages.Index) -> list[str]:
    return [path.removeprefix("/files/") for path in index.requests if path.endswith(".whl")]


@pytest.mark.slow
async def test_wheel_for_another_platform_is_downloaded_once_for_all_who_ask(
    group: Group, index: packages.Index
) -> None:
    mac, pure = (packages.wheel(index.folder, "fast", tag=tag) for tag in (MAC, ANY))
    await group.submit(packages.pin(mac, pure))
    names = []

    async def ask(*tags: str) -> None:
        names.append((await group.submitter.ask("fast==1.0", tags=tags)).offers[0][1].name)

    async with trio.open_nursery() as nursery:
        for tags in ((MAC, ANY), (MAC, ANY), (MAC.replace("macosx_11", "macosx_14"), MAC)):
            nursery.start_soon(ask, *tags)
    assert (names, downloads(index)) == ([mac.name] * 3, [mac.name])


@pytest.mark.slow
async def test_member_downloads_only_locked_files_of_a_live_job_that_both_may_run(
    group: Group, index: packages.Index, tmp_path: Path
) -> None:
    locked, _ = (packages.wheel(index.folder, name) for name in ("locked", "unlocked"))
    packages.wheel(index.folder, "private", "namesake = True")
    by_url = f"remote @ {index.url}/remote-1.0-py3-none-any.whl --hash=sha256:00\n"
    await group.submit(
        packages.pin(locked) + packages.pin(packages.wheel(tmp_path, "private")) + by_url
    )
    member = group.submitter
    for name in ("unlocked==1.0", "locked==2.0", "remote==", "remote"):
        with pytest.raises(RefusedError, match="not in the job's lock"):
            await member.ask(name)
    assert (await member.ask("private==1.0")).lacking == (("private==1.0", "absent"),)
    group.live = False
    assert (await member.ask("locked==1.0")).lacking == (("locked==1.0", "ended"),)
    group.live, member.access.refusal = True, lambda spec: Refusal.TRUST
    assert (await member.ask("locked==1.0")).lacking == (("locked==1.0", "untrusted"),)
    member.access.runs = lambda peer, spec: False
    with pytest.raises(RefusedError, match="only a peer that may run"):
        await member.ask("locked==1.0")
    assert downloads(index) == []


@pytest.mark.slow
async def test_forged_and_mislabelled_wheels_are_refused_and_the_next_member_is_asked(
    group: Group, index: packages.Index, tmp_path: Path
) -> None:
    mac, pure = (packages.wheel(index.folder, "fast", tag=tag) for tag in (MAC, ANY))
    liar = group.submitter
    forged = await liar.stored(packages.wheel(tmp_path, "fast", "forged = True"))
    offers = [forged, await liar.stored(mac, pure.name), await liar.stored(pure, f"../{pure.name}")]
    for number, offer in enumerate(offers):
        node = Member(group, f"node{number}")
        if number == 0:
            Member(group, "honest")
        await group.submit(packages.pin(mac, pure))
        liar.lie = Wheels((("fast==1.0", offer),))
        assert await node.obtain() == [pure.name]
        (received,) = node.folder.glob("wheels-*/*.whl")
        assert received.read_bytes() == pure.read_bytes()
        assert liar.asked == number + 1
        del group.members[node.id]
    assert not node.store.has(BlobId(forged.blob.id))


@pytest.mark.slow
async def test_later_jobs_skip_a_dead_index_and_reuse_wheels_after_a_restart(
    group: Group, index: packages.Index
) -> None:
    node, wheel = Member(group, "node"), packages.wheel(index.folder, "pure")
    elsewhere = packages.wheel(index.folder, "windows")
    await group.submit(packages.pin(wheel) + packages.pin(elsewhere, marker="os_name == 'nt'"))
    assert await node.obtain() == await node.obtain() == [wheel.name]
    assert [each["UV_HTTP_RETRIES"] for each in node.attempts] == ["0"]
    asked = group.submitter.asked
    node.restart()
    assert await node.obtain() == [wheel.name]
    assert (group.submitter.asked, downloads(index)) == (asked, [wheel.name])


@pytest.mark.slow
async def test_failure_names_the_package_and_each_members_reason(
    group: Group, tmp_path: Path
) -> None:
    node = Member(group, "node")
    await group.submit(packages.pin(packages.wheel(tmp_path, "rare")))
    with pytest.raises(EnvironmentFailed) as caught:
        await node.obtain()
    for words in (
        "rare 1.0 can't be obtained: this machine's index can't be reached",
        "laptop: its index has no wheel of it",
        "Keep a member online",
    ):
        assert words in str(caught.value)
    assert node.attempts[1:] == [{}], "the index gets uv's usual retries once"


@pytest.mark.slow
async def test_own_package_comes_only_from_those_who_could_run_code_in_the_job(
    group: Group, tmp_path: Path
) -> None:
    node, stranger = Member(group, "node"), Member(group, "stranger")
    # This process's own installation fits, so the node must be kept from packing that.
    node.exchange._supplier.supply = lambda *_: _nothing()  # type: ignore[method-assign]
    group.submitter.exchange._supplier.supply = lambda *_: _nothing()  # type: ignore[method-assign]

    async def unpack(job: JobId = JOB) -> Path:
        site = node.folder / os.urandom(4).hex()
        await node.exchange.members(job, group.spec).unpack_own_package(base_python(), site)
        return site

    # Another job's lock vouches for this file, which counts for nothing here.
    planted = packages.wheel(tmp_path, "msgspec", version="99", files={"msgspec/x.py": ""})
    node.exchange._supplier.cache.add(StoredWheel(await node.stored(planted), sha256_of(planted)))
    with pytest.raises(EnvironmentFailed, match="Only the job's leader and its owner's machines"):
        await unpack()
    group.leader, node.services.sandbox = stranger.id, None
    with pytest.raises(EnvironmentFailed, match="without a sandbox"):
        await unpack()
    assert stranger.asked == 0
    node.services.sandbox = object()
    assert list((await unpack()).glob("msgspec/_core*"))
    # The former leader's copy still serves this job, but no other.
    group.leader = node.id
    assert list((await unpack()).glob("msgspec/_core*"))
    with pytest.raises(EnvironmentFailed, match="msgspec"):
        await unpack(JobId(b"k" * 32))


async def _nothing() -> Wheels:
    return Wheels((), (("msgspec", "unreachable"),))


def test_only_the_own_packages_folder_is_unpacked(tmp_path: Path) -> None:
    names = ("msgspec/__init__.py", "msgspec/../start.pth", "../outside.py", "/root.py", "a.pth")
    with zipfile.ZipFile(tmp_path / "wheel", "w") as wheel:
        for name in names:
            wheel.writestr(name, "")
    own_package.unpack(tmp_path / "wheel", tmp_path / "site")
    files = sorted(str(x.relative_to(tmp_path)) for x in tmp_path.rglob("*") if x.is_file())
    assert files == ["site/msgspec/__init__.py", "wheel"]
