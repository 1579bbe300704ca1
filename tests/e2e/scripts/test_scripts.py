"""Tests scripts that can't be submitted, how scripts end, and their arguments and output."""

from __future__ import annotations

import subprocess

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import PROGRAM, Command, Done, Peer, runs

pytestmark = pytest.mark.slow


@pytest.fixture
def peer(one: Peer) -> Peer:
    """Provide a single peer, because these tests don't depend on other peers."""
    return one


# ---- scripts that can't be submitted: told before anything is sent ----


def refused(peer: Peer, *words: str) -> str:
    """Submit something that can't run, check that nothing was sent, and return the error line."""
    before = len(peer("jobs", "--json").json["jobs"])
    done = peer("submit", *words)
    assert done.status == 2, done
    assert done.out == ""
    assert done.err.count("\n") == 1, done.err
    assert len(peer("jobs", "--json").json["jobs"]) == before
    return done.error


def test_missing_script(peer: Peer) -> None:
    assert "nowhere.py" in refused(peer, "nowhere.py")


def test_script_that_is_a_folder(peer: Peer) -> None:
    (peer.folder / "folder.py").mkdir(exist_ok=True)
    assert "folder.py" in refused(peer, "folder.py")


def test_syntax_error(peer: Peer) -> None:
    line = refused(peer, peer.script("import grid\n\nprint('open'\n", "broken.py"))
    assert "broken.py" in line
    assert "3" in line


def test_undeclared_import_names_the_option_to_type(peer: Peer) -> None:
    line = refused(peer, peer.script("import grid\nimport pandas_like_thing\n", "imports.py"))
    assert "pandas_like_thing" in line
    assert "--with" in line


def test_file_pattern_without_files(peer: Peer) -> None:
    assert "nothing-here" in refused(peer, "--file", "nothing-here/*.txt", peer.script("print(1)"))


def test_options_that_make_no_sense(peer: Peer) -> None:
    script = peer.script("print(1)")
    for line in (
        "--retries -1",
        "--timeout soon",
        "--memory lots",
        "--env =x",
        "--nonsense",
        "--local 2 -d",
    ):
        done = peer("submit", *line.split(), script)
        assert done.status == 2, done
        assert done.out == ""
        assert "Traceback" not in done.err


def test_bad_header(peer: Peer) -> None:
    header = '# /// script\n# dependencies = ["numpy"\n# ///\nprint(1)\n'
    assert "header" in refused(peer, peer.script(header, "header.py"))


def test_own_module_called_grid_is_named(peer: Peer) -> None:
    (peer.folder / "shadow").mkdir(exist_ok=True)
    (peer.folder / "shadow" / "grid.py").write_text("x = 1\n")
    (peer.folder / "shadow" / "job.py").write_text("import grid\nprint(1)\n")
    assert "grid.py" in refused(peer, "shadow/job.py")


def test_own_package_and_modules_called_like_ours_travel(peer: Peer) -> None:
    (peer.folder / "own/helpers").mkdir(parents=True)
    peer.script("def twice(x): return 2 * x\n", "own/dht.py")
    peer.script("BASE = 5\n", "own/cli.py")
    peer.script("from .deep import cube\n", "own/helpers/__init__.py")
    peer.script("def cube(x):\n    return x ** 3\n", "own/helpers/deep.py")
    script = """
import grid, dht, cli
from helpers import cube
print("modules", sum(grid.map(dht.twice, range(cli.BASE))))
print("package", sum(grid.map(cube, range(10))))
"""
    runs(peer("submit", peer.script(script, "own/job.py")), "modules 20\npackage 2025\n")


@pytest.mark.parametrize(
    ("name", "source", "out"),
    [
        (
            "with space ünï.py",
            b"\xef\xbb\xbfimport sys\r\nprint(sys.argv[0].rpartition('/')[2])\r\nprint(2)\r\n",
            "with space ünï.py\n2\n",
        ),
        (
            "no-extension",
            b"#!/usr/bin/env python3\n# -*- coding: latin-1 -*-\nprint(__name__, '\xe9')\n",
            "__main__ é\n",
        ),
    ],
    ids=["odd name, byte order mark and CRLF", "no extension and Latin-1"],
)
def test_names_and_encodings_of_scripts(peer: Peer, name: str, source: bytes, out: str) -> None:
    (peer.folder / name).write_bytes(source)
    runs(peer("submit", name), out)


# ---- how scripts end ----


@pytest.mark.parametrize(
    ("script", "status", "told"),
    [
        ("import sys; print('out'); sys.exit(3)", 3, ""),
        ("import sys; print('out'); sys.exit('no luck')", 1, "no luck"),
        ("print('out'); raise ValueError('mine')", 1, "ValueError: mine"),
        (
            "import os, signal, sys; print('out'); sys.stdout.flush(); os.kill(os.getpid(), signal.SIGTERM)",
            143,
            "SIGTERM",
        ),
        (
            "import os, signal, sys; print('out'); sys.stdout.flush(); os.kill(os.getpid(), signal.SIGKILL)",
            137,
            "SIGKILL",
        ),
        ("import os, sys; print('out'); sys.stdout.flush(); os._exit(7)", 7, ""),
        ("import os; print('out', flush=True); os.abort()", 134, "SIGABRT"),
    ],
    ids=["exit 3", "exit text", "raises", "SIGTERM", "SIGKILL", "os._exit", "abort"],
)
@pytest.mark.clocks("failures")
def test_exit_status_is_the_scripts(
    request: pytest.FixtureRequest, script: str, status: int, told: str
) -> None:
    # A leader whose script is killed resigns, and the shared peers have no election timeout.
    resigns = told == "SIGKILL"
    peer = request.getfixturevalue("grid").found() if resigns else request.getfixturevalue("peer")
    done = peer.job(script)
    assert (done.status, done.out) == (status, "out\n"), done
    assert told in done.err
    shown = peer.show("last")
    assert shown["state"] == "failed"
    assert peer("wait", "last").status == status
    again = peer("result", "last")
    assert (again.status, again.out) == (status, "out\n")


def test_stages_that_nobody_reads_complete_before_the_end(peer: Peer) -> None:
    script = """
import grid, time
def slow(i):
    time.sleep(0.05)
    print("ran", i)
stage = grid.map(slow, range(10))
futures = [grid.submit(slow, 100 + i) for i in range(3)]
print("end of script")
"""
    done = peer.job(script)
    runs(done, "end of script\n" + "".join(f"ran {i}\n" for i in (*range(10), 100, 101, 102)))
    shown = peer.show("last")
    assert sum(stage["done"] for stage in shown["stages"]) == 13


# ---- what scripts get ----


def test_arguments_are_the_scripts_even_where_ours_are_called_alike(peer: Peer) -> None:
    script = peer.script("import sys; print(sys.argv[1:])", "arguments.py")
    done = peer(
        "submit",
        "--retries",
        "1",
        script,
        "--retries",
        "5",
        "-d",
        "--json",
        "--help",
        "--",
        "-x",
        "a b",
        "ünï",
    )
    runs(done, f"{['--retries', '5', '-d', '--json', '--help', '--', '-x', 'a b', 'ünï']}\n")


@pytest.mark.parametrize("options", [(), ("--resumable",)])
@pytest.mark.parametrize(
    "code",
    [
        "import sys\ntry: print(getattr(sys, 'std' + 'in').read())\nexcept Exception: pass",
        "import os\nos.system('cat >/dev/null')",
    ],
)
def test_unforeseen_read_of_a_pipe_fails(peer: Peer, code: str, options: tuple[str, ...]) -> None:
    done = peer("submit", *options, peer.script(code), stdin="given")
    assert done.status
    assert "add --stdin -" in done.err
    assert peer("submit", *options, peer.script(code), stdin="").status == 0


def test_stdin_and_the_environment_of_script_and_tasks(peer: Peer) -> None:
    shows = """
import os, sys
def get(_=0): return os.environ.get("COLOUR"), os.environ.get("SECRET")
print(sys.stdin.read(), *get())
"""
    with_tasks = peer.script(shows + "import grid\nprint(set(grid.map(get, range(9))))")
    options = "--stdin", "-", "--env", "COLOUR=blue", "--without", "SECRET"
    runs(
        peer("submit", *options, with_tasks, stdin="given", SECRET="x"),
        "given blue None\n{('blue', None)}\n",
    )
    script = peer.script(shows, "reads.py")
    runs(peer("submit", "--env", "COLOUR", script, COLOUR="red"), " red None\n")
    (peer.folder / "input.txt").write_text("from a file")
    runs(peer("submit", "--stdin", "input.txt", script), "from a file None None\n")
    missing = peer("submit", "--env", "NOT_SET_ANYWHERE", script)
    assert missing.status == 2
    assert "NOT_SET_ANYWHERE" in missing.error
    assert "--stdin" in refused(peer, "--stdin", "no-such-file", script)


def test_seed_fixes_the_randomness_of_driver_and_tasks(peer: Peer) -> None:
    script = """
import random
import grid
def draw(i): return random.random(), grid.context().seed
print(random.random(), list(grid.map(draw, range(40))))
"""
    first = peer.job(script, "--seed", "5")
    second = peer.job(script, "--seed", "5")
    other = peer.job(script, "--seed", "6")
    assert first.status == 0
    assert first.out == second.out
    assert first.out != other.out


def test_header_options_and_their_order_of_precedence(peer: Peer) -> None:
    script = """
# /// script
# requires-python = ">=3.11"
# [tool.grid]
# env = ["A=header", "B=header"]
# name = "named-in-header"
# ///
import os
print(os.environ.get("A"), os.environ.get("B"))
"""
    done = peer.job(script, "--env", "A=typed")
    assert done.status == 0, done.err
    assert done.out.split()[0] == "typed"
    assert peer.show("last")["name"] == "named-in-header"


def test_python_that_is_not_to_be_had(peer: Peer) -> None:
    script = '# /// script\n# requires-python = ">=3.99"\n# ///\nprint(1)\n'
    assert "3.99" in refused(peer, peer.script(script, "future.py"))


def test_a_jobs_files_go_where_they_are_wanted(peer: Peer) -> None:
    script = """
import grid
from pathlib import Path
grid.output("table/a.csv").write_text("1,2")
Path("left.txt").write_text("beside")
Path(__file__).with_name("run.sh").write_text("#!/bin/sh")
Path("run.sh").chmod(0o755)
print("done")
"""
    (peer.folder / "left.txt").write_text("of an earlier run")
    runs(peer.job(script), "done\n")
    for folder in (peer.folder, peer.folder / "all"):
        assert (folder / "output/table/a.csv").read_text() == "1,2"
        assert (folder / "left.txt").read_text() == "beside"
        assert (folder / "run.sh").stat().st_mode & 0o777 == 0o755
        runs(peer("result", "last", "-o", "all"), "done\n")
    runs(peer.job(script, "--output", "results"), "done\n")
    assert (peer.folder / "results/table/a.csv").read_text() == "1,2"
    assert (peer.folder / "results/left.txt").read_text() == "beside"


def test_files_beside_the_jobs_folder_come_home_if_somebody_names_them(peer: Peer) -> None:
    (peer.folder / "scripts").mkdir()
    text = """
import os, sys
open('../named.txt', 'w').write('x')
open(os.pardir + '/other.txt', 'w').close()
os.makedirs(sys.argv[1] + "/deep")
open(sys.argv[1] + "/deep/given.txt", "w").write("y")
"""
    peer.script(text, "scripts/job.py")

    def run(*words: str) -> Done:
        return Command([*PROGRAM, *words], peer.environment(), peer.folder / "scripts").finish()

    done = run("submit", "job.py", "../results")
    assert done.status == 125
    assert "../other.txt" in done.err
    assert (peer.folder / "named.txt").read_text() == "x"
    assert not (peer.folder / "other.txt").exists()
    assert (peer.folder / "results/deep/given.txt").read_text() == "y"
    assert run("result", "-o", "../all").status == 0
    assert (peer.folder / "all/other.txt").exists()


def test_driver_output_is_bytes(peer: Peer) -> None:
    script = "import sys; sys.stdout.buffer.write(bytes(range(256)) * 4000); sys.stderr.write('to stderr\\n')"
    peer.script(script)
    done = subprocess.run(
        [*PROGRAM, "submit", "job.py"],
        cwd=peer.folder,
        env=peer.environment(),
        capture_output=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert done.returncode == 0
    assert done.stdout == bytes(range(256)) * 4000
    assert b"to stderr\n" in done.stderr
