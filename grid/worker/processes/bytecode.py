"""Compiles the modules that all jobs import, since a sandbox can't save what it compiles.

uv installs packages and interpreters without bytecode. Each process of each job would then take a
second to start. Only the peer's own installation is compiled here, never anything of a job's.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Final

import trio

from grid.worker.processes.enclosure import libraries

COMPILE: Final = """
import compileall, os, sys
peer = os.getppid()
os.nice(19)
for path in sys.stdin.buffer.read().split(b"\\0"):
    if os.getppid() == peer:
        compileall.compile_file(os.fsdecode(path), quiet=2)
"""
UNUSED: Final = (
    "site-packages",
    "dist-packages",
    "test",
    "tests",
    "idlelib",
    "lib2to3",
    "turtledemo",
    "__pycache__",
)


async def compile_missing() -> None:
    """Compile what has no bytecode, or an older one, with processor time that nobody else wants."""
    if sources := await trio.to_thread.run_sync(_stale):
        command = [sys.executable, "-I", "-S", "-c", COMPILE]
        with contextlib.suppress(OSError):
            names = os.fsencode("\0".join(sources))
            await trio.run_process(
                command,
                stdin=names,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                check=False,
            )


def _stale() -> list[str]:
    own, *others = libraries().values()
    roots = [own / "api", own / "worker" / "child", *others, own / "data"]
    standard = Path(sysconfig.get_path("stdlib"))
    last = str(standard / "this.py")  # nobody imports it, so it tells whether all were compiled
    found = []
    for root in [*roots, standard] if _is_stale(last) else roots:
        for parent, folders, files in os.walk(root):
            folders[:] = [name for name in folders if name not in UNUSED]
            if os.access(parent, os.W_OK):
                found += [f"{parent}/{name}" for name in files if name.endswith(".py")]
    return sorted(filter(_is_stale, found), key=last.__eq__)


def _is_stale(source: str) -> bool:
    try:
        return os.path.getmtime(importlib.util.cache_from_source(source)) < os.path.getmtime(source)
    except OSError:
        return True
