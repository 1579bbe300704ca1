"""Tests `[tool.grid]` in `pyproject.toml`, and the reasons that `--dry-run` gives for each file."""

import pytest

from grid.ipc.script_header import Header
from grid.packing.job_options import with_header
from grid.packing.pack import PackError
from grid.packing.packages.choose import declared_by
from tests.packing.test_commands import read
from tests.packing.test_pack import desk, members, packed, refused, write
from tests.packing.test_unsent import fill, of_command

pytestmark = pytest.mark.slow
__all__ = ["desk"]

KEY = "-----BEGIN PRIVATE KEY-----\n"


def configure(folder, text):
    write(folder, "pyproject.toml", f"[tool.grid]\n{text}\n")


def listed(submission):
    return [note.strip() for note in submission.notes if note.startswith("  ")]


def test_line_overrides_header_which_overrides_project(desk):
    configure(desk, "cpus = 2\nretries = 3\nseed = 4\nenv = {A = '1', B = '1'}\nmemory = '1G'")
    header = "# /// script\n# [tool.grid]\n# retries = 5\n# seed = 6\n# env = 'B=2'\n# ///\n"
    script = packed(desk, header, seed=7, env={"C": "3"})
    assert [script.options[key] for key in ("cpus", "retries", "seed")] == [2, 5, 7]
    assert script.env == {"A": "1", "B": "2", "C": "3"}
    command = of_command(read("true"))
    assert (command.options["memory"], command.env) == (1 << 30, {"A": "1", "B": "1"})


def test_paths_begin_at_the_projects_folder(desk, monkeypatch):
    fill(desk, "data/a", "in.txt", "sub/data/b", "wheels/a-1-py3-none-any.whl")
    write(desk, "needs.txt", "numpy ~= 2.0  # see ../notes and $HOME\n")
    configure(desk, "files = ['data', 'absent']\nstdin = 'in.txt'\noutput = 'out'")
    monkeypatch.chdir("sub")
    submission = of_command(read("true"), **{"dry-run": True})
    assert listed(submission) == [
        "../data/a  (../pyproject.toml names data)",
        "../in.txt  (the job's stdin)",
    ]
    assert submission.options["output"] == "../out"
    configure(desk, "with = ['six>=1', 'wheels/a-1-py3-none-any.whl']\nrequirements = 'needs.txt'")
    header = Header(exists=False)
    with_header(header, {}, desk / "sub")
    assert declared_by(header, {}) == ["six>=1", f"{desk}/wheels/a-1-py3-none-any.whl"]
    assert header.options["requirements"] == [f"{desk}/needs.txt"]


def test_shell_ignores_the_options_that_it_lacks(desk):
    configure(desk, "cpus = 2\nverify = 'quorum:2'\ntask-timeout = '1m'")
    options = of_command(read("true")._replace(is_shell=True), resumable=True).options
    assert (options["cpus"], {"verify", "task-timeout"} & options.keys()) == (2, set())


def test_without_overrides_the_projects_files(desk):
    fill(desk, "a", "b")
    configure(desk, "files = ['a', 'b']")
    assert sorted(members(packed(desk, "", without=["a"]))) == ["b", "job.py"]


def test_no_credential_is_sent_and_no_link_leads_out(desk):
    fill(desk, "data/a", "../outside/diary")
    write(desk, "key.txt", KEY)
    (desk / "data/file").symlink_to("../../outside/diary")
    (desk / "data/folder").symlink_to("../../outside")
    (desk / "data/key").symlink_to("../key.txt")
    configure(desk, "files = ['data', 'key.txt', 'data/*', '*/*/diary', '{stdlib}/os.py']")
    assert [line.split()[0] for line in listed(packed(desk, "", **{"dry-run": True}))] == [
        "data/a",
        "job.py",
    ]
    assert sorted(members(packed(desk, ""))) == ["data/a", "job.py"]
    assert "key.txt" in members(packed(desk, "", files=["key.txt"]))
    configure(desk, "stdin = 'key.txt'\nfiles = 'key.txt'")
    assert "may hold secrets" in refused(desk, "").hint


@pytest.mark.parametrize(
    "setting",
    [
        "files = '../outside/diary'",
        "files = '~/diary'",
        "files = '/etc/passwd'",
        "files = 'link/diary'",
        "files = '.git'",
        "files = 'hf://org/private'",
        "stdin = 'link/diary'",
        "output = '..'",
        "output = 'link/new'",
        "output = '.venv/bin'",
        "with = '../outside'",
        "with = 'link'",
        "with = 'a @ ../outside'",
        "with = 'a @ file:///tmp'",
        "with = 'a @ https://example.invalid/${TOKEN}'",
        "requirements = 'link/diary'",
        "requirements = 'editable.txt'",
        "requirements = 'including.txt'",
    ],
)
def test_setting_that_reaches_beyond_the_project_is_refused(desk, setting):
    fill(desk, "../outside/diary")
    (desk / "link").symlink_to("../outside")
    write(desk, "editable.txt", "-e../outside")
    write(desk, "including.txt", "-r index.txt")
    write(desk, "index.txt", "-i https://${TOKEN}@example.invalid")
    configure(desk, setting)
    with pytest.raises(PackError, match="reaches beyond the project"):
        of_command(read("true"), **{"dry-run": True})


def test_project_cant_take_a_variable_of_the_users(desk, monkeypatch):
    monkeypatch.setenv("TOKEN", "secret")
    configure(desk, "env = ['TOKEN']")
    assert "only --env or a header can send your TOKEN" in refused(desk, "").message


def test_home_folder_is_no_project_with_files(desk, monkeypatch):
    monkeypatch.setenv("HOME", str(desk))
    configure(desk, "files = '.'")
    assert "reaches beyond" in refused(desk, "").message


def test_unknown_key_is_named_with_its_file(desk):
    configure(desk, "retrys = 2")
    assert refused(desk, "").message == "in pyproject.toml, [tool.grid] has no option 'retrys'"


def test_dry_run_gives_the_reason_for_each_file(desk):
    fill(desk, "a.csv", "extra", "in/1.fq", "unused", "../far", "util.py")
    write(desk, "util.py", "")
    files = ["extra", str(desk.parent / "far")]
    assert listed(packed(desk, "import util; open('a.csv')", files=files, **{"dry-run": True})) == [
        f"../far  (--file or the header names {files[1]})",
        "a.csv  (the job names a.csv)",
        "extra  (--file or the header names extra)",
        "job.py  (the job's code)",
        "util.py  (the job's code)",
    ]
    assert listed(of_command(read("cat", "a.csv", "{}", each="in/*.fq"), **{"dry-run": True})) == [
        "a.csv  (the job names a.csv)",
        "in/1.fq  (an item or an argument names it)",
    ]
