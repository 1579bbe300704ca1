"""A machine uses a job's folder only if it is the submitter's, and its owner has shared it."""

import os
import shutil

import pytest

from grid.protocol.job import InPlace
from grid.worker.in_place.marker import FolderError, Marker
from grid.worker.sandbox.shares import resolved

JOB = bytes(range(32))
OWNER = b"\xab" * 32


@pytest.fixture
def folder(tmp_path):
    (path := tmp_path / "lab" / "project").mkdir(parents=True)
    return path


def marker_of(folder, *shares, path=None):
    found = InPlace(str(path or folder), folder.stat().st_ino)
    return Marker(JOB, found, resolved(shares or [f"{folder.parent}:rw"]), OWNER)


async def test_marker_comes_and_goes_and_is_as_writable_as_its_folder(folder):
    folder.chmod(0o2770)
    marker = marker_of(folder)
    await marker.create()
    (made,) = folder.iterdir()
    assert made.stat().st_mode & 0o7777 == 0o2770
    await marker.write(f"helper.{'ab' * 20}.01")
    assert [(each.peer, each.leads) for each in await marker.holders()] == [(b"\xab" * 20, False)]
    await marker.remove()
    assert not os.listdir(folder)
    with pytest.raises(FolderError, match="was removed"):
        await marker.holders()


async def test_copy_with_the_marker_is_another_folder(folder):
    marker = marker_of(folder)
    await marker.create()
    original = folder.rename(folder.with_name("original"))
    shutil.copytree(original, folder)
    with pytest.raises(FolderError, match="is not the submitter's folder"):
        await marker.holders()


@pytest.mark.parametrize(
    "shares", [["{lab}"], ["{lab}/proj:rw"], ["{lab}:rw", "{lab}/project"], ["{lab}/project/in:rw"]]
)
async def test_folder_needs_a_writable_share_that_covers_it(folder, shares):
    marker = marker_of(folder, *(share.format(lab=folder.parent) for share in shares))
    with pytest.raises(FolderError, match=f"grid set .*--share {folder}:rw@(ab)+$"):
        await marker.create()
    assert not os.listdir(folder)


async def test_links_lead_the_peer_nowhere(folder, tmp_path):
    (private := tmp_path / "private").mkdir()
    (private / "secret").write_text("secret")
    (folder / "link").symlink_to(private)
    for path in (folder / "link", f"{folder}/../../private"):
        with pytest.raises(FolderError):
            await marker_of(private, f"{folder}:rw", path=path).create()

    marker = marker_of(folder)
    await marker.create()
    (made,) = folder.glob(".grid-*")
    (made / "name").symlink_to(private / "secret")
    with pytest.raises(FolderError):
        await marker.read("name", 6)
    await marker.write("name", b"new")
    shutil.rmtree(made)
    made.symlink_to(private)
    await marker.remove()
    assert [(path.name, path.read_text()) for path in private.iterdir()] == [("secret", "secret")]
