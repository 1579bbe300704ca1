"""Tests the line that says what stays on the user's machine, and the dotfiles that are sent."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from cli.submitting import slurm_scripts
from cli.submitting.submit_options import SubmitFlags
from grid.ipc.patterns import PACK_BYTES, RECOVERY_KEY
from grid.packing import tarball, unsent
from grid.packing.commands.sources import Source
from grid.packing.pack import PackError, Submission
from tests.packing.test_commands import read
from tests.packing.test_pack import desk, manifest, members, packed, refused, write
from tests.packing.test_unsent import fill, names, of_command

pytestmark = pytest.mark.slow


__all__ = ["desk"]


def offered(submission: Submission) -> tuple[str, list[str]]:
    """Return the line's count of unsent files, and the values of its options."""
    (line,) = (note for note in submission.notes if "not sent: " in note)
    found = re.search(r"not sent: (.*)\. If the job needs any, add (.*?)( and so on)?(;|\Z)", line)
    assert found, line
    words = shlex.split(found[2])
    assert set(words[::2]) == {"--file"}
    return found[1], words[1::2]


def of_slurm(desk: Path, text: str) -> Submission:
    write(desk, "job.sh", f"#!/bin/sh\n{text}\n")
    options: dict[str, Any] = {}
    notes: list[str] = []
    command = slurm_scripts.adapt(read("job.sh"), SubmitFlags(dry_run=True), options, notes, [])
    assert notes == []
    return of_command(command, **options)


def test_one_line_says_what_is_sent_and_what_is_not(desk: Path) -> None:
    fill(desk, "a.csv")
    assert packed(desk, "open('a.csv')").notes == ["sent with the job: a.csv"]
    assert packed(desk, "", files=["a.csv"]).notes == []
    fill(desk, "it's new.txt")
    rest = "not sent: 1 file. If the job needs any, add --file 'it'\"'\"'s new.txt'"
    assert packed(desk, "open('a.csv')").notes == [f"sent with the job: a.csv; {rest}"]
    assert packed(desk, "", files=["a.csv"]).notes == [rest]


def test_keys_are_not_offered(desk: Path) -> None:
    fill(desk, "id_rsa")
    write(desk, "server.pem", "-----BEGIN PRIVATE KEY-----")
    assert packed(desk, "").notes == []
    fill(desk, "a.csv")
    assert offered(packed(desk, "")) == ("3 files", ["a.csv"])


def test_list_of_items_is_not_offered(desk: Path) -> None:
    fill(desk, "items.txt", "a.csv")
    source = Source("--each-line", ["items.txt"])
    found = source.read()
    command = read("echo")._replace(items=found.rows, sources=[(source, found)])
    assert offered(of_command(command)) == ("1 file", ["a.csv"])


def test_old_outputs_crowd_out_nothing(desk: Path) -> None:
    fill(desk, *(f"a{n}.png" for n in range(100)), *(f"b{n}/out" for n in range(100)))
    fill(desk, "roads.shp", "roads.prj", ".Rprofile", "tiles/1/a", "tiles/2/a", "z.cfg")
    write(desk, "map.R", 'list.files("tiles")')
    count, values = offered(of_command(read("Rscript", "map.R"), files=["roads.shp"]))
    assert (count, values[:4]) == ("205 files", ["roads.prj", "tiles/", ".Rprofile", "z.cfg"])


def test_companions_of_items_come_first_also_outside_the_folder(desk: Path) -> None:
    fill(desk, "0.txt", "../in/a.bam", "../in/a.bai", "../in/b.bam", "../in/b.bam.bai", "../in/c")
    assert offered(of_command(read("cat", "{}", each="../in/*.bam"))) == (
        "3 files",
        ["../in/a.bai", "../in/b.bam.bai", "0.txt"],
    )


def test_many_companions_become_a_pattern_that_sends_them(desk: Path) -> None:
    fill(desk, *(f"in[1]/{n}.bam{suffix}" for n in range(30) for suffix in ("", ".bai")))
    command = read("cat", "{}", each="*/*.bam")
    count, values = offered(of_command(command))
    assert (count, len(values)) == ("30 files", 1)
    assert of_command(command, files=values).notes == []


def test_options_send_everything_in_the_end(desk: Path) -> None:
    fill(desk, "-x", "a b/c", "data/.hidden", "data/deep/a", "new\nline", "out/old", "*")
    _, values = offered(packed(desk, ""))
    values += offered(packed(desk, "", files=values))[1]
    assert "not sent" not in str(packed(desk, "", files=values).notes)


def test_tools_and_leftovers_are_neither_named_nor_listed(desk: Path) -> None:
    fill(desk, "grid-3f9a12c4/previous/a", "grid-3f9a12c4-2/a", "grid-outside/tmp/a")
    fill(desk, "out/grid-versions/a", ".grid-download-3f9a/a", "slurm-12.out", "slurm-12_3.out")
    fill(desk, ".git/HEAD", ".gitignore", ".DS_Store", "__pycache__/a.pyc", "env/conda-meta/a")
    fill(desk, "venv/pyvenv.cfg", ".venv/pyvenv.cfg", ".peer/identity", ".peer/machine.json")
    submission = packed(desk, "open('.git/HEAD'), open('.peer/identity'), open('.venv/pyvenv.cfg')")
    assert (submission.notes, names(submission)) == ([], {".gitignore"})
    fill(desk, "grid-search/a", "slurm-notes.out")
    assert sorted(offered(packed(desk, ""))[1]) == ["grid-search/", "slurm-notes.out"]


def test_slurm_script_has_one_line_without_its_own_logs(desk: Path) -> None:
    fill(desk, "logs/fit-77_0003.out", "logs/fit-notes.out", "err.node1.77", "s/1.dat")
    write(desk, "list.txt", "s/1.dat\n")
    lines = "#SBATCH -J fit -a 1-3 -o logs/%x-%A_%4a.out -e err.%N.%j"
    submission = of_slurm(desk, f"{lines}\nxargs cat < list.txt")
    (line,) = submission.notes
    assert line.startswith("sent with the job: s/1.dat (1 B), list.txt; not sent: 1 file.")
    assert names(submission) == {"logs/fit-notes.out"}


def test_scan_that_is_cut_short_says_so(desk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsent, "NAMES_MAX", 10)
    fill(desk, *(f"big/{n}" for n in range(11)))
    assert offered(packed(desk, "")) == ("more than 10 files", ["big/"])
    fill(desk, *(f"{n}.txt" for n in range(20)), ".Rprofile")
    count, values = offered(packed(desk, ""))
    assert (count, values[0], "./" in values) == ("more than 10 files", ".Rprofile", False)


def test_file_that_is_too_large_is_counted_but_named_only_once(
    desk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tarball, "BYTES_MAX", 100)
    write(desk, "big.bin", "x" * 200)
    fill(desk, "small")
    assert offered(packed(desk, "open('big.bin')")) == ("2 files", ["small"])


def test_dotfile_that_stays_is_named(desk: Path) -> None:
    fill(desk, "data/a", "data/.secret", ".Rprofile", ".aws/config", ".ssh/key")
    submission = packed(desk, "open('.aws/config')", files=["data", "*"])
    assert submission.notes.pop(0).endswith("ignored by Git: data/.secret")
    assert offered(submission)[1] == [".Rprofile"]
    assert "may hold secrets: .aws/config" in submission.notes[0]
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


def test_readmes_licences_and_unused_scripts_are_not_offered(desk: Path) -> None:
    fill(desk, "README.md", "docs/readme.en.txt", "LICENSE-MIT", "licence.txt", "LICENSES/a.txt")
    fill(desk, "other.py", "tools/run.sh")
    assert packed(desk, "").notes == []
    assert of_command(read("make")).notes == []
    fill(desk, "license_plates.csv")
    assert offered(packed(desk, "")) == ("1 file", ["license_plates.csv"])


def test_files_that_declare_packages_are_not_offered(desk: Path) -> None:
    for name in "requirements.txt", "dev-requirements.in", "environment.yml", "poetry.lock":
        write(desk, name, "")
    assert packed(desk, "").notes == []
    assert packed(desk, "open('requirements.txt')").notes == ["sent with the job: requirements.txt"]
