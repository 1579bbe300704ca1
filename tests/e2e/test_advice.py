"""Tests that a running job's advice is harmless, short and true."""

import shutil

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, runs

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(probe().why), reason="needs a sandbox")]


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    with Grid(tmp_path_factory.mktemp("advice")) as grid:
        grid.wrapper = ["env", "GRID_SHARE="]
        yield grid.found()


@pytest.fixture
def peer(alone, tmp_path):
    alone.folder = tmp_path / "project"
    alone.folder.mkdir()
    return alone


def test_credentials_and_homes_are_not_to_be_shared(peer):
    done = peer.job(
        "import contextlib, os\nos.path.exists('/home/bob')\n"
        "with contextlib.suppress(Exception): os.listdir(os.path.expanduser('~'))\n"
        "open(os.path.expanduser('~/.aws/credentials'))"
    )
    assert (done.status != 0, "--env" in done.err) == (True, True), done.err
    assert "--share" not in done.err


SEARCH = """
import contextlib, pathlib
for folder in {}(pathlib.Path.cwd().parents):
    (folder / "style.toml").is_file()
    with contextlib.suppress(OSError):
        open(folder / ".stylerc")
"""


@pytest.mark.parametrize("order", ["list", "reversed"])
def test_search_of_parents_fails_only_if_it_would_find_something(peer, order):
    done = peer.job(SEARCH.format(order))
    assert (done.status, "sandbox" in done.err) == (0, False), done.err
    (peer.folder.parent / ".stylerc").touch()
    done = peer.job(SEARCH.format(order))
    assert (done.status, "add --file ../.stylerc" in done.err) == (1, True), done.err


def test_withheld_dotfile_exists_but_is_not_to_be_sent(peer):
    (peer.folder / ".labrc").write_text("password = hunter2")
    assert "grid: " not in peer.job("import os; os.listdir()", "--as-is").err
    runs(peer.job("import os; print(os.path.exists('.labrc'))", "--as-is"), "True\n")
    done = peer.job("open('.labrc')", "--as-is")
    assert "the job needs .labrc, which was not sent with it: it may hold secrets" in done.err
    assert "all members of the grid could read it" in done.err
    assert "to send it anyway, add --file .labrc" in done.err


@pytest.mark.parametrize(
    ("code", "options", "name"),
    [
        ("open('conf/a.txt')", [], "conf/a.txt"),
        ("import glob; [*map(open, glob.glob('conf/*'))]", ["--file", "conf"], "conf/a.txt"),
        ("try: import keys\nexcept ImportError: pass", [], "keys.py"),
    ],
)
def test_job_that_needs_a_key_fails_until_it_is_named(peer, code, options, name):
    (peer.folder / "conf").mkdir()
    (peer.folder / "conf/a.txt").write_text("-----BEGIN PRIVATE KEY-----\nmadeup")
    (peer.folder / "conf/b.txt").write_text("plain")
    (peer.folder / "keys.py").write_text(f"TOKEN = 'ghp_{'a1' * 18}'")
    done = peer.job(code, *options)
    assert (done.status, f"to send it anyway, add --file {name}" in done.err) == (1, True), done.err
    done = peer.job(code, *options, "--file", name)
    assert done.status == 0, done.err


def test_unsent_folder_with_a_key_is_not_to_be_sent(peer):
    (peer.folder / "deploy").mkdir()
    (peer.folder / "deploy/a.txt").write_text("-----BEGIN PRIVATE KEY-----")
    done = peer.job("__import__('os').listdir('yolped'[::-1])")
    assert (done.status, "--file" in done.err) == (0, False), done.err
    done = peer.job("open('txt.a/yolped'[::-1])")
    assert (done.status, "anyway, add --file deploy/a.txt" in done.err) == (1, True), done.err
    assert done.err.count("--file deploy") == done.err.count("--file deploy/a.txt")


@pytest.mark.skipif(not shutil.which("unshare"), reason="needs unshare")
def test_stopped_program_is_told_of_the_sandbox(peer):
    commands = peer("submit", "--array", "1-3", "--", "sh", "-c", "unshare -U true")
    script = peer.job("import subprocess; subprocess.run(['unshare', '-U', 'true'], check=True)")
    for done in (commands, script):
        assert done.err.count("has probably stopped the program") == 1, done.err
    assert "sandbox" not in peer("submit", "--", "false").err


@pytest.mark.parametrize("call", ["stop()", "grid.submit(stop).result()"])
def test_breakpoint_gets_a_hint(peer, call):
    done = peer.job(f"import grid\ndef stop():\n    breakpoint()\n    return 1\n{call}")
    assert done.err.count("the job has no terminal") == 1, done.err


def test_breakpoint_in_a_command_gets_a_hint(peer):
    peer.script("breakpoint()\nprint(1)", "stop.py")
    done = peer("submit", "--", "python", "stop.py")
    assert done.err.count("the job has no terminal") == 1, done.err


@pytest.mark.parametrize("function", ["words.count", "lambda: __import__('words')"])
def test_file_that_was_sent_is_not_called_unsent_after_chdir(peer, function):
    peer.script("a b", "words.txt")
    peer.script("TEXT = open('words.txt').read()\ndef count(): return len(TEXT)", "words.py")
    done = peer.job(
        f"import os, grid, words\nos.mkdir('out'); os.chdir('out')\ngrid.submit({function}).result()"
    )
    assert "words.txt is not in out, the working folder after os.chdir" in done.err
    assert "was not sent" not in done.err
