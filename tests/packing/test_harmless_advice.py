"""Tests that `grid submit` suggests sending no secrets, and nothing that a job hardly needs."""

import pytest

from grid.ipc.unsent_facts import Claim, Fact
from grid.packing import downloads, tarball
from tests.packing.test_pack import desk, packed, write
from tests.packing.test_sent_line import of_shell, offered
from tests.packing.test_unsent import fill, names

pytestmark = pytest.mark.slow

__all__ = ["desk"]

KEY = "-----BEGIN PRIVATE KEY-----"


def test_folder_with_a_key_is_not_offered(desk):
    fill(desk, "deploy/hosts.txt")
    write(desk, "deploy/server.pem", KEY)
    submission = of_shell()
    assert offered(submission) == []
    assert Fact("deploy/server.pem", claim=Claim.WITHHELD).text in names(submission)


def test_secrets_that_the_job_does_not_mention_are_not_named(desk):
    for name in "data/credentials", "data/.env", "data/.netrc":
        write(desk, name, "password = hunter2")
    assert packed(desk, "").notes == []


def test_unrelated_files_in_the_home_are_not_named(desk, monkeypatch):
    monkeypatch.setenv("HOME", str(desk))
    fill(desk, ".bashrc", "Documents/a.odt", "project/.env", "a.bam", "a.bai")
    assert packed(desk, "").notes == []


def test_link_to_the_home_is_not_offered(desk, monkeypatch):
    fill(desk, "../ann/a.csv")
    monkeypatch.setenv("HOME", str(desk.parent / "ann"))
    (desk / "mine").symlink_to("../ann")
    submission = packed(desk, "import os; os.listdir('mine')")
    assert Fact("mine", claim=Claim.WITHHELD).text in names(submission)
    assert "--file mine" not in " ".join(submission.notes)


def test_key_above_the_project_is_not_offered(desk):
    write(desk, "../server.txt", KEY)
    assert Fact("server.txt", claim=Claim.WITHHELD).text in names(
        packed(desk, "open('../server.txt')")
    )


def test_large_folder_with_a_key_is_not_offered(desk, monkeypatch):
    monkeypatch.setattr(tarball, "BYTES_MAX", 100)
    write(desk, "data/big", "x" * 200)
    fill(desk, "data/id_rsa")
    assert "don't send data: data/id_rsa may hold secrets" in packed(desk, "print('data')").notes[0]


def test_empty_folder_from_an_earlier_job_does_not_fail_the_next(desk, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(desk.parent / "cache"))
    (desk / "out").mkdir()
    downloads.record(["out"], "home")
    assert "out" not in names(packed(desk, "", **{"as-is": True}))


def test_program_learns_only_which_of_its_own_names_are_above(desk):
    fill(desk, "../here.toml", "../private.txt")
    listed = names(packed(desk, "NAMES = 'here.toml', 'nowhere.toml'", as_is=True))
    assert listed == {Fact("here.toml", claim=Claim.OUTSIDE, is_searched=True).text}
