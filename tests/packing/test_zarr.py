"""Tests that Zarr's metadata is sent like any other file, while all other dotfiles are not
uploaded.
"""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import grid
from cli.commands.sql_tables import table_files
from grid.api import files
from grid.ipc.patterns import PACK_BYTES, ZARR_METADATA
from tests.packing import test_commands
from tests.packing.test_pack import desk, manifest, members, packed, refused, write

pytestmark = pytest.mark.slow


__all__ = ["desk"]

STORE = {f"sea.zarr/{name}" for name in (".zgroup", ".zmetadata", "t/.zarray", "t/.zattrs", "t/0")}
HIDDEN = "sea.zarr/.key", "sea.zarr/.zarray.old", "sea.zarr/.git/.zgroup", "sea.zarr/.zattrs/key"
WHOLE = {*STORE, "sea.zarr/.zarray.old", "sea.zarr/.zattrs/key"}
"""The files that are sent if the user names the store itself."""


@pytest.fixture(autouse=True)
def store(desk: Path) -> None:
    (desk.parent / "staging").mkdir()
    for name in (*STORE, *HIDDEN):
        write(desk, name, "{}")


@pytest.mark.parametrize(
    ("text", "arguments", "specs"),
    [
        ("", (), ["sea.zarr"]),
        ("", (), ["*.zarr/*"]),
        ("", (), sorted(STORE)),
        ("", ("sea.zarr", "sea.zarr/.zattrs"), []),
        ("", tuple(STORE), []),
        ("open('sea.zarr')", (), []),
        ("import glob\nglob.glob('*.zarr')", (), []),
        ("from pathlib import Path\nPath().glob('*.zarr/*')", (), []),
        ("\n".join(f"open({name!r})" for name in (*STORE, *HIDDEN)), (), []),
    ],
)
def test_script_gets_the_metadata(
    desk: Path, text: str, arguments: tuple[str, ...], specs: list[str]
) -> None:
    expected = WHOLE if "sea.zarr" in (*arguments, *specs) else STORE
    assert set(members(packed(desk, text, arguments, files=specs))) == {"job.py", *expected}


def test_metadata_of_a_large_store_goes_into_packs(desk: Path) -> None:
    write(desk, "sea.zarr/t/0", "x" * 2 * PACK_BYTES)
    assert set(manifest(packed(desk, "", files=["sea.zarr"]))) == WHOLE


def test_store_in_a_local_package_is_whole(desk: Path) -> None:
    write(desk, "maps/__init__.py")
    os.rename("sea.zarr", "maps/sea.zarr")
    found = set(members(packed(desk, "import maps")))
    assert found == {"job.py", "maps/__init__.py", *(f"maps/{name}" for name in STORE)}


def test_commands_get_the_metadata() -> None:
    (call,), _, _ = test_commands.packed(test_commands.read("ls", "{}", each="*.zarr"))
    assert set(call.files) == WHOLE
    _, shared, _ = test_commands.packed(test_commands.read("ls", "sea.zarr"))
    assert set(filter(os.path.isfile, shared)) == WHOLE


def test_folder_with_the_name_of_metadata_is_no_item() -> None:
    (call,), _, _ = test_commands.packed(test_commands.read("ls", "{}", each="sea.zarr/.zattrs"))
    assert not call.files


def test_other_dotfile_needs_its_exact_name(desk: Path) -> None:
    assert "no file matches" in str(refused(desk, "", files=["sea.zarr/.zarray.ol?"]))
    assert "sea.zarr/.zarray.old" in members(packed(desk, "", files=["sea.zarr/.zarray.old"]))


def test_metadata_is_no_data_for_tasks_or_queries(
    desk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunk = desk / "sea.zarr/t/0"
    assert [*map(str, grid.files(desk / "sea.zarr"))] == [str(chunk)]
    assert table_files("sea.zarr", []) == [str(chunk)]
    rows = [(name, 2, "blob") for name in (*ZARR_METADATA, ".aws/config")]
    monkeypatch.setattr(files, "_manifest", lambda session: rows)
    session: Any = SimpleNamespace()
    assert not [*files._listed(session, str(desk), "**")]
    assert [*map(str, files._listed(session, str(desk), ".aws"))] == [".aws/config"]
