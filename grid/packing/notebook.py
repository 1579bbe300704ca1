"""Packs the packages and modules of a process that has called `grid.connect()`, such as a notebook.

Such a process has no script that could be analysed, so everything on its `sys.path` is packed. The
peer calls `pack` when the process connects.

Workers on the same machine import directly from the process's `sys.path`. Other machines get the
code in two ways:

- Distributions that the package index has with the same files are pinned to their installed
  versions in a lock file, and the other machines install them.
- Everything else is sent as files in a tarball. That covers modules next to the notebook, editable
  installs, private packages, and packages that were installed from this disk.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import tempfile
import threading
import urllib.request
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from http.client import HTTPException
from importlib.metadata import Distribution
from pathlib import Path
from typing import Any

from grid.api.pickling.module_origin import is_installed
from grid.ipc.errors import PackError
from grid.packing import credentials, imports, libraries, tarball
from grid.packing.own_code.import_path import is_peergrid
from grid.packing.packages import pinned
from grid.packing.packages.installed import Installed
from grid.packing.packages.pinned import Packages
from grid.packing.packages.resolver import Request, Resolver
from grid.packing.project import PythonEnvironment
from grid.packing.terms import NamedFiles, Notes
from grid.worker.processes import namesakes
from grid.worker.processes.environment import REFUSED
from grid.worker.processes.indexes import without_credentials

STAND_IN = """\
from grid.api.settings import withheld
withheld.fail(
    f"a task imports {__name__}, which seems to hold a secret and so stays on your machine. "
    "Pass the task the values that it needs"
)
"""
"""The source that replaces a withheld module. A task could catch the error for a missing one."""
FOLDER = "session"
"""The name of the folder in the tarball that holds the modules."""
UNKNOWN_MAX = 8
"""The maximum number of attempts to resolve the lock file. A failed attempt can show that the
package index lacks some distributions. The next attempt omits those.
"""
COMPARED_BYTES_MAX = 16 << 20
"""Comparing a distribution with the index's takes a download, for which the session has to wait.
A larger one is therefore compared by the machines that install it (see `namesakes.py`).
"""
CACHED_S = 1.0
"""The time after which a resolution is assumed to need the package index."""
ANSWER_S_MAX = 3.0
"""The time in which the package index must answer one request for the session to wait for it."""
LOCK_S_MAX = 30.0
"""The longest wait for an index that does answer."""
NEEDED_LOCK_S_MAX = 45.0
"""The longest wait on a machine that runs no tasks. `grid.connect` gives up after 60 s."""
_INSTALLED = re.compile(r"(site|dist)-packages$")
_STANDARD = re.compile(r"(/python\d(\.\d+|\d+\.zip)|/lib-dynload)$")
"""Matches the entries of `sys.path` that hold the standard library."""


def pack(
    path: Sequence[str], resolver: Resolver, target: Path, *, alone: bool, works: bool = True
) -> tuple[str, Notes]:
    """Write a process's modules to `target`, and return its lock file and notes for the user.

    `path` is the process's `sys.path`, and `works` says whether this machine runs tasks. If `alone`
    is true, the grid has no other machine, so no time is spent on resolving packages. The lock file
    then consists of one line that starts with `REFUSED`, which marks it as unusable. No machine
    installs such a lock file, so machines that join later do not run this process's tasks. If it is
    unusable for another reason, the first note says why.
    """
    notes: Notes = []
    sites = [entry for entry in path if _INSTALLED.search(entry)]
    prefix = Path(sites[0] if sites else sys.prefix)
    installed = Installed(
        PythonEnvironment(prefix, Path(sys.executable), resolver.python, (*sites,))
    )
    to_send = [*filter(_is_from_path_or_url, installed.distributions.values())]
    if alone:
        lock = f"{REFUSED}the session began before this peer joined\n"
    else:
        lock = _lock_in_time(installed, to_send, resolver, notes, works=works)
    modules: NamedFiles = {}
    for entry in path:
        if entry not in sites and not _STANDARD.search(entry):
            _add_folder(modules, Path(entry), notes)
    for distribution in to_send:
        _add_distribution(modules, distribution)
    _add_libraries(modules, notes)
    with tempfile.TemporaryDirectory(dir=target.parent) as folder:
        _withhold_secrets(modules, Path(folder), notes)
        _write(modules, target, notes)
    return lock, notes


def _is_from_path_or_url(distribution: Distribution) -> bool:
    # Installers write this file for such a package (PEP 610).
    return bool(distribution.read_text("direct_url.json"))


def _begin(work: Callable[[], Any]) -> Future[Any]:
    """Run `work` in a thread that doesn't delay the peer's exit, and return its future."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="session-lock", daemon=True).start()
    return future


def _ask(url: str) -> None:
    """Return when a server has answered. An error is an answer too, and uv will explain it."""
    with suppress(OSError, ValueError, HTTPException):
        urllib.request.urlopen(url, timeout=LOCK_S_MAX).close()


def _lock_in_time(
    installed: Installed,
    to_send: list[Distribution],
    resolver: Resolver,
    notes: Notes,
    *,
    works: bool,
) -> str:
    """Call `_lock`, but give up on the other machines if the package index is slow.

    The lock file is part of the signed job, so it can't be supplied later. The resolution still
    goes on until the resolver is closed, and a later session finds its result in the cache.

    There are up to three waits, each of which ends as soon as the lock file is ready:

    1. `CACHED_S` is enough for a cached result. A machine that runs no tasks has nothing to fall
       back on, so it waits for `NEEDED_LOCK_S_MAX` instead, and skips the third wait.
    2. Within `ANSWER_S_MAX`, the index must answer a probe, a request for any one package's page.
    3. Only if it has, the resolution gets another `LOCK_S_MAX`.

    Unless the wait is given up, the distributions that the index lacks are appended to `to_send`.
    """
    # The thread gets its own containers, because it may outlive this call.
    not_on_index: list[Distribution] = []
    lock_notes: Notes = []
    lock = _begin(lambda: _lock(installed, not_on_index, resolver, lock_notes))
    if wait([lock], CACHED_S if works else NEEDED_LOCK_S_MAX).not_done:
        index = without_credentials(resolver.machine.default).rstrip("/")
        probe = _begin(lambda: _ask(f"{index}/{min(installed.distributions, default='')}/"))
        wait([lock, probe], ANSWER_S_MAX, "FIRST_COMPLETED")
        if wait([lock], LOCK_S_MAX if works and probe.done() else 0).not_done:
            notes.append(
                f"other peers can't take part, because the package index {index} is slow to "
                "answer, and they need it for this session's packages"
            )
            return f"{REFUSED}the package index was too slow when the session began\n"
    to_send += not_on_index
    notes += lock_notes
    return str(lock.result())


def _lock(
    installed: Installed,
    to_send: list[Distribution],
    resolver: Resolver,
    notes: Notes,
) -> str:
    """Return the lock file.

    A distribution that the default index doesn't offer, or only with other files, is added to
    `to_send`. If resolving fails for another reason, add a note and return a lock file that no
    machine accepts.
    """
    to_pin = {
        name: each
        for name, each in installed.distributions.items()
        if not _is_from_path_or_url(each)
    }
    for _ in range(UNKNOWN_MAX):
        pins = [f"{name}=={distribution.version}" for name, distribution in sorted(to_pin.items())]
        if not pins:
            return ""
        try:
            # `complete` says that the pins list every package, so no dependencies are added.
            packages = resolver.attempt(Request(pins, complete=True))
        except PackError as error:
            # The cause is uv's error, which names the unknown packages only in its text.
            why = error.message
            uv_error = str(error.__cause__ or error)
        else:
            # Only packages from PyPI or this machine's default index (`is_default`) are pinned.
            public = _as_installed(installed, [*filter(resolver.is_default, packages)], resolver)
            to_send += [to_pin[each.name] for each in packages if each not in public]
            comments = [
                namesakes.comment(each.name, to_pin[each.name])
                for each in public
                if installed.is_from_wheel(each.name) and _is_large(installed, each.name)
            ]
            return "".join([*map(pinned.lock_line, public), *comments])
        unknown = [
            name
            for name in to_pin
            if re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w.-]*\w)", uv_error)
        ]
        if not unknown:
            break
        to_send += [to_pin.pop(name) for name in unknown]
    notes.append(
        f"other peers can't take part, because they can't install this session's packages: {why}"
    )
    return f"{REFUSED}the session's packages could not be locked\n"


def _as_installed(installed: Installed, packages: Packages, resolver: Resolver) -> Packages:
    """Return the index's `packages` except those whose installed files differ."""
    compared = {
        name
        for name in pinned.names_in(packages)
        if installed.is_from_wheel(name) and not _is_large(installed, name)
    }
    private = compared - installed.public(compared, resolver, packages).keys()
    return [each for each in packages if each.name not in private]


def _is_large(installed: Installed, name: str) -> bool:
    return installed.size([name]) > COMPARED_BYTES_MAX


def _add_folder(modules: NamedFiles, folder: Path, notes: Notes) -> None:
    """Add the modules in one folder of `sys.path`, except those that an earlier folder shadows."""
    if not folder.is_dir() or is_peergrid(folder):
        return
    shadowed_names = {name.partition("/")[0] for name in modules}
    for entry in sorted(folder.iterdir()):
        top = entry.name.partition(".")[0]
        is_module = entry.suffix in (".py", ".so") or (
            entry.is_dir() and (entry / "__init__.py").exists()
        )
        if not top.isidentifier() or not is_module or entry.name in shadowed_names:
            continue
        try:
            files = imports.module_files(folder, top) if entry.is_dir() else [entry]
        except PackError as error:
            notes.append(f"{error.message}, so other peers don't get it: move data out of it")
            continue
        modules.update({file.relative_to(folder).as_posix(): file for file in files})


def _add_distribution(modules: NamedFiles, distribution: Distribution) -> None:
    """Add the files of a distribution that can't be installed from an index."""
    for file in distribution.files or ():
        path = Path(str(distribution.locate_file(file)))
        if ".." in file.parts or "__pycache__" in file.parts or not path.is_file():
            continue
        if file.name.startswith("__editable__") and file.suffix == ".py":
            _add_editable(modules, path)
        elif file.suffix != ".pth":
            modules.setdefault(file.as_posix(), path)


def _add_editable(modules: NamedFiles, finder: Path) -> None:
    """Add the packages of an editable install, which setuptools lists in the module `finder`."""
    mapping = re.search(
        r"^MAPPING[^=]*= (\{.*\})$",
        finder.read_text(encoding="utf-8", errors="replace"),
        re.MULTILINE,
    )
    for name, place in ast.literal_eval(mapping[1]).items() if mapping else ():
        path = Path(place) if Path(place).exists() else Path(f"{place}.py")
        if path.exists():
            # A package's name may differ from its folder's, so replace the folder in each path.
            # With {"a.b": "/p/src"}, the file /p/src/x.py is packed as a/b/x.py.
            top = name.replace(".", "/")
            files = imports.module_files(path.parent, path.stem)
            prefix_length = len(str(path.with_suffix("")))
            modules.update({top + file.as_posix()[prefix_length:]: file for file in files})


def _add_libraries(modules: NamedFiles, notes: Notes) -> None:
    """Add the shared libraries that compiled modules need, at their places beside those modules."""
    # Group the compiled modules by the folder from which they are imported, which is the path
    # without the name in the tarball. Only a library below that folder has a place in the tarball.
    folders: dict[str, list[str]] = {}
    for name, path in modules.items():
        # An installed distribution lists its libraries among its own files.
        is_users_module = str(path).endswith(f"/{name}") and not is_installed(str(path))
        if is_users_module and libraries.LIBRARY.search(name):
            folders.setdefault(str(path).removesuffix(name), []).append(str(path))
    for folder, files in folders.items():
        for library in libraries.neighbours(files, Path(folder), notes):
            if library.startswith(folder):
                modules.setdefault(library.removeprefix(folder), Path(library))
            else:
                notes.append(
                    f"{library} is not sent to other peers: it lies outside {folder}; "
                    "move it into that folder, or install it on each machine"
                )


def _withhold_secrets(modules: NamedFiles, folder: Path, notes: Notes) -> None:
    """Remove the files that the gate withholds, and name them. `folder` is for a stand-in."""
    stand_in = folder / "stand_in.py"
    stand_in.write_text(STAND_IN)
    os.utime(stand_in, (0, 0))
    gate = credentials.Gate()
    for name, path in [*modules.items()]:
        if gate.admits(str(path)):
            continue
        if name.endswith(".py"):
            modules[name] = stand_in
        else:
            del modules[name]
    if gate.withheld:
        notes.append(
            f"not sent to other peers, as they may hold secrets: {', '.join(gate.withheld)}. "
            "Pass the tasks the values that they need"
        )


def _write(modules: NamedFiles, target: Path, notes: Notes) -> None:
    """Write the tarball. If there is not enough room, the largest files are left out."""
    sizes = {name: path.stat().st_size for name, path in modules.items()}
    # `fit` takes the smallest files first.
    taken, _ = tarball.fit(sizes, tarball.BYTES_MAX)
    if omitted := sizes.keys() - taken:
        path = modules[min(omitted, key=lambda name: (sizes[name], name))]
        notes.append(
            "this session's modules exceed the size limit, "
            f"so {path} and all larger files are not sent to other peers, "
            "where tasks that need them fail: move large files out of the modules' folders"
        )
    files = {f"{FOLDER}/{name}": modules[name] for name in sorted(taken)}
    tarball.write(target, [FOLDER], files)
