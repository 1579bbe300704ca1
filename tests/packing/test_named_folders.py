"""A folder that an argument, an item, shell code or `--file` names is sent with its dotfiles."""

import json
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from grid.ipc.errors import PackError
from grid.packing import tarball
from grid.packing.commands import items, shell_lines
from grid.packing.commands.pack import pack_command
from grid.packing.commands.sources import Source
from grid.packing.pack import pack
from grid.packing.packages.shipment import Shipment
from tests.packing.test_commands import folder, read, write

__all__ = ["folder"]

SITE = {"site/index.html", "site/.htaccess", "site/.well-known/id.txt", "site/a/b/.keep"}


def sent(command=None, **options) -> tuple[set[str], str]:
    """Return the files below site/ that a command or else job.py gets, and the notes."""
    staging = Path("../staging").resolve()
    if command:
        submission = pack_command(command, {"name": "job", **options}, staging)
        lines = (staging / "plan").read_text().splitlines()[1:]
    else:
        submission = pack("job.py", options.pop("arguments", []), options, staging)
        lines = []
    with tarfile.open(submission.code) as tar:
        names = {os.path.relpath(each.name, submission.cwd) for each in tar if each.isfile()}
    names.update(name for line in lines for name in json.loads(line)[2])
    return {name for name in names if name.startswith("site/")}, " ".join(submission.notes)


@pytest.mark.parametrize(
    ("words", "each"),
    [
        (["tar", "cf", "site.tar", "site"], ""),
        (["tool", "--root=site/"], ""),
        (["ls"], "site*"),
        (["ls", "{.}"], "*.md"),
        (["sh", "-c", "tar cf site.tar site"], ""),
        (["sh", "-c", "cd site && tar cf ../site.tar ."], ""),
        (["sh", "-c", "tar cf {}.tar {}"], "sit?"),
        (["job.sh"], ""),
        (["bash", "job.sh"], ""),
    ],
)
def test_command_gets_the_dotfiles(words, each):
    write(*SITE, "site.md")
    write("job.sh", text='cd "$(dirname "$0")"\nD=site\ntar cf x.tar "$D"')
    assert sent(read(*words, each=each))[0] == SITE


def test_line_of_a_list_gets_the_dotfiles():
    write(*SITE)
    lines = items.Items([("tar cf a.tar site",), ("true",)], ("",))
    assert sent(shell_lines.command(Source("--commands", ["list"]), lines))[0] == SITE


def test_python_script_and_file_option_get_the_dotfiles():
    write(*SITE, "job.py", text="")
    assert sent(arguments=["site"])[0] == SITE
    assert sent(files=["site"])[0] == SITE
    assert sent(read("true"), files=["site"])[0] == SITE
    assert sent(files=["site"], without=["site/.ht*"])[0] == SITE - {"site/.htaccess"}


def test_working_folder_and_patterns_get_none():
    write(*SITE)
    assert sent(read("ls", "."))[0] == {"site/index.html"}
    assert sent(read("true"), files=[".", "site/*"])[0] == {"site/index.html"}


def test_private_files_are_withheld_and_named():
    subprocess.run(["git", "init", "-q"], check=True)
    write(".gitignore", text=".local*\n")
    write(
        *SITE, "../elsewhere", "site/.env", "site/.localrc", "site/.git/HEAD", "site/.ruff_cache/a"
    )
    write("site/.venv/pyvenv.cfg", "site/peer/identity", "site/peer/machine.json")
    write("site/.well-known/db", text="password = hunter2")
    os.symlink("../../elsewhere", "site/.link")
    files, notes = sent(read("ls", "site"))
    assert files == SITE
    for name in (
        ".env",
        ".localrc",
        ".git",
        ".ruff_cache",
        ".venv",
        "peer",
        ".link",
        ".well-known/db",
    ):
        assert f"site/{name}" in notes


def test_folder_that_shell_code_reads_is_never_left_empty(monkeypatch):
    monkeypatch.setattr(tarball, "BYTES_MAX", 1)
    write(*SITE)
    with pytest.raises(PackError, match="too large"):
        sent(read("sh", "-c", "find site"))
    assert sent(read("sh", "-c", "find site"), without=["site"])[0] == set()


@pytest.mark.parametrize("without", ["site/b.txt", "site/b*", "./site/../site/b.txt"])
@pytest.mark.parametrize(
    ("script", "command", "options"),
    [
        ("open('site/a.txt'), open('site/b.txt')", None, {}),
        ("import glob; glob.glob('site/*')", None, {}),
        ("", None, {"arguments": ["site"]}),
        ("", None, {"files": ["site"]}),
        ("", None, {"as-is": True}),
        ("", ["cat", "site/a.txt", "site/b.txt"], {}),
        ("", ["ls", "site"], {}),
        ("", ["true"], {"as-is": True}),
    ],
)
def test_nothing_sends_a_file_that_the_job_is_meant_to_lack(
    script, command, options, without, monkeypatch
):
    monkeypatch.setattr("grid.packing.pack.pack_packages", lambda *_, **__: Shipment("3.11"))
    monkeypatch.setattr(
        "grid.packing.commands.pack.pack_packages", lambda *_, **__: Shipment("3.11")
    )
    write("site/a.txt", "site/b.txt")
    write("job.py", text=script)
    assert sent(command and read(*command), without=[without], **options)[0] == {"site/a.txt"}


def test_project_says_what_all_its_jobs_are_meant_to_lack(monkeypatch):
    write("site/a.txt", "site/b.txt", "sub/site/b.txt")
    write("pyproject.toml", text='[tool.grid]\nwithout = ["site/b.txt", "RATE"]')
    monkeypatch.setenv("RATE", "3")
    assert sent(read("sh", "-c", "ls site $RATE"))[0] == {"site/a.txt"}
    # Its paths begin at its own folder.
    monkeypatch.chdir("sub")
    Path("../staging").mkdir()
    assert sent(read("ls", "site"))[0] == {"site/b.txt"}
