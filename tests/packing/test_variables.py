"""A job that certainly reads a variable which its user has, and hasn't passed, is refused."""

import json
import os
import shlex
from pathlib import Path
from typing import Any

import pytest

from cli.commands import submit as submitting
from cli.submitting.command_jobs import command_of
from cli.submitting.submit_options import SubmitFlags
from grid.ipc import wire
from grid.ipc.errors import PackError
from grid.packing import checks, imports, stdin, variables
from grid.packing.commands.command import Command
from grid.packing.commands.pack import pack_command
from grid.packing.pack import pack

READER = "import os\nprint(os.getenv('RATE'))\n"
HINT = "add --env RATE, or if it is meant to lack them, --without RATE"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    (tmp_path / "staging").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("RATE", "0.5")


def write(name: str, text: str) -> Path:
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    return Path(name)


def is_refused(python: str = "", shell: str = "") -> bool:
    found = imports.of_script(write("job.py", f"import os\n{python}"))
    try:
        variables.check({"env": {}}, found, [shell])
    except PackError as error:
        return error.hint == HINT or pytest.fail(error.hint)
    return False


def submit(line: str, **options: Any) -> None:
    words = shlex.split(line)
    flags = SubmitFlags(resumable="resumable" in options)
    job = command_of(words, has_dashes=True, flags=flags, line=(), notes=[])
    staging = Path("../staging").resolve()
    if isinstance(job, Command):
        pack_command(job, {"name": "job"} | options, staging)
    else:
        pack(job[0], job[1:], options, staging)


@pytest.mark.parametrize(
    "code",
    [
        "os.environ['RATE']",
        "os.environ.get('RATE', 1)",
        "os.getenv(key='RATE')",
        "os.environb[b'RATE']",
        "'RATE' not in os.environ",
        "os.environ.setdefault('RATE', '1')",
        "rate = os.environ.pop('RATE')",
        "from os import getenv as look\nlook('RATE')",
        "def f(): return env.get(KEY)\nenv = dict(os.environ)\nKEY = 'RA' + 'TE'",
        "[os.getenv(name) for name in ('RATE', 'UNSET')]",
        "def setting(name, default): return os.getenv(name, default)\nsetting('RATE', 1)",
        "os.environ['RATE'] = os.environ.get('RATE', '1')",
        "os.environ['RATE'] += '0'",
        "if 'RATE' not in os.environ: os.environ['RATE'] = '1'",
        "option('--rate', envvar='RATE')",
        "os.system('fit $RATE')",
        "os.path.expandvars('${RATE}')",
        "import subprocess\nsubprocess.run('sh run.sh', shell=True)",
        "import reader",
        "try: import reader\nexcept ImportError: pass",
    ],
)
def test_python_that_reads_a_variable_is_refused(code: str) -> None:
    write("reader.py", READER)
    write("run.sh", "fit $RATE")
    assert is_refused(code)


@pytest.mark.parametrize(
    "code",
    [
        "print('RATE', '$RATE', os.getenv('UNSET'), {}.get('RATE'))  # os.getenv('RATE')",
        "os.getenv(f'RA{input()}')",
        "def f(): return os.environ['RATE']\nos.environ['RATE'] = '1'",
        "os.environ.update(RATE='1')\nimport reader",
        "os.environ.update({'RATE': '1'})\nos.system('fit $RATE')",
        "os.environ.pop('RATE', None)",
        "import subprocess\nsubprocess.run('fit $RATE', shell=True, env={'RATE': '1'})",
        "import tool",
        "import package.used",
    ],
)
def test_python_that_does_not_depend_on_a_variable_is_accepted(code: str) -> None:
    write("reader.py", READER)
    write("tool.py", "import os\nif __name__ == '__main__': os.getenv('RATE')")
    for name, text in ("__init__", ""), ("used", ""), ("unused", READER):
        write(f"package/{name}.py", text)
    assert not is_refused(code)


@pytest.mark.parametrize(
    "code",
    [
        "fit $RATE",
        "echo \"it's # ${RATE:-1}, isn't it\"",
        "# don't\nfit $RATE # won't",
        "RATE=${RATE:-1}\nfit $RATE",
        'export RATE="$RATE 1"',
        'if [ -z "$RATE" ]; then RATE=1; fi',
        "echo RATE=1; fit $RATE",
        "echo $((2 * RATE))",
        "cat <<END\nit's $RATE, isn't it\nEND",
        "printenv RATE",
        "if [[ -v RATE ]]; then fit; fi",
        "[ ! -v RATE ] || fit",
        'if [ "$1" = quick ]; then RATE=1; fi\necho "${RATE:-10}"',
        "if quick\nthen\n  export RATE=1\nfi\nif true; then fit ${RATE-10}; fi",
        "quick && RATE=1\nfit ${RATE:-10}",
        "case $1 in -r) RATE=$2;; esac; fit ${RATE:-10}",
        "python -c 'import os; print(os.environ[\"RATE\"])'",
        "srun python -u reader.py",
        'python "$SLURM_SUBMIT_DIR/reader.py"',
        "python -m reader",
        "./run.sh",
        "true && bash run.sh",
    ],
)
def test_shell_code_that_reads_a_variable_is_refused(code: str) -> None:
    write("reader.py", READER)
    write("run.sh", "./run.sh $RATE")
    assert is_refused(shell=code)


@pytest.mark.parametrize(
    "code",
    [
        "echo '$RATE' \\$RATE \"\\$RATE\" $RATES RATE # $RATE",
        "RATE=1\nfit $RATE",
        "RATE=$1\nif quick; then RATE=1; fi\nfit ${RATE:-10}",
        "if quick; then RATE=$1; else RATE=$2; fi; fit ${RATE:-10}",
        "if quick; then RATE=$1; if a; then b; fi; fit ${RATE:-10}; fi",
        "quick && RATE=$1 || RATE=$2\nfit ${RATE:-10}",
        "grep -v RATE log; printf -v RATE 1",
        "A=1 RATE=2 python reader.py",
        "export A=1 RATE=2; python reader.py",
        "for RATE in 1 2; do fit $RATE; done",
        "while IFS=, read -r NAME RATE; do fit $RATE; done",
        "case $1 in -r) RATE=$2;; esac; fit $RATE",
        "show() {\n  echo $RATE\n}\nRATE=1\nshow",
        "cat <<'END'\n$RATE\nEND",
        ". ./settings.sh\nfit $RATE",
        "wc -l reader.py ./reader.py",
    ],
)
def test_shell_code_that_does_not_depend_on_a_variable_is_accepted(code: str) -> None:
    write("reader.py", READER)
    write("settings.sh", "RATE=1")
    assert not is_refused(shell=code)


def test_variables_of_the_machine_and_the_login_are_not_asked_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names = "CUDA_VISIBLE_DEVICES USER CI PYTHONPATH HF_HOME SSH_TTY TMUX DISPLAY CONDA_PREFIX "
    names += "LC_ALL https_proxy SLURM_JOB_ID OMP_NUM_THREADS TERM XDG_DATA_HOME TEMP"
    for name in names.split():
        monkeypatch.setenv(name, "/tmp")
    assert not is_refused(f"[os.getenv(name) for name in {names.split()}]")
    assert not variables.is_ambient("TEMP", "300")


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
    with pytest.raises(PackError, match="are not passed: RATE"):
        submit(line, **options)
    submit(line, env={"RATE": "1"}, **options)
    submit(line, without=["RATE"], **options)


@pytest.mark.parametrize("source", [READER, "!echo $RATE", "%%bash\necho $RATE"])
def test_notebook_is_refused(source: str) -> None:
    cells = [{"cell_type": "code", "source": source}]
    write("job.ipynb", json.dumps({"metadata": {}, "cells": cells}))
    with pytest.raises(PackError, match="are not passed: RATE"):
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


def test_dotenv_is_passed_on_once_each_name_is_passed_or_meant_to_be_absent(tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_text('# OLD=1\nexport A=1\nKEY = "first\nsecond=="\n')
    assert checks.is_passed_on(str(path), {"env": {"A": "1"}, "without": ["KEY"]})
    assert not checks.is_passed_on(str(path), {"env": {"A": "1"}})
    assert not checks.is_passed_on(__file__, {"env": {}})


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
