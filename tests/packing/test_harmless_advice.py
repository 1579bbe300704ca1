"""Tests that `grid submit` suggests sending no secrets, and nothing that a job hardly needs."""

import pytest

from grid.ipc.patterns import OUTSIDE, WITHHELD
from grid.packing import downloads, tarball
from tests.packing.test_commands import read
from tests.packing.test_pack import desk, packed, write
from tests.packing.test_sent_line import offered
from tests.packing.test_unsent import fill, names, of_command

pytestmark = pytest.mark.slow

__all__ = ["desk"]

KEY = "-----BEGIN PRIVATE KEY-----"


@pytest.mark.parametrize("name", [".netrc", ".labrc", ".aws/config"])
def test_mentioned_secret_is_named_with_another_remedy(desk, name):
    write(desk, name, "password = hunter2")
    (note,) = packed(desk, f"open({name!r})").notes
    assert (name in note, "--env" in note, "--file" in note) == (True, True, False)


def test_folder_with_a_key_is_not_offered(desk):
    fill(desk, "deploy/hosts.txt")
    write(desk, "deploy/server.pem", KEY)
    submission = packed(desk, "")
    assert offered(submission) == ["deploy/hosts.txt"]
    assert "secrets" not in submission.notes[0]
    assert f"{WITHHELD}deploy/server.pem" in names(submission)


def test_secrets_that_the_job_does_not_mention_are_not_named(desk):
    for name in "data/credentials", "data/.env", "data/.netrc":
        write(desk, name, "password = hunter2")
    assert packed(desk, "").notes == []


def test_unrelated_files_in_the_home_are_not_named(desk, monkeypatch):
    monkeypatch.setenv("HOME", str(desk))
    fill(desk, ".bashrc", "Documents/a.odt", "project/.env", "a.bam", "a.bai")
    assert packed(desk, "").notes == []
    assert offered(packed(desk, "open('a.bam')")) == ["a.bai"]


def test_link_to_the_home_is_not_offered(desk, monkeypatch):
    fill(desk, "../ann/a.csv")
    monkeypatch.setenv("HOME", str(desk.parent / "ann"))
    (desk / "mine").symlink_to("../ann")
    submission = packed(desk, "import os; os.listdir('mine')")
    assert f"{WITHHELD}mine" in names(submission)
    assert "--file mine" not in " ".join(submission.notes)


def test_key_above_the_project_is_not_offered(desk):
    write(desk, "../server.txt", KEY)
    assert f"{WITHHELD}server.txt" in names(packed(desk, "open('../server.txt')"))


def test_large_folder_with_a_key_is_not_offered(desk, monkeypatch):
    monkeypatch.setattr(tarball, "BYTES_MAX", 100)
    write(desk, "data/big", "x" * 200)
    fill(desk, "data/id_rsa")
    assert "don't send data: data/id_rsa may hold secrets" in packed(desk, "print('data')").notes[0]


def test_results_builds_and_other_scripts_are_offered_only_if_mentioned(desk, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(desk.parent / "cache"))
    fill(desk, "results.csv", "run1/model.pt", "build/lib/a.txt", "dist/a.whl", "b.sbatch", "c.R")
    fill(desk, "fit.py-3f9a12c4/a.csv", "peek/.grid-download-8f25b7e8b607cd29.json")
    downloads.record(["results.csv", "run1/model.pt", "gone"])
    assert of_command(read("true")).notes == []
    assert offered(of_command(read("echo", "x/run1"))) == ["run1"]
    assert packed(desk, "open('model.pt', 'w')").notes == []
    write(desk, "results.csv", "edited")
    assert offered(of_command(read("true"))) == ["results.csv"]


def test_empty_folder_from_an_earlier_job_does_not_fail_the_next(desk, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(desk.parent / "cache"))
    (desk / "out").mkdir()
    downloads.record(["out"])
    assert "out" not in names(packed(desk, "", **{"as-is": True}))


def test_folder_with_a_date_is_no_jobs_folder(desk):
    fill(desk, "data-20240101/a.csv")
    assert offered(packed(desk, "")) == ["data-20240101"]


def test_program_learns_only_which_of_its_own_names_are_above(desk):
    fill(desk, "../here.toml", "../private.txt")
    listed = names(packed(desk, "NAMES = 'here.toml', 'nowhere.toml'", as_is=True))
    assert listed == {f"{OUTSIDE}./here.toml"}
