"""The sandbox by itself, around small programs: with each bubblewrap that this machine has."""

from __future__ import annotations

import errno
import os
import re
import signal
import socket
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from grid.worker.sandbox import launcher, probe, seccomp, visible
from grid.worker.sandbox.sandbox import LAUNCHER, Sandbox
from grid.worker.sandbox.shares import resolved
from tests.e2e.grids import tree
from tests.program import until

pytestmark = pytest.mark.slow


PYTHON = os.path.realpath(sys.executable)
TRY = """
import errno, os
def tried(call, *arguments):
    try:
        call(*arguments)
        print("ok")
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


@pytest.fixture
def bwrap() -> str:
    if probe.probe().why:
        pytest.skip(f"no sandbox here: {probe.probe().why}")
    return probe.probe().bwrap


def inside(sandbox: Sandbox, folder: Path, code: str, **options: Any) -> list[str]:
    """Return the words that the code prints."""
    with sandbox.command(
        [PYTHON, "-S", "-c", TRY + code], folder, programs=[PYTHON], **options
    ) as command:
        done = subprocess.run(
            command.argv,
            pass_fds=command.fds,
            env={},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.usefixtures("bwrap")
@pytest.mark.parametrize("which", [0, -1], ids=["system", "packaged"])
def test_not_even_root_changes_the_machine(which: int, tmp_path: Path) -> None:
    """Each attempt would change nothing if it succeeded."""
    code = """
for path in ("/dev/null", 0, "/proc/version", "/usr", "/", "/dev"):
    tried(os.chmod, path, os.stat(path).st_mode & 0o777)
tried(os.open, "/proc/sys/kernel/core_pattern", os.O_WRONLY)
for path in ("/etc/shadow", "/etc/ssh", "/etc/ssl/private", "/etc/pip.conf", "/run/dbus", "/proc/1/exe"):
    tried(os.lstat, path)
tried(os.open, "/tmp/setuid", os.O_CREAT, 0o4755)
print(*{line.split()[1] for line in open("/proc/self/status") if line.startswith(("CapEff", "CapPrm"))})
"""
    found = inside(Sandbox(probe.candidates()[which]), tmp_path, code)
    assert "ok" not in found[:7]
    assert found[7:] == [*["ENOENT"] * 6, "EPERM", "0" * 16]


def test_home_stays_hidden_below_a_shared_folder(bwrap: str, tmp_path: Path) -> None:
    home = tmp_path / "lab" / "state" / "home"
    home.mkdir(parents=True)
    (home / "identity").touch()
    (tmp_path / "lab" / "data").mkdir()
    (tmp_path / "link").symlink_to("lab")
    code = f"""
os.chdir("{tmp_path}/link")
tried(open, "state/home/identity")
tried(os.rename, "state", "moved")
tried(open, "data/new", "w")
tried(open, "../new", "w")
tried(open, "new", "w")
"""
    sandbox = Sandbox(
        bwrap, hidden=[home], shares=resolved([f"{tmp_path}/link:rw", f"{tmp_path}/lab/data"])
    )
    assert inside(sandbox, home / "workspace", code) == ["ENOENT", "EBUSY", "EROFS", "EROFS", "ok"]
    assert (tmp_path / "lab" / "new").exists()


def test_share_for_one_owner_is_hidden_from_others_even_in_a_plain_share(
    bwrap: str, tmp_path: Path
) -> None:
    ada, bob = b"\xaa" * 20, b"\xbb" * 20
    folders = [tmp_path / "lab/people/ada", tmp_path / "apart"]
    for folder in folders:
        folder.mkdir(parents=True)
        (folder / "plans").touch()
    texts = [f"{tmp_path}/lab:rw", *(f"{folder}:rw@{ada.hex()}" for folder in folders)]
    sandbox = Sandbox(bwrap, shares=resolved(texts))
    code = "".join(f"tried(open, '{folder}/plans', 'r+')\n" for folder in folders)
    assert inside(sandbox.for_job(is_trusted=False, owner=ada), tmp_path / "a", code) == ["ok"] * 2
    code += f"tried(os.rename, '{tmp_path}/lab/people', '{tmp_path}/lab/moved')"
    for name, other in ("b", sandbox.for_job(is_trusted=True, owner=bob)), ("none", sandbox):
        assert inside(other, tmp_path / name, code) == ["ENOENT", "ENOENT", "EBUSY"]


def test_no_setgid_program_is_left_in_a_shared_folder(bwrap: str, tmp_path: Path) -> None:
    (group := tmp_path / "lab" / "group").mkdir(parents=True)
    group.chmod(0o2775)
    (group / "program").touch()
    code = f"""
os.chdir("{group}")
tried(os.open, "new", os.O_CREAT, 0o2755)
tried(os.mknod, "node", 0o102755)
for mode in (0o2700, 0o6755, 0o2755):
    tried(os.chmod, "program", mode)
tried(os.chmod, os.open("program", os.O_RDONLY), 0o2755)
tried(os.chmod, ".", 0o2770)
"""
    sandbox = Sandbox(bwrap, shares=resolved([f"{group.parent}:rw"]))
    assert inside(sandbox, tmp_path / "workspace", code) == ["EPERM"] * 7
    assert [path.stat().st_mode & 0o6000 for path in group.iterdir()] == [0]


def test_a_trusted_job_changes_and_copies_a_groups_folders(bwrap: str, tmp_path: Path) -> None:
    (group := tmp_path / "lab" / "group").mkdir(parents=True)
    group.chmod(0o2775)
    code = f"""
import shutil
os.chdir("{group}")
tried(os.chmod, ".", 0o2770)
tried(shutil.copytree, ".", "../copy")
tried(os.open, "new", os.O_CREAT, 0o4755)
"""
    sandbox = Sandbox(bwrap, shares=resolved([f"{group.parent}:rw"]))
    assert inside(sandbox, tmp_path / "work", code, allows_setgid=True) == ["ok", "ok", "EPERM"]
    assert [path.stat().st_mode & 0o7777 for path in group.parent.iterdir()] == [0o2770] * 2


def test_startup_files_are_empty_and_writable_unless_they_are_shared(
    bwrap: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home := tmp_path / "ada").mkdir()
    (home / ".bashrc").write_text("secret")
    (home / ".profile").write_text("shared")
    monkeypatch.setenv("HOME", str(home))
    code = f"""
with open("{home}/.bashrc", "a") as file:
    file.write("added")
for path in {visible.STARTUP_FILES}:
    print(open(path.replace("~", "{home}")).read())
"""
    sandbox = Sandbox(bwrap, shares=resolved([f"{home}/.profile"]))
    assert inside(sandbox, tmp_path / "workspace", code) == ["added", "shared"]
    assert (home / ".bashrc").read_text() == "secret"


def test_programs_in_a_home_come_without_its_credentials(
    bwrap: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown = [".cargo/bin/tool", ".local/share/tools/a/bin/a", ".local/share/tools/a/lib/a.so"]
    hidden = [".cargo/credentials.toml", ".local/share/keyrings/login", ".ssh/id"]
    home = tmp_path / "ada"
    for name in (*shown, *hidden):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).touch()
    (home / ".local/bin").mkdir()
    (home / ".local/bin/a").symlink_to(home / shown[1])
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("PATH", f"{home}:{home}/.cargo/bin:{home}/.local/bin:.:/")
    code = f"os.chdir('{home}'); print(*filter(os.path.exists, {shown + hidden}))"
    assert inside(Sandbox(bwrap), tmp_path / "workspace", code) == shown


def test_only_a_trusted_job_sees_personal_folders_on_path(
    bwrap: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public = ["opt/bin/tool", "ada/shared/bin/tool"]
    personal = ["ada/bin/a", "ada/linked/a", "ada/tool/bin/a", "home/bob/bin/a", "disk/bin/a"]
    for name in (*public, *personal):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "into").symlink_to("ada/linked")
    (tmp_path / "ada/out").symlink_to("../disk/bin")
    (tmp_path / "opt/bin/a").symlink_to(tmp_path / "ada/tool/bin/a")
    folders = ["opt/bin", "ada/shared/bin", "ada/bin", "into", "home/bob/bin", "ada/out"]
    folders = [str(tmp_path / name) for name in folders]
    monkeypatch.setenv("HOME", str(tmp_path / "ada"))
    monkeypatch.setenv("PATH", ":".join(folders))
    sandbox = Sandbox(bwrap, shares=resolved([f"{tmp_path}/ada/shared"]))
    code = f"os.chdir('{tmp_path}'); print(*filter(os.path.exists, {public + personal}))"
    assert inside(sandbox.for_job(is_trusted=True), tmp_path / "trusted", code) == public + personal
    assert inside(sandbox.for_job(is_trusted=False), tmp_path / "untrusted", code) == public
    variables = sandbox.for_job(is_trusted=False).variables(dict(os.environ), PYTHON)
    assert variables["PATH"].split(":") == folders[:2]


def test_drives_of_windows_are_personal() -> None:
    assert visible.is_in_a_home("/mnt/c/Windows/System32")
    assert not visible.is_in_a_home("/mnt/cluster/bin")


@pytest.mark.parametrize("network", [False, True])
def test_network_never_includes_abstract_sockets(bwrap: str, tmp_path: Path, network: bool) -> None:
    if network and launcher.libc.syscall(launcher.LANDLOCK_CREATE_RULESET, None, 0, 1) < 6:
        pytest.skip("this kernel's Landlock has no scopes")
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.socket(socket.AF_UNIX) as abstract,
    ):
        abstract.bind("")
        abstract.listen()
        code = f"""
import _socket as socket
tried(socket.socket().connect, ("localhost", {server.getsockname()[1]}))
tried(socket.socket(socket.AF_UNIX).connect, {abstract.getsockname()!r})
tried(socket.socket, 40)  # vsock leads to the hypervisor from any namespace
"""
        found = inside(Sandbox(bwrap), tmp_path, code, network=network)
    assert found == [*(["ok", "EPERM"] if network else ["ECONNREFUSED"] * 2), "EAFNOSUPPORT"]


@pytest.mark.parametrize("gpus", [False, True])
def test_gpus_pass_only_when_asked_for(
    bwrap: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gpus: bool
) -> None:
    if not os.path.exists("/dev/fuse"):
        pytest.skip("no device here can stand in for a GPU")
    monkeypatch.setattr(visible, "GPU_DEVICES", ("/dev/fus?",))
    code = """
tried(os.stat, "/dev/fuse")
tried(os.open, "/proc/self/comm", os.O_WRONLY)
print(os.access("/proc/sys/kernel/core_pattern", os.W_OK))
"""
    found = inside(Sandbox(bwrap), tmp_path, code, gpu=gpus)
    assert found == [*(["ok", "ok"] if gpus else ["ENOENT", "EROFS"]), "False"]


def test_probe_passes_over_a_broken_bubblewrap_or_says_why(
    bwrap: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = tmp_path / "bwrap"
    broken.write_text("#!/bin/sh\necho 'bwrap: no namespaces' >&2; exit 1")
    broken.chmod(0o755)
    monkeypatch.setattr(probe, "candidates", lambda: (str(broken), bwrap))
    assert probe.probe() == (bwrap, "", "")
    monkeypatch.setattr(probe, "candidates", lambda: (str(broken),))
    assert probe.probe()[:2] == ("", "bwrap: no namespaces")


def verdict(machine: str, architecture: int, number: int, *arguments: int) -> int:
    """Run the filter as the kernel would."""
    data = struct.pack("<II7Q", number, architecture, 0, *arguments, *[0] * (6 - len(arguments)))
    code, at, value = list(struct.iter_unpack("<HBBI", seccomp.program(machine))), 0, 0
    while True:
        operation, yes, no, constant = code[at]
        at += 1
        if operation == 0x06:
            return int(constant)
        if operation == 0x20:
            (value,) = struct.unpack_from("<I", data, constant)
        else:
            at += (
                yes
                if {0x15: value == constant, 0x25: value > constant, 0x45: value & constant}[
                    operation
                ]
                else no
            )


@pytest.mark.parametrize(("machine", "foreign"), [("x86_64", 0x40000003), ("aarch64", 0x40000028)])
def test_filter_has_no_way_around(machine: str, foreign: int) -> None:
    own, column = seccomp.ARCHITECTURES[machine], list(seccomp.ARCHITECTURES).index(machine)

    def error(name: str, *arguments: int) -> int:
        return verdict(machine, own, seccomp.NUMBERS[name][column] or 0, *arguments) & 0xFFFF

    assert verdict(machine, foreign, 1) == 0x80000000
    assert verdict(machine, own, 0x40000000 + 272) & 0xFFFF == errno.ENOSYS  # x32
    assert (
        error("ioctl", 0, 1 << 32 | 0x5412)
        == error("clone", 0x10000011)
        == error("keyctl")
        == errno.EPERM
    )
    assert error("ioctl", 0, 0x5413) == error("clone", 0x3D0F00) == error("socket", 2, 1, 6) == 0
    assert error("openat", 0, 0, os.O_RDONLY, 0o7777) == 0


@pytest.mark.parametrize(
    ("column", "header"), [(0, "x86_64-linux-gnu/asm/unistd_64.h"), (1, "asm-generic/unistd.h")]
)
def test_numbers_are_those_of_the_kernel(column: int, header: str) -> None:
    path = Path("/usr/include", header)
    if not path.exists():
        pytest.skip("the kernel's headers are not installed")
    known = {
        name: int(number)
        for name, number in re.findall(r"#define __NR(?:3264)?_(\w+)\s+(\d+)", path.read_text())
    }
    for name, numbers in seccomp.NUMBERS.items():
        # new ones are alike everywhere
        assert known.get(name, numbers[0] if numbers[0] > 423 else None) == numbers[column], name


@pytest.mark.parametrize("network", [False, True])
def test_sandboxes_dont_all_have_the_same_process_ids(
    bwrap: str, tmp_path: Path, network: bool
) -> None:
    if not os.path.exists("/proc/sys/kernel/ns_last_pid"):
        pytest.skip("this kernel can't be told where process ids begin")
    ids = (
        inside(Sandbox(bwrap), tmp_path, "print(os.getpid())", network=network) for _ in range(6)
    )
    first = next(ids)
    assert any(other != first for other in ids)


def test_own_name_is_known_without_a_name_server(
    bwrap: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    system, _, *rest = os.uname()
    monkeypatch.setattr(os, "uname", lambda: os.uname_result((system, "only-in-dns", *rest)))
    code = "import socket; print(*map(socket.gethostbyname, ['only-in-dns', 'localhost']))"
    assert inside(Sandbox(bwrap), tmp_path, code) == ["127.0.1.1", "127.0.0.1"]


def test_bubblewrap_outlives_the_launchers_helper() -> None:
    """Else it would end half way, and leave its child waiting for ever. This stands in for it."""
    code = """
import os, runpy, sys
fork, first = os.fork, os.getpid()
os.fork = lambda: fork() if os.getpid() == first else os._exit(0)
options = runpy.run_path(sys.argv[1])["start_helper"](os.getppid(), 0, [])
os.execv(sys.executable, [sys.executable, "-S", "-c", f"import os; os.write({options[1]}, b'info')"])
"""
    subprocess.run([PYTHON, "-S", "-c", code, LAUNCHER], check=True)


@pytest.mark.parametrize("killed", ["bubblewrap", "the peer"])
@pytest.mark.clocks("failures")
def test_nothing_is_left_of_a_sandbox_that_was_starting(bwrap: str, killed: str) -> None:
    read, write = os.pipe()  # holds bubblewrap between making its child and letting that go on
    held = [bwrap, "--unshare-user", "--unshare-pid", "--userns-block-fd", str(read), "true"]
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as peer,
        open(read, "rb"),
        open(write, "wb"),
    ):
        argv = [PYTHON, "-IS", str(LAUNCHER), str(peer.pid), "0", "--", *held]
        with subprocess.Popen(argv, pass_fds=[read], start_new_session=True) as process:
            until(
                lambda: (
                    os.path.samefile(f"/proc/{process.pid}/exe", bwrap)
                    and len(tree(process.pid)) > 1
                ),
                "it has a child",
            )
            started = tree(process.pid)
            try:
                assert len(started) == 2, "the helper would be killed with the tree"
                (peer if killed == "the peer" else process).kill()
                until(lambda: not any(pid.lives for pid in started), "all of it ends")
            finally:
                for pid in started:
                    pid.send(signal.SIGKILL)
