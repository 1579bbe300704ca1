"""The wait of `grid submit -d` for the copies of a job's files."""

from types import SimpleNamespace

import trio

from grid.peer.takeover import detach_wait


async def test_report_that_has_begun_is_sent_whole(autojump_clock, monkeypatch):
    began, sent = trio.Event(), []

    async def copy(*_):
        await began.wait()
        return 1

    async def missing_bytes(*_):
        return 5

    async def report(missing):
        began.set()
        await trio.sleep(60)
        sent.append(missing)

    monkeypatch.setattr(detach_wait, "_copy", copy)
    replica = SimpleNamespace(
        voters=[b"me", b"other"],
        has_lease=lambda: True,
        progress=trio.lowlevel.ParkingLot(),
        info=SimpleNamespace(blobs=()),
        spec=SimpleNamespace(options=SimpleNamespace(strict=False)),
    )
    life = SimpleNamespace(outcome=None, output=SimpleNamespace(updated=trio.lowlevel.ParkingLot()))
    copies = SimpleNamespace(missing_bytes=missing_bytes, inputs={})
    jobs = SimpleNamespace(
        me=b"me",
        hosted_job={b"job": SimpleNamespace(life=life)}.get,
        run_of={b"job": SimpleNamespace(replica=replica, copies=copies)}.get,
    )
    assert await detach_wait.until_durable(jobs, b"job", report) == ""
    assert sent == [5]
