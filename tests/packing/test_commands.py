"""Tells commands from Python scripts, reads their items, and chooses the files that they get."""

from __future__ import annotations

import json
import os
import shutil
import tarfile
from pathlib import Path

import pytest

from cli.errors import UsageError
from cli.submitting.command_jobs import command_of
from cli.submitting.submit_options import SubmitFlags
from grid.api.commands.plan import JOB_PYTHON, Call
from grid.ipc.errors import PackError
from grid.packing import tarball
from grid.packing.commands import items, shell_lines
from grid.packing.commands.command import Command
from grid.packing.commands.items import Items
from grid.packing.commands.pack import pack_command
from grid.packing.commands.placeholders import Template
from grid.packing.commands.sources import Source


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    (tmp_path / "staging").mkdir()
    monkeypatch.chdir(tmp_path / "work")


def write(*names: str, text: str = "text") -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def read(*words: str, dashes: bool = True, each: str = "", array: str = ""):
    flags = SubmitFlags(each=[each] if each else None, array=[array] if array else None)
    return command_of([*words], dashes, flags, (), [])


def packed(command: Command) -> tuple[list[Call], set[str], list[str]]:
    """Return a job's commands, the names in its archive, and its notes."""
    staging = Path("../staging").resolve()
    submission = pack_command(command, {"name": command.name}, staging)
    calls = [Call(*json.loads(line)) for line in (staging / "plan").read_text().splitlines()[1:]]
    with tarfile.open(submission.code) as tar:
        names = {os.path.relpath(name, submission.cwd) for name in tar.getnames()}
    return calls, {name for name in names if not name.startswith(".")}, submission.notes


@pytest.mark.slow
@pytest.mark.parametrize("dashes", [False, True])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("job.py", "#!/bin/sh\n"),
        ("job", "print(1)\n"),
        ("sort", "echo looks like a shell script\n"),
        ("job.txt", ""),
        ("job.sh", "#!/usr/bin/env python3\r\n"),
        ("job", "#!/opt/bin/python3.12 -u\n"),
        ("job", "#!/usr/bin/env -S uv run --script\n"),
        ("job.ipynb", "{}"),
    ],
)
def test_python_script_stays_a_python_job(name, text, dashes):
    write(name, text=text)
    Path(name).chmod(0o755)
    assert read(name, "a", dashes=dashes) == [name, "a"]


def test_mistyped_script_is_not_taken_for_a_program():
    for name in ("jbo.py", "jbo.sh", "./sim", "folder/job"):
        assert read(name) == read(name, dashes=False) == [name]
    assert read("jbo", dashes=False) == ["jbo"]
    with pytest.raises(PackError, match="no such script: sort"):
        read("sort", dashes=False)


@pytest.mark.parametrize(
    ("text", "interpreter", "required"),
    [
        ("echo\n", ["bash"], ["bash"]),
        ("#!/home/python/bin/bash -eu\r\n", ["/home/python/bin/bash", "-eu"], ["/home/python/bin/bash"]),
        ("#!/usr/bin/env -S A=1 Rscript\n", ["/usr/bin/env", "-S", "A=1", "Rscript"], ["/usr/bin/env", "Rscript"]),
    ],
)  # fmt: skip
def test_script_needs_its_interpreter(text, interpreter, required):
    write("job.sh", text=text)
    program = read("job.sh", "a", dashes=False).program
    assert (program.words, program.interpreter, program.required) == (
        ["./job.sh", "a"],
        interpreter,
        required,
    )


def test_python_with_a_script_is_a_command_unless_the_script_imports_grid():
    write("plain.py", text="import helper")
    write("helper.py", text="")
    assert packed(read("python", "-u", "plain.py"))[:2] == (
        [Call("", [JOB_PYTHON, "-u", "./plain.py"], {}, [])],
        {"plain.py", "helper.py"},
    )
    write("helper.py", text="import grid")
    assert read("python", "plain.py", "a") == ["./plain.py", "a"]
    with pytest.raises(PackError, match="imports grid"):
        packed(read("plain.py", array="1"))


def test_other_placeholders_of_gnu_parallel_are_ordinary_text():
    assert Template(["echo", "{1}", "{%}"]).command(("a",), 1) == ["echo", "{1}", "{%}", "a"]


def test_placeholders_are_filled_once():
    template = Template(["x", "{}", "{.}", "{/}", "{//}", "{/.}", "a{#}b", "${#}", "{x}"])
    assert template.command(("d.1/-{#} {}.tar.gz",), 7)[1:] == [
        *("d.1/-{#} {}.tar.gz", "d.1/-{#} {}.tar", "./-{#} {}.tar.gz", "d.1", "./-{#} {}.tar"),
        *("a7b", "${#}", "{x}"),
    ]
    assert Template(["x", "{.}"]).command(("d.1/a",), 1) == ["x", "d.1/a"]
    assert Template(["wc", "-l"]).command(("a b",), 1) == ["wc", "-l", "a b"]


@pytest.mark.parametrize("item", ["a b", "$(x)", "it's", "a\nb", "*", "d/-rf"])
def test_item_never_becomes_part_of_a_shell_script(item):
    with pytest.raises(PackError, match="the shell would interpret"):
        Template(["env", "bash", "-o", "pipefail", "-ec", "cat {/}"]).command((item,), 1)
    assert Template(["sh", "-c", "echo {#} $1", "_", "{}"]).command((item,), 1)[2:] == [
        "echo 1 $1",
        "_",
        item,
    ]


def test_patterns_lines_and_numbers():
    write("-a.txt", "d/e/b.txt", "d/.hidden.txt", "[1].txt", "home/identity", "home/machine.json")
    assert items.matching("**/*.txt") == ["./-a.txt", "[1].txt", "d/e/b.txt"]
    assert items.matching("**") == items.matching("**/*.txt")
    assert items.matching(f"{os.getcwd()}/d/*/") == ["d/e"]
    assert items.matching("[1].txt") == ["[1].txt"]
    data = b"\xef\xbb\xbfa b\r\n\r\n \n-a.txt\n-1\n\xff"
    assert items.lines(data, "-") == ["a b", "./-a.txt", "-1", "\udcff"]
    assert items.numbers("0-2,7,10-30:10,08-10") == [*"0127", "10", "20", "30", "08", "09", "10"]


@pytest.mark.parametrize("text", ["", "5-1", "1-", "1-9:0", "1-9%2", "a", "1,", "1-2000000"])
def test_malformed_array_is_refused(text):
    with pytest.raises(PackError):
        items.numbers(text)


def test_pattern_that_the_shell_has_expanded_is_refused():
    write("a.txt", "b.txt", "a.sh", "b.sh")
    for each, words in (("a.txt", ["b.txt", "--", "gzip"]), ("a.sh", ["b.sh", "wc"])):
        with pytest.raises(UsageError, match="the shell has expanded the pattern"):
            read(*words, each=each)
    assert read("b.sh", each="a.txt").items == [("a.txt",)]


def test_each_command_gets_only_its_own_files():
    write("in/a.fa", "in/a.idx", "in/b.fa", "ref/genome", "out/old", "unrelated/x", "logs/.keep")
    calls, shared, _ = packed(
        read("x", "--ref=ref", "{}", "-i={.}.idx", "out/{/}", "{//}", each="in/*.fa")
    )
    assert [(sorted(call.files), call.folders) for call in calls] == [
        (["in/a.fa", "in/a.idx"], ["in", "out"]),
        (["in/b.fa"], ["in", "out"]),
    ]
    assert shared == {"ref", "ref/genome", "logs"}


def test_files_that_a_shell_script_names_are_sent():
    write("data/input-1.txt", "settings", "results/old.txt", "unrelated.csv")
    write("job.sh", text='./sim settings data/input-"$1".txt > results/${1}.out\n')
    shutil.copy("/bin/true", "sim")
    names = packed(read("job.sh", array="1"))[1]
    assert {"job.sh", "sim", "settings", "data/input-1.txt", "results"} <= names
    assert "unrelated.csv" not in names


def test_large_argument_is_sent_outside_the_archive(monkeypatch):
    monkeypatch.setattr(tarball, "BYTES_MAX", 2)
    write("large")
    (call,), shared, _ = packed(read("gzip", "large"))
    assert ([*call.files], shared) == (["large"], set())
    (call,), shared, _ = packed(read("grep", "{}", "large", array="1"))
    assert (call.files, shared) == ({}, set())
    assert "@up1/work/large" in Path("../staging/manifest.json").read_text()


def test_each_row_gets_the_files_that_its_used_columns_name():
    write("in/a 1.fq", "in/b.fq", "in/b.idx", "notes.txt", "s1.cfg")
    rows = [("s1", "in/a 1.fq", "notes.txt"), ("s2", "in/b.fq", "notes.txt")]
    program = read("x", "-c={Sample ID}.cfg", "{reads.}.idx", "{2//}").program
    calls, shared, _ = packed(Command(program, rows, headings=("Sample ID", "reads", "")))
    assert [sorted(call.files) for call in calls] == [
        ["in/a 1.fq", "s1.cfg"],
        ["in/b.fq", "in/b.idx"],
    ]
    assert (calls[0].item, shared) == ('Sample ID=s1 reads="in/a 1.fq" notes.txt', set())


def test_each_line_gets_the_files_that_it_names():
    write("a b", "c d", "in/x_1.fq", "in/x_2.fq", "in/y.fq", "ref", "out/old", "helper.py", "other")
    write("train.py", text="import helper; open('rates.csv')")
    write("rates.csv")
    lines = [
        "cat 'a b' c\\ d ref >out/1 2>/dev/null",
        "cat in/x_{1,2}.fq --ref=ref | awk '{print $1 * 2 / 3}'",
        "python train.py ./ref ref .",
    ]
    found = Items([(line,) for line in lines], ("",))
    calls, shared, notes = packed(shell_lines.command(Source("--commands", ["-"]), found))
    assert [call.argv for call in calls] == [["bash", "-c", line] for line in lines]
    assert [(sorted(call.files), call.folders) for call in calls] == [
        (["a b", "c d"], ["out"]),
        (["in/x_1.fq", "in/x_2.fq"], ["in"]),
        (["train.py"], []),
    ]
    assert (shared, len(notes)) == ({"ref", "helper.py", "rates.csv"}, 1)


def test_a_plan_keeps_the_bytes_by_which_earlier_results_are_reused():
    staging, plain = Path("../staging").resolve(), read("echo", array="1-2")
    assert pack_command(plain, {"name": "a"}, staging).needs == ["commands"]
    assert (
        (staging / "plan")
        .read_text()
        .startswith('[true, false, 0, 0.0]\n["1", ["echo", "1"], {}, []]\n')
    )


def test_dotfiles_and_absolute_paths_are_not_sent():
    write(".secret", "../other/a.txt")
    other = os.path.abspath("../other/a.txt")
    calls, shared, notes = packed(Command(read("cat").program, [(".secret",), (other,)]))
    assert ([call.files for call in calls], shared) == ([{}, {}], set())
    assert notes == []
