"""Workers share their inputs through overlay mounts, and their programs see a plain folder.

Most tests run with extracted inputs and with stubs, both with and without inotify.
"""

import subprocess
import sys

import pytest

from grid.platform.features import KERNEL_VERSION
from tests.e2e.files.oracle import setups, thresholds
from tests.e2e.grids import runs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(KERNEL_VERSION < (5, 11), reason="only root can mount an overlay"),
]
PRELUDE = """
import mmap, os, resource, sys, tempfile, grid

def read(path):
    with open(path) as file:
        return file.read()

def run(task):
    return task() if "serially" in sys.argv else grid.submit(task).result()
"""


@pytest.fixture(scope="module", params=["sandbox", "no-instances", "few-watches"])
def two(request, tmp_path_factory):
    setup, folder = setups.SETUPS[request.param], tmp_path_factory.mktemp("overlays")
    if why := setup.why_unavailable():
        pytest.skip(why)
    thresholds.install(folder / "product")
    with setups.started(setup, folder / "product", folder / "homes") as near:
        yield near


@pytest.fixture(params=[1, 2 * thresholds.BUDGET_BYTES], ids=["extracted", "stubs"])
def peer(two, tmp_path, request):
    two.folder = tmp_path / "job"
    (two.folder / "data/inner").mkdir(parents=True)
    (two.folder / "data/deep/er").mkdir(parents=True)
    for name in (*"abcdefgh", "inner/i", "deep/er/j"):
        (two.folder / "data" / name).write_text(f"the content of {name}")
    (two.folder / "data/ballast").write_text("x" * request.param)
    return two


def acts_as_at_home(peer, script):
    """Check that a job prints the same as a serial run in a copy of its folder."""
    subprocess.run(["cp", "-a", peer.folder, home := peer.folder.with_name("home")], check=True)
    command = [sys.executable, "-c", PRELUDE + script, "serially"]
    expected = subprocess.check_output(command, cwd=home, text=True)
    runs(done := peer.job(PRELUDE + script, "--file", "data"), expected)
    return done


DIFFERENCES = """
def check_sharing():
    if "serially" not in sys.argv:
        assert os.stat(".").st_dev != os.stat(tempfile.gettempdir()).st_dev
    return os.stat("data/a").st_nlink

def archive():
    return os.system("tar cf a.tar data/deep && rm -r data/deep")

def rename_folder():
    os.rename("data/inner", "moved")
    return read("moved/i")

def use_temporary_folder():
    with tempfile.TemporaryDirectory() as folder, open(f"{folder}/new", "w") as file:
        os.replace(file.name, "data/a")
        file.write("written after the rename")
        os.rename("data/b", f"{folder}/b")
        os.link("data/c", f"{folder}/c")
        try:
            os.rename(f"{folder}/b", "data")
        except IsADirectoryError:
            return read(f"{folder}/b"), read(f"{folder}/c")

def change_mode_first():
    os.chmod("data/d", 0o400)
    os.rename("data/d", "data/e")
    return read("data/e")

def write_beside_reader():
    with open("data/ballast", "rb", 0) as reader:
        reader.seek(0, os.SEEK_END)
        with open("data/ballast", "a") as file:
            file.write("more")
        return reader.read()

def edit_keeping_time():
    before = os.stat("data/f")
    with open("data/f", "r+") as file:
        file.write(read("data/f")[::-1])
    os.utime("data/f", ns=(before.st_atime_ns, before.st_mtime_ns))

def show():
    return [(name, read(f"data/{name}")[-30:]) for name in sorted(os.listdir("data"))]

for task in (
    check_sharing, archive, rename_folder, use_temporary_folder, change_mode_first,
    write_beside_reader, edit_keeping_time, show,
):
    print(run(task))
print(show(), os.listdir("moved"))
edit_keeping_time()
print(run(show))
"""


def test_renames_links_and_edits_work_as_in_a_plain_folder(peer):
    assert "runs again" not in acts_as_at_home(peer, DIFFERENCES).err


MAPPED = """
def task():
    with open("data/a") as reader, open("data/b") as other:
        mapped = mmap.mmap(reader.fileno(), 0, access=mmap.ACCESS_READ)
        with open("data/a", "r+") as file:
            file.write(other.read())
        return mapped[:]
print(run(task))
"""
STRANDED = """
def task():
    os.chdir("data")
    os.rename("../data", "../moved")
    return read("a")
print(run(task))
"""


@pytest.mark.parametrize("script", [MAPPED, STRANDED], ids=["map", "working folder"])
def test_a_task_that_an_overlay_would_mislead_gets_the_right_result(peer, script):
    acts_as_at_home(peer, script)


EXHAUSTED = """
def task():
    os.mkdir("out")
    with open("out/result", "w") as file:
        file.write("kept")
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    try:
        while True:
            os.dup(0)
    except OSError:
        return
run(task)
"""


def test_a_task_that_uses_up_its_descriptors_loses_no_file_in_silence(peer):
    done = peer.job(PRELUDE + EXHAUSTED, "--file", "data")
    assert done.status == 1, done.err
    assert "Too many open files" in done.err


COUNTING = """
import time
def task(number):
    os.mkdir(f"{tempfile.gettempdir()}/started-{number}")
    while len(os.listdir(tempfile.gettempdir())) < 8:
        time.sleep(0.05)
    with open(f"out-{number}", "w") as file:
        file.write(read("input")[:number])
    links = [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
    return sum("inotify" in link for link in links), os.stat("input").st_blocks > 8
print(*map(sum, zip(*grid.options(tags=["far"]).map(task, range(8)))))
"""


def test_many_workers_take_half_of_the_instances_and_no_copies_of_a_large_input(tmp_path):
    # The oracle's set-ups nest a second namespace, in which the peer can't read the limit.
    limit = 'echo 6 > /proc/sys/user/max_inotify_instances && exec "$@"'

    class Limited(setups.Setup):
        wrapper = ("unshare", "--map-root-user", "sh", "-c", limit, "_")

    setup = Limited("six instances", fetches_on_demand=True, has_filter=True)
    if why := setup.why_unavailable():
        pytest.skip(why)
    product = thresholds.install(tmp_path / "product")
    with setups.started(setup, product, tmp_path / "homes", slots=8) as near:
        for name in ("input", "ballast"):
            (near.folder / name).write_text("x" * (thresholds.BUDGET_BYTES - 1))
        runs(near.job(PRELUDE + COUNTING, "--file", "input", "--file", "ballast"), "3 0\n")
        assert [len((near.folder / f"out-{n}").read_text()) for n in range(8)] == [*range(8)]


UNNAMED = """
import signal
def task():
    with tempfile.TemporaryFile(dir=".") as file:
        file.write(bytes(60 << 20))
        signal.pause()
run(task)
"""


def test_an_unnamed_file_in_an_overlay_counts_against_the_disk_limit(grid):
    if why := setups.SETUPS["sandbox"].why_unavailable():
        pytest.skip(why)
    grid.options = [*grid.options, "--scratch", "40M"]
    peer = grid.found()
    (peer.folder / "input").write_bytes(bytes(1 << 20))
    done = peer.job(PRELUDE + UNNAMED, "--file", "input")
    assert done.status != 0
    assert "--scratch" in done.err, done.err
