"""Tests that a manifest is parsed piece by piece with the same result as if it were read whole."""

from __future__ import annotations

import json
import tracemalloc
from pathlib import Path

import pytest

from grid.storage.blobs import manifest
from grid.storage.blobs.manifest import Manifest

HEX = "ab" * 32
ROW = json.dumps(["a", 1, HEX, 0])


@pytest.mark.parametrize("spaces", [0, 1, 333])
def test_rows_may_straddle_the_pieces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spaces: int
) -> None:
    monkeypatch.setattr(manifest, "READ_CHARS", 128)
    names, gap = [f'd{number % 7}/"],[{number}' for number in range(200)], " " * spaces
    rows = f"{gap},{gap}".join(json.dumps([name, 1, HEX, at]) for at, name in enumerate(names))
    (tmp_path / "manifest").write_text(f"{gap}[{gap}{rows}{gap}]{gap}")
    found = Manifest.read(tmp_path / "manifest")
    assert [found.files[name].offset for name in names] == [*range(200)]
    assert [file.name for pack in found.packs.values() for file in pack.files] == names
    assert "d1" not in found.files


@pytest.mark.parametrize("text", ["]", "[,]", f"[{ROW},]", f"[{ROW}", f"[{ROW}]]", f"[{ROW}{ROW}]"])
def test_broken_list_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "manifest").write_text(text)
    with pytest.raises(ValueError, match="can't be read"):
        Manifest.read(tmp_path / "manifest")


@pytest.mark.slow
def test_file_takes_little_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manifest, "READ_CHARS", 1024)
    # There are enough rows to outweigh the file's buffer, which has 128 kB from Python 3.14 on.
    rows = [[f"images/{at:08}.jpg", 900, HEX, 900 * at, [0o644, 1.5]] for at in range(20_000)]
    (tmp_path / "manifest").write_text(json.dumps(rows))
    tracemalloc.start()
    try:
        Manifest.read(tmp_path / "manifest")
        assert tracemalloc.get_traced_memory()[1] < 160 * len(rows)
    finally:
        tracemalloc.stop()
