"""Nothing is imported once a process may see other files than it did at its start."""

import subprocess
import sys
from pathlib import Path

import pytest

from grid.worker.sandbox.sandbox import LAUNCHER

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the sandbox")


def printed(script: str, *arguments: Path) -> str:
    return subprocess.check_output([sys.executable, "-c", script, *arguments], text=True)


def test_mount_tables_are_read_without_an_import(tmp_path: Path) -> None:
    table = tmp_path / "mountinfo"
    table.write_bytes(rb"2 1 0:5 / /a\040b\134040 rw - tmpfs none rw")
    script = """
import os, runpy, sys
from grid.platform import mount_table
guard = runpy.run_path(sys.argv[1])
mount_table.read_kernel_file = lambda path: open(sys.argv[2], "rb").read()
sys.meta_path.clear()
print(*guard["read_table"](os.open(sys.argv[2], os.O_RDONLY)), mount_table.read()[0].path)
"""
    assert printed(script, LAUNCHER.with_name("mount_guard.py"), table) == "/a b\\040 /a b\\040\n"


def test_the_launcher_can_import_nothing_when_it_forks_its_helper() -> None:
    script = """
import os, runpy, sys
def fork():
    try:
        import colorsys
    except ImportError:
        print("refused")
    sys.exit()
os.fork = fork
sys.argv = [sys.argv[1], str(os.getpid()), "0", "--", "bwrap"]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
    assert printed(script, LAUNCHER) == "refused\n"
