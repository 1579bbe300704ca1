"""The first code in a zygote, run as `PYTHON -S -s -P -X utf8 bootstrap.py KEY=VALUE...`.

It decides what the job's processes can import, before anything else is imported:

- the standard library, and the job's environment (`site=`, `prefix=`) or the caller's path
  (`path=`);
- `grid`, always from the peer's own installation (`grid=` names the folder that holds the package);
- `cloudpickle`, `msgspec` and `fsspec`, from the peer if the environment has none
  (`fallback=NAME=FOLDER`).

New interpreters that these processes start with multiprocessing find the same (`Spawning`). With
-S, Python does not run `site`, so what that does for a program is done here.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


class FolderFinder:
    """Finds the top-level packages it was given, each in its folder, and nothing else there."""

    def __init__(self, folders: dict[str, str]) -> None:
        self._folders = folders

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Part of the import protocol."""
        folder = self._folders.get(name)
        return None if folder is None else PathFinder.find_spec(name, [folder], target)


class Spawning:
    """Finds the modules that start new interpreters, and has these find what a program's own would.

    multiprocessing.spawn tells them what `install` was told; subprocess doesn't pass on the options
    that only this one has.
    """

    def __init__(self, own: dict[str, str], fallback: dict[str, str]) -> None:
        self._told = own, fallback

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Part of the import protocol."""
        change = {
            "multiprocessing.spawn": self._tell,
            "subprocess": _drop_options,
            "fsspec.registry": _register,
        }.get(name)
        spec = PathFinder.find_spec(name, path, target) if change is not None else None
        if change is None or spec is None or spec.loader is None:
            return None
        loader: Any = spec.loader
        load = loader.exec_module

        def exec_module(module: Any) -> None:
            load(module)
            change(module)

        loader.exec_module = exec_module
        return spec

    def _tell(self, module: Any) -> None:
        from grid.api import patches

        def add(call: patches.Call) -> None:
            if call.error is None:
                # the fork server would run the script before it could import this
                if call.argument(0, "name") == "ignore":
                    call.result.pop("init_main_from_path", None)
                    call.result.pop("init_main_from_name", None)
                call.result["grid"] = _Told(
                    *self._told, type(sys.modules["__main__"]).__name__ == "TaskMain"
                )

        patches.observe("multiprocessing.spawn.get_preparation_data", after=add)


OWN_OPTIONS = ("-S", "-s", "-P")
"""Of this interpreter: with them, another one finds no installed packages."""


def _drop_options(module: Any) -> None:
    from grid.api import patches

    def dropping(options: Callable[[], list[str]]) -> Callable[[], list[str]]:
        return lambda: [option for option in options() if option not in OWN_OPTIONS]

    patches.replace("subprocess._args_from_interpreter_flags", dropping)


def _register(registry: Any) -> None:
    """Do what our entry point does elsewhere: these processes don't see the peer's metadata."""
    registry.register_implementation("grid", "grid.data.filesystem.GridFileSystem", clobber=True)


class _Told:
    """Installs the finders in a new interpreter, which unpickles this first."""

    def __init__(self, *arguments: Any) -> None:
        self._arguments = arguments

    def __reduce__(self) -> tuple[Any, ...]:
        lines = (
            "import importlib.util, sys",
            f"spec = importlib.util.spec_from_file_location('grid_bootstrap', {__file__!r})",
            "sys.modules['grid_bootstrap'] = module = importlib.util.module_from_spec(spec)",
            "spec.loader.exec_module(module)",
            f"module.install(*{self._arguments!r})",
        )
        return exec, ("\n".join(lines), {})


started_by_task = False
"""Whether this is a new interpreter that a task started."""


def install(own: dict[str, str], fallback: dict[str, str], by_task: bool = False) -> None:
    """Have these packages found, each in its folder: `own` first of all, `fallback` last."""
    global started_by_task
    started_by_task = by_task
    sys.meta_path[:0] = [FolderFinder(own), Spawning(own, fallback)]
    sys.meta_path.append(FolderFinder(fallback))


def prepare(arguments: list[str]) -> int:
    """Set up importing as the arguments say. Return the control socket's descriptor."""
    control = -1
    own: dict[str, str] = {}
    fallback: dict[str, str] = {}
    path: list[str] = []
    sites: list[str] = []
    prefix = ""
    for argument in arguments:
        key, _, value = argument.partition("=")
        if key == "control":
            control = int(value)
        elif key == "grid":
            own["grid"] = value
        elif key == "fallback":
            name, _, folder = value.partition("=")
            fallback[name] = folder
        elif key == "path":
            path.append(value)
        elif key == "site":
            sites.append(value)
        elif key == "prefix":
            prefix = value
    install(own, fallback)
    if prefix:
        sys.prefix = sys.exec_prefix = prefix
    if path:
        sys.path[:] = path

    import site  # with -S this defines functions and does nothing

    site.setquit()
    site.setcopyright()
    site.sethelper()
    known = set(sys.path)
    for folder in sites:
        site.addsitedir(folder, known)
    return control


def main() -> None:
    """Become a zygote; in a forked child, become that child."""
    control = prepare(sys.argv[1:])
    sys.argv[:] = [""]

    from grid.worker.child import zygote

    become = zygote.serve(control)
    sys.exit(become())  # at the bottom of the stack: a child ends as any Python program does


if __name__ == "__main__":
    main()
