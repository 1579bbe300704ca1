"""Tests what identifies a release, and what is packed for a host."""

from __future__ import annotations

import subprocess
from importlib import metadata

import pytest

import grid
from cli.adding import release
from grid.ipc.control_client import ControlError

pytestmark = pytest.mark.slow


def test_release_is_identified_by_its_code_and_not_by_its_caches(tmp_path, monkeypatch):
    monkeypatch.setattr(grid, "__file__", str(tmp_path / "grid/__init__.py"))
    (tmp_path / "cli/__pycache__").mkdir(parents=True)

    def digest_with(name, text):
        (tmp_path / "cli" / name).write_text(text)
        return release.identity.__wrapped__()[0]

    first = digest_with("main.py", "1")
    assert digest_with("__pycache__/main.pyc", "") == digest_with(".main.py.swp", "") == first
    assert digest_with("main.py", "2") != first


def test_other_platform_gets_the_same_versions_and_peergrid_is_never_asked_for(monkeypatch):
    asked = {}

    def run(words, cwd, **options):
        asked.update(words=words, pins=(cwd / "pins.txt").read_text().split())
        return subprocess.CompletedProcess(words, 1, "", "error: no\n  index")

    monkeypatch.setattr(subprocess, "run", run)
    with pytest.raises(ControlError, match="aarch64-manylinux_2_28: error: no index"):
        release.tarball("cpython-312-aarch64-linux-gnu", "3.12", "aarch64", "2.28")
    assert f"sniffio=={metadata.version('sniffio')}" in asked["pins"]
    assert not [pin for pin in asked["pins"] if pin.startswith("pytest")]
    assert not [word for word in asked["words"] if word.startswith(("peergrid", "dask"))]


@pytest.mark.parametrize(
    ("abi", "machine", "glibc", "target"),
    [
        ("darwin", "x86_64", "", "x86_64-apple-darwin"),
        ("i386-linux-gnu", "x86_64", "2.36", "i386-manylinux_2_36"),
        ("arm-linux-gnueabihf", "aarch64", "2.36", "arm-manylinux_2_36"),
        ("powerpc64le-linux-gnu", "ppc64le", "2.28", "ppc64le-manylinux_2_28"),
        ("x86_64-linux-musl", "x86_64", "", "x86_64-unknown-linux-musl"),
        ("freebsd", "arm64", "", "aarch64-unknown"),
    ],
)
def test_host_never_gets_binaries_for_another_processor(abi, machine, glibc, target, monkeypatch):
    def download(folder, python, target, is_free_threaded):
        raise LookupError(target)

    # This machine is a Mac with an ARM processor.
    monkeypatch.setattr(release.sysconfig, "get_config_var", lambda name: "cpython-312-darwin")
    monkeypatch.setattr(release.platform, "machine", lambda: "arm64")
    monkeypatch.setattr(release.platform, "libc_ver", lambda: ("", ""))
    monkeypatch.setattr(release, "_download", download)
    with pytest.raises(LookupError, match=f"^{target}$"):
        release.tarball(f"cpython-312-{abi}", "3.12", machine, glibc)


@pytest.mark.parametrize(("own", "hosts", "wanted"), [("", "t", "3t"), ("t", "", "3+gil")])
def test_host_gets_wheels_for_its_own_kind_of_build(own, hosts, wanted, monkeypatch):
    def run(words, **options):
        raise LookupError(words[words.index("--python") + 1])

    monkeypatch.setattr(release.sys, "abiflags", own)
    monkeypatch.setattr(release.subprocess, "run", run)
    with pytest.raises(LookupError) as raised:
        release.tarball(f"cpython-314{hosts}-s390x-linux-gnu", "3.14", "s390x", "2.36")
    assert raised.value.args == (wanted,)
