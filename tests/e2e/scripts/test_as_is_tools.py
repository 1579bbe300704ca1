"""Submits the tools and the commands of an active environment with `--as-is`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from tests.e2e.grids import Peer, runs
from tests.e2e.scripts.test_projects import peer
from tests.packing.projects import environment
from tests.packing.test_pack import write

pytestmark = pytest.mark.slow

__all__ = ["peer"]

TOOL = """\
import os, sys
def main():
    is_script = "grid.worker.child.driver" in sys.modules
    print(open(sys.argv[-1][::-1]).read(), os.environ["GRID_AS_IS"], is_script)
if __name__ == "__main__":
    main()
"""
FILES = {
    "labtool.py": TOOL,
    "labtool-1.dist-info/RECORD": "",
    "labtool-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: labtool\nVersion: 1\n",
    "labtool-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "labtool-1.dist-info/entry_points.txt": "[console_scripts]\nlab-tool = labtool:main\n",
    "labtool-1.dist-info/direct_url.json": '{"url": "file:///labtool", "dir_info": {}}',
}


@pytest.mark.parametrize(
    ("line", "is_script"),
    [
        ("lab-tool --jobs 2 atad", True),
        ("-- lab-tool atad", True),
        ("-m labtool atad", True),
        ("-- python -m labtool atad", True),
        ("-- sh -c 'python -m labtool atad'", False),
        ("--each-value atad -- lab-tool {}", False),
    ],
)
def test_the_job_has_the_packages_and_the_project(
    peer: Peer, tmp_path: Path, line: str, is_script: bool
) -> None:
    prefix = tmp_path / "env"
    site = environment(prefix)
    for name, text in FILES.items():
        write(site, name, text)
    write(site, "labtool-1.dist-info/RECORD", "".join(f"{name},,\n" for name in FILES))
    write(prefix, "bin/lab-tool", f"#!{prefix}/bin/python\nimport labtool\nlabtool.main()\n")
    write(peer.folder, "data", "found")
    done = peer("submit", "--as-is", *shlex.split(line), VIRTUAL_ENV=str(prefix))
    runs(done, f"found 1 {is_script}\n")
    assert "warning" not in done.err
