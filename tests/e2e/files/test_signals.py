"""Tests that signals change nothing that a job sees, although the kernel pauses some calls."""

import pytest

from grid.ipc.patterns import SMALL_INPUTS_BYTES_MAX
from grid.platform import open_filter
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import runs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        bool(probe().why) or not open_filter.is_supported(), reason="the kernel can't pause calls"
    ),
]
REPEATED = "a signal interrupted a call that the grid had paused"
TIMER = """
import ctypes, os, signal, sys
libc = ctypes.CDLL(None)
def start_timer():
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)
def stop_timer():
    signal.setitimer(signal.ITIMER_REAL, 0)
def is_paused():
    from grid.platform import open_filter
    return open_filter.pauses(os.O_WRONLY | os.O_APPEND)
def fail_once(path, flags):
    "Open a file with the C library until that is interrupted, if it can be."
    while is_paused():
        if (descriptor := libc.open(path, flags, 0o644)) < 0:
            return True
        os.close(descriptor)
    return False
"""


@pytest.fixture
def peer(one, tmp_path):
    folder, one.folder = one.folder, tmp_path
    yield one
    one.folder = folder


@pytest.fixture
def large(peer):
    """The name of an input that is so large that all inputs are stubs."""
    with open(peer.folder / "large", "wb") as file:
        file.write(b"data")
        file.truncate(SMALL_INPUTS_BYTES_MAX + 1)
    return "large"


def test_lookups_and_reads_are_never_interrupted(peer):
    (peer.folder / "input").write_text("x")
    code = f"""{TIMER}
start_timer()
print(all(os.path.exists("input") and not libc.access(b"input", 0) for _ in range(5000)))
print(all(not libc.close(libc.open(b"input", 0)) for _ in range(5000)))
stop_timer()
"""
    done = peer("submit", "--file", "input", "--", "python", "-c", code)
    runs(done, "True\nTrue\n")
    assert REPEATED not in done.err


def test_a_task_whose_append_was_interrupted_runs_again_and_keeps_its_rows(peer):
    script = f"""{TIMER}
import grid, subprocess
def add(n):
    subprocess.run(f"[ -f all ] || echo name > all; echo {{n}} >> all", shell=True)
    start_timer()
    failed = fail_once(b"/dev/null", os.O_WRONLY | os.O_APPEND)
    stop_timer()
    return failed
print(*grid.map(add, range(4)))
"""
    done = peer.job(script)
    runs(done, "False False False False\n")
    assert (peer.folder / "all").read_text() == "name\n0\n1\n2\n3\n"


def test_a_task_that_was_interrupted_at_a_stub_runs_again_with_fetched_files(peer, large):
    script = f"""{TIMER}
import grid
def read(file):
    start_timer()
    failed = fail_once(b"{large}", os.O_RDONLY)
    stop_timer()
    by_name = open("{large}", "rb").read(4)
    os.chdir("/")
    return failed, by_name, open(file, "rb").read(4)
print(*grid.map(read, [*grid.files("{large}")] * 2))
"""
    runs(peer.job(script, "--file", large), "(False, b'data', b'data') (False, b'data', b'data')\n")


def test_pythons_own_calls_are_never_interrupted(peer, large):
    script = f"""{TIMER}
import grid
def use(name):
    start_timer()
    for _ in range(500):
        with open("{large}", "rb") as source, open(name, "ab") as target:
            target.write(source.read(4))
        if name == "own":
            os.truncate(name, 4)
    grid.submit(bytes, 1 << 20).result()
    stop_timer()
    return is_paused()
print(use("own"), grid.submit(use, "task").result())
"""
    runs(peer.job(script, "--file", large), "True True\n")


def test_a_script_whose_c_code_was_interrupted_at_a_stub_fails(peer, large):
    script = f'{TIMER}\nstart_timer()\nfail_once(b"{large}", os.O_RDONLY)\nstop_timer()'
    done = peer.job(script, "--file", large)
    assert done.status != 0
    assert "a signal interrupted C code or a program of the script" in done.err


def test_a_script_without_stubs_is_never_paused(peer):
    runs(peer.job(f"{TIMER}\nprint(is_paused())"), "False\n")


def test_a_timer_still_ends_the_wait_for_a_named_pipe(peer):
    script = """
import os, signal, grid
def wait():
    os.mkfifo("pipe")
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(1)
    try:
        os.open("pipe", os.O_WRONLY)
    except KeyboardInterrupt:
        return "ended"
print(grid.submit(wait).result())
"""
    runs(peer.job(script), "ended\n")


def test_a_delayed_signal_goes_to_no_thread_of_the_grid(peer):
    script = """
import signal, threading, time, grid
def takes_alarms(thread):
    with open(f"/proc/self/task/{thread}/status") as file:
        (mask,) = [line.split()[1] for line in file if line.startswith("SigBlk")]
    return not int(mask, 16) & 1 << signal.SIGALRM - 1
def check():
    ours = [each.native_id for each in threading.enumerate() if each.name.startswith("grid-")]
    while any(map(takes_alarms, ours)):
        time.sleep(0.01)
    return bool(ours) and takes_alarms(threading.get_native_id())
def callback(_):
    print(takes_alarms(threading.get_native_id()))
    done.set()
done = threading.Event()
future = grid.submit(check)
future.add_done_callback(callback)
done.wait()
print(future.result(), check())
"""
    runs(peer.job(script), "True\nTrue True\n")
