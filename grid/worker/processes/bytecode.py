"""Compiles the modules that every job imports, so that sandboxed processes start quickly.

uv installs packages and interpreters without bytecode. A sandbox sees them read-only, and can't
cache what it compiles. Without bytecode, every process of every job would take a second to start.
The peer therefore compiles the modules in the background when it starts its first sandbox. It
compiles only its own installation, never a job's files.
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

from grid.worker.processes.sandbox_spec import libraries

# This program reads paths from stdin and compiles those files. It compiles no more files once the
# peer that started it has exited.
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
    """Compile the modules whose bytecode is missing or outdated, at the lowest priority."""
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
    """Return the source files to compile, leaving out folders that can't be written to."""
    grid_folder, *library_folders = libraries().values()
    roots = [
        grid_folder / "api",
        grid_folder / "worker" / "child",
        *library_folders,
        grid_folder / "data",
    ]
    stdlib = Path(sysconfig.get_path("stdlib"))
    # `this.py` serves as a marker. No program imports it, and we compile it last, so its bytecode
    # exists only if the whole standard library has been compiled.
    marker_source = str(stdlib / "this.py")
    sources = []
    for root in [*roots, stdlib] if _is_stale(marker_source) else roots:
        for parent, folders, files in os.walk(root):
            folders[:] = [name for name in folders if name not in UNUSED]
            if os.access(parent, os.W_OK):
                sources += [f"{parent}/{name}" for name in files if name.endswith(".py")]
    return sorted(filter(_is_stale, sources), key=marker_source.__eq__)


def _is_stale(source: str) -> bool:
    try:
        return os.path.getmtime(importlib.util.cache_from_source(source)) < os.path.getmtime(source)
    except OSError:
        return True
