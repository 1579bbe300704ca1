"""Tests the list of the names that stay on the user's machine."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from cli.submitting import slurm_scripts
from cli.submitting.submit_options import SubmitFlags
from grid.ipc import project_listing
from grid.ipc.unsent_facts import Claim, Fact, Shape
from grid.packing import credentials, tarball, unsent
from grid.packing.commands.pack import pack_command
from grid.packing.pack import Submission
from tests.packing.test_commands import read
from tests.packing.test_pack import desk, packed, write

pytestmark = pytest.mark.slow


__all__ = ["desk"]


def fill(desk: Path, *names: str) -> None:
    for name in names:
        write(desk, name, "x")


def listing_of(submission: Submission) -> project_listing.Listing:
    return project_listing.Listing(Path(submission.unsent).read_bytes())


def names(submission: Submission) -> set[str]:
    """Return all names and entries, without the working folder's name at their start."""
    listing = listing_of(submission)
    listed = [*(fact.text for fact in listing.facts), *(name for name, _ in listing.unsent_below())]
    assert len(listed) == len(set(listed))
    return {name.replace(f"{submission.cwd}/", "", 1) for name in listed}


def of_command(command: Any, **options: Any) -> Submission:
    staging = Path("../staging").resolve()
    staging.mkdir(exist_ok=True)
    return pack_command(command, {"name": "job", **options}, staging)


def test_every_script_gets_the_list(desk: Path) -> None:
    fill(desk, "data/a.csv", "data/b.csv", "data/deep/c.csv", "old.dat", "../beside.txt")
    fill(desk, ".git/config", "data/.zattrs", "venv/pyvenv.cfg", "__pycache__/a.pyc")
    write(desk, ".env", "KEY=1")
    (desk / "link").symlink_to("data")
    (desk / "loop").symlink_to(".")
    assert names(packed(desk, "open('data/a.csv')")) == {
        *("data/b.csv", "data/deep", "data/deep/c.csv", "old.dat"),
        *(f".///link/{name}" for name in ("link", "link/", "loop", "loop/")),
        *("data/.zattrs", ".env", ".///withheld/.env"),
    }


def test_no_names_if_all_is_sent_and_empty_folders_exist(desk: Path) -> None:
    fill(desk, "a.csv", ".git/config", ".mypy_cache/a", "meant/a")
    (desk / "out/plots").mkdir(parents=True)
    script = packed(desk, "open('a.csv')", without=["meant"])
    with tarfile.open(script.code) as tar:
        assert tar.getmember("desk/out/plots").isdir()
    command = of_command(read("cat", "a.csv", "job.py"), without=["meant"])
    with tarfile.open(command.code) as tar:
        assert tar.getmember("desk/out/plots").isdir()
    assert all(name.startswith(".///absent/") for name in names(script) | names(command))


def test_a_placeholder_has_the_size_mode_and_time_of_its_file(desk: Path) -> None:
    write(desk, "data/a", "12345")
    (desk / "data/a").chmod(0o751)
    os.utime(desk / "data/a", ns=(0, 123_456_789_000))
    listing = listing_of(packed(desk, ""))
    assert listing.unsent("desk/data/a") == (0o100751, 5, 123_456_789_000, False)


def test_the_order_names_only_what_the_job_knows_of(desk: Path) -> None:
    fill(desk, *"abcdefgh", ".git/config", "meant")
    order = [*listing_of(packed(desk, "open('c')", without=["meant"])).folder("desk")]
    assert order == [name for name in os.listdir(desk) if name not in (".git", "meant")]


def test_a_list_that_an_earlier_release_has_stored_opens() -> None:
    stored = {
        "desk/a.csv": Fact("desk/a.csv"),
        "desk/data/": Fact("desk/data", Shape.CLOSED),
        "./ann/*": Fact("ann", Shape.HAS_HASHED, is_searched=True),
        ".//desk/b.csv": Fact("desk/b.csv", claim=Claim.LINKED),
        ".///outside//data/": Fact("/data", Shape.CLOSED, Claim.OUTSIDE),
        ".///outside/./~/x": Fact("~/x", claim=Claim.OUTSIDE, is_searched=True),
        ".///absent/desk/*": Fact("desk/*", claim=Claim.ABSENT),
    }
    digest = hashlib.blake2s(b"5a./ann/.out/.", digest_size=12).hexdigest()
    texts = [*stored, f".///hashed/{digest}", ".///salt/5a"]
    listing = project_listing.Listing(json.dumps(texts).encode())
    assert ([*listing.facts], listing.count) == ([*stored.values()], 0)
    assert listing.has(Fact("ann/.out", Shape.EMPTY_FOLDER, is_searched=True))
    assert not listing.has(Fact("ann/.out"))


def test_own_files_of_commands_are_marked_as_inputs(desk: Path) -> None:
    fill(desk, "in/a.bam", "in/a.bam.bai", "in/b.bam", "all/c.bam", "results.dat")
    listing = listing_of(of_command(read("cat", "{}", each="*/*.bam")))
    assert {name.removeprefix("desk/"): each.is_input for name, each in listing.unsent_below()} == {
        **dict.fromkeys(["in/a.bam", "in/b.bam", "all/c.bam"], True),
        **dict.fromkeys(["in/a.bam.bai", "results.dat"], False),
    }


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
def test_make_gets_its_file_and_what_that_names(desk: Path) -> None:
    write(desk, "Makefile", "test: main.c\n")
    fill(desk, "main.c", "notes")
    assert names(of_command(read("make", "test"))) == {"notes"}


def test_folder_that_a_command_gets_without_its_files(desk: Path) -> None:
    fill(desk, "out/old.txt")
    assert names(of_command(read("touch", "out/{}.txt", array="1-2"))) == {"out/old.txt"}


def test_slurm_script_that_starts_in_another_folder(
    desk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tarball, "BYTES_MAX", 100)
    write(desk, "run/old.dat", "x" * 200)
    fill(desk, "run/in.dat", "top.dat")
    write(desk, "job.sh", "#!/bin/sh\n#SBATCH --chdir=run\ncat in.dat\n")
    options: dict[str, Any] = {}
    command = slurm_scripts.adapt(read("job.sh"), SubmitFlags(dry_run=True), options, [], [])
    submission = of_command(command, **options)
    assert names(submission) == {"run/old.dat", "top.dat"}


def test_folders_outside_are_listed_only_if_the_job_has_them(
    desk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(desk, "work/job.sh", "data/a.bam", "data/a.bam.bai", "private/letter", "../above")
    monkeypatch.chdir(desk / "work")
    (staging := desk.parent / "staging").mkdir()
    submission = pack_command(read("cat", "../data/a.bam"), {"name": "job"}, staging)
    assert names(submission) == {
        *("job.sh", "desk/data/a.bam.bai", "./desk/private", "./desk/private/")
    }


def test_linked_folder_that_is_partly_sent(desk: Path) -> None:
    fill(desk, "../store/a", "../store/b")
    (desk / "link").symlink_to("../store")
    assert names(packed(desk, "", files=["link/a"])) == {"link/b"}


def test_what_is_too_large_to_send(desk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tarball, "BYTES_MAX", 100)
    write(desk, "big.bin", "x" * 200)
    write(desk, "set/big.bin", "x" * 200)
    assert names(packed(desk, "open('big.bin'); open('set')")) == {"big.bin", "set/big.bin"}


def test_log_of_a_database_counts_as_sent(desk: Path) -> None:
    with closing(sqlite3.connect("runs.db")) as connection:
        connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE runs (x)")
        assert names(packed(desk, "open('runs.db')")) == set()


def test_folders_beyond_the_bound_are_marked(desk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsent, "PLACEHOLDERS_MAX", 3)
    fill(desk, "a/1", "b", "c", "d", "part/1", "part/2", *(f"whole/{n}" for n in range(9)))
    found = names(packed(desk, "", files=["part/1", "whole"]))
    assert found == {"a", "a/", "b", "c", "", "part/"}


def test_many_large_folders_are_not_all_read(desk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credentials, "NAMES_SEARCHED_MAX", 0)
    monkeypatch.setattr(unsent, "PLACEHOLDERS_MAX", 13)
    monkeypatch.setattr(unsent, "ENTRIES_MAX", 15)
    fill(desk, *(f"{folder}/{n}" for folder in "abc" for n in range(11)))
    scanned, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: scanned.append(str(path)) or scandir(path))
    assert names(packed(desk, "")) == {"a", "a/", "b", "b/", "c", "c/"}
    assert str(desk / "c") not in scanned


def test_archive_does_not_depend_on_the_list(desk: Path) -> None:
    fill(desk, "data/a", "data/b")
    first = of_command(read("cat", "data/a"))
    listed, before = Path(str(first.unsent)).read_bytes(), _entries(first)
    assert Path(str(of_command(read("cat", "data/a")).unsent)).read_bytes() == listed
    fill(desk, "data/c", "results/1")
    second = of_command(read("cat", "data/a"))
    assert "results/1" in names(second)
    assert _entries(second) == before


def _entries(submission: Submission) -> list[str]:
    with tarfile.open(submission.code) as tar:
        return tar.getnames()


def test_sent_files_that_have_other_names_are_marked(desk: Path) -> None:
    fill(desk, "in/target", "in/hard", "in/plain", "in/run/log")
    (desk / "in/soft").symlink_to("target")
    (desk / "in/latest").symlink_to("run")
    os.link(desk / "in/hard", desk / ".backup")
    linked = {"target", "soft", "hard", "run/log", "latest/log"}
    assert names(packed(desk, "", files=["in"])) == {
        ".backup",
        *(f".//in/{name}" for name in linked),
    }
