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
import ctypes, fcntl, mmap, os, resource, shutil, subprocess, sys, tempfile, grid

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
    return os.stat("data/h").st_nlink

def archive():
    return os.system("tar cf a.tar data/deep && rm -r data/deep")

def rename_own_folder():
    os.mkdir("own")
    os.rename("data/inner/i", "own/i")
    os.rmdir("data/inner")
    folder = os.open("own", os.O_RDONLY)
    os.rename("own", "moved")
    return read("moved/i"), os.listdir(folder)

def link_own_file():
    with open("first", "w"):
        os.link("first", "second")
    is_same = os.path.samefile("first", "second")
    os.remove("second")
    return is_same

def use_temporary_folder():
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/new", "w") as file:
            file.write("written before the rename")
        os.replace(file.name, "data/a")
        os.rename("data/b", f"{folder}/b")
        os.mkdir(f"{folder}/built")
        os.rename("data/c", f"{folder}/built/c")
        os.rename(f"{folder}/built", "built")
        try:
            os.rename(f"{folder}/b", "data")
        except IsADirectoryError:
            return read(f"{folder}/b"), read("built/c")

def change_mode_first():
    os.chmod("data/d", 0o400)
    os.rename("data/d", "data/e")
    return read("data/e")

def edit_keeping_time():
    before = os.stat("data/f")
    with open("data/f", "r+") as file:
        file.write(read("data/f")[::-1])
    os.utime("data/f", ns=(before.st_atime_ns, before.st_mtime_ns))

def show():
    return [(name, read(f"data/{name}")[-30:]) for name in sorted(os.listdir("data"))]

for task in (
    check_sharing, archive, rename_own_folder, link_own_file, use_temporary_folder,
    change_mode_first, edit_keeping_time, show, check_sharing,
):
    print(run(task))
print(show(), os.listdir("moved"))
edit_keeping_time()
print(run(show))
"""


def test_renames_links_and_edits_work_as_in_a_plain_folder(peer):
    assert "runs again" not in acts_as_at_home(peer, DIFFERENCES).err


HELPERS = """
libc = ctypes.CDLL(None)

def sh(command):
    done = subprocess.run(command, shell=True, capture_output=True, text=True)
    return done.returncode, done.stdout

def mapping(path):
    "Map a file as C code does, which keeps no descriptor."
    libc.mmap.restype = ctypes.c_void_p
    with open(path) as file:
        address = libc.mmap(None, 9, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), None)
    return (ctypes.c_char * 9).from_address(address)

def write(path, mode):
    with open(path, mode) as file:
        file.write("other words")

def task():
    with tempfile.TemporaryDirectory() as temporary:
"""
MISLEADING = {
    "link": """
        os.link("data/a", "staged")
        try:
            shutil.copyfile("data/a", "staged")
        except shutil.SameFileError:
            return read("data/a"), os.remove("staged")
    """,
    "link after a rename": """
        return sh("mv data/a moved; cp -l moved staged; cp moved staged; cat moved; rm staged")
    """,
    "link out": """
        return sh(f"ln data/a {temporary}; [ data/a -ef {temporary}/a ]")
    """,
    "link of an unnamed file": """
        file = os.open(temporary, os.O_TMPFILE | os.O_RDWR)
        os.link(f"/proc/self/fd/{file}", "named", src_dir_fd=file)
        return os.path.samefile(file, "named")
    """,
    "linked file moves in": """
        sh(f"cd {temporary}; mkdir out; echo 1 > kept; ln kept out")
        os.rename(f"{temporary}/out", "out")
        return os.path.samefile("out/kept", f"{temporary}/kept")
    """,
    "locked file moves in": """
        with open(f"{temporary}/lock", "w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            os.rename(file.name, "lock")
            return sh("flock -n lock true")
    """,
    "open folder": """
        folder = os.open("data/deep/er", os.O_RDONLY)
        os.rename("data/deep", "moved")
        return os.listdir(folder)
    """,
    "working folder of a program": """
        return sh("cd data/inner; (cd ../..; mv data/inner moved); cat i")
    """,
    "map and edit": """
        mapped = mapping("data/a")
        write("data/a", "r+")
        return mapped[:]
    """,
    "map and overwrite": """
        mapped = mapping("data/a")
        sh("echo other words > data/a")
        return mapped[:]
    """,
    "map and truncation": """
        mapped = mapping("data/a")
        os.truncate("data/a", 3)
        return mapped[:]
    """,
    "map and rename": """
        mapped = mapping("data/a")
        os.rename("data/a", "moved")
        write("moved", "r+")
        return mapped[:]
    """,
    "map after the write": """
        with open("data/a") as file:
            write("data/a", "r+")
            return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)[:]
    """,
}


@pytest.mark.parametrize("two", ["sandbox"], indirect=True)
@pytest.mark.parametrize("name", MISLEADING)
def test_a_task_that_an_overlay_would_mislead_gets_the_right_result(peer, name):
    done = acts_as_at_home(peer, f"{HELPERS}{MISLEADING[name]}\nprint(run(task))")
    assert "a signal" not in done.err
    for path in (peer.folder / "data").glob("?"):
        assert path.stat().st_size


STAGING = """
import time
def has_overlay():
    return os.stat(".").st_dev != os.stat(tempfile.gettempdir()).st_dev

def wait_for_sibling(number):
    os.mkdir(f"{tempfile.gettempdir()}/started-{number}")
    while len(os.listdir(tempfile.gettempdir())) < 2:
        time.sleep(0.05)
    return has_overlay()

def stage():
    os.link("data/a", "staged")
    os.remove("staged")
    from grid.platform import open_filter
    return has_overlay(), open_filter.pauses(os.O_WRONLY | os.O_APPEND)

far = grid.options(tags=["far"])
print(*far.map(wait_for_sibling, range(2)), *far.submit(stage).result())
"""


@pytest.mark.parametrize("two", ["sandbox"], indirect=True)
def test_a_refused_task_runs_again_only_once_and_keeps_the_filter(peer):
    runs(done := peer.job(PRELUDE + STAGING, "--file", "data"), "True True False True\n")
    assert done.err.count("needs a plain copy") == 1, done.err


CACHED = """
def task():
    if not hasattr(os, "reader"):
        os.reader = open("data/a")
    return read("data/a")
print(run(task))
with open("data/a", "a") as file:
    file.write(" and more")
print(run(task))
"""


@pytest.mark.parametrize("two", ["sandbox"], indirect=True)
def test_a_file_that_an_earlier_task_has_left_open_gets_the_scripts_change(peer):
    acts_as_at_home(peer, CACHED)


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
