"""Tests that the names in the user's home folder stay there, and that jobs stay right without them.

The programs spell names backwards (`n`), so that `grid submit` doesn't send the files.
"""

import shutil
import subprocess
import sys

import pytest

from tests.e2e.files.test_unsent import FILES, caught, contents, printed_options, program, submit
from tests.e2e.grids import NO_PACKAGES, Command, runs
from tests.packing.test_pack import write
from tests.security.test_planted_secrets import KEY, peers, traces

pytestmark = pytest.mark.slow

__all__ = ["peers"]

PRIVATE = "resignation"


@pytest.fixture
def peer(one, tmp_path, monkeypatch):
    """A peer whose user submits from the home folder."""
    one.folder = tmp_path / "ann"
    for name in FILES:
        write(one.folder, name, "old\n")
    write(one.folder, "flag")
    (one.folder / "empty").mkdir()
    environment = one.environment
    monkeypatch.setattr(
        one, "environment", lambda **more: environment(HOME=str(one.folder), **more)
    )
    return one


@pytest.mark.parametrize(
    ("folder", "way"),
    [
        ("", "submit job.py"),
        ("", "submit --as-is job.py"),
        ("", "submit --resumable job.py"),
        ("", "submit -- cat x"),
        ("", "submit --without ./... slurm.sh"),
        ("", "shell -- cat x"),
        ("", "connect"),
        ("..", "submit ann/job.py"),
        ("project", "submit job.py ../x"),
        ("project", "submit -- cat ../x ../Documents/y"),
    ],
)
def test_no_name_reaches_a_colleague(peers, folder, way, tmp_path, monkeypatch):
    laptop, colleague = peers
    monkeypatch.setenv("VIRTUAL_ENV", "")
    home = tmp_path / "people/ann"
    marker = f"sent from {tmp_path.name}"
    for name in "x", "Documents/y", "job.py", "project/job.py":
        write(home, name, f"print({marker!r})\n")
    write(home, "slurm.sh", "#!/bin/sh\n#SBATCH --export=NONE\ncat x\n")
    for each in home.parent, home, home / "Documents", home / "Pictures/2024":
        write(each, f"{PRIVATE}.odt", "text")
        write(each, f"{PRIVATE}.lock")
        write(each, f".{PRIVATE}/{PRIVATE}")
        write(each, f"{PRIVATE}.txt", KEY)
        (each / f"{PRIVATE}-drafts").mkdir()
        (each / f"{PRIVATE}-link").symlink_to("/usr/share")
    laptop.folder = (home / folder).resolve()
    if way == "connect":
        code = (
            f"{NO_PACKAGES}\nimport grid\ngrid.connect()\ngrid.submit(print, {marker!r}).result()"
        )
        words = [sys.executable, laptop.script(code)]
        done = Command(words, laptop.environment(HOME=str(home)), home).finish()
    else:
        done = laptop(*way.split(), HOME=str(home))
    assert done.status == 0, done.err
    assert traces(colleague, marker)
    assert traces(colleague, PRIVATE) + traces(colleague, "Pictures") == []
    assert not [*colleague.home.rglob(f"*{PRIVATE}*")]


BY_NAME = """
    number = 0
    while os.path.exists(n(f"{number}/snur")):
        number += 1
    os.makedirs(n(f"{number}/snur"))
    Path(n(f"tp.ledom/{number}/snur")).write_text("new")
    for test in os.path.isfile, os.path.isdir:
        print([test(n(name)) for name in ("seton", "tuo", "b/tuo", "c/tuo", "ytpme", "enon")])
    print(os.listdir(n("ytpme")))
    os.remove(n("a/tuo"))
    print(os.path.exists(n("a/tuo")), os.path.exists(n("b/tuo")))
    shutil.rmtree(n("1/snur"))
    print(os.path.exists(n("tp.ledom/1/snur")))
    Path(n("galf")).touch()
    with open(n("swor"), "a") as file:
        file.write("row" if os.path.exists(n("swor")) else "header")
    print(len([*__import__("importlib.metadata").metadata.entry_points(group="none")]))
"""


@pytest.mark.parametrize("way", ["script", "task", "item"])
def test_a_lookup_by_name_is_answered_as_at_home(peer, tmp_path, way):
    copy = shutil.copytree(peer.folder, tmp_path / "copy")
    write(copy, "job.py", program(BY_NAME))
    expected = subprocess.check_output([sys.executable, "job.py"], cwd=copy, text=True)
    done = submit(peer, way, BY_NAME)
    assert (done.status, done.out) == (0, expected), done.err
    # The command keeps its caches in the home folder.
    shutil.rmtree(peer.folder / ".cache", ignore_errors=True)
    assert contents(peer.folder) == contents(copy)


@pytest.mark.parametrize(
    ("line", "option", "name"),
    [
        ("open(n('seton'))", "--file", "notes"),
        ("os.listdir(n('tuo'))", "--file", "out"),
        ("list(os.walk(n('snur')))", "--file", "runs"),
        ("glob.glob(n('*/tuo'))", "--file", "out"),
        ("glob.glob(n('bd.*'))", "--file", "*.db"),
        ("glob.glob('*.nomatch')", "--file", "*.nomatch"),
        ("__import__('sqlite3').connect(n('bd.dlo'))", "--file", "old.db"),
        ("os.listdir('.')", "--without", "."),
        ("glob.glob('*')", "--without", "*"),
    ],
)
def test_a_read_or_a_listing_fails_with_the_option_that_mends_it(peer, line, option, name):
    done = submit(peer, "script", caught(line))
    assert done.status != 0
    assert printed_options(done, option) == [option, name], done.err
    runs(submit(peer, "script", caught(line), option, name), "went on\n")


@pytest.mark.parametrize("name", [".myrc", ".config/tool/settings"])
def test_the_homes_dotfiles_count_for_the_jobs_own_code(peer, name):
    write(peer.folder, name, "mine")
    lookups = f"print(os.path.exists(n({name[::-1]!r})), os.path.exists('.config/none'))"
    runs(submit(peer, "script", lookups), "True False\n")
    line = caught(f"open(n({name[::-1]!r}))")
    done = submit(peer, "script", line)
    assert done.status != 0
    assert f"the job needs {name.partition('/')[0]}" in done.err
    runs(submit(peer, "script", line, "--file", name), "went on\n")


def test_a_dotfile_is_missed_by_way_of_the_home_too(peer):
    write(peer.folder, ".myrc", "mine")
    done = submit(peer, "script", caught("open(Path.home() / '.myrc')"))
    assert (done.status != 0, ".myrc" in done.err) == (True, True), done.err


def test_a_library_may_search_for_the_homes_dotfiles(peer):
    write(peer.folder, ".pdbrc", "# mine")
    runs(submit(peer, "script", "import pdb; pdb.Pdb(); print('went on')"), "went on\n")


def test_a_program_that_lists_the_home_is_warned_in_words(peer):
    assert "listed a folder without some of its files," in peer("submit", "--", "ls").err


def test_a_project_that_reaches_up_lists_its_own_folders_but_not_the_home(peer, monkeypatch):
    home = peer.folder
    write(home, "project/runs/0/model.pt", "old")
    write(home, "project/job.py", program("print(os.listdir(n('snur')))\nos.listdir(os.pardir)"))
    monkeypatch.setattr(peer, "environment", lambda: type(peer).environment(peer, HOME=str(home)))
    peer.folder = home / "project"
    done = peer("submit", "job.py", "../notes")
    assert done.status != 0
    assert done.out == "['0']\n"
    assert "the job needs .., some of which was not sent" in done.err


def test_an_argument_does_not_send_the_whole_home(peer):
    done = peer("submit", "--", "ls", ".")
    assert done.status != 0
    assert "add --without . and a --file for each input" in done.err
    runs(peer("submit", "--without", ".", "--file", "notes", "--", "ls", "."), "notes\n")


def test_a_key_is_not_suggested_like_any_other_file(peer):
    write(peer.folder, "deploy", KEY)
    done = submit(peer, "script", "open(n('yolped'))")
    assert done.status != 0
    assert "secret" in done.err.partition("the job needs deploy,")[2]


def test_a_failed_program_is_told_the_file_that_it_has_named(peer):
    done = peer("submit", "--without", "./...", "--", "sh", "-c", "cat $(printf not%s es)")
    assert done.status != 0
    assert "add --file notes" in done.err
