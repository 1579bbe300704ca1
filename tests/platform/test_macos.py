"""Imitates the ways in which macOS differs from Linux, apart from the facilities that it lacks."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import platformdirs
import psutil
import pytest

from grid.filesystem.catalogue import Catalogue
from grid.filesystem.events import Outcome, Rename
from grid.filesystem.service import FileService
from grid.ipc import temporary
from grid.ipc.control_client import home_folder
from grid.peer.assembly.work import local_workspaces
from grid.peer.home import Home
from grid.platform import host, mount_table, nfs, resources
from grid.transport.join.failures import describe
from tests import PATIENCE_S
from tests.e2e.grids import Grid
from tests.filesystem.test_catalogue import do, write
from tests.program import ROOT
from tests.transport.test_join import AtHome, failed_with

pytestmark = pytest.mark.slow


def python(program):
    return subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=PATIENCE_S
    )


def test_a_new_home_has_no_space_and_an_existing_one_is_found(tmp_path, monkeypatch):
    usual = tmp_path / "Library/Application Support/peergrid"
    monkeypatch.setattr(platformdirs, "user_state_dir", lambda name: str(usual))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("GRID_HOME", raising=False)
    assert home_folder() == tmp_path / ".local/state/peergrid" / host.machine_id()
    (existing := usual / host.machine_id()).mkdir(parents=True)
    assert home_folder() == existing


@pytest.mark.parametrize(("room", "place"), [(1 << 60, "plain"), (1, "my home")])
def test_workspaces_leave_a_home_with_a_space_if_there_is_room(tmp_path, monkeypatch, room, place):
    monkeypatch.setattr(temporary, "_places", lambda: [f"{tmp_path}/my tmp", f"{tmp_path}/plain"])
    monkeypatch.setattr(temporary, "_free_bytes", lambda place: room)
    monkeypatch.setattr(host, "is_macos", lambda: False)
    monkeypatch.setattr(mount_table, "read", list)
    home = Home.open(tmp_path / "my home", create=True)
    with local_workspaces(home, 0):
        assert home.workspaces.is_relative_to(tmp_path / place)


def test_resident_memory_counts_if_unique_memory_is_refused(monkeypatch):
    monkeypatch.setattr(resources, "HAS_PROC", False)
    monkeypatch.setattr(psutil.Process, "memory_full_info", Mock(side_effect=psutil.AccessDenied))
    monkeypatch.setattr(psutil.Process, "memory_info", lambda _: SimpleNamespace(rss=12_345))
    assert resources.proportional_bytes([os.getpid()]) == (12_345, 0)


def test_errors_are_sent_with_the_numbers_of_linux(monkeypatch):
    monkeypatch.setattr(errno, "ENOTEMPTY", 66)
    state = Catalogue()
    do(state, write("a/x", "b/y"))
    assert do(state, Rename("a", "b")) == 39


@pytest.mark.parametrize(
    ("name", "linux", "macos"),
    [("EAGAIN", 11, 35), ("ENAMETOOLONG", 36, 63), ("ENOTEMPTY", 39, 66)],
)
def test_errors_are_raised_with_the_local_numbers(monkeypatch, name, linux, macos):
    monkeypatch.setattr(errno, name, macos)
    service = Mock(**{"node.peers.explain.return_value": ""})
    with pytest.raises(OSError, match=rf"\[Errno {macos}\]"):
        FileService._check(service, Outcome(linux, "a"))


def test_an_aborted_process_ends_although_sigio_is_ignored():
    done = python("""
import resource, signal
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
vars(signal).pop("SIGPOLL", None)
signal.signal(signal.SIGIO, signal.SIG_IGN)
from grid.worker.child import stacks
stacks.install(1)
signal.raise_signal(stacks.FATAL_SIGNAL)
""")
    assert done.returncode < 0, done.stderr
    assert "most recent call first" in done.stdout


def test_nfs_is_found_without_proc_and_its_caches_are_waited_out(tmp_path, monkeypatch):
    (mount := tmp_path / "mount").write_text("""#!/bin/sh
echo '/dev/disk3s1s1 on / (apfs, sealed, local, read-only, journaled)
/dev/disk3s5 on /System/Volumes/Data (apfs, local, journaled, nobrowse)
map auto_home on /System/Volumes/Data/home (autofs, automounted, nobrowse)
nas:/ada on /System/Volumes/Data/home/ada (nfs, nodev, automounted)
nas:/lab on /Volumes/lab (old) (nfs)'
""")
    mount.chmod(0o700)
    monkeypatch.setattr(mount_table, "HAS_PROC", False)
    monkeypatch.setattr(mount_table, "MOUNT", str(mount))
    monkeypatch.setattr(mount_table, "_ask_mount", mount_table._ask_mount.__wrapped__)
    monkeypatch.setattr(nfs, "c_function", lambda name: None)
    monkeypatch.setattr(nfs, "time", clock := Mock(monotonic=lambda: 0))
    for folder in ("/Volumes/lab (old)/x", "/home/ada", "/System/Volumes/Data/home/ada/x"):
        assert nfs.is_mounted_at(folder)
    nfs.refresh("/Users/ada", ".grid")
    clock.sleep.assert_not_called()
    nfs.refresh("/home/ada", ".grid")
    clock.sleep.assert_called_once_with(nfs.CACHE_S)


@pytest.mark.parametrize(
    ("system", "address", "is_named"),
    [
        ("darwin", "192.168.1.7", True),
        ("darwin", "203.0.113.7", False),
        ("linux", "192.168.1.7", False),
    ],
)
def test_an_unreachable_neighbour_suggests_the_privacy_setting(
    monkeypatch, system, address, is_named
):
    monkeypatch.setattr(host, "sys", SimpleNamespace(platform=system))
    text = describe((address, 4743), failed_with(errno.EHOSTUNREACH), AtHome())
    assert ("Privacy & Security > Local Network" in text) == is_named


def test_the_fork_server_loads_no_module_that_links_to_a_framework():
    done = python("""
import sys
sys.platform = "darwin"
from grid.worker.child import fork_server
fork_server.preload()
print(*sys.modules)
""")
    loaded = set(done.stdout.split())
    assert "grid.worker.child.worker" in loaded, done.stderr
    assert not loaded & {"urllib.request", "_scproxy", "_tkinter", "psutil", "numpy", "pyarrow"}


FORKS_AS_MAC = """
import os, subprocess, sys
if __name__ == "__main__":
    os.register_at_fork(after_in_child=lambda: setattr(sys, "platform", "darwin"))
    del sys.argv[0]
    exec(open(sys.argv[0]).read(), {"__name__": "__main__", "__file__": sys.argv[0]})

def start(self, args, *more, original=subprocess.Popen.__init__, **options):
    for at in [at for at, word in enumerate(args) if str(word).endswith("/bootstrap.py")]:
        args = [*args[:at], __file__, *args[at:]]
    original(self, args, *more, **options)

subprocess.Popen.__init__ = start
"""
"""A `sitecustomize` for a peer, whose jobs' processes then believe that they run on macOS."""


def test_a_job_says_when_its_commands_ran_on_both_systems(tmp_path):
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(FORKS_AS_MAC)
    (begun := tmp_path / "begun").mkdir()
    with Grid(tmp_path) as grid:
        mac, linux = grid.home(), grid.home()
        mac.wrapper += ["env", "GRID_SANDBOX=off", f"PYTHONPATH={site}:{ROOT}"]
        linux.wrapper += ["env", "GRID_SANDBOX=off"]
        linux.trusts_all = True
        alone = mac.start(slots=1)("submit", "--array", "1-40", "--", "echo", "{}")
        assert (alone.status, "macOS" in alone.err) == (0, False), alone.err
        linux.start(mac.invite, slots=1)
        meet = f"cd {begun}; touch $1; until [ -e 1 -a -e 2 ]; do sleep 0.05; done"
        mixed = mac("submit", "--array", "1-2", mac.script(meet, "meet.sh"), "{}")
        assert mixed.status == 0, mixed.err
        assert "1 of the commands ran on macOS and the others on Linux" in mixed.err
        checked = mac("submit", "--verify", "spot:100%", "--array", "1-4", "--", "echo", "{}")
        assert (checked.status, checked.out) == (0, "1\n2\n3\n4\n"), checked.err
        assert checked.err.count("ran on macOS") <= 1
