"""Tests which commands need an answer about the home folder, or about a very large folder."""

import shlex

import pytest

from grid.packing import unsent
from grid.packing.terms import UnsentError
from tests.packing.test_commands import read
from tests.packing.test_pack import desk, members, write
from tests.packing.test_unsent import fill, of_command

pytestmark = pytest.mark.slow
__all__ = ["desk"]


@pytest.fixture
def home(desk, monkeypatch):
    monkeypatch.setenv("HOME", str(desk))
    fill(desk, "a.txt", "fit.R", "Makefile", "sum.awk", "Documents/diary")
    write(desk, "run.sh", "cat a.txt")
    write(desk, "fit.py", "")
    return desk


@pytest.mark.parametrize(
    "line",
    [
        "run.sh",
        "bash run.sh",
        "timeout 5 ./run.sh",
        "Rscript fit.R",
        "env A=1 perl -e 1",
        "make",
        "awk -f sum.awk a.txt",
        "sh -c 'k=a; cat ${k}_1/*'",
        "sh -c './run.sh > out'",
    ],
)
def test_own_code_in_the_home_folder_is_refused_with_a_line_that_works(home, line):
    command = read(*shlex.split(line))
    with pytest.raises(UnsentError) as refusal:
        of_command(command)
    assert refusal.value.hint == (
        "add --file for each file that it needs. To do without the rest, add --without ./..."
    )
    sent = members(of_command(command, without=["./..."], files=["Documents"]))
    assert "Documents/diary" in sent
    assert ("a.txt" in sent) == ("run.sh" in line or "a.txt" in line)


@pytest.mark.parametrize(
    "line", ["gzip a.txt", "sh -c 'gzip < a.txt > a.gz'", "awk '{print $1}' a.txt", "python fit.py"]
)
def test_installed_programs_and_python_need_no_answer(home, line):
    assert of_command(read(*shlex.split(line))).closed == [str(home)]


def test_shell_needs_no_answer_and_a_dry_run_only_warns(home):
    assert of_command(read("run.sh")._replace(is_shell=True)).closed == [str(home)]
    assert "--without ./..." in of_command(read("run.sh"), **{"dry-run": True}).notes[-1]


def test_folder_beyond_the_bound_is_sent_or_gone_without(desk, monkeypatch):
    monkeypatch.setattr(unsent, "PLACEHOLDERS_MAX", 10)
    fill(desk, *(f"big/{n}" for n in range(20)))
    write(desk, "run.sh", "true")
    with pytest.raises(UnsentError) as refusal:
        of_command(read("run.sh"))
    assert refusal.value.hint == "add --file big. To do without the rest, add --without big"
    assert "big/7" in members(of_command(read("run.sh"), files=["big"]))
    assert "big/7" not in members(of_command(read("run.sh"), without=["big"]))
    with pytest.raises(UnsentError) as refusal:
        of_command(read("run.sh", "big/7"))
    assert refusal.value.hint.endswith("--without big/...")
    assert "big/7" in members(of_command(read("run.sh", "big/7"), without=["big/..."]))
