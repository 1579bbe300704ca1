"""The entry point of a fork server, the process that forks a job's workers and its driver.

The peer runs this file with the job's interpreter:

    PYTHON -S -s -P -X utf8 bootstrap.py KEY=VALUE...

The job's environment need not contain this project's package, `peergrid`, and the job must not see
the peer's other packages. Before it imports anything else, this script therefore sets up exactly
what can be imported:

- The standard library, plus either the job's environment (`site=FOLDER`, `prefix=FOLDER`) or the
  import path of the user's own process (`path=FOLDER`).
- The `grid` package, always from the peer's installation. `grid=FOLDER` names its parent folder.
- The libraries that `grid` needs, such as `cloudpickle`, from the peer's installation, but only if
  the job's environment lacks them (`fallback=NAME=FOLDER`).

The argument `control=FD` is the descriptor of the socket to the peer, and each `preload=MODULE`
names a module to import before the first fork. With arguments of the form `shell=WORD`, this file
runs a shell job's server instead (see `grid.worker.child.shell`), and with `calls=WORD` a worker
for the calls that are made in such a job.

The -S option stops Python from running the `site` module, so this script does that module's work
itself. Interpreters that a job starts through multiprocessing get the same imports (see
`Spawning`).

Between an upgrade and the peer's restart, the running peer starts this file too, so its path and
arguments must not change.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


class FolderFinder:
    """An import finder for specific top-level packages. Other packages that lie in the same folders
    are not made importable.
    """

    def __init__(self, folders: dict[str, str]) -> None:
        self._folders = folders

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find a module if it is one of our packages. Python's import system calls this method."""
        folder = self._folders.get(name)
        return None if folder is None else PathFinder.find_spec(name, [folder], target)


class Spawning:
    """An import hook that patches three modules as soon as they are imported.

    `multiprocessing.spawn` is patched to install our finders in each new interpreter. `subprocess`
    is patched not to pass `OWN_OPTIONS` to new interpreters. `fsspec.registry` is given `grid://`,
    the file system that the grid's machines share.
    """

    def __init__(self, own: dict[str, str], fallback: dict[str, str]) -> None:
        self._install_arguments = own, fallback

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec that patches the module after loading it, or None for any other module."""
        patch = {
            "multiprocessing.spawn": self._patch_spawn,
            "subprocess": _drop_options,
            "fsspec.registry": _register,
        }.get(name)
        spec = PathFinder.find_spec(name, path, target) if patch is not None else None
        if patch is None or spec is None or spec.loader is None:
            return None
        loader: Any = spec.loader
        load = loader.exec_module

        def exec_module(module: Any) -> None:
            load(module)
            patch(module)

        loader.exec_module = exec_module
        return spec

    def _patch_spawn(self, module: Any) -> None:
        from grid.api import patches

        def add(call: patches.Call) -> None:
            # If a standard pool starts this process, tell the user that it uses one machine.
            if hints := sys.modules.get("grid.api.pool_hints"):
                hints.process_starts()
            if call.error is None:
                # The argument `name` is "ignore" when multiprocessing starts its fork server. That
                # server would import the job's script before our finders are installed, so remove
                # the keys that make it do so.
                if call.argument(0, "name") == "ignore":
                    call.result.pop("init_main_from_path", None)
                    call.result.pop("init_main_from_name", None)
                # The result is pickled and sent to the new interpreter. In a worker, `__main__` is
                # a `TaskMain`, which shows that a task is starting that interpreter.
                call.result["grid"] = _InstallOnUnpickle(
                    *self._install_arguments, type(sys.modules["__main__"]).__name__ == "TaskMain"
                )

        patches.observe("multiprocessing.spawn.get_preparation_data", after=add)


OWN_OPTIONS = ("-S", "-s", "-P")
"""The options of this interpreter that must not be passed to a new interpreter, because they would
keep it from finding its installed packages.
"""


def _drop_options(module: Any) -> None:
    from grid.api import patches

    def dropping(options: Callable[[], list[str]]) -> Callable[[], list[str]]:
        return lambda: [option for option in options() if option not in OWN_OPTIONS]

    patches.replace("subprocess._args_from_interpreter_flags", dropping)


def _register(registry: Any) -> None:
    """Register grid:// with fsspec. fsspec normally finds it through peergrid's package metadata,
    but the job's environment need not contain that metadata.
    """
    registry.register_implementation("grid", "grid.data.filesystem.GridFileSystem", clobber=True)


class _InstallOnUnpickle:
    """An object that calls `install` when it is unpickled by a new multiprocessing interpreter."""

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
"""True if this is a new interpreter that a task has started."""


def install(own: dict[str, str], fallback: dict[str, str], by_task: bool = False) -> None:
    """Install finders for the packages in `own` and `fallback`, which map names to folders.

    The packages in `own` take precedence over all others. Those in `fallback` are the last resort.
    """
    global started_by_task
    started_by_task = by_task
    sys.meta_path[:0] = [FolderFinder(own), Spawning(own, fallback)]
    sys.meta_path.append(FolderFinder(fallback))


def prepare(arguments: list[str]) -> int:
    """Set up imports as the arguments say. Return the descriptor of the socket to the peer."""
    values_by_key: dict[str, list[str]] = {}
    for argument in arguments:
        key, _, value = argument.partition("=")
        values_by_key.setdefault(key, []).append(value)
    fallback = dict(value.split("=", 1) for value in values_by_key.get("fallback", ()))
    install({"grid": values_by_key["grid"][0]}, fallback)
    if prefix := values_by_key.get("prefix", [""])[0]:
        sys.prefix = sys.exec_prefix = prefix
    if "path" in values_by_key:
        sys.path[:] = values_by_key["path"]

    # Because of -S, importing `site` has no side effects.
    import site

    site.setquit()
    site.setcopyright()
    site.sethelper()
    for folder in values_by_key.get("site", ()):
        # Python 3.15 skips the .pth files of a folder that it knows to be on the path. So we pass
        # the folder as unknown, and remove the second entry that this may append.
        entries = sys.path.count(folder)
        site.addsitedir(folder, set(sys.path) - {folder})
        if 0 < entries < sys.path.count(folder):
            places_from_end = sys.path[::-1].index(folder)
            del sys.path[-1 - places_from_end]
    return int(values_by_key["control"][0])


def _values_of(key: str) -> list[str]:
    return [each.removeprefix(f"{key}=") for each in sys.argv if each.startswith(f"{key}=")]


def main() -> None:
    """Run the fork server. In each forked child, continue with that child's main function."""
    # Imports leave so little garbage that collecting it would only delay the job. Each child
    # enables the collector again.
    gc.disable()
    control_fd = prepare(sys.argv[1:])
    if words := _values_of("shell"):
        from grid.worker.child.shell import server

        gc.enable()
        server.run_as_command(words)
    if words := _values_of("calls"):
        from grid.worker.child.shell.calls import inner

        gc.enable()
        inner.main(words)
    modules = _values_of("preload")
    sys.argv[:] = [""]

    from grid.worker.child import fork_server

    child_main = fork_server.serve(control_fd, modules)
    # The child runs from here, outside the fork server's loop, so it exits like any Python program.
    sys.exit(child_main())


if __name__ == "__main__":
    main()
