"""Compiles an environment's packages to bytecode, while jobs are already using the environment.

Jobs see an environment read-only, so without bytecode each of their processes would compile what it
imports. Compiling large packages takes minutes on a busy machine, and no job should wait for that.

- No job writes bytecode that another job uses. The compiler runs in a sandbox of its own, and runs
  none of the packages' code, unless the interpreter itself is one of them.
- The compiler writes only to a staging folder. The peer then moves the regular files from there
  into the environment, and follows no link in either tree.
- Bytecode holds neither the environment's path nor its source's time. It is therefore equal in all
  environments, and stays valid when a source is replaced with a link to an equal file.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from grid.storage import trees

NOT_COMPILED: Final = r"/site-packages/(?!.*/site-packages/).+/tests/"
"""The pattern of files that get no bytecode: the packages' own tests, which jobs rarely import.
They are about half of the source of NumPy, SciPy and pandas.
"""
_COMPILE: Final = """
import importlib.util, os, py_compile, re, sys, warnings
root, staging, skipped = sys.argv[1:]
os.nice(19)
warnings.simplefilter("ignore")
mode = py_compile.PycInvalidationMode.UNCHECKED_HASH
for parent, _, names in os.walk(os.path.join(root, "lib")):
    for source in (os.path.join(parent, name) for name in names if name.endswith(".py")):
        cached = importlib.util.cache_from_source(source)
        if not re.search(skipped, source) and not os.path.exists(cached):
            target = os.path.join(staging, os.path.relpath(cached, root))
            try:
                py_compile.compile(source, target, os.path.relpath(source, root), True, -1, mode)
            except Exception:
                pass  # Packages contain files that are not meant to be compiled.
"""


def command(python: str, root: Path, staging: Path) -> list[str]:
    """Return the command that writes the missing bytecode of `root` to the same paths in `staging`.

    uv could compile too, but it would run the packages' `.pth` files.
    """
    return [python, "-I", "-S", "-B", "-c", _COMPILE, str(root), str(staging), NOT_COMPILED]


def move(staging: Path, root: Path) -> None:
    """Move the bytecode into the read-only folder `root`. Raises OSError or TooDeepError."""
    with trees.opened(staging, "") as top:
        names = [name for name, status in trees.walk(top) if stat.S_ISREG(status.st_mode)]
    folders: dict[str, list[str]] = {}
    for name in names:
        package, _, file = name.rpartition("/__pycache__/")
        if package and "/" not in file:
            folders.setdefault(package, []).append(file)
    for package, files in folders.items():
        # A package may have a link or a file where a folder is needed. It then gets no bytecode.
        with contextlib.suppress(NotADirectoryError, FileNotFoundError):
            _move_files(files, staging, root, package)


def _move_files(files: list[str], staging: Path, root: Path, package: str) -> None:
    with _writable(root, package) as parent, contextlib.suppress(FileExistsError):
        os.mkdir("__pycache__", 0o555, dir_fd=parent)
    cache = f"{package}/__pycache__"
    with _writable(staging, cache) as source, _writable(root, cache) as target:
        for file in files:
            os.rename(file, file, src_dir_fd=source, dst_dir_fd=target)


@contextlib.contextmanager
def _writable(base: Path, name: str) -> Iterator[int]:
    """Open a folder below `base`, and let its owner write to it until the block ends."""
    with trees.opened(base, name) as folder:
        mode = stat.S_IMODE(os.fstat(folder).st_mode)
        os.fchmod(folder, mode | stat.S_IWUSR)
        try:
            yield folder
        finally:
            os.fchmod(folder, mode)
