"""Tests well-behaved scripts in the sandbox.

Ordinary operations work as they do outside, and a blocked operation gets an explanation.
"""

from __future__ import annotations

import gzip
import os
import pwd
import ssl
import sys
from pathlib import Path

import pytest

from grid.platform.processes import children, inner_pid
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import NO_PACKAGES, Command, Grid, Peer, runs
from tests.e2e.survival.jobs import NOTE, ask, see_each_other, submit
from tests.program import ROOT, until


@pytest.fixture(autouse=True)
def _sandbox() -> None:
    if probe().why:
        pytest.skip(f"no sandbox here: {probe().why}")


@pytest.mark.slow
def test_task_finds_what_programs_need(one: Peer) -> None:
    script = """
import multiprocessing, os, pathlib, pwd, socket, ssl, subprocess, tempfile
import grid

def task():
    context = multiprocessing.get_context("fork")
    with context.Manager() as manager, context.Pool(1) as pool:
        assert pool.map(abs, manager.list([-1])) == [1]
    with socket.create_server(("localhost", 0)) as server:
        socket.create_connection(server.getsockname()).close()
    (pathlib.Path.home() / ".cache" / "tool").mkdir(parents=True)
    tempfile.mkstemp()
    os.replace(tempfile.mkdtemp(), "whole")
    os.rmdir("whole")
    os.openpty()
    subprocess.run("echo | awk 1 >/dev/null", shell=True, check=True)
    return pwd.getpwuid(os.getuid()).pw_name

paths = ssl.get_default_verify_paths()
print(grid.submit(task).result(), bool(paths.cafile or paths.capath))
"""
    paths = ssl.get_default_verify_paths()
    has_certificates = os.path.isfile(paths.openssl_cafile) or os.path.isdir(paths.openssl_capath)
    done = one.job(script)
    runs(done, f"{pwd.getpwuid(os.getuid()).pw_name} {has_certificates}\n")
    assert "sandbox" not in done.err


WALLS = {
    "open('/lab/data/a.csv')": "--share /lab/data ",
    "glob.glob('/lab/data/*.csv')": "--share /lab/data ",
    "list(Path('/lab/data').rglob('*'))": "--share /lab/data ",
    "list(os.walk(Path.home() / 'photos'))": "/photos ",
    "os.listdir('/etc')": "private files and keys",
    "open('/usr/result.txt', 'w')": "--share /usr:rw ",
    "open(Path.home() / 'lab/notes.txt', 'a')": "/lab:rw ",
    "subprocess.run(['cat', '/lab/a.csv'], capture_output=True, check=True)": "--share /lab ",
    "socket.create_connection(('127.0.0.1', 9))": "grid submit --network",
}


@pytest.mark.slow
def test_script_is_told_what_to_type_at_each_wall(one: Peer) -> None:
    script = "import glob, os, socket, subprocess\nfrom pathlib import Path\nimport grid\n"
    for code in WALLS:
        script += f"error = grid.submit(lambda: {code}).exception(); print(error, *getattr(error, '__notes__', ()))\n"
    done = one.job(script)
    for line, advice in zip(done.out.splitlines(), WALLS.values(), strict=True):
        assert advice in line
    done = one.job(
        "import grid, os; grid.submit(lambda: os.path.exists('/lab/settings.json')).result()"
    )
    assert done.status == 0, done.err
    assert done.err.count("hides /lab:") == done.err.count("grid: the sandbox") == 1, done.err


CATCHES = """
import configparser, contextlib, gzip, socket, traceback
import grid

library = {"__name__": "library"}
exec("def start(name): open('/probed/settings.ini')", library)

class Reader:
    opener = open

def attempt(function, argument):
    with contextlib.suppress(OSError):
        function(argument)

attempt(library["start"], "a")
configparser.ConfigParser().read(["/settings/c.ini"])
list(grid.map(attempt, [open, Reader().opener, gzip.open], ["/lab/1.csv", "/lab/2.csv", "/packed/3.gz"]))
list(grid.map(attempt, [socket.create_connection], [("lab.invalid", 9)]))
try:
    Reader().opener("absent")
except OSError as error:
    print(len(traceback.extract_tb(error.__traceback__)))
"""


@pytest.mark.slow
def test_wall_is_told_of_though_its_error_is_caught(one: Peer) -> None:
    done = one.job(CATCHES)
    runs(done, "1\n")
    for warning in (
        "hides /settings:",
        "hides /lab:",
        "hides /packed:",
        "grid: the sandbox has no network",
    ):
        assert done.err.count(warning) == 1, done.err
    assert "probed" not in done.err


@pytest.mark.smoke
def test_job_sees_only_its_own_blobs_and_changes_none(one: Peer) -> None:
    script = """
import os, subprocess, sys
import grid

made = grid.scratch("a.txt")
made.write_text("stored")
path = os.fspath(grid.store(made))
print(os.path.basename(os.path.realpath(path)))
for line in (f"chmod +w {path}", f"ln {path} mine", f"ln {path} {made}2", f"ls {sys.argv[1]}/blobs"):
    assert subprocess.run(line, shell=True, capture_output=True).returncode, line
"""
    runs(one.job(script, arguments=[str(one.home)]), "a.txt\n")


@pytest.mark.slow
def test_shares_are_remembered_until_they_are_ended(
    grid: Grid, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRID_SHARE", "")
    peer, data = grid.home(), tmp_path / "data"
    assert "doesn't exist" in peer("join", "--listen", "127.0.0.1:0", "--share", str(data)).error
    data.mkdir()
    (data / "a").touch()
    script = f"import os; print(os.listdir('{data}'), os.access('{data}', os.W_OK))"
    peer.start("--share", "../data").stop()
    runs(peer.start().job(script), "['a'] False\n")
    peer.stop()
    done = peer.start("--share", "").job(script)
    assert done.status == 1
    assert f"grid set --share {data}" in done.err


def waiting_sandboxes(peer: Peer, count: int) -> set[str]:
    """Wait until an idle peer has `count` fork servers, and return their mount namespaces."""
    assert peer.process is not None
    pid = peer.process.pid

    def look() -> set[str] | None:
        inits = [
            init for bwrap in children(pid) for init in children(bwrap) if inner_pid(init) == 1
        ]
        servers = [server for init in inits for server in children(init)]
        return (
            {os.readlink(f"/proc/{each}/ns/mnt") for each in servers}
            if len(servers) == count
            else None
        )

    return until(look, "the spare fork servers have started")


@pytest.mark.slow
def test_jobs_with_and_without_the_network_find_their_sandbox_waiting(grid: Grid) -> None:
    peer = grid.home().start("--allow-network")
    waiting = waiting_sandboxes(peer, 3)
    script = "import os\nfor kind in 'mnt', 'net': print(os.readlink(f'/proc/self/ns/{kind}'))"
    for words in (["--network"], []):
        mounts, network = peer.job(script, *words).out.split()
        assert mounts in waiting
        # The kernel may reuse this namespace's number, so it must not match a second time.
        waiting.remove(mounts)
        assert (network == os.readlink("/proc/self/ns/net")) == bool(words)


@pytest.mark.slow
def test_shell_finds_its_sandbox_waiting_unless_its_cache_was_replaced(grid: Grid) -> None:
    peer = grid.home().start()

    def shell(line: str) -> str:
        return peer("shell", "--", "sh", "-c", line, VIRTUAL_ENV="").out

    # The first shell creates the cache.
    assert shell("echo old >~/.cache/note") == ""
    assert shell("cat ~/.cache/note") == "old\n"
    waiting = waiting_sandboxes(peer, 2)
    assert shell("readlink /proc/self/ns/mnt").strip() in waiting
    waiting_sandboxes(peer, 2)
    [cache] = peer.home.glob("caches/*")
    cache.rename(peer.folder.parent / "evicted")
    cache.mkdir()
    (cache / "note").write_text("new")
    assert shell("cat ~/.cache/note") == "new"


@pytest.mark.slow
def test_share_that_was_replaced_while_the_peer_was_idle_is_seen_as_it_is_now(
    grid: Grid, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRID_SHARE", "")
    (data := tmp_path / "data").mkdir()
    peer = grid.home().start("--share", str(data))
    waiting_sandboxes(peer, 1)
    [outdated] = peer.home.glob("workspaces/*")
    data.rename(tmp_path / "yesterday")
    (data / "today").mkdir(parents=True)
    runs(peer.job(f"import os; print(os.listdir('{data}'))"), "['today']\n")
    until(lambda: not outdated.exists(), "the outdated spare is gone")


@pytest.mark.slow
def test_session_in_the_home_shows_its_modules_and_no_more(grid: Grid) -> None:
    peer = grid.home()
    peer.wrapper = ["env", "GRID_SHARE=", f"HOME={peer.folder}"]
    peer.start().script("import os\ndef sees(path): return os.access(path, os.F_OK)", "helper.py")
    key = peer.folder / peer.script("", ".key")
    script = peer.script(
        f"import grid, helper; grid.connect(); print(grid.submit(helper.sees, '{key}').result())"
    )
    runs(Command([sys.executable, script], peer.environment(), peer.folder).finish(), "False\n")


@pytest.mark.slow
def test_gpus_go_to_the_jobs_that_ask(grid: Grid, tmp_path: Path) -> None:
    if not os.path.exists("/dev/fuse"):
        pytest.skip("no device here can stand in for a GPU")
    (tmp_path / "sitecustomize.py").write_text(
        "from grid.worker.sandbox import visible; visible.GPU_DEVICES = ['/dev/fuse']"
    )
    grid.wrapper = ["env", f"PYTHONPATH={ROOT}:{tmp_path}"]
    peer = grid.home().start("--tag", "gpu")
    script = "import grid, os; print(grid.submit(os.path.exists, '/dev/fuse').result())  # 'gpu'"
    runs(peer.job(script, "--tag", "gpu"), "True\n")
    runs(peer.job(script), "False\n")
    runs(
        peer.job(ASKS_LATER),
        "False\n{(True, 1048576)} {(False, 1048576)}\nFalse False\nmade\nkept\n",
    )


ASKS_LATER = """
import grid, os
def sees(data=b""):
    return os.path.exists("/dev/fuse"), len(data)
def write():
    with open("made.txt", "w") as file:
        file.write("made")
def nest():
    own = grid.scratch()
    own.write_text("kept")
    on_gpu.submit(lambda: grid.scratch().touch()).result()
    return own.read_text()
on_gpu = grid.options(tags=["upg"[::-1]])
print(grid.submit(sees).result()[0])
large = [bytes([n]) * (1 << 20) for n in range(12)]  # These are sent in shared memory.
with_gpu, without = on_gpu.map(sees, large), grid.map(sees, large)
print(set(with_gpu), set(without))
print(sees()[0], on_gpu.submit(lambda: grid.submit(sees).result()[0]).result())
on_gpu.submit(write).result()
print(open("made.txt").read())
print(grid.submit(nest).result())
"""


@pytest.mark.slow
def test_gpu_sandbox_counts_against_the_limits_of_its_job(grid: Grid) -> None:
    peer = grid.home().start("--tag", "gpu", "--processes", "40")
    script = """
import grid, threading
def start():
    for _ in range(22):
        threading.Thread(target=threading.Event().wait, daemon=True).start()
start()
grid.options(tags=["gpu"]).submit(start).result()
threading.Event().wait()
"""
    assert "more than 40 processes" in peer.job(script).error


LEAVES = """
import glob, gzip, os, shutil, tempfile
from pathlib import Path
import grid

def task(number):
    Path(f"/var/tmp/part{number}").write_text("part")
    os.system("echo program >~/said; mkdir -p ~/.cache; echo >~/.cache/a")
    tempfile.mkstemp()
    os.system(f"mkdir -p /tmp/work; touch /tmp/work/{number} /tmp/scratch")

unclosed = gzip.open(Path.home() / "own.gz", "wt")
unclosed.write("script")
list(grid.options(tags=["far"]).map(task, range(2)))
shutil.rmtree("/tmp/work")
Path("/tmp/scratch").unlink()
assert not os.path.exists("/tmp/scratch") and not glob.glob("/tmp/work/*")
try:
    glob.glob("/var/tmp/part*")
except grid.GridError:
    print("not here")
"""


@pytest.mark.slow
def test_files_left_in_tmp_or_the_home_come_home_or_fail_the_job(grid: Grid) -> None:
    desk = grid.found()
    grid.join(desk, "--tag", "far", slots=2)
    done, folder = desk.job(LEAVES), desk.folder / "grid-outside"
    # The script has caught the error, and so has gone on without the tasks' files.
    assert (done.status, done.out) == (120, "not here\n"), done.err
    assert "lacks the data that tasks on other machines wrote to /var/tmp" in done.err
    assert "what the job left there is in grid-outside/" in done.err
    assert "--share" not in done.err
    found = {
        str(path.relative_to(aside)): path.read_bytes()
        for aside in desk.folder.glob("grid-*/unfinished/grid-outside")
        for path in aside.rglob("*")
        if path.is_file()
    }
    assert gzip.decompress(found.pop("home/own.gz")) == b"script"
    assert found == {"var/tmp/part0": b"part", "var/tmp/part1": b"part", "home/said": b"program\n"}

    done = desk.job(
        "import grid, os; grid.options(tags=['far']).submit(os.system, 'truncate -s 200M ~/large')"
    )
    assert done.status == 120
    assert "~/large stayed in a sandbox" in done.err

    script = desk.script(
        f"import grid, os\n{NO_PACKAGES}with grid.connect(): grid.submit(os.system, 'echo >~/cell')"
    )
    runs(Command([sys.executable, script], desk.environment(), desk.folder).finish(), "")
    assert (folder / "home" / "cell").exists()


RESUMES = """
from pathlib import Path

def leave(step):
    Path(f"/var/tmp/part{step}").write_text(str(step) * 9000)

Path("/var/tmp/doomed").touch()
with open(Path.home() / "log", "w") as log:
    for step in range(grid.resume(0), 3):
        note("+", step)
        grid.options(tags=["far"]).submit(leave, step).result()
        print(step, file=log)
        if step == 0:
            os.remove("/var/tmp/doomed")
        print("step", step, flush=True)
        gate(step)
        grid.checkpoint(step + 1)
print(*(Path.home() / "log").read_text().split())
"""
OWN = """
near = grid.options(tags=["near"])
near.submit(abs, 1).result()
large = f"/var/tmp/{grid.context().peer}"
os.system(f"truncate -s 200M {large}")
print("step", near.submit(abs, 2).result(), flush=True)
gate(2)
os.remove(large)
"""


@pytest.mark.slow
@pytest.mark.clocks("failures")
def test_leaders_death_loses_no_file_in_tmp_and_no_checkpoint(grid: Grid) -> None:
    desk = grid.home().start("--tag", "near")
    peers = [desk, grid.join(desk, "--tag", "far"), grid.join(desk)]
    see_each_other(peers)
    own, resumes = jobs = [submit(desk, peers, NOTE + script) for script in (OWN, RESUMES)]
    resumes.gate.open(1)
    until(lambda: all("step 2" in job.stdout() for job in jobs), "both jobs wait")
    # A needless election before the checkpoint may have repeated the step already.
    executions = resumes.diary.executions()["1"]
    desk.kill()
    for job in jobs:
        job.gate.open()
    runs(peers[1]("result", own.id, "-o", "out"), "step 2\n")
    runs(peers[1]("result", resumes.id, "-o", "out"), "step 0\nstep 1\nstep 2\n0 1 2\n")
    assert resumes.diary.executions()["1"] == executions
    found = {
        path.name: path.read_text()
        for path in peers[1].folder.glob("out/grid-outside/**/*")
        if path.is_file()
    }
    assert found == {"log": "0\n1\n2\n", **{f"part{step}": str(step) * 9000 for step in range(3)}}


@pytest.mark.slow
def test_colleagues_job_needs_a_share_for_a_program_in_my_home(grid: Grid, tmp_path: Path) -> None:
    program = tmp_path / "ada/bin/backup"
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\necho saved\n")
    program.chmod(0o700)
    variables = {"HOME": f"{tmp_path}/ada", "PATH": f"{program.parent}:{os.environ['PATH']}"}
    mine = grid.home("mine")
    mine.wrapper = ["env", "GRID_SHARE=", *map("=".join, variables.items())]
    mine.start()
    colleague = grid.join(mine, "--no-work")
    see_each_other([mine, colleague])
    assert not ask(colleague, "capacities")["is_trusted"]

    runs(mine("submit", "--", "backup"), "saved\n")
    done = colleague("submit", "--", "backup")
    assert done.status != 0
    assert f"grid set --share {program.parent}" in " ".join(done.err.split())
    assert mine("set", "--share", str(program.parent)).status == 0
    runs(colleague("submit", "--", "backup"), "saved\n")
