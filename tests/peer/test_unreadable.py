"""Data that can't be read is kept, with the blobs that it names, and is reported."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest

from grid.peer.aside_blobs import AsideBlobs
from grid.peer.home import Home, JoinOptions
from grid.protocol import codec
from grid.replication import aside
from grid.replication.journal import journal
from grid.replication.raft import effects as fx
from grid.replication.raft.log import founding
from grid.replication.raft.messages import config_of
from grid.storage.blobs.store import RESTART, BlobStore
from tests.filesystem.world import QuickDisk
from tests.replication.replica.world import world_of


class KillableDisk(QuickDisk):
    """Real files, which can be moved with their folder, in place of a host's simulated disk."""

    def kill(self) -> None:
        pass


def job_folder(home: Path, spec: bytes) -> Path:
    folder = home / "jobs" / "ab"
    folder.mkdir(parents=True)
    (folder / "spec").write_bytes(spec)
    return folder


def reported(home: Path) -> list[Path]:
    return [Path(item.path) for item in aside.unreadable(home)]


def test_setting_aside_never_replaces_an_earlier_item(tmp_path):
    for spec in (b"first", b"second", b"third"):
        aside.set_aside(job_folder(tmp_path, spec))
    assert [(path / "spec").read_bytes() for path in reported(tmp_path)] == [
        b"first",
        b"second",
        b"third",
    ]


def test_a_job_is_reported_from_its_first_failure_until_it_is_deleted(tmp_path):
    folder = job_folder(tmp_path, b"?")
    aside.failed(folder)
    assert reported(tmp_path) == [folder]
    aside.reset_reports(tmp_path)
    assert reported(tmp_path) == []
    aside.failed(folder)
    aside.reset_reports(tmp_path)
    (item,) = aside.unreadable(tmp_path)
    assert item.path == str(tmp_path / "aside" / "ab")
    assert f"move it back to {folder}" in item.hint
    shutil.rmtree(item.path)
    assert reported(tmp_path) == []


def test_an_item_without_a_usable_note_is_reported_and_a_sound_one_is_not(tmp_path):
    kept = aside.set_aside(job_folder(tmp_path, b"?"))
    for note in (tmp_path / aside.NOTES).iterdir():
        note.write_text("[]")
    aside.set_aside(job_folder(tmp_path, b"sound"), reason="")
    assert reported(tmp_path) == [kept]


@pytest.mark.parametrize("text", ["{damaged", "[]", '{"slots": "many"}', '{"tags": 5}'])
def test_damaged_settings_are_kept_when_new_ones_are_saved(tmp_path, text):
    home = Home.open(tmp_path, create=True)
    home.settings.write_text(text)
    home.settle(JoinOptions(), save=False)
    assert home.damaged_json() == [home.settings]
    home.settle(JoinOptions(slots=3))
    assert home.settle(JoinOptions(), save=False).slots == 3
    assert [path.read_text() for path in reported(tmp_path)] == [text]


def test_damaged_settings_do_not_shorten_the_time_for_which_jobs_are_kept(tmp_path):
    home = Home.open(tmp_path, create=True)
    assert home.settle(JoinOptions()).keep_s is None
    home.settle(JoinOptions(keep_s=900 * 86_400.0))
    home.settings.write_text(home.settings.read_text()[:-3])
    for save in (False, True, False):
        assert home.settle(JoinOptions(), save=save).keep_s == 3_650 * 86_400
    assert home.settle(JoinOptions(keep_s=60.0)).keep_s == 60


async def test_blobs_of_an_unreadable_job_are_kept_until_it_is_deleted(tmp_path):
    first = BlobStore(tmp_path / "blobs", 1 << 30, disk=QuickDisk())
    named, other = [await first.put(content, durable=True) for content in (b"result", b"cached")]
    kept = aside.set_aside(job_folder(tmp_path, b"\xc1\xc4\x20" + codec.encode([named, 6])))
    store = BlobStore(tmp_path / "blobs", 1 << 30, disk=QuickDisk())
    blobs = AsideBlobs(tmp_path, store)
    await blobs.refresh()
    store.unpin(RESTART)
    assert (store.discard(named), store.discard(other)) == (False, True)
    shutil.rmtree(kept)
    await blobs.refresh()
    assert store.discard(named)


@pytest.mark.parametrize("fault", ["flipped bit", "newer format", "unknown snapshot"])
async def test_an_unreadable_journal_is_kept_with_the_output_of_its_job(
    tmp_path, autojump_clock, monkeypatch, fault
):
    async with world_of(tmp_path, 1) as world:
        host = world[1]
        job = await world.found(replicas=1)
        _, replica = await world.led(job)
        await world.kill(1)
        host.disk = KillableDisk()
        place = host.folder / job.hex() / "raft-root"
        with monkeypatch.context() as patch:
            patch.setattr(journal, "FORMAT", journal.FORMAT + (fault == "newer format"))
            written = await journal.Journal.create(place, replica.info, host.disk)
            state = random.Random(0).randbytes(50)
            await written.write(
                [
                    fx.Persist(
                        fx.Point.PERSIST_FOUNDING,
                        founding(config_of([replica.node]), replica.node, state),
                    )
                ]
            )
            await written.close()
        if fault == "flipped bit":
            data = (place / "log").read_bytes()
            (place / "log").write_bytes(data[:40] + bytes([data[40] ^ 1]) + data[41:])
        (place.parent / "stdout").write_text("output")
        await world.start(1)
        await world.until(lambda: host.replica(job) is None)
        (kept,) = reported(tmp_path)
        assert state in (kept / "raft-root" / "log").read_bytes()
        assert (kept / "stdout").read_text() == "output"
        assert not place.parent.exists()
