"""Tests that only the platform layer and the sandbox use Linux-only names.

On Windows, the package must print advice instead of crashing.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys

import pytest

from tests import PATIENCE_S
from tests.platform.bare.sitecustomize import LINUX_ONLY, LINUX_ONLY_IN_C
from tests.program import ROOT

pytestmark = pytest.mark.slow


MAY_USE_LINUX = (
    "grid/platform/",
    "grid/worker/sandbox/",
    # This only checks whether it runs on Windows.
    "cli/__init__.py",
    # This is copied into wheels, so it can't import the platform layer, and has its own fallback.
    "grid/packing/editable_hook.py",
)
NAME = re.compile("|".join([*LINUX_ONLY.values(), LINUX_ONLY_IN_C, "epoll", "madvise"]))
PATH = re.compile(r"/(proc|sys)/.|/dev/(shm|fd)\b")
"""Matches a file in a Linux-only folder. The folder's name alone does not match, because portable
code may name the folder in order to avoid it.
"""
SUSPECT = re.compile(rf"sys\.platform|platform\.system|/(proc|sys|dev)/|\b({NAME.pattern})\b")
"""Matches the text of every module that `linux_only` could object to. The others aren't parsed."""


def linux_only(source: str) -> list[str]:
    """Return a module's uses of Linux-only names and paths, and its checks of the platform."""
    found = []
    for node in ast.walk(ast.parse(source)) if SUSPECT.search(source) else ():
        match node:
            case ast.Attribute(value=ast.Name(id="sys"), attr="platform") | ast.Attribute(
                ast.Name(id="platform"), "system"
            ):
                found.append(ast.unparse(node))
            case ast.Attribute(attr=name) | ast.alias(name=name) if NAME.fullmatch(name):
                found.append(name)
            case ast.Constant(value=str(text)) if NAME.fullmatch(text) or PATH.match(text):
                found.append(text)
            case ast.JoinedStr(values=[ast.Constant(value="/proc/" | "/sys/"), _, *_]):
                found.append(ast.unparse(node))
    return found


@pytest.mark.parametrize(
    "source",
    [
        "os.memfd_create('x')",
        "from os import sched_getaffinity",
        "getattr(os, 'O_PATH', 0)",
        "open('/proc/self/maps')",
        "open(f'/proc/{pid}')",
        "libc.prctl(1, 9)",
        "sys.platform == 'linux'",
    ],
)
def test_the_search_finds_each_way_to_use_linux(source):
    assert linux_only(source)


def test_linux_only_names_stay_in_the_platform_layer_and_the_sandbox():
    paths = [
        str(path.relative_to(ROOT))
        for package in ("grid", "cli", "dht")
        for path in (ROOT / package).rglob("*.py")
    ]
    found = {
        path: linux_only((ROOT / path).read_text())
        for path in paths
        if not path.startswith(MAY_USE_LINUX)
    }
    assert {path: names for path, names in found.items() if names} == {}, (
        "give these a fallback in grid/platform"
    )


@pytest.mark.parametrize("program", ["import grid", "from cli.main import main; main(['--help'])"])
def test_windows_is_pointed_to_wsl2(program):
    windows = "import os, sys; sys.platform = 'win32'; del os.environb, os.fork; sys.modules.update(fcntl=None, resource=None)"
    done = subprocess.run(
        [sys.executable, "-c", f"{windows}\n{program}"],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    (line,) = done.stderr.splitlines()
    assert (done.returncode, done.stdout) == (1, "")
    assert "WSL2" in line
