"""Tests that Python gets the right answer about a file that was not sent, or that the job fails.

Each program runs on a copy of the folder too, which gives the right answer. The programs spell
names backwards (`n`), so that `grid submit` doesn't send the files.
"""

import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest

from grid.packing import unsent
from grid.platform import features
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, runs

pytestmark = pytest.mark.slow
sandboxed = pytest.mark.skipif(bool(probe().why), reason="needs the sandbox")

FILES = "runs/0/model.pt", "runs/1/model.pt", "notes", "rows", "out/a", "out/b", ".rc", "old.db"
PROGRAM = """
import configparser, contextlib, glob, multiprocessing, os, shutil, subprocess
from pathlib import Path
def n(name):
    return name[::-1]
def work():
{body}
{call}
"""
WAYS = {
    "script": ("work()", []),
    "task": ("import grid\ngrid.submit(work).result()", []),
    "resumable": ("work()", ["--resumable"]),
    "item": ("work()", ["--array", "1-1"]),
}


@pytest.fixture
def peer(one, tmp_path):
    one.folder = tmp_path / "project"
    for name in FILES:
        (one.folder / name).parent.mkdir(exist_ok=True, parents=True)
        (one.folder / name).write_text("old\n")
    (one.folder / "flag").touch()
    return one


@pytest.fixture(scope="module")
def machine_without_inotify(tmp_path_factory):
    with Grid(tmp_path_factory.mktemp("unwatched")) as grid:
        machine = grid.home()
        machine.wrapper = ["env", f"{features.VARIABLE}=1"]
        machine.start(slots=1)
        yield machine


@pytest.fixture
def unwatched(machine_without_inotify, peer):
    """A peer whose jobs get no placeholders, so that only Python's guard protects them."""
    machine_without_inotify.folder = peer.folder
    return machine_without_inotify


@pytest.fixture
def unshared():
    """A folder outside those that the peer shares for the tests' sake."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


def program(body, call="work()"):
    return PROGRAM.format(body=textwrap.indent(textwrap.dedent(body), "    "), call=call)


def submit(peer, way, body, *options):
    call, way_options = WAYS[way]
    (peer.folder / "job.py").write_text(program(body, call))
    return peer("submit", *way_options, *options, "job.py")


def contents(folder):
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != "job.py")
    named = {str(path.relative_to(folder)): path for path in files}
    return {name: path.read_text() for name, path in named.items() if not name.startswith("grid-")}


BY_NAME = """
    number = 0
    while os.path.exists(n(f"{number}/snur")):
        number += 1
    os.makedirs(n(f"{number}/snur"))
    Path(n(f"tp.ledom/{number}/snur")).write_text("new")
    print(sorted(os.listdir(n("snur"))), sorted(os.listdir(os.curdir.encode()))[-3:])
    print(sorted((each.name, each.is_dir()) for each in os.scandir(n("snur"))))
    for test in os.path.isfile, os.path.isdir, os.path.lexists, lambda path: os.access(path, os.R_OK):
        print([test(n(name)) for name in ("cr.", "tuo", "b/tuo", "c/tuo")])
    for create in os.mkdir, lambda path: open(path, "x"):
        for name in "seton", "0/snur":
            try:
                create(n(name))
            except FileExistsError:
                print("exists")
    with contextlib.suppress(OSError):
        os.rmdir(n("tuo"))
    os.remove(n("a/tuo"))
    print(os.path.exists(n("a/tuo")), os.path.exists(n("b/tuo")))
    shutil.rmtree(n("1/snur"))
    print(os.path.exists(n("1/snur")))
    Path(n("galf")).touch()
    Path(n("wen/0/snur")).write_text("new")
    shutil.copy(n("wen/0/snur"), n("seton"))
    with open(n("swor"), "a") as file:
        file.write("row" if os.path.exists(n("swor")) else "header")
"""


@pytest.mark.parametrize(
    ("machine", "way"),
    [*(("peer", way) for way in WAYS), ("unwatched", "script"), ("unwatched", "task")],
)
def test_what_a_name_tells_is_answered_as_at_home(request, machine, tmp_path, way):
    peer = request.getfixturevalue(machine)
    home = shutil.copytree(peer.folder, tmp_path / "home")
    (home / "job.py").write_text(program(BY_NAME))
    expected = subprocess.check_output([sys.executable, "job.py"], cwd=home, text=True)
    done = submit(peer, way, BY_NAME)
    assert (done.status, done.out) == (0, expected), done.err
    assert contents(peer.folder) == contents(home)


def caught(line):
    return f"with contextlib.suppress(Exception):\n    {line}\nprint('went on')"


@pytest.mark.parametrize("way", WAYS)
def test_a_caught_read_fails_the_job_and_either_printed_option_mends_it(peer, way):
    body = caught("print(Path(n('seton')).read_text(), end='')")
    done = submit(peer, way, body)
    assert done.status != 0
    assert "add --file notes. If the job should do without it, add --without notes" in done.err
    runs(submit(peer, way, body, "--file", "notes"), "old\nwent on\n")
    runs(submit(peer, way, body, "--without", "notes"), "went on\n")


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("configparser.ConfigParser().read(n('cr.'))", ".rc"),
        ("os.open(n('seton'), os.O_RDWR | os.O_CREAT)", "notes"),
        ("os.rename(n('tuo'), 'backup')", "out"),
        ("shutil.copytree(n('snur'), 'backup')", "runs"),
        ("glob.glob(n('vsc.*/..'))", "'../*.csv'"),
        ("__import__('sqlite3').connect(n('bd.dlo'))", "old.db"),
        ("open(n('swor'), 'a').close(); open(n('swor'))", "rows"),
        ("os.path.exists(n('seton')) and subprocess.run(['cat', n('seton')])", "notes"),
        ("os.open(n('seton'), os.O_RDONLY, dir_fd=os.open(os.curdir, os.O_RDONLY))", "notes"),
        ("os.fork() or (os.path.exists(n('seton')) and open(n('seton'))); os.wait()", "notes"),
    ],
)
def test_what_a_name_does_not_tell_fails_the_job(peer, line, name):
    done = submit(peer, "script", caught(line))
    assert (done.status != 0, f"add --file {name}" in done.err) == (True, True), done.err


@pytest.mark.parametrize(
    ("value", "name", "expected"),
    [
        ("os.path.getsize(n('seton'))", "notes", 4),
        ("len(glob.glob(n('*/tuo')))", "out", 2),
        ("len(os.listdir(n('tuo')))", "out", 2),
        ("os.system('rm -rf ' + n('tuo')) or os.path.exists(n('a/tuo'))", "out", False),
        ("len(next(os.fwalk(n('tuo')))[2])", "out", 2),
    ],
)
def test_what_only_a_placeholder_tells_fails_the_job_that_has_none(
    peer, unwatched, value, name, expected
):
    body = caught(f"print({value})")
    done = submit(unwatched, "script", body)
    assert (done.status != 0, f"add --file {name}" in done.err) == (True, True), done.err
    if features.HAS_PROC:
        runs(submit(peer, "script", body), f"{expected}\nwent on\n")


def test_python_guards_the_inputs_of_other_commands_without_placeholders(unwatched):
    each = "--each", "out/*"
    body = "import sys\nprint(open(sys.argv[1]).read(), os.path.exists(n('b/tuo')))"
    runs(submit(unwatched, "script", body, *each), "old\n True\n" * 2)
    done = submit(unwatched, "script", caught("open(n('b/tuo'))"), *each)
    assert (done.status, "the job needs out/b" in done.err) == (1, True), done.err


def test_python_guards_a_link_that_leads_nowhere_without_placeholders(unwatched):
    (unwatched.folder / "latest").symlink_to("runs/1")
    (unwatched.folder / "last").symlink_to("notes")
    for name in "tp.ledom/tsetal", "tsal":
        done = submit(unwatched, "script", caught(f"open(n({name!r}))"))
        assert (done.status != 0, "the job needs la" in done.err) == (True, True), done.err


def test_a_lookup_below_a_descriptor_is_answered_as_at_home(peer):
    body = """
        folder = os.open(n("snur"), os.O_RDONLY)
        print(sorted(os.listdir(folder)), os.access(n("tp.ledom/0"), os.R_OK, dir_fd=folder))
        os.remove(n("tp.ledom/1"), dir_fd=folder)
        print(os.path.exists(n("tp.ledom/1/snur")))
        print(sorted(next(os.fwalk(n("tuo")))[2]))
    """
    runs(submit(peer, "script", body, "--file", "out/a"), "['0', '1'] True\nFalse\n['a', 'b']\n")


CHILD = """
import contextlib, multiprocessing, os, subprocess, sys
def look():
    print(os.path.exists("0/snur"[::-1]), {"PYTHONPATH", "GRID_GUARDS"} & {*os.environ}, flush=True)
    with contextlib.suppress(Exception):
        open("seton"[::-1])
def start(method):
    process = multiprocessing.get_context(method).Process(target=look)
    process.start()
    process.join()
def run(**options):
    subprocess.run([sys.executable, "-c", "import child; child.look()"], **options)
"""


@pytest.mark.parametrize(
    ("way", "call"),
    [
        ("script", "start('spawn')"),
        ("script", "start('forkserver')"),
        ("script", "run(close_fds=False, env={})"),
        ("task", "run()"),
        ("resumable", "start('spawn')"),
        ("item", "run()"),
    ],
)
def test_an_interpreter_that_the_job_starts_is_watched_too(peer, way, call):
    (peer.folder / "child.py").write_text(CHILD)
    last_line, options = WAYS[way]
    text = program(f"import child\nchild.{call}", "if __name__ == '__main__':\n")
    (peer.folder / "job.py").write_text(text + textwrap.indent(last_line, "    "))
    done = peer("submit", *options, "job.py")
    assert (done.status != 0, "add --file notes" in done.err) == (True, True), done.err
    runs(peer("submit", *options, "--file", "notes", "job.py"), "True set()\n")


@pytest.mark.parametrize("options", [["--resumable"], ["--array", "1-2"]])
def test_no_retry_is_offered_after_such_a_failure_but_after_another(peer, options):
    body = "open(n('seton'))\nraise ValueError"
    done = submit(peer, "script", body, *options)
    assert "Submit the job again with the option that its failure names" in done.err
    assert "grid retry" not in done.err
    assert "grid retry" in submit(peer, "script", body, *options, "--file", "notes").err


TRAIN = """
import itertools, os, sys
run = next(n for n in itertools.count() if not os.path.exists(f"{'snur'[::-1]}/{n}"))
print(run, sorted(os.listdir("snur"[::-1])), os.path.exists("tuo"[::-1]))
print(os.environ.get("PYTHONPATH"), "GRID_GUARDS" in os.environ, sys.path.count(os.getcwd()))
"""


@pytest.mark.parametrize(
    ("script", "command", "path"),
    [
        ("{}", "launch.sh", "None False 1"),
        ("{}", "--resumable launch.sh", "None False 1"),
        ("{}", "--env PYTHONPATH=lib -- sh -c '. ./launch.sh'", "lib False 1"),
        ("export PYTHONPATH=lib:$PYTHONPATH\n{}", "launch.sh", "lib: False 2"),
        ("#SBATCH --time=5\nsrun {} >&2", "launch.sh", ""),
    ],
)
def test_a_python_that_shell_code_starts_is_watched_too(peer, script, command, path):
    (peer.folder / "train.py").write_text(TRAIN)
    (peer.folder / "launch.sh").write_text(f"#!/bin/bash\n{script.format('python3 train.py')}\n")
    done = peer("submit", *shlex.split(command))
    output = "".join([done.out, *map(Path.read_text, peer.folder.glob("slurm-*.out"))])
    assert (done.status, f"2 ['0', '1'] True\n{path}" in output) == (0, True), output + done.err
    assert "a program listed" not in done.err


def test_a_shell_script_fails_if_its_python_has_missed_a_file(peer):
    (peer.folder / "job.py").write_text(program("open(n('seton'))"))
    command = "--", "sh", "-c", "python3 job.py; true"
    done = peer("submit", *command)
    assert (done.status, "add --file notes" in done.err) == (1, True), done.err
    runs(peer("submit", "--file", "notes", *command), "")


def test_what_a_shell_may_have_removed_is_not_said_to_exist(unwatched):
    peer = unwatched
    (peer.folder / "train.py").write_text(TRAIN)
    (peer.folder / "launch.sh").write_text("#!/bin/sh\nA=ou; rm -rf ${A}t\npython3 train.py\n")
    runs(peer("submit", "launch.sh"), "2 ['0', '1'] False\nNone False 1\n")
    assert (peer.folder / "out/a").exists()


@pytest.mark.parametrize("way", ["script", "task"])
def test_a_listing_by_a_watched_child_causes_no_warning(peer, way):
    (peer.folder / "train.py").write_text(TRAIN)
    body = "import sys\nsubprocess.run([sys.executable, 'train.py'])"
    done = submit(peer, way, body, "--file", "train.py")
    assert ("2 ['0', '1']" in done.out, "a program listed" in done.err) == (True, False), done.err


@pytest.mark.parametrize(("is_caught", "output"), [(False, "True old\n"), (True, "False old\n")])
def test_a_resumable_job_keeps_its_snapshot_unless_it_went_on_without_the_file(
    peer, is_caught, output
):
    body = f"""
        has_resumed = os.path.exists(n("devas"))
        Path(n("devas")).write_text("1")
        with contextlib.suppress({"Exception" if is_caught else ""}):
            print(has_resumed, open(n("seton")).read(), end="")
    """
    failed = submit(peer, "resumable", body)
    [job] = re.findall(r"To resume with your current files: .*--reuse (\w+)", failed.err)
    (peer.folder / "saved").unlink(missing_ok=True)
    done = submit(peer, "resumable", body, "--reuse", job, "--file", "notes")
    assert (done.status, done.out) == (0, output), done.err


def test_the_failure_names_each_file_that_the_job_has_missed(peer):
    done = submit(peer, "script", caught("open(n('seton'))") + "\nopen(n('swor'))")
    assert ("add --file notes" in done.err, "add --file rows" in done.err) == (True, True)


def printed_options(done, option):
    """Return the words of the last failure's remedy that begins with this option."""
    return shlex.split(re.findall(rf"add ({option} .*?)(?:\. If the job|$)", done.err, re.M)[-1])


@pytest.mark.parametrize("count", [1, 30])
def test_one_printed_line_mends_a_job_that_reads_a_whole_tree(peer, count):
    (peer.folder / ".ci").mkdir()
    (peer.folder / ".ci/test.yaml").write_text("id-token: write\nkey_token: ${{ github.token }}\n")
    for number in range(count):
        (peer.folder / f"{number}.txt").touch()
    body = """
        read = []
        for folder, _, names in os.walk(os.curdir):
            read += [Path(folder, name).read_bytes() for name in names]
        print(len(read))
    """
    done = submit(peer, "script", body)
    assert done.status == 1
    runs(
        submit(peer, "script", body, *printed_options(done, "--file")),
        f"{len(FILES) + 3 + count}\n",
    )
    runs(submit(peer, "script", body, *printed_options(done, "--without")), "1\n")


def test_one_printed_line_sends_the_dotfiles_of_a_subfolder(peer):
    for name in ".index", ".stamp":
        (peer.folder / "out" / name).write_text("state")
    body = "print([open(n(name)).read() for name in ('xedni./tuo', 'pmats./tuo')])"
    done = submit(peer, "script", body, "--file", "out/a")
    runs(submit(peer, "script", body, *printed_options(done, "--file")), "['state', 'state']\n")


def test_an_unedited_program_gets_its_earlier_output_although_git_ignores_it(peer):
    subprocess.run(["git", "init", "-q"], cwd=peer.folder, check=True)
    (peer.folder / ".gitignore").write_text("build\n")
    body = """
        os.makedirs(n("dliub"), exist_ok=True)
        for name in map(Path, map(n, ["etats./dliub", "xedni/dliub"])):
            name.write_text((name.read_text() if name.exists() else "") + "x")
            print(name.read_text())
    """
    runs(submit(peer, "script", body, "--as-is"), "x\nx\n")
    runs(submit(peer, "script", body, "--as-is"), "xx\nxx\n")
    # What the user has written there is no output, and may be private.
    (peer.folder / "build/index").write_text("mine")
    done = submit(peer, "script", body, "--as-is")
    assert (done.status, "add --file build/index" in done.err) == (1, True), done.err


def test_tasks_and_the_script_see_each_others_removals(peer):
    text = """
import grid, os, shutil
shutil.rmtree("tuo"[::-1])
print(grid.submit(os.path.exists, "a/tuo"[::-1]).result())
list(grid.map(os.remove, ["seton"[::-1], "swor"[::-1]]))
print(os.path.exists("seton"[::-1]), sorted(os.listdir()))
"""
    done = peer.job(text)
    runs(done, "False\nFalse ['.rc', 'flag', 'job.py', 'old.db', 'runs']\n")
    assert "grid: " not in done.err


def test_a_project_whose_code_has_its_folders_name_is_not_taken_for_unsent(peer):
    text = """
import grid, os
os.mkdir("project")
print(os.listdir("project"), *sorted(grid.map(lambda entry: entry.is_dir() and entry.name, os.scandir("snur"[::-1]))))
"""
    runs(peer.job(text), "[] 0 1\n")


def test_a_folder_with_too_many_names_fails_only_what_depends_on_them(peer):
    for number in range(unsent.PLACEHOLDERS_MAX + 1):
        (peer.folder / f"out/{number}.png").touch()
    (peer.folder / "out/t.csv").write_text("sent")
    body = "os.makedirs(n('b/c/tuo')); shutil.copy('job.py', n('x/tuo')); print('done')"
    runs(submit(peer, "script", body), "done\n")
    body = "print(glob.glob(n('vsc.*/tuo')))"
    runs(submit(peer, "script", body, "--file", "out/*.csv"), "['out/t.csv']\n")
    for line in "glob.glob(n('gnp.*/tuo'))", "os.path.exists(n('gnp.7/tuo'))":
        done = submit(peer, "script", caught(line))
        assert (done.status != 0, "add --file out." in done.err) == (True, True), done.err


@sandboxed
@pytest.mark.parametrize("way", ["script", "resumable"])
def test_a_hidden_path_fails_the_job_only_if_the_user_has_it(peer, unshared, way):
    images = unshared / "images"
    body = caught(f"print(os.path.isdir('{images}') and os.listdir('{images}'))")
    done = submit(peer, way, body)
    runs(done, "False\nwent on\n")
    images.mkdir()
    (images / "a.png").touch()
    done = submit(peer, way, body)
    assert (done.status != 0, f"--share {images}" in done.err) == (True, True), done.err
    runs(submit(peer, way, body, "--without", str(images)), "False\nwent on\n")


def test_only_the_jobs_own_search_above_the_project_counts(peer, tmp_path):
    (tmp_path / "style.toml").write_text("wide")
    body = """
        for folder in Path.cwd().parents:
            if (folder / "style.toml").exists():
                print((folder / "style.toml").read_text())
    """
    done = submit(peer, "script", body)
    assert (done.status, "add --file ../style.toml" in done.err) == (1, True), done.err
    library = "{'__name__': 'library', 'os': os}"
    runs(
        submit(
            peer,
            "script",
            f"print(eval('os.path.exists(os.pardir + os.sep + \"style.toml\")', {library}))",
        ),
        "False\n",
    )


def test_path_with_two_leading_slashes_is_answered_beside_an_unlisted_folder(peer) -> None:
    (peer.folder / "images").mkdir()
    for number in range(unsent.PLACEHOLDERS_MAX + 1):
        (peer.folder / f"images/{number}.png").touch()
    done = peer("submit", "--", "sh", "-c", "echo see https://example.org/usage >&2; exit 3")
    assert done.status == 3, done.err
    body = """
    print(os.path.exists("//example.org/usage"))
    print(os.path.exists("/" + os.path.abspath(n("seton"))))
    """
    runs(peer.job(program(body)), "False\nTrue\n")
