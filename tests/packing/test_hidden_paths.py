"""A command that reads a path which no machine would show it is refused at the submission."""

import os
import shlex
from pathlib import Path

import pytest

from grid.ipc.answers.machines import Members
from grid.ipc.errors import PackError
from grid.packing import downloads, tarball
from grid.packing.commands import items, shell_lines
from grid.packing.commands.pack import pack_command
from grid.packing.commands.sources import Source
from grid.packing.in_place import InPlacePacker
from grid.packing.staging import Recipient
from tests.packing.test_commands import folder, read, write

__all__ = ["folder"]


@pytest.fixture(autouse=True)
def logs(folder, tmp_path, monkeypatch) -> str:
    """The path of a folder in the user's home, which is beside the project."""
    monkeypatch.setenv("HOME", str(tmp_path))
    write("../logs/a.log", "../logs/b.log", "../.bashrc", "sub/x")
    return str(tmp_path / "logs")


def packed(command, members=None, **options):
    recipient = Recipient(members=lambda options: members or Members([]))
    options["name"] = "job"
    staging = Path("../staging").resolve()
    if "in-place" in options:
        return InPlacePacker(options, staging, recipient).command(command)
    return pack_command(command, options, staging, (), recipient)


def script(text: str, *arguments: str):
    write("job.sh", text=text)
    return read("job.sh", *arguments)


@pytest.mark.parametrize(
    "text",
    [
        "for f in LOGS/*.log; do wc $f; done",
        "cat ~/logs/a.log",
        'n=$(cat "$HOME/logs/a.log" | wc -l)',
        'echo "$(ls "${HOME}"/logs)"',
        "echo `ls LOGS`",
        'D=LOGS\nexport E="$D/a.log"\n[ -f "$E" ] && echo yes',
        'D=${1:-$HOME/logs}; find "$D" -name x',
        "while read line; do :; done <LOGS/a.log",
        "grep -c ERROR \\\n LOGS/$NAME.log 2>/dev/null",
        "tool --input=LOGS/{a,b}.log",
        "cp LOGS/a.log . 2>&1",
        "cd LOGS",
        "cd; cd ~; cat logs/a.log",
        "wc ../logs/*.log",
        "(cd sub; ls); cat ../logs/a.log",
        'cd "$(dirname "$0")/sub"; cat ../../logs/a.log',
        "echo $# # it's so\ncat <<END\nit's\nEND\ncat LOGS/a.log",
        "timeout 5 bash -c 'cat $1' _ LOGS/a.log",
        "diff <(sort LOGS/a.log) x",
        "sort LOGS/a.log >x; mv x LOGS/a.log",
        "source inner.sh",
        "./inner.sh",
        "cat linked/*.log",
        "tar chf a.tar holder",
    ],
)
def test_script_that_reads_a_hidden_path_is_refused_and_the_option_mends_it(text, logs):
    write("inner.sh", text=f"cat {logs}/a.log")
    os.mkdir("holder")
    os.symlink(logs, "linked")
    os.symlink(logs, "holder/logs")
    command = script(text.replace("LOGS", logs))
    with pytest.raises(PackError, match=r"the command reads .*(logs|linked)") as refusal:
        packed(command)
    packed(command, without=shlex.split(refusal.value.hint.rpartition(" add ")[2])[1::2])


@pytest.mark.parametrize(
    "text",
    [
        "# cat LOGS/a.log\nls # LOGS",
        "echo see LOGS; printf '%s' LOGS/a.log",
        "cat <<-'END'\n\tcat LOGS/a.log\n\tEND",
        "date >LOGS/a.log; date >> LOGS/b.log; cat LOGS/a.log",
        "[ -d LOGS ] || mkdir -p LOGS; tool LOGS/a.log; cat LOGS/*",
        "tool -o LOGS/a.log --output-dir=LOGS | tee LOGS/b.log",
        "cp x LOGS 2>/dev/null",
        "tar czf LOGS/a.log sub",
        "rm -rf LOGS; touch ../logs/a.log",
        "D=LOGS; export PATH=LOGS:$PATH",
        'grep LOGS x; [ "$1" = LOGS/a.log ]; case $1 in LOGS/*) ls;; esac',
        "source ~/.bashrc; . /etc/profile; ls /tmp / /usr/share /proc/cpuinfo /tmp/*; cd ~",
        "cat LOGS/missing LOGS/*.none $X/logs/a.log",
        "cd sub; cat ../logs/a.log; ls ..",
        "cd $X; cat ../logs/a.log",
        "A=x\n" + "A=$A$A\n" * 40 + "cat $A; ./job.sh 'unclosed",
    ],
)
def test_script_that_reads_nothing_hidden_is_accepted(text, logs):
    assert packed(script(text.replace("LOGS", logs))).linked == []


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("[ -f .trainrc ] && . ./.trainrc", ".trainrc"),
        ('cd "$(dirname "$0")"; n=$(cat <.trainrc)', ".trainrc"),
        ("for f in .conf/*.sh; do . $f; done", "'.conf/*.sh'"),
    ],
)
def test_script_that_reads_an_unsent_file_of_the_project_is_refused(text, path):
    write(".trainrc", ".conf/a.sh")
    with pytest.raises(PackError) as refusal:
        packed(script(text))
    assert refusal.value.hint.startswith(f"add --file {path}.")
    assert refusal.value.hint.endswith(f"add --without {path}")
    packed(script(text), files=shlex.split(path))
    packed(script(text), without=shlex.split(path))


@pytest.mark.parametrize(
    "text",
    [
        ". ./.env; . .venv/bin/activate; . env/bin/activate; cat .git/HEAD .cache/a .missing",
        "rm -f .done; tool; [ -f .done ]",
        "find . ! -name .done; tar cf a.tar --exclude .done sub; cat .$X",
    ],
)
def test_script_that_needs_no_unsent_file_of_the_project_is_accepted(text):
    write(".venv/bin/activate", "env/bin/activate", "env/pyvenv.cfg", ".git/HEAD", ".cache/a")
    write(".env", ".done", text="A=1")
    assert packed(script(text), env={"A": "1"}).linked == []


def test_arguments_items_and_lines_are_checked(logs):
    lines = items.Items([("true",)] * 500 + [("wc ~/logs/a.log",)], ("",))
    for command in (
        read("grep", "-r", "x", logs),
        read("wc", each=f"{logs}/*"),
        read("sh", "-c", f"wc {logs}/*"),
        shell_lines.command(Source("--commands", ["list"]), lines),
    ):
        with pytest.raises(PackError, match=logs):
            packed(command)
    assert packed(script("mkdir -p $1", logs)).linked == []


def test_path_that_a_machine_shows_or_that_is_sent_is_accepted(logs, tmp_path):
    command = script(f"wc {logs}/*.log")
    assert packed(command, Members([], [str(tmp_path), logs])).linked == [logs]
    assert packed(command, Members([], shows_all=True)).linked == []
    assert packed(script("wc ../logs/*.log"), files=["../logs"]).linked == []
    assert packed(read("ls", "../logs")).linked == []


def test_personal_folder_on_path_needs_trust_or_a_share(logs, monkeypatch):
    monkeypatch.setenv("PATH", logs, prepend=":")
    command = script(f"wc {logs}/*.log")
    assert packed(command, Members([], is_trusted=True)).linked == []
    assert packed(command, Members([], [logs], is_trusted=False)).linked == [logs]
    with pytest.raises(PackError, match=logs):
        packed(command, Members([], is_trusted=False))


def test_secret_is_not_to_be_shared_or_sent():
    write("../.netrc")
    with pytest.raises(PackError) as refusal:
        packed(script("cat ~/.netrc ../.netrc"))
    assert "--share" not in refusal.value.hint
    assert "--file" not in refusal.value.hint


def test_job_in_place_sees_its_own_folder_only(logs):
    in_place = {"in-place": True}
    assert packed(script(f"cat {os.getcwd()}/sub/x sub/x"), **in_place).in_place
    with pytest.raises(PackError, match=logs):
        packed(script("cat ../logs/a.log"), **in_place)


def test_large_output_of_an_earlier_run_is_needed_only_before_any_program(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with open("model.pt", "wb") as file:
        file.truncate(tarball.BYTES_MAX + 1)
    downloads.record(["model.pt"], "home")
    assert packed(script("set -e; train; ls -l model.pt")).linked == []
    with pytest.raises(PackError, match=r"reads model\.pt"):
        packed(script("[ -f model.pt ] && wc model.pt; train"))
