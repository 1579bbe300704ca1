"""The shared libraries that a job's compiled files need are sent with it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from grid.packing import notebook, tarball
from grid.packing.commands import programs
from grid.packing.commands.command import Command
from grid.packing.commands.pack import pack_command
from grid.packing.pack import Submission
from grid.packing.packages.resolver import Resolver
from grid.worker.tarball import unpack
from tests.compiler import compile_c, compile_library
from tests.packing.test_pack import desk, members, packed, told, write

pytestmark = pytest.mark.slow


__all__ = ["desk"]

LOADS = "import ctypes\nprint(ctypes.CDLL('./libfront.so').front())"


def core(folder: Path, *options: str) -> str:
    """Build libcore.so.1.2 with its usual links, and return its path."""
    path = folder / "libcore.so.1.2"
    compile_library(path, "int core(void) { return 7; }", "-Wl,-soname,libcore.so.1", *options)
    for name in ("libcore.so.1", "libcore.so"):
        (folder / name).symlink_to(path.name)
    return str(path)


def front(path: Path, *options: str) -> None:
    source = "int core(void); int front(void) { return core(); }"
    compile_library(path, source, "-Wl,--no-as-needed", "-lm", *options)


def output_elsewhere(submission: Submission, desk: Path) -> str:
    """Run the job from a copy of its archive, and return what it prints."""
    folder = desk.parent / "elsewhere/deeper"
    unpack(Path(submission.code), folder)
    command = [sys.executable, folder / submission.script]
    return subprocess.check_output(command, cwd=folder / submission.cwd, text=True)


@pytest.mark.parametrize("inherits", [False, True])
def test_neighbours_travel_transitively_and_system_libraries_stay(
    desk: Path, inherits: bool
) -> None:
    lib = desk.parent / "lib"
    compile_library(lib / ".libs/libdeep.so", "int deep;")
    own = [] if inherits else ["-Wl,-rpath,${ORIGIN}/.libs"]
    needed = core(lib, "-Wl,--no-as-needed", f"-L{lib}/.libs", "-ldeep", *own)
    rpath = "--disable-new-dtags,-rpath,$ORIGIN/../lib/.libs," if inherits else ""
    front(desk / "libfront.so", needed, f"-Wl,{rpath}-rpath,/usr/lib:$ORIGIN/../lib")
    submission = packed(desk, LOADS)
    assert sorted(members(submission)) == [
        "../lib/.libs/libdeep.so",
        "../lib/libcore.so.1",
        "job.py",
        "libfront.so",
    ]
    assert told(submission) == [
        "sent with the job: libfront.so, ../lib/libcore.so.1, ../lib/.libs/libdeep.so"
    ]
    assert output_elsewhere(submission, desk) == "7\n"


def test_module_of_a_local_package_brings_the_folder_beside_the_package(desk: Path) -> None:
    write(desk, "pkg/__init__.py")
    front(desk / "pkg/fast.so", core(desk / "pkg.libs"), "-Wl,-rpath,$ORIGIN/../pkg.libs")
    assert "pkg.libs/libcore.so.1" in members(packed(desk, "import pkg.fast"))


def test_library_that_is_named_without_its_suffix_is_sent(desk: Path) -> None:
    front(desk / "libfront.so", core(desk), "-Wl,-rpath,$ORIGIN")
    submission = packed(desk, "load_library('libfront', '.')")
    assert sorted(members(submission)) == ["job.py", "libcore.so.1", "libfront.so"]


@pytest.mark.parametrize("through", ["run path", "variable"])
def test_library_that_other_machines_would_not_find_is_named_with_the_remedy(
    desk: Path, through: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    needed = core(desk / "lib")
    if through == "variable":
        monkeypatch.setenv("LD_LIBRARY_PATH", "lib", prepend=":")
    absolute = [f"-Wl,-rpath,{desk}/lib"] if through == "run path" else []
    front(desk / "libfront.so", needed, *absolute)
    warning, _ = packed(desk, LOADS).notes
    assert warning.startswith(f"warning: libfront.so needs {desk}/lib/libcore.so.1, ")
    assert warning.endswith("link libfront.so with -Wl,-rpath,'$ORIGIN/lib'")

    front(desk / "libfront.so", needed, *absolute, "-Wl,-rpath,$ORIGIN/lib")
    assert told(packed(desk, LOADS)) == ["sent with the job: libfront.so, lib/libcore.so.1"]


def test_library_that_would_be_loaded_twice_gets_a_warning(desk: Path) -> None:
    front(desk / "libfront.so", core(desk), "-Wl,-rpath,$ORIGIN")
    warning, _ = packed(desk, f"{LOADS}\nctypes.CDLL('./libcore.so')").notes
    assert "libcore.so is sent as a separate copy of the library libcore.so.1" in warning


def test_neighbour_that_does_not_fit_can_be_sent_as_an_input(
    desk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    front(desk / "libfront.so", needed := core(desk), "-Wl,-rpath,$ORIGIN")
    monkeypatch.setattr(tarball, "BYTES_MAX", 1 << 20)
    os.truncate(needed, 2 << 20)
    assert packed(desk, LOADS).notes[-2].endswith("to send it, add --file libcore.so.1")
    submission = packed(desk, LOADS, files=["libcore.so.1"])
    assert (told(submission), submission.lay_out) == (["sent with the job: libfront.so"], True)


def test_compiled_command_brings_its_libraries(desk: Path) -> None:
    source = "int core(void); int main(void) { return core(); }"
    compile_c(desk / "prog", source, core(desk.parent / "lib"), "-Wl,-rpath,$ORIGIN/../lib")
    staging = desk.parent / "command"
    staging.mkdir()
    job = pack_command(Command(programs.program_of(["./prog"]), None), {"name": "prog"}, staging)
    assert told(job) == ["sent with the job: ../lib/libcore.so.1"]
    unpack(Path(job.code), folder := desk.parent / "elsewhere")
    assert subprocess.call([folder / job.cwd / "prog"]) == 7


def test_session_brings_the_libraries_within_its_folder(desk: Path) -> None:
    front(desk / "libfront.so", core(desk / "lib"), "-Wl,-rpath,$ORIGIN/lib")
    front(desk / "far.so", core(desk.parent / "far"), "-Wl,-rpath,$ORIGIN/../far")
    _, notes = notebook.pack(
        [str(desk)], Resolver(), tar := desk.parent / "session.tar", alone=True
    )
    outside = desk.parent / "far/libcore.so.1"
    remedy = "move it into that folder, or install it on each machine"
    assert notes == [f"{outside} is not sent to other peers: it lies outside {desk}/; {remedy}"]
    unpack(tar, folder := desk.parent / "elsewhere")
    command = [sys.executable, "-c", LOADS]
    assert subprocess.check_output(command, cwd=folder / notebook.FOLDER) == b"7\n"


def test_damaged_or_foreign_library_is_only_data(desk: Path) -> None:
    path = desk / "libfront.so"
    front(path, core(desk), "-Wl,-rpath,$ORIGIN")
    machine = os.uname().machine
    assert packed(desk, LOADS).platforms == [f"compiled for Linux {machine}"]
    other = b"\xb7\0" if machine == "x86_64" else b"\x3e\0"
    path.write_bytes(path.read_bytes()[:18] + other + path.read_bytes()[20:100])
    submission = packed(desk, LOADS)
    assert (sorted(members(submission)), submission.platforms) == (["job.py", "libfront.so"], [])
