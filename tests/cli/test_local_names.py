"""Tests downloads to disks that refuse names or can't tell them apart."""

from __future__ import annotations

import os
import random
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from cli.local_names import RECORD
from grid.protocol import listing
from grid.protocol.job import OutputFile
from tests.cli import downloading
from tests.cli.test_fetching import PACK, peer_with


@pytest.fixture
def disk(tmp_path):
    """Mount a disk that has Windows's rules, and lists all names in lower case."""
    if not shutil.which("lowntfs-3g") or os.getuid() or not os.path.exists("/dev/fuse"):
        pytest.skip("needs root, FUSE and ntfs-3g")
    mount = "lowntfs-3g -o ignore_case,windows_names image disk"
    script = f"mkdir disk && truncate -s 32M image && mkntfs -FQ image && {mount}"
    subprocess.run(script, shell=True, cwd=tmp_path, check=True, capture_output=True)
    yield tmp_path / "disk"
    subprocess.run(["umount", tmp_path / "disk"], check=True)


def fetch(into: Path, names: list[str], first: int = 0, history=None) -> dict[str, str]:
    """Download files that each contain their number, and return all that the folder then has."""
    files = [OutputFile(name, PACK, 0o666, at, 1) for at, name in enumerate(names, first)]
    downloading.fetch(*peer_with(listing.pack_page(files)), into, history=history)
    found = (path for path in into.rglob("*") if path.is_file() and path.name != RECORD)
    return {str(path.relative_to(into)): path.read_text() for path in found}


def test_long_names_are_shortened_and_keep_their_extension(tmp_path, capsys):
    names = ["語" * 100 + f"{n}.tar.gz" for n in range(2)]
    found = fetch(tmp_path, names)
    assert sorted(found.values()) == ["0", "1"]
    assert all(name.startswith("語") and name.endswith(".tar.gz") for name in found)
    assert "they are changed" in capsys.readouterr().err
    assert fetch(tmp_path, names) == found


@pytest.mark.slow
def test_random_names_all_arrive_and_a_repeat_adds_nothing(disk):
    words = ["ab", "Ab", "AB", "ab.", "a:b", "a?b", "é", "É", "\udcff", "CON.txt", "x" * 256]
    for seed in range(30):
        rng = random.Random(seed)
        paths = {"/".join(rng.choices(words, k=rng.randint(1, 3))) for _ in range(10)}
        names = sorted(a for a in paths if not any(b.startswith(f"{a}/") for b in paths))
        found = fetch(disk / str(seed), names)
        assert sorted(map(int, found.values())) == list(range(len(names))), names
        assert fetch(disk / str(seed), names) == found, names


@pytest.mark.slow
def test_only_a_file_of_exactly_the_same_name_is_replaced(disk):
    (disk / "notes").write_text("mine")
    history = downloading.just_submitted("job", disk)
    assert sorted(fetch(disk, ["Notes", "Log"], 0, history).values()) == ["0", "1", "mine"]
    assert fetch(disk, ["Log"], 2, history)["log"] == "2"
    assert sorted(fetch(disk, ["log", "notes"], 3).values()) == ["0", "2", "3", "4"]


def fetch_links(into: Path, names: list[str], links: dict[str, str]) -> dict[str, str]:
    """Download `links` and then files that contain their names. Return what the links lead to."""
    contents = {name: (stat.S_IFLNK | 0o777, target) for name, target in links.items()}
    contents |= {name: (0o666, name) for name in names}
    downloading.fetch(*downloading.offered(contents), into)
    return {name: (into / name).read_text() for name in links if (into / name).is_file()}


def test_links_follow_renamed_files_and_folders_even_through_other_links(tmp_path):
    long = "x" * 256
    file = f"{long}/{long}"
    links = {"a": f"b/{long}", "b": "c", "c": long, "sub/d": f"../{file}", "loop": "loop"}
    for _ in range(2):
        assert fetch_links(tmp_path, [file], links) == {"a": file, "sub/d": file}


@pytest.mark.slow
def test_link_does_not_lead_to_the_file_that_took_its_targets_name(disk):
    links = {"human": "TP53.txt", "rat": "Tp53.txt"}
    assert fetch_links(disk, list(links.values()), links) == links
