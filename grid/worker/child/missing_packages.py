"""Tells the user when a job with `--as-is` looks for a package that it had at home, but lacks here.

A library that fails to import an optional package usually goes on without it, and may then compute
something else. The job therefore carries the names of the modules in the user's environment. A
finder at the end of `sys.meta_path` is asked only for modules that nothing else provides, so it
sees exactly the failed lookups. It finds nothing itself, and so changes no import.
"""

from __future__ import annotations

import re
import sys
import traceback
from typing import Any

import msgspec

from grid.api.folders import outside_writes


class _Watcher:
    """A finder that warns of the lookups of the user's packages."""

    def __init__(self, package_by_module: dict[str, str]) -> None:
        self._package_by_module = package_by_module

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Take note of a module that no other finder has. Python's import system calls this."""
        # A program may have appended finders of its own, which may yet find the module.
        if name in self._package_by_module and not self._is_found_later(name):
            _warn(self._package_by_module[name])

    def find_distributions(self, context: Any = None) -> tuple[()]:
        """Take note of a package whose metadata is missing. `importlib.metadata` calls this."""
        name = re.sub(r"[-_.]+", "-", getattr(context, "name", None) or "").lower()
        if name in self._package_by_module.values():
            from importlib.metadata import MetadataPathFinder

            if not any(MetadataPathFinder().find_distributions(context)):
                _warn(name)
        return ()

    def _is_found_later(self, name: str) -> bool:
        finders: list[Any] = sys.meta_path
        later = finders[finders.index(self) + 1 :]
        return any(each.find_spec(name, None) for each in later if hasattr(each, "find_spec"))


def watch(path: str) -> None:
    """Begin to watch. The file at `path` maps the user's modules to their packages."""
    with open(path, "rb") as file:
        sys.meta_path.append(_Watcher(msgspec.json.decode(file.read())))


def _warn(package: str) -> None:
    """Warn of a lookup, unless the grid's own code is trying an optional package."""
    modules = (
        str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe())
    )
    asker = next((each for each in modules if each != __name__ and "importlib" not in each), "")
    if not asker.startswith("grid.") or asker.startswith("grid.worker.child."):
        outside_writes.current.warn(
            f"the job looked for the package {package}, which your environment has but the job "
            "lacks. If the result depends on it, add it with --with"
        )
