"""Tests which dotfiles a job with `--as-is` gets, and what the user is told of the others."""

import pytest

from tests.packing.test_pack import desk, packed, write
from tests.packing.test_unsent import fill
from tests.packing.test_whole_project import sent, track

pytestmark = pytest.mark.slow

__all__ = ["desk"]


def line(desk, text=""):
    return " ".join(packed(desk, text, as_is=True).notes[2:])


def test_tracked_settings_go_from_anywhere_in_the_repository(desk):
    track(desk.parent, ".editorconfig", "desk/.isort.cfg", "desk/sql/.sqlfluff", ".github/ci.yml")
    assert sent(desk) == {"../.editorconfig", ".isort.cfg", "sql/.sqlfluff"}
    assert line(desk) == ""


def test_unknown_untracked_and_linked_ones_stay(desk):
    track(desk, ".padrc", ".config/tool.toml", "data")
    write(desk, ".git/info/exclude", ".pylintrc")
    fill(desk, ".flake8", ".pylintrc", ".DS_Store", ".mypy_cache/a")
    (desk / ".isort.cfg").symlink_to("data")
    track(desk, ".isort.cfg")
    assert sent(desk) == {"data"}
    assert line(desk) == ""


def test_outside_a_repository_all_stay(desk):
    fill(desk, ".flake8", "sub/.toolrc")
    assert sent(desk) == set()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *[(name, "a") for name in (".env", ".env.local", ".envrc", ".netrc", ".npmrc", ".pgpass")],
        *[(name, "a") for name in (".git-credentials", ".aws/config", ".vault-token", ".htpasswd")],
        (".sqlfluff", "[sqlfluff]\ndb_password = hunter2"),
        (".flake8", "# https://ada:hunter2@example.org"),
        (".coveragerc", "x = ghp_" + "a" * 36),
        (".labrc", "url: postgresql://ada:hunter2@db/lab"),
        (".isort.cfg", "db_pass = hunter2"),
        (".pylintrc", 'init-hook=os.environ["DB_PASSWORD"]="hunter2"'),
        (".labrc", "machine db.invalid login ada password hunter2"),
        (".labrc", "db.invalid:5432:lab:ada:hunter2"),
        (".labrc", '{"apiKey": "1234"}'),
    ],
)
def test_one_that_may_hold_secrets_is_neither_sent_nor_suggested(desk, name, text):
    track(desk, name)
    write(desk, name, text)
    assert sent(desk) == set()
    assert line(desk) == f"not sent, as they may hold secrets: {name}"


def test_filtered_and_ignored_ones_may_hold_secrets(desk):
    track(desk, ".isort.cfg", ".labrc", ".flake8")
    write(desk, ".gitattributes", ".isort.cfg filter=crypt\n.labrc filter=crypt\n.flake8 -filter")
    write(desk, ".git/info/exclude", ".mine")
    fill(desk, ".mine")
    assert sent(desk) == {".flake8"}
    assert line(desk).endswith("may hold secrets: .isort.cfg, .labrc, .mine")
    assert "--file" not in line(desk, "open('.labrc')")
