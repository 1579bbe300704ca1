"""Tests the user's variables in jobs: the question about them, retries and `--reuse`."""

import pytest

from tests.e2e.files.test_questions import User, write
from tests.e2e.grids import runs, until
from tests.security.test_planted_secrets import traces

pytestmark = pytest.mark.slow

PRINTS = "import os\nprint('got', *map(os.getenv, ['SEED', 'MODEL', 'API_KEY']))"
SQUARES = """
import grid, os
def scaled(number): return number * int(os.environ['SEED'])
print(*grid.map(scaled, [1, 2]))
"""


@pytest.fixture
def peer(one, tmp_path):
    one.folder = tmp_path / "project"
    write(one, {"job.py": PRINTS, "other.py": PRINTS})
    return one


def stored_answers(peer):
    return "".join(path.read_text() for path in (peer.home / "answers").iterdir())


def test_plain_variable_reaches_any_program_and_is_listed(peer):
    write(peer, {"folds.awk": 'BEGIN { print ENVIRON["FO" "LDS"] }'})
    runs(peer("submit", "--", "awk", "-f", "folds.awk", FOLDS="10"), "10\n")
    assert "FOLDS" in peer("submit", "--dry-run", "job.py", FOLDS="10").err


def test_answer_is_remembered_by_name_and_a_secret_only_for_its_script(peer):
    variables = {"MODEL": "resnet-50", "API_KEY": "madeup-key"}
    user = User(peer, "submit", "job.py", **variables)
    assert user.choose("send API_KEY and MODEL, although API_KEY may be secret").end() == 0
    assert "got None resnet-50 madeup-key" in user.text
    runs(peer("submit", "job.py", MODEL="vit-16", API_KEY="new"), "got None vit-16 new\n")
    assert "not sent: API_KEY." in peer("submit", "other.py", **variables).err
    assert User(peer, "submit", "other.py", **variables).choose("go without API_KEY").end() == 0
    again = peer("submit", "other.py", **variables)
    runs(again, "got None resnet-50 None\n")
    assert "goes without API_KEY" in again.err
    assert not any(value in stored_answers(peer) for value in variables.values())


def test_exported_function_is_sent_by_its_name(peer):
    write(peer, {"run.sh": "tally <run.sh"})
    function = {"BASH_FUNC_tally%%": "() { wc -w; }"}
    assert "Add --env tally" in peer("submit", "run.sh", **function).err
    runs(peer("submit", "--env", "tally", "run.sh", **function), "2\n")


def test_dotenv_is_asked_about_once_for_all_kinds_of_job(peer):
    dotenv = "SEED=3\nMODEL=resnet-50\nDB_PASSWORD=letmein\n"
    line = 'MODEL=default; . ./.env; echo $SEED $MODEL "$(env | grep -c let.ein)"'
    write(peer, {".env": dotenv, "run.sh": line})
    user = User(peer, "submit", "run.sh")
    assert user.choose("send SEED and MODEL from .env").end() == 0, user.text
    assert "3 resnet-50 0" in user.text
    write(peer, {"job.py": "print(open('.env').read(), end='')"})
    runs(peer("submit", "job.py"), "SEED=3\n")
    runs(peer("shell", "--", "cat", ".env"), "SEED=3\nMODEL=resnet-50\n")
    assert (peer.folder / ".env").read_text() == dotenv


def test_secret_of_a_dotenv_goes_only_where_it_is_named_and_is_stored_nowhere(peer, tmp_path):
    line = f". ./.env; echo $API_KEY >&2; test $API_KEY = madeup-$1 && test -e {tmp_path}/ready"
    write(peer, {".env": "API_KEY='madeup-swordfish'", "run.sh": line, "other.sh": "cat .env"})
    user = User(peer, "submit", "--each-value", "swordfish", "--", "bash", "run.sh")
    assert user.choose("send API_KEY from .env, although").end() == 1
    (tmp_path / "ready").touch()
    runs(peer("retry", "last"), "")
    runs(peer("submit", "other.sh"), "")
    until(lambda: not traces(peer, "madeup-swordfish"), "the workspaces have gone")


def test_retry_has_the_variables_of_its_job(peer, tmp_path):
    write(peer, {"run.sh": f"echo $SEED $MODEL $API_KEY; test -e {tmp_path}/ready$1"})
    words = "submit", "--array", "1-2", "run.sh"
    (tmp_path / "ready1").touch()
    user = User(peer, *words, SEED="7", MODEL="resnet-50", API_KEY="madeup-key")
    assert user.choose("send API_KEY and MODEL").end() == 1
    assert "--env SEED=7" in user.text.partition("To resume")[2]
    (tmp_path / "ready2").touch()
    runs(peer("retry", "last", SEED="8", API_KEY="madeup-key"), "7 resnet-50 madeup-key\n" * 2)


def test_reuse_names_a_changed_variable_and_ignores_the_terminal(peer):
    # The tests' shared folder would otherwise keep every call from being reused.
    keep = "--reuse", "last", "--keep-results-of", "scaled"
    write(peer, {"job.py": SQUARES, "run.sh": "echo $SEED"})
    runs(peer("submit", "job.py", SEED="2", WINDOWID="1"), "2 4\n")
    again = peer("submit", *keep, "job.py", SEED="2", WINDOWID="2", WEZTERM_PANE="3")
    assert "reused 2 of 2" in again.err
    changed = peer("submit", *keep, "job.py", SEED="3")
    runs(changed, "3 6\n")
    assert "changed environment variables (SEED)" in changed.err
    runs(peer("submit", "--array", "1-1", "run.sh", SEED="2"), "2\n")
    kept = "--reuse", "last", "--keep-results-of", "run.sh"
    runs(peer("submit", *kept, "--array", "1-1", "run.sh", SEED="3"), "3\n")
