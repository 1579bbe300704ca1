"""Tests text that is not valid UTF-8, such as file names from old archives.

Such text must work wherever a script receives it, sends it, prints it or uses it in files.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import PROGRAM, Peer, until

pytestmark = pytest.mark.slow

ODD = b"caf\xe9"
SCRIPT = """
import os, sys
import grid

class Odd(Exception):
    pass

def task(name):
    print("task of", name)
    return os.fsencode(name), name

def fails(name):
    raise Odd(name + "\\ud83d")

odd = sys.argv[1]
print(odd, ascii(sys.argv[1:]), ascii(os.environ["ODD"]))
print(list(grid.map(task, [odd, "plain"])))
fails.__qualname__ = odd
try:
    list(grid.map(fails, [odd]))
except Odd as error:
    print(ascii(str(error)))
os.mkdir(grid.output(odd))
with open(grid.output(os.path.join(odd, odd)), "w") as file:
    print("x", file=file)
raise ValueError(odd)
"""


NAMES = """
import logging, os, sys
import grid

def task(name):
    print(name)
    print(name, file=sys.stderr)
    logging.warning(name)

list(grid.map(task, [os.fsdecode(b"caf\\xe9")]))
print(os.fsdecode(b"caf\\xe9"))
"""


@pytest.mark.parametrize("command", [[sys.executable, "-Xutf8"], [*PROGRAM, "submit"]])
def test_file_name_is_printed_in_any_locale(one: Peer, command: list[str]) -> None:
    # Python 3.15 can print such a name by default, and earlier ones if they lack the locale.
    done = subprocess.run(
        [*command, one.script(NAMES)],
        cwd=one.folder,
        env=one.environment(LC_ALL="C.utf-8"),
        capture_output=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, b"caf\xe9\n" * 2), done.stderr


def outcome(command: list[str], peer: Peer, folder: Path) -> tuple[int, bytes, bytes, list[bytes]]:
    """Run the script in its own folder.

    Return the exit status, stdout, the last line of stderr, and the files that the script left.
    """
    folder.mkdir()
    (folder / "job.py").write_text(SCRIPT)
    environment = {**peer.environment(LC_ALL="C.UTF-8"), "ODD": os.fsdecode(ODD)}
    done = subprocess.run(
        [*command, "job.py", ODD],
        cwd=folder,
        env=environment,
        capture_output=True,
        timeout=PATIENCE_S,
        check=False,
    )
    error = next(
        (line for line in done.stderr.splitlines() if line.startswith(b"ValueError")), done.stderr
    )
    left = sorted(
        os.path.relpath(os.path.join(root, name), os.fsencode(folder))
        for root, _, names in os.walk(os.fsencode(folder))
        for name in names
    )
    return done.returncode, done.stdout, error, [name for name in left if ODD in name]


def test_odd_text_goes_all_the_way(three: list[Peer], tmp_path: Path) -> None:
    ways = {
        "python": [sys.executable],
        "submit": [*PROGRAM, "submit", "--env", "ODD", "--name", os.fsdecode(ODD)],
    }
    found = {way: outcome(command, three[0], tmp_path / way) for way, command in ways.items()}
    text = repr(os.fsdecode(ODD))
    shown = (
        b"task of "
        + ODD
        + f"\ntask of plain\n[(b'caf\\xe9', {text}), (b'plain', 'plain')]\n".encode()
    )
    expected = ODD + f" [{text}] {text}\n".encode() + shown + b"'caf\\udce9\\ud83d'\n"
    assert found["python"] == (
        1,
        expected,
        b"ValueError: caf\\udce9",
        [b"output/" + ODD + b"/" + ODD],
    )
    assert found["submit"] == found["python"]
    until(
        lambda: (
            os.fsdecode(ODD) in [job["name"] for job in three[1]("jobs", "--json").json["jobs"]]
        ),
        "another machine lists the job",
    )
    assert three[1]("jobs").status == 0
