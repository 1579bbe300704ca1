"""A shell imports the project's packages from its own folder."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from uv import find_uv_bin

from tests.e2e.shells.desks import Desk, Shell, piped

pytestmark = pytest.mark.slow

BACKEND = """
import pathlib, tomllib, zipfile

def build_wheel(folder, *_, **__):
    project = tomllib.loads(pathlib.Path("pyproject.toml").read_text())
    name, tool = project["project"]["name"], project["tool"]["test"]
    info = f"{name}-1.0.dist-info"
    source = pathlib.Path(tool["source"])
    texts = {
        f"{tool['package']}/{path.relative_to(source)}": path.read_text()
        for path in source.rglob("*.*") if path.suffix in (".py", ".txt")
        and not path.name.startswith(("_version", "private"))
    }
    texts[f"{tool['package']}/built.py"] = "BY = 'the build'"
    texts[f"{info}/METADATA"] = f"Metadata-Version: 2.1\\nName: {name}\\nVersion: 1.0\\n"
    texts[f"{info}/WHEEL"] = "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n"
    texts[f"{info}/entry_points.txt"] = f"[console_scripts]\\nrun-{name} = lab:main\\n"
    texts[f"{info}/RECORD"] = "".join(f"{each},,\\n" for each in texts)
    with zipfile.ZipFile(f"{folder}/{name}-1.0-py3-none-any.whl", "w") as wheel:
        for each, text in texts.items():
            wheel.writestr(each, text)
    return f"{name}-1.0-py3-none-any.whl"
"""
"""A build backend that needs no index, generates a module, and leaves out the ignored ones."""
PYPROJECT = """
[project]
name = "{name}"
version = "1.0"
dependencies = {dependencies}
[build-system]
requires = []
build-backend = "backend"
backend-path = ["."]
[tool.test]
source = "{source}"
package = "{package}"
"""
WORKSPACE = """
[tool.uv.workspace]
members = ["tools"]
[tool.uv.sources]
tools = { workspace = true }
"""
LAB = """
import importlib.metadata, pathlib
from company.tools import RATE
from lab import _version, built

def main():
    data = pathlib.Path(__file__).with_name("data.txt").read_text()
    print("old", RATE, data, _version.TEXT, built.BY, importlib.metadata.version("lab"))
"""


def write_workspace(root: Path) -> None:
    """Write a locked project in src/, and a member whose folder has another name."""
    texts = {
        ".gitignore": "_version.py\nprivate.py\ndata/\n",
        "pyproject.toml": WORKSPACE
        + PYPROJECT.format(name="lab", dependencies=["tools"], source="src/lab", package="lab"),
        "backend.py": BACKEND,
        "src/lab/__init__.py": LAB,
        "src/lab/_version.py": "TEXT = 'ignored'",
        "src/lab/data.txt": "old",
        "src/lab/gone.py": "",
        "src/lab/private.py": "",
        "tools/pyproject.toml": PYPROJECT.format(
            name="tools", dependencies=[], source="lib", package="company/tools"
        ),
        "tools/backend.py": BACKEND,
        "tools/lib/__init__.py": "RATE = 'old'",
        "notebooks/notes.md": "",
        "data/customers.csv": "id\n",
    }
    for name, text in texts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    lock = [find_uv_bin(), "lock", "--offline", "--python", sys.executable]
    for words in lock, ["git", "init", "-q"], ["git", "add", "-A"]:
        subprocess.run(words, cwd=root, check=True)


def test_edits_take_effect_from_a_subfolder_of_a_workspace(desk: Desk) -> None:
    root = desk.laptop.folder
    write_workspace(root)
    desk.laptop.folder = root / "notebooks"
    lines = """
        cd ..; run-lab
        sed -i s/old/newer/ src/lab/__init__.py src/lab/data.txt tools/lib/__init__.py
        rm src/lab/gone.py; cd /
        run-lab
        env -i "$(command -v python)" -I -c 'import lab; lab.main()'
        python -c 'import lab.gone' 2>&1 | tail -1
        python -c 'import lab.private' 2>&1 | tail -1
        exit
    """
    done = piped(desk.laptop, "--tag", "machine:ws", data=lines.encode())
    assert done.stdout.decode().splitlines() == [
        "old old old ignored the build 1.0",
        "newer newer newer ignored the build 1.0",
        "newer newer newer ignored the build 1.0",
        "ModuleNotFoundError: No module named 'lab.gone'",
        "ModuleNotFoundError: No module named 'lab.private'",
    ], done.stderr
    opening = done.stderr.decode().splitlines()[0]
    assert "--file ../data" in opening, done.stderr
    assert not (root / "src/lab/built.py").exists()


@pytest.mark.parametrize("has_git", [True, False])
def test_edits_at_home_reach_the_packages_above_the_folder(desk: Desk, has_git: bool) -> None:
    root = desk.laptop.folder
    write_workspace(root)
    if not has_git:
        shutil.rmtree(root / ".git")
    desk.laptop.folder = root / "notebooks"
    with Shell(desk.laptop, "shell") as shell:
        shell.ready()
        (root / "src/lab/gone.py").unlink()
        (root / "src/lab/sub").mkdir()
        (root / "src/lab/sub/new.py").write_text("")
        (root / "src/lab/notes.csv").write_text("")
        (root / "tools/lib/__init__.py").write_text("RATE = 'saved'")
        arrived = "python -c 'import lab.sub.new' && run-lab | grep -q saved"
        shell.run(f"until {arrived} && test ! -e ../src/lab/gone.py; do sleep 0.05; done")
        assert "old saved old ignored the build" in shell.run("run-lab")
        assert "notes.csv" not in shell.run("ls ../src/lab")
        shell.press("exit\r")
        assert shell.finish() == 0
