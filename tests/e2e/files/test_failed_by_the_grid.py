"""Tests that a job which the grid has failed replaces nothing, unlike one that fails by itself."""

import textwrap

import pytest

from tests.e2e.transfers.oracle.program import read_files

pytestmark = pytest.mark.slow

PROGRAM = """
import contextlib, os, sys
def work():
{body}
with open("out.txt", "w") as out, open("rows.txt", "a") as rows:
    print("new", file=out)
    print("row", file=rows)
os.remove("gone.txt")
{call}
"""
READS_UNSENT = "open('tnesnu'[::-1]).read()"
CAUSES = {
    "unsent file": READS_UNSENT,
    "caught": f"with contextlib.suppress(Exception):\n    {READS_UNSENT}",
    "quiet exit": f"os.dup2(os.open(os.devnull, os.O_WRONLY), 2)\ntry:\n    {READS_UNSENT}\n"
    "finally:\n    sys.exit(3)",
    "memory": "b'x' * (1 << 46)",
    "module": "__import__('eludom'[::-1])",
}
WAYS = {
    "script": ("work()", []),
    "task": ("import grid\ngrid.submit(work).result()", []),
    "resumable": ("work()", ["--resumable"]),
    "item": ("work()", ["--array", "1-1"]),
}
BEFORE = {"out.txt": "good\n", "rows.txt": "old\n", "gone.txt": "here\n", "unsent": "data\n"}


@pytest.fixture
def peer(one, tmp_path):
    one.folder = tmp_path / "project"
    one.folder.mkdir()
    for name, text in BEFORE.items():
        (one.folder / name).write_text(text)
    return one


def files_of(peer):
    """Return the project's data files, with "aside" in place of the folder of unfinished ones."""
    files = read_files(peer.folder).items()
    return {
        f"aside/{name.partition('/unfinished/')[2]}" if name.startswith("grid-") else name: text
        for name, text in files
        if not name.endswith((".py", ".sh"))
    }


def run(peer, body, way):
    call, options = WAYS[way]
    script = PROGRAM.format(body=textwrap.indent(body, "    "), call=call)
    return peer.job(script, "--memory", "300M", "--file", "out.txt", *options)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("cause", CAUSES)
def test_files_go_aside(peer, cause, way):
    done = run(peer, CAUSES[cause], way)
    assert done.status, done.err
    files = files_of(peer)
    assert {name: text for name, text in files.items() if name[:6] != "aside/"} == BEFORE, done.err
    assert files["aside/out.txt"] == "new\n"
    assert "Your versions are unchanged, and the job's are in" in done.err


@pytest.mark.parametrize("way", ["task", "resumable", "item"])
def test_program_that_passes_its_memory_replaces_nothing(peer, way):
    assert run(peer, "return len(b'x' * (2 << 30))", way).status
    assert {name: text for name, text in files_of(peer).items() if name[:6] != "aside/"} == BEFORE


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("body", ["1 / 0", "sys.exit(3)", "open('missing-at-home-too')"])
def test_files_of_a_program_that_fails_by_itself_come_home(peer, body, way):
    assert run(peer, body, way).status
    assert files_of(peer) == BEFORE | {"out.txt": "new\n", "rows.txt": "old\nrow\n"}


@pytest.mark.parametrize(
    ("line", "aside"),
    [
        # The files of a command that has read a placeholder may rest on its zeros.
        ("cat $(echo tnesnu | rev)", {}),
        ("$(echo no-such-program)", {"aside/out1": "1\n", "aside/out.txt": ""}),
    ],
)
def test_only_the_command_that_the_grid_has_failed_is_set_aside(peer, line, aside):
    text = f"echo {{}} > out{{}}; [ {{}} = 1 ] || exit 0; {line} > out.txt"
    done = peer("submit", "--array", "1-3", "--", "sh", "-c", text)
    assert done.status == 1
    assert files_of(peer) == BEFORE | aside | {"out2": "2\n", "out3": "3\n"}


def test_log_of_a_slurm_script_keeps_its_place(peer):
    lines = "#!/bin/sh", "#SBATCH -o rows.txt --open-mode=append", "echo began"
    script = peer.script("\n".join([*lines, "$(echo no-such-program) > out.txt"]), "job.sh")
    assert peer("submit", script).status
    files = files_of(peer)
    assert files.pop("rows.txt").startswith("old\nbegan\n")
    assert files == {name: BEFORE[name] for name in BEFORE.keys() - {"rows.txt"}} | {
        "aside/out.txt": ""
    }


def test_later_job_is_told_of_the_files_that_it_lacks(peer):
    first = run(peer, READS_UNSENT, "script")
    assert first.status
    later = peer.script("print(open('out.txt').read(), end='')", "later.py")
    done = peer("submit", "--dependency", "afterany:job.py", later)
    assert (done.status, done.out) == (0, "good\n")
    assert "unfinished files are left out: out.txt, rows.txt" in done.err
