"""Tests the question about unsent files at a terminal, and what the project remembers of it.

The programs spell names backwards, so that `grid submit` doesn't send the files.
"""

import json
import os
import re
import shlex
import subprocess
from types import SimpleNamespace

import pytest

from tests.cli.test_terminal import Terminal
from tests.e2e.grids import runs

pytestmark = pytest.mark.slow

PROMPT = "none of these: "
READS = "import sys\nprint('got', *(open(name[::-1]).read() for name in sys.argv[1:]))"
A, B, NOTES = "vsc.a/atad", "vsc.b/atad", "seton"
KEY = "-----BEGIN PRIVATE KEY-----\n"


class User(Terminal):
    """A user who answers the questions of one command."""

    def __init__(self, peer, *words, **variables):
        place = SimpleNamespace(folder=peer.folder, environment=peer.environment())
        super().__init__(place, *words, TERM="xterm", NO_COLOR="1", COLUMNS="500", **variables)
        self._asked = 0

    def choices(self):
        """Wait for the next question, and return its choices."""
        self._asked += 1
        text = self.read_until(f"(?s)({PROMPT}.*?){{{self._asked}}}")
        return re.findall(r"  \d  (.*?)\r", text.split(PROMPT)[self._asked - 1])

    def choose(self, beginning):
        choices = self.choices()
        number = next(n for n, text in enumerate(choices, 1) if text.startswith(beginning))
        self.type(b"%d\n" % number)
        return self

    def end(self):
        """Return the exit status, and check that no further question has come."""
        assert self.read_all().count(PROMPT) == self._asked, self.text
        self.close()
        return self.process.returncode


def write(peer, files):
    for name, text in files.items():
        (peer.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (peer.folder / name).write_text(text)


@pytest.fixture
def peer(one, tmp_path):
    one.folder = tmp_path / "project"
    write(one, {"job.py": READS, "data/a.csv": "A", "data/b.csv": "BB", "notes": "NNN"})
    return one


def test_folder_is_sent_after_one_answer_and_the_next_run_asks_nothing(peer):
    user = User(peer, "submit", "job.py", A, B).choose("send data/ (2 files, 3 B)")
    assert user.end() == 0
    assert "got A BB" in user.text
    assert "All members of the grid can read what is sent" in user.text
    again = peer("submit", "job.py", B)
    runs(again, "got BB\n")
    assert "the job gets data/. To change your answers, add --ask-again" in again.err
    listed = peer("submit", "--dry-run", "job.py").err
    assert "  data/b.csv  (you have chosen to send data/)\n" in listed
    assert "add --file data" in peer("submit", "--ask-again", "job.py", B).err


@pytest.mark.parametrize("typed", [b"\n", b"\x04"])
def test_enter_alone_sends_nothing(peer, typed):
    user = User(peer, "submit", "job.py", NOTES)
    assert user.choices() == [
        "send notes (1 file, 3 B)",
        "send the rest of the project: data/ and notes (3 files, 6 B)",
        "go without notes",
    ]
    user.type(typed)
    assert user.end() != 0
    assert "add --file notes" in peer("submit", "job.py", NOTES).err


def test_rest_of_the_project_is_what_was_shown(peer):
    write(peer, {"id_rsa": KEY, "data/key.pem": KEY, ".private": "x"})
    user = User(peer, "submit", "job.py", NOTES, A)
    assert user.choose("send the rest of the project: data/ and notes (").end() == 0
    write(peer, {"later.txt": "L"})
    listed = re.findall(r"(?m)^  (\S+)  \(", peer("submit", "--dry-run", "job.py").err)
    assert listed == ["data/a.csv", "data/b.csv", "job.py", "notes"]


def test_going_without_holds_for_one_script_and_each_run_says_so(peer):
    text = f"try: open({NOTES!r}[::-1])\nexcept FileNotFoundError: print('default')"
    write(peer, {"job.py": text, "other.py": text})
    assert User(peer, "submit", "job.py").choose("go without notes").end() == 0
    again = peer("submit", "job.py")
    runs(again, "default\n")
    assert "the job goes without notes" in again.err
    assert "add --file notes" in peer("submit", "other.py").err
    runs(peer("submit", "--file", "notes", "job.py"), "")


def test_folder_that_has_grown_is_asked_about_again(peer):
    assert User(peer, "submit", "job.py", A).choose("send data/ ").end() == 0
    os.truncate(peer.folder / "data/b.csv", 11 << 20)
    user = User(peer, "submit", "job.py", A).choose("send data/ (2 files, 11")
    assert user.end() == 0
    assert "data/ has changed greatly" in user.text
    runs(peer("submit", "job.py", A), "got A\n")


def test_credential_is_not_offered(peer):
    write(peer, {"server.txt": KEY})
    user = User(peer, "submit", "job.py", "txt.revres")
    assert user.choices() == ["go without server.txt"]
    user.type(b"\n")
    assert user.end() != 0


def test_only_an_unsent_file_of_the_job_can_be_claimed(peer):
    write(peer, {"../diary": "x", ".git/config": "x"})
    names = ["../diary", str(peer.folder.parent / "diary"), "..", "job.py", "none", ".git/config"]
    claim = "the job needs {}, which was not sent with it: add --file notes"
    text = "\n".join(map(claim.format, names))[::-1]
    write(peer, {"job.py": f"raise SystemExit({text!r}[::-1])"})
    assert User(peer, "submit", "job.py").end() == 1


TASKS = f"""
import os, grid
def work(n):
    with open("rows", "a") as file:
        print(n, os.urandom(8).hex(), file=file)
    return open({NOTES!r}[::-1]).read() if n else open("rows").read().split()[-1]
print("first", grid.submit(work, 0).result(), flush=True)
print(grid.submit(work, 1).result())
"""


@pytest.mark.parametrize("options", [(), ("--local", "1")])
@pytest.mark.parametrize("is_edited", [False, True])
def test_finished_tasks_are_kept_unless_a_file_was_edited(peer, options, is_edited):
    write(peer, {"job.py": TASKS, "rows": "old\n", "setting.txt": "1"})
    user = User(peer, "submit", *options, "--file", "setting.txt", "job.py")
    user.choices()
    write(peer, {"setting.txt": "2" if is_edited else "1"})
    user.type(b"1\n")
    assert user.end() == 0, user.text
    first, second = re.findall(r"first (\w+)", user.text)
    assert (first == second) != is_edited
    assert (peer.folder / "rows").read_text().split()[:4] == ["old", "0", second, "1"]


ITEMS = f"""
import os, sys
if sys.argv[1] == "2":
    open({NOTES!r}[::-1])
print("item", sys.argv[1], os.urandom(8).hex(), os.environ.get("WORD"))
print(sys.argv[1], file=open("rows", "a"))
"""


def test_finished_items_are_kept(peer):
    write(peer, {"job.py": ITEMS, "rows": "old\n"})
    user = User(peer, "submit", "--array", "1-2", "job.py").choose("send notes")
    assert user.end() == 0, user.text
    assert len({*re.findall(r"item 1 (\w+)", user.text)}) == 1, user.text
    assert (peer.folder / "rows").read_text() == "old\n1\n2\n"


def test_retry_asks_from_any_folder_and_repeats_the_later_jobs(peer):
    write(peer, {"job.py": ITEMS, "later.py": "print('later', open('rows').read().split())"})
    word = "--env", "WORD=a-long-value"
    detached = User(peer, "submit", "-d", "--name", "fit", *word, "--array", "1-2", "job.py")
    assert detached.end() == 0
    peer("submit", "-d", "--after", "fit", "later.py")
    failed = peer("result", "fit")
    assert failed.status != 0
    peer.folder = peer.folder.parent
    user = User(peer, "retry", "fit", *word).choose("send notes")
    assert user.end() == 0, user.text
    assert failed.out.strip() in user.text
    assert re.search(r"item 2 \w+ a-long-value", user.text)
    assert "later ['1', '2']" in user.text


def test_retry_asks_again_for_a_second_file_and_downloads_the_result(peer):
    write(peer, {"job.py": ITEMS.replace("print(", f"    open({A!r}[::-1])\nprint(", 1)})
    assert peer("submit", "--array", "2-2", "job.py").status != 0
    user = User(peer, "retry").choose("send notes").choose("send data/")
    assert user.end() == 0, user.text
    assert (peer.folder / "rows").read_text() == "2\n"


def test_terminal_that_is_the_jobs_stdin_is_not_asked(peer):
    user = User(peer, "submit", "--stdin", "-", "job.py", NOTES)
    user.type(b"\x04")
    assert user.end() != 0
    assert "add --file notes" in user.text


def test_file_on_stdout_doesnt_get_two_attempts(peer, monkeypatch):
    write(peer, {"job.py": f"print('begin', flush=True)\n{READS}"})
    start = subprocess.Popen
    with (peer.folder.parent / "out").open("w+") as out, monkeypatch.context() as patch:
        patch.setattr(subprocess, "Popen", lambda *a, **k: start(*a, **k | {"stdout": out}))
        user = User(peer, "submit", "job.py", NOTES).choose("send notes")
        assert user.end() != 0
    assert (peer.folder.parent / "out").read_text() == "begin\n"
    runs(peer("submit", "job.py", NOTES), "begin\ngot NNN\n")


def test_machine_without_a_grid_asks_too(peer, tmp_path):
    variables = {"GRID_HOME": str(tmp_path / "none"), "XDG_STATE_HOME": str(tmp_path / "state")}
    user = User(peer, "submit", "job.py", NOTES, **variables).choose("send notes")
    assert user.end() == 0
    assert "what is sent stays on it" in user.text
    runs(peer("submit", "job.py", NOTES, **variables), "got NNN\n")
    assert "add --file notes" in peer("submit", "job.py", NOTES).err


def test_own_script_in_the_home_folder_needs_an_answer(peer):
    write(peer, {"run.sh": 'cat ./notes "$(echo vsc.a/atad | rev)"'})
    home = {"HOME": str(peer.folder)}
    refused = peer("submit", "run.sh", **home)
    option = re.search(r"add (--without \S+)$", refused.error)[1]
    assert (refused.status, option) == (2, "--without ./...")
    runs(peer("submit", "--file", "data", *shlex.split(option), "run.sh", **home), "NNNA")
    runs(peer("submit", "--each", "n*", "--", "cat", "{}", **home), "NNN")
    user = User(peer, "submit", "--file", "data", "run.sh", **home)
    assert user.choices() == [f"go without the unsent files in {peer.folder}"]
    user.type(b"1\n")
    assert user.end() == 0
    runs(peer("submit", "--file", "data", "run.sh", **home), "NNNA")


def test_python_in_the_home_folder_is_not_offered_the_rest(peer):
    user = User(peer, "submit", "job.py", A, HOME=str(peer.folder))
    assert not [each for each in user.choices() if "rest" in each or "notes" in each]
    user.type(b"1\n")
    assert user.end() == 0


def test_listed_folder_that_is_too_large_is_asked_about_before_the_start(peer):
    write(peer, {"job.py": "import glob\nprint('count', len(glob.glob('data/*')))"})
    os.truncate(peer.folder / "data/b.csv", 65 << 20)
    user = User(peer, "submit", "job.py").choose("go without data/")
    assert user.end() == 0
    assert "count 0" in user.text


@pytest.mark.parametrize("options", [("--resumable",), ("--after", "last"), ("--as-is",)])
def test_other_kinds_of_job_start_again_too(peer, options):
    write(peer, {"first.py": "", "job.py": READS.replace("name[::-1]", "'.' + name[::-1]")})
    write(peer, {".notes": "NNN"})
    runs(peer("submit", "first.py"), "")
    user = User(peer, "submit", *options, "job.py", NOTES).choose("send .notes")
    assert user.end() == 0, user.text
    assert "got NNN" in user.text


def test_remembered_link_that_has_come_to_lead_elsewhere_is_not_followed(peer):
    write(peer, {"../private/a.csv": "secret"})
    assert User(peer, "submit", "job.py", A).choose("send data/ ").end() == 0
    (peer.folder / "data").rename(peer.folder / "old")
    (peer.folder / "data").symlink_to("../private")
    listed = peer("submit", "--dry-run", "job.py").err
    assert ("a.csv" in listed, "stays here until you agree" in listed) == (False, True)


def test_damaged_or_newer_answers_do_no_harm(peer):
    assert User(peer, "submit", "job.py", NOTES).choose("send notes").end() == 0
    (file,) = [f for f in (peer.home / "answers").iterdir() if str(peer.folder) in f.read_text()]
    stored = json.loads(file.read_text())
    stored["answers"][0]["colour"] = "red"
    stored["answers"].append({"kind": "future", "name": "SEED"})
    file.write_text(json.dumps(stored))
    runs(peer("submit", "job.py", NOTES), "got NNN\n")
    file.write_text("[1")
    assert "add --file notes" in peer("submit", "job.py", NOTES).err
