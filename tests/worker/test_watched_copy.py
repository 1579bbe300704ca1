"""Tests the verdicts on events that are read only after the program has moved on."""

import os

import pytest

from grid.ipc import project_listing, wire
from grid.ipc.placeholder_layout import create
from grid.ipc.project_listing import Unsent
from grid.platform.notifications import (
    CLOSE_UNWRITTEN,
    CLOSE_WRITE,
    IS_FOLDER,
    MODIFY,
    MOVED_AWAY,
    OPEN,
    READ,
)
from grid.worker.child.placeholders.watched_copy import MissedError, WatchedCopy

FILE = Unsent(0o100644, 9000, 10**18)
WRITING = OPEN, MODIFY, CLOSE_WRITE
EVENTS = {
    "append": WRITING,
    "overwrite": WRITING,
    # Older kernels report the truncation before the open.
    "empty": (MODIFY, OPEN, CLOSE_WRITE),
    "read": (OPEN, READ, CLOSE_UNWRITTEN),
    "truncate": (MODIFY,),
    "rename": (MOVED_AWAY,),
}


def watched(tmp_path, name, *, is_strict=False):
    listing = tmp_path / "listing"
    folders = {"": {"out": Unsent(0o40755)}, "out": {name: FILE}}
    listing.write_bytes(project_listing.encode([], folders))
    root = tmp_path / "copy"
    (root / "out").mkdir(parents=True)
    create(str(root), [(f"out/{name}", FILE)], str(tmp_path / "base"))
    setup = wire.Setup(
        "worker",
        *("job", "name", "peer", 0, "", (), "", ""),
        code=str(root),
        base_snapshot=str(tmp_path / "base"),
        unsent=str(listing),
        is_strict=is_strict,
    )
    return WatchedCopy(os.getpid(), setup, has_log=True)


def follow(tmp_path, steps):
    copy = watched(tmp_path, "a")
    for step in steps.split():
        if step == "append":
            assert not copy.refuses("out/a", os.O_WRONLY)
        if step == "rename-folder":
            copy.on_event("out", MOVED_AWAY | IS_FOLDER)
        for mask in EVENTS.get(step, ()):
            copy.on_event("out/a", mask)
    copy.examine_writes()


@pytest.mark.parametrize("ending", ["rename", "rename-folder", "read append"])
@pytest.mark.parametrize("steps", ["overwrite", "empty", "append overwrite", "overwrite read"])
def test_an_overwritten_file_may_be_used_at_once(tmp_path, steps, ending):
    follow(tmp_path, f"{steps} {ending}")


@pytest.mark.parametrize("ending", ["rename", "rename-folder"])
@pytest.mark.parametrize("steps", ["append", "append read overwrite", "append truncate"])
def test_a_file_that_has_kept_its_zeros_is_missed(tmp_path, steps, ending):
    with pytest.raises(MissedError, match="out/a"):
        follow(tmp_path, f"{steps} {ending}")


def test_a_strict_job_may_not_go_on_after_it_has_tried_to_edit_a_file(tmp_path):
    with pytest.raises(MissedError, match="out/a"):
        watched(tmp_path, "a", is_strict=True).refuses("out/a", os.O_RDWR)


def test_hdf5_may_try_once_to_open_a_file_that_it_then_overwrites(tmp_path):
    copy = watched(tmp_path, "a.h5", is_strict=True)
    assert copy.refuses("out/a.h5", os.O_RDWR)
    with pytest.raises(MissedError):
        copy.check()
    with pytest.raises(MissedError):
        copy.refuses("out/a.h5", os.O_RDWR)
    for mask in WRITING:
        copy.on_event("out/a.h5", mask)
    copy.examine_writes()
    copy.check()
