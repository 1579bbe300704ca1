"""Tests which files a job with `--as-is` gets."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from grid.ipc.patterns import RECOVERY_KEY
from grid.packing import auto_files, tarball
from tests.packing.test_commands import read
from tests.packing.test_pack import desk, members, packed, refused, write
from tests.packing.test_unsent import fill, of_command

pytestmark = pytest.mark.slow

__all__ = ["desk"]


def track(folder: Path, *names: str) -> None:
    fill(folder, *names)
    subprocess.run(["git", "init", "-q"], cwd=folder, check=True)
    subprocess.run(["git", "add", "-f", *names], cwd=folder, check=True)


def sent(desk: Path, text: str = "", *args: str) -> set[str]:
    """Return the user's files that are sent, without the script."""
    names = members(packed(desk, text, args, as_is=True))
    return {name for name in names if name != "job.py"}


def test_tracked_files_and_unignored_ones_below_the_working_folder_go(desk: Path) -> None:
    track(desk.parent, "data/a", "desk/kept.log", "desk/deleted")
    track(desk / "inner", "b")
    (desk / "deleted").unlink()
    write(desk, ".gitignore", "*.log")
    fill(desk, "new", "ignored.log", "named.log", "../untracked")
    expected = {"../data/a", "kept.log", "inner/b", "new"}
    assert sent(desk, "open('named.log')") == {*expected, "named.log"}
    assert expected < {*members(of_command(read("make"), **{"as-is": True}))}
    line, readers = packed(desk, "open('../data/a')", as_is=True).notes
    assert line == "the project is sent (5 files, 21 B)"
    assert readers == "all members of the grid can read the project's files"


def test_private_files_and_links_to_them_stay(desk: Path) -> None:
    fill(desk, "data/a", ".env", "venv/pyvenv.cfg", "venv/a", "conda/conda-meta/a", "../outside")
    fill(desk, "home/identity", "home/machine.json", "id_rsa")
    for number, target in enumerate(["data", ".", "..", "../outside", ".env", "venv/a", "id_rsa"]):
        (desk / f"link{number}").symlink_to(target)
    (desk / "loop").symlink_to("loop")
    assert sent(desk) == {"data/a", "link0/a"}


@pytest.mark.parametrize("args", [(), (".",), ("data",)])
def test_credentials_stay_even_in_a_named_folder(desk: Path, args: tuple[str, ...]) -> None:
    fill(desk / "data", "credentials.json", "server.key", "prod.env", "tokens.txt", "secrets.py")
    write(desk, "data/deploy", "-----BEGIN OPENSSH PRIVATE KEY-----")
    write(desk, "data/recovery", RECOVERY_KEY)
    assert sent(desk, "", *args) == {"data/tokens.txt", "data/secrets.py"}


def test_password_of_a_package_index_is_not_sent(desk: Path) -> None:
    for name in ("uv.toml", "pyproject.toml", "requirements-dev.txt", "README.md"):
        write(desk, f"part/{name}", 'index-url = "https://ann:hunter2@index.invalid/simple"')
    for name in ("requirements/base.txt", "constraints.txt", "Dockerfile", "setup.sh", "Makefile"):
        write(desk, f"part/{name}", f"-i https://{'t0ken' * 8}@index.invalid/simple")
    write(desk, "part/uv.lock", "#\n" * 50_000 + 'url = "https://ann:hunter2@index.invalid/a.whl"')
    write(desk, "part/requirements.txt", "-i https://ann:${TOKEN}@index.invalid:443/simple")
    assert sent(desk) == {"part/README.md", "part/requirements.txt"}


def test_the_home_folder_is_no_project(desk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    track(desk.parent, "diary", "desk/a")
    monkeypatch.setenv("HOME", str(desk.parent))
    assert sent(desk) == {"a"}
    for home in desk, desk / "below":
        monkeypatch.setenv("HOME", str(home))
        assert sent(desk) == set()


@pytest.mark.parametrize("limit", [(tarball, "BYTES_MAX", 5), (auto_files, "FILES_MAX", 3)])
def test_the_nearest_and_smallest_go(desk: Path, monkeypatch: pytest.MonkeyPatch, limit) -> None:
    track(desk.parent, "far")
    for name in "aaaa", "bbb", "cc":
        write(desk, name, name)
    monkeypatch.setattr(*limit)
    assert sent(desk) == {"bbb", "cc"}
    assert (
        "not uploaded because of the size limits: aaaa, ../far"
        in packed(desk, "", as_is=True).notes[0]
    )


def test_a_repository_that_git_cannot_read_is_refused(desk: Path) -> None:
    write(desk, ".git", "damaged")
    assert "needs Git" in str(refused(desk, "", as_is=True))


def test_a_dry_run_lists_the_files_and_resolves_no_package(desk: Path) -> None:
    fill(desk, "data/a")
    notes = packed(desk, "import absent_package", as_is=True, dry_run=True).notes
    assert notes[3:] == ["  data/a  (--as-is sends the project)", "  job.py  (the job's code)"]


@pytest.mark.parametrize("name", ["git-crypt", "git-crypt-prod", "crypt", "sops", "git-agecrypt"])
def test_files_that_git_encrypts_go_only_with_file(desk: Path, name: str) -> None:
    track(desk, "conf/a.yml", "conf/b.yml", "model.bin", "plain")
    fill(desk, "conf/new.yml")
    write(desk, ".gitattributes", f"conf/** filter={name}\n*.bin filter=lfs\nkeys.py filter={name}")
    (desk / "alias.yml").symlink_to("conf/a.yml")
    for text in "", "open('conf/a.yml')", "import glob; glob.glob('conf/*')":
        assert sent(desk, text) - {".gitattributes"} == {"model.bin", "plain"}
    notes = " ".join(packed(desk, "", as_is=True).notes)
    assert "not sent, as they may hold secrets" in notes
    assert all(each in notes for each in ("conf/a.yml", "conf/b.yml"))
    assert "conf/b.yml" in members(packed(desk, "", as_is=True, files=["conf/b.yml"]))

    write(desk, "keys.py", "KEY = 1")
    assert "keys.py" not in sent(desk, "import keys")
    assert "keys.py" in " ".join(packed(desk, "import keys", as_is=True).notes)
    assert "conf/a.yml" not in members(packed(desk, "open('conf/a.yml')", files=["conf"]))
    assert "keys.py" in members(packed(desk, "import keys", as_is=True, files=["keys.py"]))


def test_encrypted_files_are_found_from_a_subfolder_of_the_repository(desk: Path) -> None:
    track(desk.parent, "keys/a.yml", "desk/keys/b.yml", "desk/plain")
    fill(desk, "keys/new.yml")
    write(desk.parent, ".gitattributes", "*.yml filter=git-crypt")
    assert sent(desk) - {"../.gitattributes"} == {"plain"}
