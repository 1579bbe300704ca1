"""Tests the line that says what is sent and what a shell lacks, and the dotfiles that are sent."""

from __future__ import annotations

import re
import shlex
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from cli.submitting import slurm_scripts
from cli.submitting.submit_options import SubmitFlags
from grid.ipc.patterns import PACK_BYTES, RECOVERY_KEY
from grid.packing import tarball
from grid.packing.pack import PackError, Submission
from tests.packing.test_commands import read
from tests.packing.test_pack import desk, manifest, members, packed, refused, write
from tests.packing.test_unsent import fill, names, of_command

pytestmark = pytest.mark.slow


__all__ = ["desk"]


def offered(submission: Submission) -> list[str]:
    """Return the values of the line's options."""
    found = re.search(r"If the job needs any, add ([^;\n]*)", "\n".join(submission.notes))
    words = shlex.split(found[1]) if found else []
    return [value for option, value in pairwise(words) if option == "--file"]


def of_slurm(desk: Path, text: str) -> Submission:
    write(desk, "job.sh", f"#!/bin/sh\n{text}\n")
    options: dict[str, Any] = {}
    notes: list[str] = []
    command = slurm_scripts.adapt(read("job.sh"), SubmitFlags(dry_run=True), options, notes, [])
    assert notes == []
    return of_command(command, **options)


def of_shell(**options: Any) -> Submission:
    return of_command(read("true")._replace(is_shell=True), **options)


def test_line_says_only_what_is_sent_unasked(desk: Path) -> None:
    fill(desk, "a.csv", "a.idx", ".Rprofile")
    assert packed(desk, "open('a.csv')").notes == ["sent with the job: a.csv"]
    assert packed(desk, "", files=["a.csv"]).notes == []
    assert of_command(read("true")).notes == []


def test_shell_is_told_what_it_lacks_with_folders_first(desk: Path) -> None:
    fill(desk, "a.it's new", "data/deep/a", ".Rprofile", ".gitignore", ".vscode/a", "../other")
    write(desk, "server.pem", "-----BEGIN PRIVATE KEY-----")
    assert offered(of_shell()) == ["data", ".Rprofile", "a.it's new"]
    assert offered(of_shell(files=["data", "a.it's new"])) == [".Rprofile"]


def test_shell_is_told_only_the_first_of_many_names(desk: Path) -> None:
    fill(desk, *(f"{n}.bam" for n in range(30)))
    (line,) = of_shell().notes
    assert (line.count("--file"), line.endswith("and so on")) == (8, True)


def test_shell_is_told_no_names_from_the_home_folder(
    desk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(desk))
    fill(desk, "Documents/a.odt")
    assert of_shell().notes == []


def test_tools_and_leftovers_are_neither_named_nor_listed(desk: Path) -> None:
    fill(desk, "grid-3f9a12c4/previous/a", "grid-3f9a12c4-2/a", "grid-outside/tmp/a")
    fill(desk, "out/grid-versions/a", ".grid-download-3f9a/a", "slurm-12.out", "slurm-12_3.out")
    fill(desk, ".git/HEAD", ".gitignore", ".DS_Store", "__pycache__/a.pyc", "env/conda-meta/a")
    fill(desk, "venv/pyvenv.cfg", ".venv/pyvenv.cfg", ".peer/identity", ".peer/machine.json")
    submission = packed(desk, "open('.git/HEAD'), open('.peer/identity'), open('.venv/pyvenv.cfg')")
    assert (submission.notes, names(submission)) == ([], {".gitignore"})
    fill(desk, "grid-search/a", "slurm-notes.out")
    assert {"grid-search/a", "slurm-notes.out"} <= names(packed(desk, ""))


def test_slurm_script_has_one_line_without_its_own_logs(desk: Path) -> None:
    fill(desk, "logs/fit-77_0003.out", "logs/fit-notes.out", "err.node1.77", "samples/1.dat")
    write(desk, "list.txt", "samples/1.dat\n")
    lines = "#SBATCH -J fit -a 1-3 -o logs/%x-%A_%4a.out -e err.%N.%j"
    submission = of_slurm(desk, f"{lines}\nxargs cat < list.txt")
    (line,) = submission.notes
    assert line.startswith("sent with the job: samples/1.dat (1 B), list.txt")
    assert names(submission) == {"logs/fit-notes.out"}


def test_file_that_is_too_large_is_named_only_once(
    desk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tarball, "BYTES_MAX", 100)
    write(desk, "big.bin", "x" * 200)
    (note,) = packed(desk, "open('big.bin')").notes
    assert note.startswith("too large to send automatically: big.bin")


def test_dotfile_that_stays_behind_its_folder_is_named(desk: Path) -> None:
    fill(desk, "data/a", "data/.secret", ".Rprofile", ".aws/config", ".ssh/key")
    submission = packed(desk, "open('.aws/config')", files=["data", "*"])
    assert submission.notes.pop(0).endswith("ignored by Git: data/.secret")
    assert submission.notes == []
    assert sorted(members(submission)) == ["data/a", "job.py"]
    # The job learns that these folders exist, but not what they hold.
    assert {".ssh/", ".aws/"} <= names(submission)
    assert not {".ssh/key", ".aws/config"} & names(submission)


def test_dotfile_is_sent_by_its_exact_name(desk: Path) -> None:
    fill(desk, ".small")
    write(desk, ".large.bin", "x" * 2 * PACK_BYTES)
    header = '# /// script\n# [tool.grid]\n# files = [".small"]\n# ///\nopen(".small")'
    script = packed(desk, header, files=[".large.bin"])
    assert (".small" in members(script), ".large.bin" in manifest(script)) == (True, True)
    command = of_command(read("cat", ".small", "job.py"), files=[".large.bin", ".small"])
    assert ".small" in members(command)
    for notes in (script.notes, command.notes[:2]):
        assert [note.split(",")[0] for note in notes] == [
            f"all members of the grid can read {name}" for name in (".large.bin", ".small")
        ]
    assert "not sent" not in str(command.notes)


def test_keys_are_not_sent_under_a_dotfiles_name(desk: Path) -> None:
    fill(desk, "../home/identity", "../home/machine.json")
    (desk / ".link").symlink_to("../home/identity")
    write(desk, ".key", f"{RECOVERY_KEY}\n")
    for name in (".link", "../home/identity"):
        assert "secret key" in str(refused(desk, "", files=[name]))
    with pytest.raises(PackError, match="recovery key"):
        of_command(read("true"), files=[".key"])
