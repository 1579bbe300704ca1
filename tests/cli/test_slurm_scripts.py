"""Reads scripts for Slurm as `grid submit` does. The expected meanings are those of Slurm 22.05."""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from cli.submitting import slurm_scripts
from cli.submitting.command_jobs import command_of
from cli.submitting.submit_options import SubmitFlags
from grid.api.commands import plan
from grid.api.commands.plan import Call
from grid.api.commands.slurm import runs as slurm
from grid.ipc.answers.machines import Gpu, Machine, Members, SlotUse
from grid.ipc.answers.status import Status
from grid.ipc.errors import PackError
from grid.packing import tarball
from grid.packing.commands.pack import pack_command
from grid.packing.commands.plans import calls_of
from grid.packing.submission import TARBALL

pytestmark = pytest.mark.slow


MIB, GIB = 1 << 20, 1 << 30


def machine(memory_bytes: int, gpus: int = 0) -> Machine:
    devices = [Gpu(str(n), "", 0) for n in range(gpus)]
    return Machine(
        "", "", state="alive", slots=SlotUse(8), memory_bytes=memory_bytes, gpus=devices,
    )  # fmt: skip


@pytest.fixture(autouse=True)
def peers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Machine]:
    """The grid's machines. The test runs in an empty folder."""
    found = [machine(64 * GIB), machine(16 * GIB, gpus=4)]

    class Client:
        __enter__ = open = classmethod(lambda cls, *_: cls())

        def __exit__(self, *_): ...

        def ask(self, kind, method):
            return Members([]) if method == "capacities" else Status("", "", found)

    monkeypatch.setattr(slurm_scripts, "Client", Client)
    monkeypatch.setenv("GRID_HOME", str(tmp_path / "home"))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return found


def write(*names: str, text: str = "text") -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def submit(text: str, *arguments: str, script: str = "job.sh", **given) -> SimpleNamespace:
    write(script, text=text)
    flags = SubmitFlags(**given)
    job = SimpleNamespace(options=flags.job_options(), notes=[], after=[])
    found = command_of(
        [script, *arguments], has_dashes=False, flags=flags, line=(), notes=job.notes
    )
    job.command = slurm_scripts.adapt(found, flags, job.options, job.notes, job.after)
    if not isinstance(job.command, list):
        job.calls = [*calls_of(job.command)]
        job.batch = job.calls[0].slurm
    return job


def sent(job: SimpleNamespace) -> tuple[set[str], list[Call], list[str]]:
    """Return the files in a job's archive, its plan, and all of its notes."""
    (staging := Path("../staging").resolve()).mkdir()
    submission = pack_command(job.command, job.options | {"name": "job"}, staging)
    calls = [Call(*json.loads(line)) for line in (staging / "plan").read_text().splitlines()[1:]]
    with tarfile.open(submission.code) as tar:
        names = {os.path.relpath(each.name, submission.cwd) for each in tar if each.isfile()}
    return {n for n in names if not n.startswith(".")}, calls, job.notes + submission.notes


@pytest.mark.parametrize(
    ("lines", "options"),
    [
        ("\t-Ja -c2 -t 5 # don't -n 3", {"name": "a", "cpus": 2, "task-timeout": 300}),
        ("-J a#b", {"name": "a"}),
        (' --job-name="a b#c"', {"name": "a b#c"}),
        (" --job a --cpus-per-t 2", {"name": "a", "cpus": 2}),
        (" -c 2\r\n\r\n  # text\r\n#SBATCH -c 3\r", {"cpus": 3}),
        (" -c 2\n##SBATCH -c 3\n# SBATCH -c 4\n #SBATCH -c 5", {"cpus": 2}),
        (" -c 2 -n 3", {"cpus": 6}),
        (" -N 1-2 -n 2 --tasks-per-node 3", {"cpus": 2}),
        (" --mem=300", {"memory": 300 * MIB}),
        (" --mem 2gb", {"memory": 2 * GIB}),
        (" --mem=1500K", {"memory": 128 * MIB}),
        (" --mem=0", {"memory": 16 * GIB}),
        (" --mem-per-cpu=1G --ntasks-per-node=3", {"cpus": 3, "memory": 3 * GIB}),
        (" --gres=gpu", {"gpus": 1}),
        (" --gres=gpu:2080ti", {"gpus": 1}),
        (" --gres=tmp:5G,gpu:a100:2", {"gpus": 2}),
        (" --gres=gpu:0", {}),
        (" --gpus-per-task=1 -n 2", {"gpus": 2, "cpus": 2}),
        (" -G v100:2 --cpus-per-gpu 3 --mem-per-gpu 1G", {"gpus": 2, "cpus": 6, "memory": 2 * GIB}),
        *((f" -t {text}", {}) for text in ("0", "UNLIMITED", "-1")),
        *(
            (f" --time={text}", {"task-timeout": 60 * minutes})
            for text, minutes in {
                "0:01": 1, "90:30": 91, "1:2:3": 63, "1-2": 1560, "1-2:3": 1563, "1-2:3:4": 1564,
            }.items()
        ),
        (" --dependency= --job-name=", {}),
        (" --export=NONE", {"inherits-variables": False}),
        (" --export=ALL,A=b", {"env": {"A": "b"}}),
    ],
)  # fmt: skip
def test_lines_become_options(lines, options):
    job = submit(f"\ufeff#!/bin/bash\n#SBATCH{lines}\ntrue")
    assert (job.options, job.notes) == (options, [])


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--aray=1-3", "no such option"),
        ("--cpus=2", "no such option"),
        ("--array=3-1", "write it as in 1-200"),
        ("--array=1-$N", "write it as in 1-200"),
        ("--array=1-2000000", "at most 1,000,000"),
        ("--mem=1.5G", "500M or 4G"),
        ("-c 0", "write it as in 4"),
        ("-t 1h", "2:30:00"),
        ("-o", "not valid"),
        ("--signal=USR3@5", "USR1@120"),
        ("--gres=gpus:1", "gpu:1 or gpu:a100:2"),
        ("--nodes=1-x", "1 or 1-2"),
        ("--export-file=vars", "can't follow"),
        ("-d afterok:12345", "names no job"),
        ("-d singleton", "does not support"),
        ("-D missing", "names no folder"),
        ("-J 'a b", "no closing quotation"),
        ("--nodes=2", "several nodes"),
        ("--gres=gpu:8", "add --gpus 8"),
        ("--mem=1T", "add --memory"),
        ("-o logs/", "names a folder"),
        ("-e .", "names a folder"),
        ("-i missing", "no such file"),
        ("-D /", "submit the script from there"),
        ("-o /scratch/me/%j.log", "#SBATCH --output=%j.log"),
    ],
)
def test_line_that_cannot_be_followed_is_refused(line, advice):
    with pytest.raises(PackError, match=r"^job\.sh, line 1") as refusal:
        submit(f"#SBATCH {line}\n#SBATCH -c 2\n")
    assert advice in f"{refusal.value} {refusal.value.hint}"


def test_signal_without_a_time_limit_gets_a_warning():
    assert "add --time" in submit("#SBATCH --signal=USR1").notes[0]


def test_command_line_mends_an_array_and_an_earlier_job_may_write_the_input():
    assert len(submit("#SBATCH --array=1-$N", array=["1-2"]).calls) == 2
    job = submit("#SBATCH -d afterok:split -D made -i list")
    assert (job.batch.directory, job.batch.input, len(job.after)) == ("made", "list", 1)


def test_memory_must_be_on_the_machine_that_has_the_gpus():
    with pytest.raises(PackError, match=r"more than 16\.0 GiB"):
        submit("#SBATCH --gres=gpu --mem=32G")


def test_ignored_lines_are_named_in_one_note():
    job = submit("#SBATCH -p gpu --exclusive -OJa\n#SBATCH --mail-type=END\nset -e\n#SBATCH -c 2")
    assert job.options == {"name": "a"}
    assert job.notes == [
        "ignored in the #SBATCH lines of job.sh: -p gpu, --exclusive, -O, --mail-type=END, "
        "line 4 (after the first command)"
    ]


def test_array_of_the_script_leaves_its_arguments_alone():
    job = submit("#SBATCH -a 9,001-005:2,3%2", "{}", script="job.sbatch")
    assert [call.item for call in job.calls] == ["1", "3", "5", "9"]
    assert (job.command.limit, job.calls[0].argv) == (2, ["bash", "./job.sbatch", "{}"])
    facts = [job.batch.variables[f"SLURM_ARRAY_TASK_{n}"] for n in ("MIN", "MAX", "STEP", "COUNT")]
    assert facts == ["1", "9", "2", "4"]


def test_command_line_wins_and_its_array_is_also_an_argument():
    text = "#SBATCH -a 1-9%2 -c 8 --mem=1T --gres=gpu:8 -t 5 -J a"
    given = {"cpus": 2, "memory": "1G", "gpus": "0", "task_timeout": "9s", "name": "b"}
    job = submit(text, array=["4"], **given)
    given = {"cpus": 2, "memory": GIB, "gpus": 0, "task-timeout": 9, "name": "b"}
    assert job.options == given | {"limit-threads": True}
    assert (job.notes, job.command.limit, job.calls[0].argv) == ([], 0, ["bash", "./job.sh", "4"])
    names = "CPUS_PER_TASK", "MEM_PER_NODE", "JOB_NAME", "ARRAY_TASK_MAX"
    assert [job.batch.variables[f"SLURM_{name}"] for name in names] == ["2", "1024", "b", "4"]


def test_script_without_lines_gets_its_index_or_a_warning():
    assert submit("echo $SLURM_ARRAY_TASK_ID", array=["1"]).batch.output == os.devnull
    assert "add one, as in --array" in submit("echo $SLURM_ARRAY_TASK_ID").notes[0]
    assert not submit("echo $1", array=["1"]).calls[0].slurm


def test_python_script_is_a_command_unless_it_imports_grid():
    header = "# /// script\n# [tool.grid]\n# cpus = 3\n# ///\n"
    job = submit(f"#SBATCH -a 1-2 -c 2\n{header}", script="job.py")
    assert (len(job.calls), job.options) == (2, {"array": "1-2"})
    assert job.batch.variables["SLURM_CPUS_ON_NODE"] == "3"
    with pytest.raises(PackError, match="can't repeat a script that uses the grid"):
        submit("#SBATCH -a 1-2\nimport grid", script="job.py")
    job = submit("#SBATCH -c 2 --typo\nimport grid", script="job.py")
    assert (job.command, job.options) == (["job.py"], {})
    assert "uses the grid itself, so its #SBATCH lines are ignored" in job.notes[0]


@pytest.mark.parametrize(
    ("code", "argument", "is_python_job"),
    [
        ("joblib.parallel_config(backend='grid')", "", True),
        ('dask.config.set({"scheduler": "grid"})', "", True),
        ("pandas.read_csv('grid://a.csv')", "", True),
        ("", "grid://a.csv", True),
        ("search(method='grid')", "", False),
    ],
)
def test_script_that_uses_the_grid_through_a_library_stays_a_python_job(
    code, argument, is_python_job
):
    write("lib.py", text=code)
    job = submit("#SBATCH -c 2\nimport lib", argument, script="job.py")
    assert isinstance(job.command, list) == is_python_job


def test_output_option_with_a_pattern_of_sbatch_gets_a_warning():
    assert "names a folder" in submit("#SBATCH -c 2", output=Path("log_%j")).notes[0]


def test_warning_about_a_program_that_is_not_sent_names_the_command():
    notes, flags = [], SubmitFlags()
    found = command_of(
        ["sh", "-c", "echo $SLURM_ARRAY_TASK_ID"],
        has_dashes=True,
        flags=flags,
        line=(),
        notes=notes,
    )
    slurm_scripts.adapt(found, flags, {}, notes, [])
    assert notes[0].startswith("warning: the command uses SLURM_ARRAY_TASK_ID")


def test_inputs_are_found_through_variables_lists_and_python():
    needed = {"my data/x", "ref/genome", "two words", "case/a", "lib.py", "table.csv"}
    write(*needed - {"lib.py"}, "run_1/in", "run_2/in", "logs/old", "other", ".secret", "../above")
    write("list", text="two words\r\ncase\n.secret\n../above\n")
    write("lib.py", text="open('table.csv')")
    write("fit.py", text="import lib")
    job = submit("""#SBATCH -a 1-2
        mkdir -p logs
        ID=${SLURM_ARRAY_TASK_ID:-1} REF=$(pwd)/ref
        mapfile -t names < <(cat list)
        python fit.py "${names[$ID]}" $REF/genome "my data/x" run_$ID /scratch/me/$ID""")
    files, calls, _ = sent(job)
    assert files == {*needed, "list", "fit.py", "job.sh"}
    assert [[*call.files] for call in calls] == [["run_1/in"], ["run_2/in"]]


def test_startup_files_of_the_shell_are_not_missed():
    job = submit('#SBATCH -a 1\n. /etc/profile\nsource ~/.bashrc\n. "$HOME/.bash_profile"')
    assert job.notes == []


@pytest.mark.parametrize(
    ("line", "needed"),
    [
        ("cd case_$(printf %03d $SLURM_ARRAY_TASK_ID)", {"case_001/in"}),
        ("sed -n ${SLURM_ARRAY_TASK_ID}p lines | sh", {"lines", "fit.py", "lib.py", "table.csv"}),
        ("python -m tool.run", {"tool/__init__.py", "tool/run.py", "lib.py", "table.csv"}),
        ("mail -m nobody", set()),
    ],
)
def test_inputs_are_found_behind_computed_names_and_other_programs(line, needed):
    write("case_001/in", "table.csv", "tool/__init__.py", "other")
    write("fit.py", "tool/run.py", text="import lib")
    write("lib.py", text="open('table.csv')")
    write("lines", text="python fit.py 1")
    assert sent(submit(f"#SBATCH -a 1\n{line}"))[0] == {*needed, "job.sh"}


@pytest.mark.parametrize(
    ("line", "notice"),
    [
        ("", []),
        ("--signal=B:SIGusr1@90", [["USR1", 90, True]]),
        ("--signal R:10", [["10", 60, False]]),
    ],
)
def test_the_plan_has_a_scripts_signal(line, notice):
    job = submit(f"#SBATCH -t 5 {line}")
    (staging := Path("../staging").resolve()).mkdir()
    pack_command(job.command, job.options | {"name": "job"}, staging)
    call = Call(*json.loads((staging / "plan").read_text().splitlines()[1]))
    assert call.slurm[6:] == notice
    assert slurm.Batch._fields.index("notice") == plan.NOTICE_FIELD


def test_temporary_files_and_earlier_outputs_are_no_inputs():
    write("notes.txt", "out/a.sorted", "logs/1", "all.csv", "ref.fa")
    job = submit("""#SBATCH -a 1
        sort $TMPDIR/$s.txt > "out/$s.sorted" 2>logs/$SLURM_ARRAY_TASK_ID
        grep ">" ref.fa >> all.csv""")
    files, (call,), notes = sent(job)
    assert (files, call.files) == ({"job.sh", "ref.fa", "all.csv"}, {})
    assert not [note for note in notes if note.startswith("warning")]
    with tarfile.open(f"../staging/{TARBALL}") as tar:
        assert {"out", "logs"} <= {os.path.basename(each.name) for each in tar if each.isdir()}


def test_large_inputs_are_sent_or_named_in_a_warning(monkeypatch):
    monkeypatch.setattr(tarball, "BYTES_MAX", 4000)
    write("in/1.csv", "listed.dat", "reads/a_R1.fq", text="x" * 5000)
    write("list", text="a listed.dat")
    job = submit(
        "#SBATCH -a 1\ns=$(cut -c1 list); cat in/$SLURM_ARRAY_TASK_ID.csv reads/${s}_R1.fq"
    )
    _, (call,), notes = sent(job)
    assert ([*call.files], job.options["files"]) == (["in/1.csv"], ["listed.dat"])
    (warning,) = [note for note in notes if note.startswith("warning")]
    assert warning.endswith("add --file reads")


@pytest.mark.parametrize(
    ("pattern", "name"),
    [
        ("%A_%3a_%4j_%J_%N_%n_%2t_%s", "66_002_0067_67_node_0_00_batch"),
        ("%u_%5x_%%_%z_%20a_%", "me_fit_%_%z_0000000002_%"),
        (r"b\\_%j", r"b\_%j"),
    ],
)
def test_patterns_of_file_names(pattern, name):
    values = {"JOB_ID": "67", "ARRAY_JOB_ID": "66", "ARRAY_TASK_ID": "2", "JOB_USER": "me"}
    variables = {f"SLURM_{key}": value for key, value in values.items()}
    variables |= {"SLURM_JOB_NAME": "fit", "SLURMD_NODENAME": "node"}
    assert slurm._path(slurm.Batch({}), pattern, variables) == name
