"""A Python program is treated alike as a script, as a command and with --resumable."""

from __future__ import annotations

import re
import socket
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Done, Peer, until
from tests.e2e.lab.labs import queue

pytestmark = pytest.mark.slow

WAYS = {"script": [], "command": ["--", "python"], "resumable": ["--resumable"]}
PROGRAM_WAYS = ["command", "resumable"]
PRELUDE = """\
import atexit, glob, multiprocessing, os, signal, socket, sqlite3, sys
from pathlib import Path
def name(text):
    "Return a path that packing doesn't recognize, so that its file stays behind."
    return text.replace("+", "")
"""


class Row(NamedTuple):
    """A program, and what each way of running it gives."""

    code: str
    told: str
    """The words that the user is told, once. With "", the grid has no warning."""
    out: str = ""
    status: int = 0
    fails: bool = False
    """True if the grid makes the job fail."""
    sandbox: bool | None = None
    """True if the row needs a sandbox, and False if it needs a machine without one."""


HIDDEN = "--share /lab/data "
TABLE = {
    "glob of a hidden folder": Row(
        "print(glob.glob('/lab/data/*/*.jpg'))", HIDDEN, fails=True, sandbox=True
    ),
    "caught error for a walk of a hidden folder": Row(
        "try: list(os.walk('/lab/data'))\nexcept Exception: pass", HIDDEN, fails=True, sandbox=True
    ),
    "test of a hidden file, and then os._exit": Row(
        "print(os.path.exists('/lab/data/a.csv'), flush=True); os._exit(3)",
        HIDDEN,
        "False\n",
        3,
        sandbox=True,
    ),
    "caught error for a hidden file": Row(
        "try: open('/lab/data/a.csv')\nexcept OSError: print('default')",
        HIDDEN,
        "default\n",
        sandbox=True,
    ),
    "test of a hidden file, and then an uncaught error": Row(
        "os.path.exists('/lab/data/a.csv'); open('/lab/data/a.csv')", HIDDEN, status=1, sandbox=True
    ),
    "test of a cached file": Row(
        "os.path.exists(os.path.expanduser('~/.cache/lib/a.pt'))", "with --cache", sandbox=True
    ),
    "lock in a read-only folder": Row(
        "try: open('/usr/share/a.lock', 'w')\nexcept OSError: pass", "can then change", sandbox=True
    ),
    "uncaught error of C code": Row(
        "sqlite3.connect('/lab/data/a.db')", "--share FOLDER ", status=1, sandbox=True
    ),
    "temporary file that it has removed": Row(
        "Path('/var/tmp/a').touch(); os.remove('/var/tmp/a'); print(os.path.exists('/var/tmp/a'))",
        "",
        "False\n",
        sandbox=True,
    ),
    "server of the machine, in a sandbox": Row(
        "socket.create_connection(('127.0.0.1', PORT))", "submit --network", status=1, sandbox=True
    ),
    "server of the machine, without a sandbox": Row(
        "socket.create_connection(('127.0.0.1', PORT))", "uses the network", sandbox=False
    ),
    "server of its own": Row(
        "server = socket.create_server(('127.0.0.1', 0))\n"
        "socket.create_connection(server.getsockname())",
        "",
    ),
    "test of an unsent file": Row("print(Path(name('la+bels.c+sv')).exists())", "", "True\n"),
    "glob of an unsent folder": Row(
        "print(glob.glob(name('ima+ges/+*.j+pg')))", "", "['images/1.jpg']\n"
    ),
    "caught error for an unsent file": Row(
        "try: open(name('la+bels.c+sv'))\nexcept Exception: pass",
        "add --file labels.csv",
        fails=True,
    ),
    "forks that catch the error for an unsent file": Row(
        "def read(path):\n"
        "    try: open(path)\n"
        "    except Exception: pass\n"
        "with multiprocessing.get_context('fork').Pool(2) as pool:\n"
        "    pool.map(read, [name('la+bels.c+sv')] * 2)",
        "add --file labels.csv",
        fails=True,
    ),
    "file that nobody has": Row("print(os.path.exists('last.ckpt'))", "", "False\n"),
}


@pytest.fixture
def peer(one: Peer, tmp_path: Path) -> Peer:
    """The shared peer, whose commands run in an empty folder."""
    one.folder = tmp_path
    return one


def told(done: Done) -> list[str]:
    """Return the lines of stderr, without the list of the files that `grid submit` leaves out."""
    return [line for line in done.err.splitlines() if "not sent: " not in line[:20]]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("case", TABLE)
def test_results_and_warnings_follow_the_table(peer: Peer, case: str, way: str):
    row = TABLE[case]
    if row.sandbox == bool(probe().why):
        pytest.skip("the row is for a machine with another state of the sandbox")
    (peer.folder / "images").mkdir()
    for name in ("labels.csv", "images/1.jpg", ".env"):
        (peer.folder / name).write_text("A=1")
    with socket.create_server(("127.0.0.1", 0)) as server:
        code = row.code.replace("PORT", str(server.getsockname()[1]))
        done = peer("submit", *WAYS[way], peer.script(PRELUDE + code))
    if row.fails:
        assert done.status
        assert not done.out
        assert row.told in done.err
        return
    assert (done.status, done.out) == (row.status, row.out), done.err
    warnings = [line for line in told(done) if line.startswith("grid: ") and "killed" not in line]
    if row.told:
        assert sum(row.told in line for line in told(done)) == 1, done.err
        assert len(warnings) <= 1, done.err
    else:
        assert not warnings


MIRROR = """\
import os, sys
at_start = sorted(sys.modules)
import cli, numbers, string
import importlib.util, multiprocessing, signal, subprocess, threading, traceback

def environment():
    return [(name, value) for name, value in sorted(os.environ.items()) if "PYTHONPATH" in name
            or "GUARD" in name]

if __name__ == "__main__":
    print(at_start)
    print(sys.argv, sys.orig_argv[1:], sorted(globals()), type(__loader__), __spec__)
    print(sys.path[0] == os.getcwd(), sys.path[1:], len(traceback.extract_stack()))
    print(cli.OWN, numbers.OWN, string.OWN, importlib.import_module("gr" + "id").OWN)
    print(getattr(sys.modules.get("sitecustomize"), "OWN", None), sys.meta_path[-1])
    print([signal.getsignal(number) for number in signal.valid_signals()])
    print(signal.pthread_sigmask(signal.SIG_BLOCK, []), threading.active_count())
    print(environment(), os.open(os.devnull, os.O_RDONLY), flush=True)
    subprocess.run(["sh", "-c", "env | grep -e PYTHONPATH -e GUARD; ls /dev/fd"], close_fds=False)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(pool.apply(environment))
    try:
        open("/lab/data/a.csv", "w")
    except OSError as error:
        print(len(traceback.extract_tb(error.__traceback__)), vars(error), flush=True)
    if not os.fork():
        os._exit(5)
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.parametrize("options", [[], ["--env", "PYTHONPATH=."]])
def test_a_guarded_program_sees_what_an_unguarded_one_sees(peer: Peer, options: list[str]):
    names = ["grid.py", "cli.py", "string.py", "numbers.py", "sitecustomize.py"]
    for name in names:
        peer.script("OWN = 'own'", name)
    files = [word for name in names for word in ("--file", name)]
    words = *files, *options, "--", "python", peer.script(MIRROR)
    # Python 3.15 reads this variable, for whose sake a program is not guarded.
    unguarded = peer("submit", "--env", "PYTHON_LAZY_IMPORTS=normal", *words)
    guarded = peer("submit", *words)
    assert "own own own own" in unguarded.out, unguarded.err
    assert "grid: the sandbox" not in unguarded.err
    assert guarded.status == 5, guarded.err
    assert "Warning" not in guarded.err
    assert ("grid: the sandbox" in guarded.err) == (not probe().why)
    # Each job and each worker has its own folder.
    folder = re.compile(r"/workspaces/\d+/work/worker-\d+")
    assert folder.sub("", guarded.out) == folder.sub("", unguarded.out)


OWN_NAMES = "resource", "platform", "token", "select", "signal", "socket", "ctypes", "msgspec"
OWN_MODULES = f"""\
import os, sys
sys.path.insert(0, "l+ib".replace("+", ""))
at_start = set(sys.modules)
os.path.exists("la+bels.c+sv".replace("+", ""))
os.makedirs(os.path.expanduser("~/.notes/old"), exist_ok=True)
os.path.exists(os.path.expanduser("~/.cache/lib/a.pt"))
for path, mode in ("/lab/data/a.csv", "r"), ("/usr/share/a", "w"), (os.devnull, "w"):
    try:
        open(path, mode).close()
    except OSError:
        pass
print(set(sys.modules) - at_start)
print([name for name in {OWN_NAMES} if not hasattr(__import__(name), "OWN")])
import glob
print(glob.glob("ima+ges/+*.p+ng".replace("+", "")), "fnmatch" in sys.modules, glob.__spec__.loader)
"""


@pytest.mark.parametrize("way", PROGRAM_WAYS)
def test_a_program_gets_its_own_modules_from_a_folder_that_it_adds(peer: Peer, way: str):
    for folder in ("lib", "images"):
        (peer.folder / folder).mkdir()
    for name in ("labels.csv", "images/1.jpg", *(f"lib/{name}.py" for name in OWN_NAMES)):
        (peer.folder / name).write_text("OWN = 1")
    done = peer("submit", "--file", "lib", *WAYS[way], peer.script(OWN_MODULES))
    assert re.fullmatch(r"set\(\)\n\[]\n\[] True <\S+SourceFileLoader .*\n", done.out), done.err
    assert ("--share /lab/data" in done.err) == (not probe().why)


@pytest.mark.full  # It needs a package index.
def test_a_resumable_module_is_guarded(peer: Peer):
    (peer.folder / "labels.csv").write_text("1")
    script = peer.script(PRELUDE + TABLE["caught error for an unsent file"].code)
    done = peer(
        "submit", "--resumable", "--with", "msgspec", "--file", script, "--", "python", "-m", "job"
    )
    assert (done.status != 0, "add --file labels.csv" in done.err) == (True, True), done.err


@pytest.mark.skipif(bool(probe().why), reason="needs the sandbox")
def test_a_later_attempt_does_not_repeat_a_warning(peer: Peer):
    code = TABLE["test of a cached file"].code + "\nsys.exit(os.environ['GRID_ATTEMPT'] == '0')"
    done = peer("submit", "--resumable", "--retries", "1", peer.script(PRELUDE + code))
    assert (done.status, done.out) == (0, "")
    assert (done.err.count("starts again"), done.err.count("with --cache")) == (1, 1), done.err


WAITING = """\
import os, time
def next_batch():
    os.path.exists(os.path.expanduser("~/.cache/lib/a.pt"))
    while not os.path.exists(os.environ["GATE"]): time.sleep(0.01)
next_batch()
"""


def task_of(peer: Peer, job: str) -> Any:
    """Return the only task in `grid stack --json`, or an empty one."""
    found = peer("stack", "--json", job).json
    empty = {"threads": [], "processes": []}
    return empty if found["notes"] or found["script"] else found["tasks"][0]


def functions(peer: Peer, job: str) -> list[str]:
    threads = task_of(peer, job)["threads"]
    return [frame["function"] for thread in threads for frame in thread["frames"]]


@pytest.mark.parametrize("way", PROGRAM_WAYS)
def test_a_running_program_gives_its_warning_and_its_lines(peer: Peer, way: str):
    gate = peer.folder / "gate"
    job = queue(peer, "--env", f"GATE={gate}", *WAYS[way], peer.script(WAITING))
    log = ["logs", job] if way == "resumable" else ["logs", "--task", "0:0", job]
    try:
        until(lambda: probe().why or "with --cache" in repr(peer(*log)), "the warning arrives")
        until(lambda: "next_batch" in functions(peer, job), "the program answers")
        shown = until(lambda: "while" in (text := peer("stack", job).out) and text, "it is shown")
    finally:
        gate.touch()
    assert 'File "job.py", line 4, in next_batch\n    while not' in shown
    assert "grid.map" not in shown
    assert "Thread" not in shown
    assert peer("wait", job).status == 0
    assert peer("logs", job).err.count("with --cache") == (not probe().why)


def test_stack_of_a_resumable_program_that_holds_the_gil(peer: Peer):
    text = "import itertools\ndef work():\n    sum(itertools.count())\nwork()"
    job = queue(peer, "--resumable", peer.script(text))
    try:
        until(lambda: functions(peer, job) == ["<module>", "work"], "the program answers")
    finally:
        peer("cancel", job)


def test_stack_lists_the_processes_of_another_command(peer: Peer):
    job = queue(peer, "--", "sh", "-c", "sleep 1000; true")

    def names() -> list[str]:
        return [process["name"] for process in task_of(peer, job)["processes"]]

    try:
        until(lambda: names() == ["sh", "sleep"], "both processes are listed")
        shown = until(lambda: "sleep, " in (text := peer("stack", job).out) and text, "it is shown")
    finally:
        peer("cancel", job)
    assert [line.split()[0] for line in shown.splitlines()] == ["Task", "Process", "Process"]
