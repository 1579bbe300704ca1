"""What a job left becomes blobs, or is told of."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from grid.protocol import limits
from grid.scheduler.output_files import keep_output
from grid.storage.blobs.store import BlobStore
from grid.storage.payload import Spool


async def leave(tmp_path: Path, names: list[str]) -> tuple[dict[str, tuple[int, bytes]], str]:
    """Gather a folder in which a driver made these files, changed one and left one as it was."""
    code, root = tmp_path / "code", tmp_path / "work/driver"
    for folder in (code, root):
        (folder / "job/empty").mkdir(parents=True)
        for name in ("changed", "kept"):
            (folder / "job" / name).write_text("as sent")
            os.utime(folder / "job" / name, (1, 1))
    (root / "job/changed").write_text("anew")
    (root / "job/link").symlink_to(root / "job/changed")
    (root / "job/new").mkdir()
    for name in names:
        (root / name).write_text(name)
    store = BlobStore(tmp_path / "blobs", 1 << 30)
    place: Any = SimpleNamespace(folder=tmp_path, setup=SimpleNamespace(workdir=str(code / "job"), code=str(code)))
    place.spool = Spool(tmp_path)
    services: Any = SimpleNamespace(store=store, name="this peer")
    files, error = await keep_output(place, root, services, "outcome")
    found = {}
    for file in files:
        found[file.name] = stat.S_IFMT(file.mode), await store.read(file.blob.id, file.start, file.size)  # type: ignore[arg-type]
    return found, error


async def test_what_is_new_or_changed_is_kept(tmp_path: Path) -> None:
    found, error = await leave(tmp_path, ["job/a", "beside"])
    assert not error
    assert found == {
        "../beside": (stat.S_IFREG, b"beside"),
        "a": (stat.S_IFREG, b"job/a"),
        "changed": (stat.S_IFREG, b"anew"),
        "link": (stat.S_IFLNK, b"changed"),
        "new": (stat.S_IFDIR, b""),
    }


async def test_what_is_too_much_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "OUTPUT_FILES_MAX", 250)
    found, error = await leave(tmp_path, [f"job/{i:03}" for i in range(300)])
    assert len(found) == 200
    assert error.startswith("103 of 303 files that the script left on this peer are lost: ")
