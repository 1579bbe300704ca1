"""Tests the pins that protect a submission's files from eviction from the blob store.

The pins must be released when the job ends, or if the job is never accepted.
"""

from __future__ import annotations

from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock

from grid.ipc.control_client import ControlError
from grid.peer.jobs.led_jobs import LedJobs
from grid.peer.jobs.submission import Submissions, job_options
from grid.protocol.job import JobSpec
from grid.protocol.job_needs import NeedTable
from grid.storage.blobs.blob import BlobId, blob_id
from grid.storage.blobs.store import BlobStore
from tests.doubles.material import LEADER, MEMBERSHIP
from tests.storage.blobs.faulty import FaultyDisk


def submissions(store: BlobStore) -> Submissions:
    mesh, node = SimpleNamespace(connected=list), SimpleNamespace(contacts=list)
    access: Any = SimpleNamespace(
        runners=lambda peers, spec: [],
        refusal=lambda spec: None,
        jobs=SimpleNamespace(needs=NeedTable()),
    )
    unused: Any = None

    async def unplaced(spec: JobSpec, submission: dict[str, Any]) -> JobSpec:
        return spec

    return Submissions(
        MEMBERSHIP,
        store,
        cast(Any, node),
        cast(Any, mesh),
        lambda spec: [LEADER.id],
        Random(1),
        access,
        check_owners=lambda spec, access: None,
        reuse=unused,
        retry=unused,
        place_detached=unused,
        place_watched=unplaced,
        known_jobs=list,
    )


def submission(folder: Path) -> dict[str, Any]:
    (folder / "code.tar").write_bytes(b"code")
    pack = b"pack" * 1000
    (folder / blob_id(pack).hex()).write_bytes(pack)
    (folder / "packs").write_bytes(blob_id(pack))
    return {
        "name": "job.py",
        "script": "job.py",
        "argv": [],
        "code": str(folder / "code.tar"),
        "packs": str(folder / "packs"),
        "python": "3.11",
        "lock": "six==1",
        "options": {"retries": 2, "timeout": 9.5},
    }


async def test_blobs_of_a_submission_are_pinned_together(tmp_path: Path) -> None:
    store = BlobStore(tmp_path / "blobs", 1 << 30)
    spec, _, blobs, _ = await submissions(store).accept(submission(tmp_path), "submit:1")
    assert spec.options == job_options({"retries": 2, "timeout": 9.5})
    names = [BlobId(ref.id) for ref in blobs]
    # The store has every blob that another machine would need to lead the job.
    assert len(store) == len(set(names)) == 3
    assert all(store.has(name) and store.pinned(name) for name in names)
    store.unpin("submit:1")
    assert not any(store.pinned(name) for name in names)


async def test_submission_whose_files_are_gone_pins_nothing(tmp_path: Path) -> None:
    store = BlobStore(tmp_path / "blobs", 1 << 30)
    broken = submission(tmp_path) | {"code": str(tmp_path / "nothing")}
    with pytest.raises(ControlError, match="can't be read"):
        await submissions(store).accept(broken, "submit:1")
    # Only the blob of packed files was stored, and it may be evicted.
    assert len(store) == 1
    assert not store.pinned(blob_id(b"pack" * 1000))


async def test_stock_holds_its_packs_until_the_client_leaves(tmp_path: Path) -> None:
    store, bodies = BlobStore(tmp_path / "blobs", 1 << 20), []
    old, new = await store.put(b"old" * 1000), blob_id(b"new")
    (tmp_path / "index").write_bytes(old + new)
    (tmp_path / new.hex()).write_bytes(b"new")

    async def event(name: str, body: bytes) -> None:
        bodies.append(body)

    params = {"hashes": str(tmp_path / "index"), "size": 2 << 20}
    replied = trio.Event()

    async def reply() -> None:
        replied.set()

    call: Any = SimpleNamespace(params=params, event=event, reply=reply)
    with pytest.raises(ControlError, match=r"take 2\.\d Mi?B, but this machine's peer has room"):
        await submissions(store).stock(call)
    with pytest.raises(ControlError, match="the submission can't be read: Is a directory"):
        await submissions(store).stock(SimpleNamespace(params={"hashes": str(tmp_path)}))
    params["size"] = 3003
    async with trio.open_nursery() as nursery:
        nursery.start_soon(submissions(store).stock, call)
        await replied.wait()
        assert bodies == [old]
        assert not store.discard(old)
        packed = submission(tmp_path) | {"packs": params["hashes"]}
        _, _, blobs, _ = await submissions(store).accept(packed, "submit:1")
        assert [(ref.id, ref.size) for ref in blobs[:2]] == [(old, 3000), (new, 3)]
        store.unpin("submit:1")
        nursery.cancel_scope.cancel()
    assert not store.pinned(old)
    assert not (tmp_path / new.hex()).exists()


async def test_packs_are_flushed_after_the_job_is_accepted(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    store = BlobStore(tmp_path / "blobs", 1 << 20, disk=FaultyDisk())
    (tmp_path / "index").write_bytes(blob := blob_id(b"new"))
    (tmp_path / blob.hex()).write_bytes(b"new")
    accepting = submissions(store)
    await accepting.accept(submission(tmp_path) | {"packs": str(tmp_path / "index")}, "submit:1")
    assert not store._entries[blob].durable
    with trio.move_on_after(60):
        await accepting.flush()
    assert store._entries[blob].durable


async def test_pins_are_let_go_when_the_job_is_over(tmp_path: Path) -> None:
    store = BlobStore(tmp_path / "blobs", 1 << 30)
    blob = await store.put(b"input", owner="submit:1", durable=True)
    ended: list[Any] = []

    class Lead:
        life = SimpleNamespace(outcome=object())
        job = b"job"
        copies = SimpleNamespace(run=trio.sleep_forever)

        async def run(self) -> None:
            assert store.pinned(blob)

    released: list[bytes] = []
    led = SimpleNamespace(
        services=SimpleNamespace(store=store),
        jobs=SimpleNamespace(ended=ended.append),
        copy_holder=SimpleNamespace(release=released.append),
    )
    lead = Lead()
    await LedJobs._run_alone(cast(Any, led), cast(Any, lead), "submit:1")
    assert (ended, released) == ([lead], [b"job"])
    assert not store.pinned(blob)
