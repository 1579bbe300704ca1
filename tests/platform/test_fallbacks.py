"""Each function of the platform layer keeps its contract, with Linux's facilities and without."""

from __future__ import annotations

import fcntl
import os
import socket
import stat
import subprocess
import sys

import pytest

from grid.platform import features, files, memory, processes, resources, sockets
from tests import PATIENCE_S

pytestmark = pytest.mark.slow


ON_LINUX = features.HAS_PROC


@pytest.fixture(params=["native", "fallback"], autouse=True)
def native(request, monkeypatch):
    if request.param == "fallback":
        monkeypatch.setattr(features, "FORCED", True)
        monkeypatch.setattr(processes, "_waitid", None)
        monkeypatch.setattr(memory, "has_memfd", lambda: False)
        monkeypatch.setattr(files, "_DESCRIPTORS", "/dev/fd")
        for module in (features, files, resources, sockets):
            monkeypatch.setattr(module, "HAS_PROC", False)
    return ON_LINUX and request.param == "native"


def test_anonymous_file_has_no_name_and_a_memfd_keeps_its_size(native, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda-forge's Python
    with open(memory.anonymous_file("test", fixed_size=32), "r+b") as file:
        assert file.read() == bytes(32)
        assert (os.fstat(file.fileno()).st_nlink, os.get_inheritable(file.fileno())) == (0, False)
        if native:
            with pytest.raises(PermissionError):
                file.truncate(0)


def test_copy_starts_at_the_offset_and_ends_with_the_source(tmp_path):
    (tmp_path / "source").write_bytes(b"0123456789")
    with open(tmp_path / "source", "rb") as source, open(tmp_path / "target", "wb") as target:
        counts = [
            files.copy_some(source.fileno(), target.fileno(), offset, 4) for offset in (2, 8, 10)
        ]
    assert (counts, (tmp_path / "target").read_bytes()) == ([4, 2, 0], b"234589")


def test_rights_are_granted_to_the_entry_itself_and_not_through_a_link(tmp_path):
    (locked := tmp_path / "locked").mkdir(0o010)
    (tmp_path / "link").symlink_to("locked")
    folder = os.open(tmp_path, os.O_DIRECTORY)
    files.grant_rights(folder, "link", stat.S_IFDIR, stat.S_IRWXU)
    assert stat.S_IMODE(locked.stat().st_mode) == 0o010
    files.grant_rights(folder, "locked", stat.S_IFDIR, stat.S_IRWXU)
    assert stat.S_IMODE(locked.stat().st_mode) == 0o710
    os.close(folder)


def test_open_files_are_listed_with_their_modes(tmp_path):
    path = tmp_path.resolve() / "file"
    with open(path, "a"), open(path):
        found = sorted(files.open_files(str(path)))
    assert found == [(str(path), path.stat().st_ino, mode) for mode in (os.O_RDONLY, os.O_WRONLY)]


def test_sync_flushes_the_drives_cache_where_fsync_does_not(monkeypatch):
    calls = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "fcntl", lambda *arguments: calls.append(arguments))
        patch.setattr(os, "fsync", calls.append)
        files.sync(7)
    assert calls == [7 if features.FORCED else (7, 51)]


def test_socket_in_a_deep_folder_is_reached(tmp_path):
    (folder := tmp_path / ("deep" * 40)).mkdir()
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        with sockets.short_address(folder, "control.sock") as address:
            server.bind(address)
        server.listen()
        with sockets.short_address(folder, "control.sock") as address:
            client.connect(address)
        assert not os.path.exists(address)
    assert (folder / "control.sock").is_socket()


def test_umask_is_read_and_left_as_it_was():
    before = os.umask(0o027)
    found = processes.umask()
    assert (found, os.umask(before)) == (0o027, 0o027)


def test_memory_of_a_child_is_counted_until_it_ends():
    program = "data = b'x' * (40 << 20); print(flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-S", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        assert child.pid in resources.tree(os.getpid())
        assert 40 << 20 < resources.own_bytes(child.pid) < 60 << 20
        assert 40 << 20 < sum(resources.proportional_bytes([child.pid])) < 60 << 20
        assert processes.may_have_children()
        child.communicate(b"\n", PATIENCE_S)
    assert (resources.tree_bytes(child.pid), resources.proportional_bytes([child.pid])) == (
        0,
        (0, 0),
    )
