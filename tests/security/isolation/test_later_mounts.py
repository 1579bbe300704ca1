"""Tests the promises of the sandbox against dead shares, and mounts that follow its start."""

from __future__ import annotations

import ctypes
import functools
import os
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from grid.platform.features import KERNEL_VERSION
from grid.worker.sandbox import mount_guard, probe, shares
from grid.worker.sandbox.sandbox import Sandbox
from tests import PATIENCE_S
from tests.e2e.grids import Grid
from tests.e2e.lab.labs import queue
from tests.program import ROOT, until

pytestmark = pytest.mark.slow

PYTHON = os.path.realpath(sys.executable)
SERVE = """
import errno, os, sys
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as error:
        print(errno.errorcode[error.errno], flush=True)
"""


def in_own_namespace(scenario):
    """Make a test that runs `scenario` in a new process, whose mounts nobody else sees."""

    @functools.wraps(scenario)
    def test(tmp_path):
        if os.geteuid() or probe.probe().why or KERNEL_VERSION < shares.COPYING_KERNEL:
            pytest.skip("this test needs root, the sandbox and Linux 5.3")
        if not os.path.exists("/dev/fuse") or subprocess.call(["unshare", "-m", "true"]):
            pytest.skip("this test needs FUSE and mount namespaces")
        code = f"import {__name__} as tests; tests.play({scenario.__name__!r}, {str(tmp_path)!r})"
        command = ["unshare", "--mount", sys.executable, "-c", code]
        subprocess.run(command, cwd=ROOT, check=True, timeout=2 * PATIENCE_S)

    return test


def play(name, folder):
    # systemd makes all mounts of a machine propagate like this one.
    mount(Path(folder))
    assert mount_guard.mount(folder, 1 << 20) == 0
    globals()[name].__wrapped__(Path(folder))


def mount(folder, text="original"):
    folder.mkdir(parents=True, exist_ok=True)
    assert mount_guard.mount(str(folder), 0, "tmpfs") == 0
    (folder / "raw").write_text(text)
    return folder / "raw"


@contextmanager
def dead_server(folder):
    """Mount a file system that never answers, and remove it at the end."""
    fuse = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={fuse},rootmode=40000,user_id=0,group_id=0,allow_other"
    assert mount_guard.mount(str(folder), 0, "fuse", options) == 0
    yield
    assert ctypes.CDLL(None).umount2(bytes(folder), 2) == 0

    def send_back():
        """Tell the lookups that have waited to try again, as after the return of a server."""
        with suppress(OSError):
            mount_guard._send_back(fuse)

    threading.Thread(target=send_back, daemon=True).start()


class Job:
    """A sandboxed process that evaluates expressions."""

    def __init__(self, stack, folder, found, hidden=(), sandbox=None):
        sandbox = sandbox or Sandbox(probe.probe().bwrap, hidden=hidden, shares=found)
        argv, silent = [PYTHON, "-S", "-c", SERVE], shares.unanswered(found)
        with sandbox.command(argv, folder / "job", programs=[PYTHON], unanswered=silent) as command:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            started = subprocess.Popen(command.argv, pass_fds=command.fds, process_group=0, **pipes)
        self.process = stack.enter_context(started)
        assert self("6 * 7") == "42"

    def begin(self, expression):
        print(expression, file=self.process.stdin, flush=True)

    def answer(self):
        return self.process.stdout.readline().strip()

    def __call__(self, expression):
        self.begin(expression)
        return self.answer()

    def read(self, path):
        return self(f"open('{path}').read()")


@in_own_namespace
def test_a_later_mount_is_readable_and_has_the_rights_of_its_share(tmp_path):
    (tmp_path / "data/out").mkdir(parents=True)
    with ExitStack() as stack:
        found = shares.resolved([f"{tmp_path}/data", f"{tmp_path}/data/out:rw"])
        job = Job(stack, tmp_path, found)
        for name in ("late", "a b/deep", "late/inner", "out/late"):
            raw = mount(tmp_path / "data" / name, name)
            until(lambda raw=raw, name=name: job.read(raw) == name, "the job sees the mount")
            changes = [
                f"open('{raw}', 'w').close()",
                f"os.chmod('{raw}', 0)",
                f"os.remove('{raw}')",
            ]
            assert {*map(job, changes)} == {"None" if name == "out/late" else "EROFS"}
            assert job(f"os.statvfs('{raw.parent}').f_flag & 6") == "6", "nosuid and nodev"


@in_own_namespace
def test_a_later_mount_uncovers_nothing_that_is_hidden(tmp_path):
    key = mount(tmp_path / "lab/ada/home", "secret")
    with ExitStack() as stack:
        job = Job(stack, tmp_path, shares.resolved([f"{tmp_path}/lab"]), hidden=[key.parent])
        for folder in (key.parent, key.parents[1], key.parents[2]):
            rebind = mount_guard.MS_BIND | mount_guard.MS_REC
            assert mount_guard.mount(str(folder), rebind, str(folder)) == 0
        mount(key.parent / "inner")
        last = mount(tmp_path / "lab/last")
        until(lambda: job.read(last) == "original", "the job sees the last mount")
        assert job(f"os.listdir('{key.parent}')") == "[]"


@in_own_namespace
def test_a_sandbox_lets_go_of_a_later_mount_that_is_removed(tmp_path):
    (tmp_path / "media").mkdir()
    with ExitStack() as stack:
        job = Job(stack, tmp_path, shares.resolved([f"{tmp_path}/media"]))
        raw = mount(tmp_path / "media/usb")
        until(lambda: job.read(raw) == "original", "the job sees the mount")
        subprocess.run(["umount", "--lazy", raw.parent], check=True)
        until(lambda: job.read(raw) == "ENOENT", "the job no longer sees the mount")


@in_own_namespace
def test_an_access_to_a_dead_share_waits_until_its_server_is_back(tmp_path):
    (raw := tmp_path / "server/data/raw").parent.mkdir(parents=True)
    (tmp_path / "server/data/out").mkdir()
    raw.write_text("original")
    found = shares.resolved([str(raw.parent), f"{raw.parent}/out:rw"])
    with ExitStack() as stack:
        with dead_server(tmp_path / "server"):
            assert shares.unanswered(found) == (str(raw.parent), f"{raw.parent}/out")
            job = Job(stack, tmp_path, found)
            job.begin(f"os.path.exists('{raw}')")
            until(lambda: waits_for_fuse(job.process.pid), "the job waits")
        assert job.answer() == "True"
        assert job(f"open('{raw}', 'w')") == "EROFS"
        assert job(f"open('{raw.parent}/out/new', 'w').close()") == "None"


@in_own_namespace
def test_a_dead_share_comes_with_its_hidden_and_read_only_folders(tmp_path):
    project = tmp_path / "server/project"
    for name in ("raw", "keys"):
        (project / name).mkdir(parents=True)
        (project / name / "file").write_text("original")
    found = shares.resolved([f"{project}:rw", f"{project}/raw"])
    sandbox = Sandbox(probe.probe().bwrap, hidden=[project / "keys"], shares=found)
    with ExitStack() as stack:
        with dead_server(tmp_path / "server"):
            job = Job(stack, tmp_path, found, sandbox=sandbox)
            job.begin(f"os.listdir('{project}/keys')")
            until(lambda: waits_for_fuse(job.process.pid), "the job waits")
        assert job.answer() == "[]"
        assert job.read(project / "raw/file") == "original"
        assert job(f"open('{project}/raw/file', 'w')") == "EROFS"
        assert job(f"open('{project}/keys/new', 'w')") == "EROFS"
        assert job(f"os.rename('{project}/raw', '{project}/moved')") == "EBUSY"
        assert job(f"open('{project}/new', 'w').close()") == "None"


@in_own_namespace
def test_a_dead_share_inside_a_writable_one_stops_only_the_jobs_that_use_it(tmp_path):
    (server := tmp_path / "project/server").mkdir(parents=True)
    (server / "raw").mkdir()
    found = shares.resolved([f"{server.parent}:rw", f"{server}/raw"])
    with ExitStack() as stack, dead_server(server):
        job = Job(stack, tmp_path, found)
        assert job(f"open('{server.parent}/new', 'w').close()") == "None"
        rows = job("[*open('/proc/self/mountinfo')]").split("\\n")
        assert f" {server} ro," in [row for row in rows if f" {server} " in row][-1]


@in_own_namespace
def test_a_job_names_the_dead_share_of_a_helper_that_cannot_make_it_wait(tmp_path):
    (data := tmp_path / "server/data").mkdir(parents=True)
    os.environ.pop("GRID_SHARE", None)
    with Grid(tmp_path) as grid:
        leader, helper = grid.found(), grid.home("helper")
        hide = 'mount --bind -o nodev /dev/fuse /dev/fuse && exec "$@"'
        helper.wrapper = ["unshare", "--mount", "--propagation", "slave", "sh", "-c", hide, "sh"]
        helper.start(leader.invite, "--share", str(data), "--tag", "far")
        with dead_server(data.parent):
            done = leader("submit", "--tag", "far", "--", "sh", "-c", f"test -e {data}/a; true")
            warning = f"{data} doesn't answer, so its files may look missing"
            assert (done.status, done.err.count(warning)) == (0, 1), done.err
            unshared = data.parent / "other"
            done = leader("submit", "--tag", "far", "--", "sh", "-c", f"date; cat {unshared}")
            assert (done.status, f"{unshared} doesn't answer here" in done.err) == (2, True)
            job = queue(leader, "--tag", "far", "--", "sleep", "infinity")
            named = f"{data} doesn't answer on helper"
            until(lambda: named in leader("status", job, COLUMNS="300").out, "the share is named")
            assert leader("cancel", job).status == 0


def waits_for_fuse(pid):
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    state = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    return state == "D" or any(map(waits_for_fuse, children))


@in_own_namespace
def test_a_sandbox_that_was_started_ahead_is_outdated_by_a_later_mount(tmp_path):
    (tmp_path / "data").mkdir()
    sandbox = Sandbox(probe.probe().bwrap, shares=shares.resolved([f"{tmp_path}/data"]))
    before = sandbox.identities((), ())
    mount(tmp_path / "elsewhere")
    assert sandbox.identities((), ()) == before
    mount(tmp_path / "data/late")
    assert sandbox.identities((), ()) != before
