"""Tests that a file with secrets stays here however it is chosen, and that data does not."""

import pytest

from grid.ipc.errors import PackError
from grid.ipc.unsent_facts import Claim, Fact
from grid.packing import credentials
from tests.packing.test_commands import read
from tests.packing.test_pack import desk, members, packed, write
from tests.packing.test_unsent import names, of_command

__all__ = ["desk"]

KEY = "-----BEGIN OPENSSH PRIVATE KEY-----\nmadeup\n-----END OPENSSH PRIVATE KEY-----\n"
TOKEN = "ghp_" + "a1" * 18


@pytest.mark.parametrize(
    ("name", "text", "is_sent"),
    [
        ("deploy.txt", KEY, False),
        ("account.json", '{"private_key": "-----BEGIN PRIVATE KEY-----\\nmadeup"}', False),
        ("config.py", f"TOKEN = {TOKEN!r}", False),
        ("master.key", "0123abcd\n", False),
        ("token.json", '{\n"refresh_token": "madeup"\n}', False),
        (".ssh/model.key", "a 1\nb 2\n", False),
        ("pem.py", 'HEADING = "-----BEGIN PRIVATE KEY-----"\n', True),
        ("s3.py", "connect(\n    aws_secret_access_key=secret_key\n)", True),
        ("water.key", "parameters amber99\ncutoff 9.0\n", True),
        ("token.txt", "the\nof\nand\n", True),
        ("protein.fasta", ">p\nMAKIAGLLKDEVRSTNQWYF\n", True),
        ("users.csv", "name,password,token\nann,1,2\n", True),
    ],
)
def test_credentials_are_told_from_data(desk, name, text, is_sent):
    write(desk, name, text)
    assert credentials.may_send(name) == is_sent
    assert credentials.Gate([(name, desk)]).admits(str(desk / name))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "options"),
    [
        ("open('data/deploy.txt')", {}),
        ("open('settings.yaml')", {}),
        ("import os; os.listdir('data')", {}),
        ("import glob; glob.glob('data/*.txt')", {}),
        ("", {"files": ["data"]}),
        ("", {"files": ["data/*.txt"]}),
        ("", {"as_is": True}),
    ],
)
def test_only_its_own_name_sends_a_key(desk, code, options):
    write(desk, "data/deploy.txt", KEY)
    write(desk, "data/rows.txt", "1")
    write(desk, "settings.yaml", "identity: data/deploy.txt\n")
    submission = packed(desk, code, **options)
    assert "data/deploy.txt" not in members(submission)
    assert Fact("data/deploy.txt", claim=Claim.WITHHELD).text in names(submission)
    assert "add --file data/deploy.txt" in " ".join(submission.notes)
    files = [*options.get("files", ()), "data/deploy.txt"]
    assert "data/deploy.txt" in members(packed(desk, code, **{**options, "files": files}))


@pytest.mark.slow
def test_imported_module_and_link_pass_the_gate(desk):
    write(desk, "config.py", f"TOKEN = {TOKEN!r}")
    write(desk, "id_rsa", "madeup")
    (desk / "plain.txt").symlink_to("id_rsa")
    sent = members(packed(desk, "import config; open('plain.txt')"))
    assert {"config.py", "plain.txt", "id_rsa"}.isdisjoint(sent)


@pytest.mark.slow
def test_command_that_names_a_key_is_refused(desk):
    write(desk, "deploy.txt", KEY)
    with pytest.raises(PackError, match=r"the job needs deploy\.txt"):
        of_command(read("cat", "deploy.txt"))


@pytest.mark.slow
def test_innocent_dotfile_is_not_referred_to_grid_secret(desk):
    write(desk, ".trainrc", "rate = 1")
    submission = packed(desk, "", files=[".trainrc"])
    assert ".trainrc" in members(submission)
    assert "grid secret" not in " ".join(submission.notes)
