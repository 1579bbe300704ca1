"""Tests that a secret from `--env` is stored in no error and no stderr, and changes no result."""

from __future__ import annotations

import sys

import pytest

from tests.e2e.grids import NO_PACKAGES, Command, Peer
from tests.security.test_planted_secrets import traces

pytestmark = pytest.mark.slow

SCRIPT = """
import os, subprocess, sys, warnings, grid
from urllib.parse import quote
def url():
    return f"?key={quote(os.environ['TOKEN'])}&raw={os.environ['TOKEN']}"
def fetch(label, token):
    for letter in f"{label} {token}\\n":
        print(letter, end="", file=sys.stderr, flush=True)
    subprocess.run(f"echo {label} child $TOKEN >&2", shell=True)
    warnings.warn(f"{label} warns {url()}")
    print(f"{label} ends with made", end="", file=sys.stderr)
    raise OSError(url())
class Client:
    def fetch(self):
        fetch("actor", os.environ["TOKEN"])
"""
CALLS = """
for future in grid.submit(fetch, "task", os.environ["TOKEN"]), grid.actor(Client).fetch():
    error = future.exception()
    print(type(error).__name__, error.args == (url(),))
print("script", os.environ["TOKEN"], file=sys.stderr)
grid.submit(fetch, "last", os.environ["TOKEN"]).result()
"""


def logs(peer: Peer, *words: str) -> str:
    done = peer("logs", peer("jobs", "--json").json["jobs"][0]["id"], *words)
    return done.out + done.err


def first_task_log(peer: Peer) -> str:
    """Return the first task's log without its child's line, which may arrive inside another."""
    before, line, after = logs(peer, "--task", "0:0").partition("task child ***\n")
    assert line, before
    return before + after


def test_script_tasks_and_actors_store_no_secret_and_still_see_it(one: Peer) -> None:
    done = one.job(SCRIPT + CALLS, "--env", "TOKEN=made up+halibut")
    assert (done.status, done.out) == (1, "OSError True\n" * 2), done.err
    for text in "script ***", "actor ***", "task warns ?key=***&raw=***", "OSError: ?key=***":
        assert text in done.err
    for text in "task ***", "task ends with made", "OSError: ?key=***&raw=***":
        assert text in first_task_log(one)
    assert traces(one, "halibut") == []


@pytest.mark.parametrize(
    "words", ["-- sh run.sh", "--each-value a --retries 1 run.sh", "--resumable -- sh run.sh"]
)
def test_command_stores_no_secret_from_its_stderr(one: Peer, words: str) -> None:
    one.script(
        'printf "401 %.6s" $TOKEN >&2; sleep 0.2; printf "${TOKEN#madeup} made" >&2; exit 3\n',
        "run.sh",
    )
    done = one("submit", "--env", "TOKEN", *words.split(), TOKEN="madeupflounder")
    assert done.status != 0
    assert "401 *** made" in done.err
    assert traces(one, "flounder") == []


def test_stdout_and_files_keep_a_secret(one: Peer) -> None:
    one.script("#!/bin/sh\n#SBATCH -e errors.txt -o out.txt\necho $TOKEN >&2\n", "slurm.sh")
    assert one("submit", "--env", "TOKEN=madeupherring", "slurm.sh").status == 0
    assert (one.folder / "errors.txt").read_text() == "madeupherring\n"
    script = "import os, grid\nprint(grid.submit(os.getenv, 'TOKEN').result())"
    assert one.job(script, "--env", "TOKEN=madeupherring").out == "madeupherring\n"


def test_secret_of_a_connected_process_is_masked_in_the_log(one: Peer) -> None:
    script = f"""{SCRIPT}{NO_PACKAGES}
with grid.connect(env=["TOKEN"]):
    error = grid.submit(fetch, "task", os.environ["TOKEN"]).exception()
    print(error.args == (url(),))
    print(error.__cause__, *error.__notes__, file=sys.stderr)
"""
    words = [sys.executable, one.script(script)]
    done = Command(words, one.environment(TOKEN="made up+sardine"), one.folder).finish()
    assert done.out == "True\n", done.err
    assert "task ***" in first_task_log(one)
    assert "OSError: ?key=***&raw=***" in done.err
    assert "fetch('task', '***')" in done.err
