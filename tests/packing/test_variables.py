"""Tests which of its user's variables a job gets, and for which it is refused."""

import json
import os
import re
import shlex
import tarfile
from pathlib import Path
from typing import Any

import pytest

from cli.commands import submit as submitting
from cli.submitting.command_jobs import command_of
from cli.submitting.submit_options import SubmitFlags
from grid.ipc import dotenv_templates, wire
from grid.ipc.ambient import is_ambient
from grid.ipc.errors import PackError
from grid.packing import dotenvs, stdin
from grid.packing.commands.command import Command
from grid.packing.commands.pack import pack_command
from grid.packing.pack import pack
from grid.packing.submission import Submission
from tests.program import ROOT

READER = "import os\nprint(os.getenv('RATE'))\n"
HINT = "add --env RATE, or if it is meant to lack them, --without RATE"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    (tmp_path / "staging").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("RATE", "one half")


def write(name: str, text: str) -> Path:
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    return Path(name)


def submit(line: str, **options: Any) -> Submission:
    words = shlex.split(line)
    flags = SubmitFlags(resumable="resumable" in options)
    job = command_of(words, has_dashes=True, flags=flags, line=(), notes=[])
    staging = Path("../staging").resolve()
    if isinstance(job, Command):
        return pack_command(job, {"name": "job"} | options, staging)
    return pack(job[0], job[1:], options, staging)


def fate(monkeypatch, name, value, code=""):
    """Return what becomes of one variable in a job whose script has `code` in a comment."""
    write("job.py", f"# {code}")
    with monkeypatch.context() as patch:
        patch.setenv(name, value)
        try:
            return "sent" if submit("job.py").env.get(name) == value else "stays"
        except PackError:
            return "asked"


@pytest.mark.parametrize(
    "value", ["7", "-1.5e-3", ".5", "", "control", "größe", "data/a.csv", "data/new", "data", "."]
)
def test_plain_value_is_sent_whether_or_not_the_code_names_it(monkeypatch, value):
    write("data/a.csv", "")
    assert fate(monkeypatch, "SEED", value) == fate(monkeypatch, "SEED", value, "SEED") == "sent"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(
            ("MODE", each)
            for each in ("baseline", "hunter2", "/tmp", "../staging", "a b", "4" * 16)
        ),
        ("MODE", "absent/file"),
        ("DATABASE", "postgres://me:pw@host/db"),
        *((each, "letmein") for each in ("DBPW", "MYSQL_PWD", "dbPass", "API_KEY", "GITHUB_TOKEN")),
        *((each, "493817") for each in ("OTP", "CARD_PIN")),
        ("CFLAGS", "-O3"),
    ],
)
def test_any_other_is_withheld_and_asked_about_only_if_it_is_named(monkeypatch, name, value):
    assert fate(monkeypatch, name, value, f"{name}S X{name} {name.swapcase()}") == "stays"
    assert fate(monkeypatch, name, value, f"${{{name}}}") == "asked"


@pytest.mark.parametrize("name", ["GRID_SIZE", "SUDOKU", "MAPPING", "SPIN", "HIP", "TEMP", "ENV"])
def test_name_that_only_resembles_another_is_sent(monkeypatch, name):
    assert fate(monkeypatch, name, "64") == "sent"


@pytest.mark.parametrize("name", ["GROUP", "WINDOW", "FC", "CI_LEVEL", "CI", "NAME", "LIPID"])
def test_name_that_machines_use_too_is_sent_only_if_it_is_named(monkeypatch, name):
    assert (fate(monkeypatch, name, "5"), fate(monkeypatch, name, "5", name)) == ("stays", "sent")


def test_lower_case_counts_only_beside_a_library_for_settings(monkeypatch):
    for name in "API_URL", "LAB_API_URL":
        assert fate(monkeypatch, name, "http://a", "LAB_ api_url") == "stays"
        assert fate(monkeypatch, name, "http://a", "LAB_ api_url pydantic_settings") == "asked"


LOGINS = """
    GDMSESSION=ubuntu XDG_SESSION_TYPE=wayland IM_CONFIG_PHASE=1 SYSTEMD_EXEC_PID=2231 SHLVL=1
    GSM_SKIP_SSH_AGENT_WORKAROUND=true GJS_DEBUG_OUTPUT=stderr WINDOWPATH=2 MANAGERPID=1900
    JOURNAL_STREAM=8:3345 EDITOR=vim OLDPWD=/ USERNAME=ann LESSOPEN=|lesspipe VTE_VERSION=7600
    CONDA_PREFIX=/opt/conda CONDA_SHLVL=1 _CE_M= _CE_CONDA= CONDA_DEFAULT_ENV=base
    CC=/opt/conda/bin/cc CFLAGS=-I/opt/conda/include AR=x86_64-conda-linux-gnu-ar
    HOST=x86_64-conda-linux-gnu PROJ_DATA=/opt/conda/share/proj
    TERM_PROGRAM=vscode GIT_ASKPASS=/code/askpass.sh VSCODE_INJECTION=1 CHROME_DESKTOP=code.desktop
    ORIGINAL_XDG_CURRENT_DESKTOP=GNOME PYDEVD_DISABLE_FILE_VALIDATION=1
    NAME=DESKTOP-4F2K9QX WSL_DISTRO_NAME=Ubuntu WSL2_GUI_APPS_ENABLED=1 WSLENV= HOSTTYPE=x86_64
    WT_SESSION=0a1b-2c PULSE_SERVER=unix:/mnt/wslg MAILTO= JAX_PLATFORMS=cpu TEMP=/tmp
    CUDA_VISIBLE_DEVICES=0 OMP_NUM_THREADS=4 SLURM_JOB_ID=7 BASH_FUNC_module%%=()
"""


def test_variables_of_the_machine_and_the_login_stay_and_cause_no_question(monkeypatch):
    variables = dict(word.split("=", 1) for word in LOGINS.split())
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    write("job.py", f"# {' '.join(variables)} module")
    assert submit("job.py").env.keys().isdisjoint(variables)


def test_each_of_the_grids_own_variables_is_listed():
    files = (path for top in ("grid", "cli") for path in Path(ROOT, top).rglob("*.py"))
    names = {name for path in files for name in re.findall(r'"(GRID_\w+)"', path.read_text())}
    assert names
    assert [name for name in names if not is_ambient(name, "1")] == []


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("awk -f fit.awk", "fit.awk"),
        ("make", "Makefile"),
        ("job.py", "conf.yaml"),
        ("sh job.sh", "fit.R"),
    ],
)
def test_name_counts_in_code_and_settings_of_any_language(line, name):
    write("job.py", "open('conf.yaml'), open('notes.md')")
    write("job.sh", "Rscript fit.R")
    write("notes.md", "Set RATE first.")
    write(name, "")
    submit(line)
    write(name, "${oc.env:RATE}")
    with pytest.raises(PackError) as refusal:
        submit(line)
    assert refusal.value.hint == HINT


def test_exported_function_is_known_by_its_own_name(monkeypatch):
    monkeypatch.setenv("BASH_FUNC_tally%%", "() { wc -l; }")
    write("job.sh", "tally <job.sh")
    with pytest.raises(PackError, match="not sent: tally"):
        submit("job.sh")
    submit("job.sh", without=["tally"])


def test_without_and_slurms_export_keep_a_plain_variable_here(monkeypatch):
    monkeypatch.setenv("SEED", "7")
    write("job.py", "")
    assert "SEED" not in submit("job.py", without=["SEED"]).env
    assert submit("job.py", **{"inherits-variables": False}).env == {}
    assert submit("job.py", env={"SEED": "8"}).env["SEED"] == "8"


def test_answer_for_an_ordinary_value_does_not_send_a_password(monkeypatch):
    write("job.py", READER)
    assert "RATE" in submit("job.py", agreed={"RATE": False}).inherited
    monkeypatch.setenv("RATE", "https://me:pw@host")
    with pytest.raises(PackError):
        submit("job.py", agreed={"RATE": False})
    agreed = submit("job.py", agreed={"RATE": True})
    assert ("RATE" in agreed.env, "RATE" in agreed.inherited) == (True, False)


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("job.py", {}),
        ("job.py", {"resumable": True}),
        ("job.sh", {}),
        ("sh -c 'echo $RATE'", {}),
        ("timeout 5 python job.py", {}),
    ],
)
def test_either_printed_option_mends_the_refusal(line: str, options: dict[str, Any]) -> None:
    write("job.py", READER)
    write("job.sh", "echo ${RATE:-1}")
    with pytest.raises(PackError, match="are not sent: RATE"):
        submit(line, **options)
    submit(line, env={"RATE": "1"}, **options)
    submit(line, without=["RATE"], **options)


@pytest.mark.parametrize("source", [READER, "!echo $RATE", "%%bash\necho $RATE"])
def test_notebook_is_refused(source: str) -> None:
    cells = [{"cell_type": "code", "source": source}]
    write("job.ipynb", json.dumps({"metadata": {}, "cells": cells}))
    with pytest.raises(PackError, match="are not sent: RATE"):
        submit("job.ipynb")


@pytest.mark.parametrize("options", [{}, {"resumable": True}])
def test_dotenv_needs_all_of_its_names(options: dict[str, Any]) -> None:
    write(".env", "A=1\nB=2")
    write("job.py", "open('.env')")
    with pytest.raises(PackError) as refusal:
        submit("job.py", env={"A": "1"}, **options)
    assert "add --env B." in refusal.value.hint
    submit("job.py", env={"A": "1"}, without=["B"], **options)
    submit("job.py", without=[".env"], **options)
    submit("job.py", files=[".env"], **options)


@pytest.mark.parametrize(
    ("code", "is_read"),
    [
        ("import sys\nsys.stdin.read()", True),
        ("open(0).read()", True),
        ("import helper\nhelper.load()", True),
        ("from helper import main\nmain()", True),
        ("import eager", True),
        ("import helper\ndef main(): helper.add()\nmain()", False),
        ('"""Not input() or sys.stdin."""\nimport sys\nsys.stdin.isatty()  # input()', False),
    ],
)
def test_only_code_that_may_run_counts_as_reading_stdin(code: str, is_read: bool) -> None:
    write("eager.py", "LINE = input()")
    write(
        "helper.py",
        "import sys\ndef add(): pass\ndef load(): return sys.stdin.read()\n"
        "def main(): input()\nif __name__ == '__main__': main(); load()",
    )
    assert stdin.is_read(write("job.py", code), None, []) == is_read


def test_dotenv_beyond_the_limit_is_refused_and_not_read_in_part(tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_text("#" * (1 << 20) + "\nLAST=1\n")
    assert not dotenvs.is_passed_on(str(path), {"env": {}})
    with pytest.raises(PackError, match="more than 1 MiB"):
        dotenvs.entries_of(str(path))


def test_dotenv_is_passed_on_once_each_name_is_passed_or_meant_to_be_absent(tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_text('# OLD=1\nexport A=1\nKEY = "first\nsecond=="\n')
    assert dotenvs.is_passed_on(str(path), {"env": {"A": "1"}, "without": ["KEY"]})
    assert not dotenvs.is_passed_on(str(path), {"env": {"A": "1"}})
    assert not dotenvs.is_passed_on(__file__, {"env": {}})


def test_first_advice_for_a_dotenv_sends_no_password_that_the_code_does_not_name():
    write(".env", "SEED=3\nAPI_KEY=abc123\nDB_PASSWORD=letmein")
    write("job.py", "load_dotenv(); API_KEY")
    with pytest.raises(PackError) as refusal:
        submit("job.py")
    assert "add --env SEED --env API_KEY --without DB_PASSWORD." in refusal.value.hint


@pytest.mark.parametrize("start", ["", "\ufeff"])
def test_job_gets_the_lines_of_the_agreed_entries_but_its_tarball_only_plain_ones(start):
    lines = [
        "SEED=3 # three\r\n",
        "EMPTY=\n",
        "PW='abc 123'\n",
        'export URL="db://me:${PW}@host\\n"\n',
    ]
    text = f"{start}# old=letmein\n{''.join(lines)}\nDB_PASSWORD=letmein"
    answers = {str(write(".env", text).absolute()): dict.fromkeys(["PW", "URL"], False)}
    write("job.py", "load_dotenv(); URL")
    submission = submit("job.py", dotenvs=answers)
    assert b"abc 123" not in Path(submission.code).read_bytes()
    with tarfile.open(submission.code) as tarball:
        tarball.extractall("../job", filter="data")
    template = Path("../job", submission.env[dotenv_templates.FILES])
    dotenv_templates.fill(template, submission.env)
    assert template.read_bytes().decode() == "".join(lines)
    write("job.py", "load_dotenv(); DB_PASSWORD")
    with pytest.raises(PackError, match="which is not sent"):
        submit("job.py", dotenvs=answers)
    write(".env", "SEED=3\nif true; then A=1; fi")
    with pytest.raises(PackError, match=r"line 2 of \.env is not NAME=VALUE"):
        submit("job.py", dotenvs=answers)


def options_with_stdin(code: str) -> dict[str, Any]:
    job = submitting.Job(write("job.py", code), [], {}, None, detach=False, output=None)
    return dict(submitting.pack_job(job, Path("../staging").resolve())["options"])


def test_open_pipe_is_left_unread_and_is_waited_for_only_by_a_reader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reading_end, writing_end = os.pipe()
    with open(reading_end) as reader, open(writing_end, "w") as writer:
        monkeypatch.setattr("sys.stdin", reader)
        assert options_with_stdin("print(1)")["stdin-path"] == wire.UNREAD_STDIN

        def answer(message: str) -> None:
            assert "add </dev/null" in message
            writer.write("late")
            writer.close()

        monkeypatch.setattr(submitting, "SILENT_S", 0)
        monkeypatch.setattr(submitting.console, "say", answer)
        assert Path(options_with_stdin("input()")["stdin"]).read_text() == "late"


@pytest.mark.parametrize(
    ("name", "line", "is_read"),
    [
        ("'-i', '--input'", "job.py a", True),
        ("'-i', '--input'", "a --input list", False),
        ("'-i', '--input'", "--input=list", False),
        ("'-i', '--input'", "-i -", True),
        ("'input', nargs='?'", "list", False),
        ("'input', nargs='?'", "job.py --settings list", True),
    ],
)
def test_stdin_as_a_default_counts_unless_the_option_is_given(
    name: str, line: str, is_read: bool
) -> None:
    write("list", "a")
    code = f"parser.add_argument({name}, type=argparse.FileType(), default=sys.stdin)"
    assert stdin.is_read(write("job.py", code), None, line.split()) == is_read


@pytest.mark.parametrize(
    ("code", "is_read"),
    [
        ('#!/bin/sh\nwhile IFS= read -r line; do echo "$line" | wc; done', True),
        ("read first", True),
        ('text="$(cat)"', True),
        ("while read line; do :; done <list", False),
        ("ls |\n  while read line; do :; done", False),
        ("read a b <<<$1", False),
        ("first() {\n  read line\n}\nls | first # while read", False),
    ],
)
def test_shell_code_reads_stdin_unless_it_has_another_input(code: str, is_read: bool) -> None:
    assert bool(stdin.SHELL_READS.match(code)) == is_read


def test_sent_line_names_the_stdin_of_a_python_job() -> None:
    options = {"stdin": str(write("../piped", "abc").resolve())}
    submission = pack(write("job.py", "input()"), [], options, Path("../staging").resolve())
    assert submission.notes == ["sent with the job: stdin (3 B)"]
