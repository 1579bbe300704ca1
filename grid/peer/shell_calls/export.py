"""Describes a shell's code, files and variables for other machines, and keeps its secrets back.

Only modules and added packages are sent with their contents. Of all other files, the machines get
the names, sizes and times. Each method that finds a reason for tasks to stay raises `StaysError`.
"""

from __future__ import annotations

import mmap
import os
import re
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from grid.api.channel.requests import Requests
from grid.api.settings import withheld
from grid.api.settings.standard import PER_MACHINE_VARIABLES
from grid.ipc import terminal, wire
from grid.ipc.ambient import is_ambient
from grid.ipc.control_client import PLACE_VARIABLE
from grid.ipc.inherited_variables import Code, is_plain, is_secret
from grid.ipc.masking import SECRET_CHARS_MIN, forms_of, secret_forms
from grid.ipc.phrases import format_size
from grid.ipc.secrets import has_login
from grid.platform.files import SHARED_MEMORY
from grid.worker.child.shell.calls.orders import Entry, Listing, Process, Scan, StaysError
from grid.worker.child.shell.layer import SITES

ENTRIES_MAX: Final = 50_000
"""The most files and folders that are listed. Each worker needs about a second to create them."""
CODE_BYTES_MAX: Final = 2 << 30
"""The limit on the modules, and again on the added packages, which every helper downloads."""
WITH_HINT: Final = "Name large packages with --with when you open a shell"
MODULE_SUFFIXES: Final = ".py", ".so", ".dylib"
UNLISTED: Final = "__pycache__", ".venv"
"""The contents of these folders are left out, because they are large or change all the time."""
OWN_VARIABLES: Final = (
    "PYTHONPATH",
    terminal.CALLS,
    PLACE_VARIABLE,
    "GRID_SHELL_SCHEDULER",
    "GRID_OFFLINE_SHELL",
    "GRID_UV",
)
"""These variables describe the shell's machine."""


class Export:
    """The view that other machines get of one process. `origin` is that process's description."""

    def __init__(self, setup: wire.Setup, origin: dict[str, Any]) -> None:
        self._origin = origin
        self._variables: dict[str, str] = origin["variables"]
        self._has_own_python = not Path(origin["prefix"]).is_relative_to(setup.spool)
        # The folder has another path while the shell runs, as under `--resumable`.
        up = os.curdir if setup.in_place else os.path.relpath(setup.code, setup.workdir)
        self._root = os.path.normpath(os.path.join(self._variables[terminal.FOLDER], up))
        self._site = str(next(Path(origin["prefix"]).glob(SITES), ""))
        self._home = self._variables.get("HOME", "")
        self._temporary = self._variables.get("TMPDIR", "/tmp")
        sealed = (setup.env[name] for name in setup.sealed)
        self._secrets = [
            *forms_of(value for value in sealed if len(value) >= SECRET_CHARS_MIN),
            *secret_forms(self._variables, self._variables),
            *forms_of(each for each in self._variables.values() if has_login(os.fsencode(each))),
        ]
        self._later_secrets = Path(origin["shell"], terminal.SECRETS)
        self._archives: dict[str, tuple[Listing, wire.Fetch]] = {}
        """The latest archive of each folder, with the entries that it holds."""
        self._withheld: list[str] = []
        """The variables that stay in the shell because of their values, and not of their names."""
        self.process = Process(
            key=os.urandom(8).hex(),
            setup=_worker_setup(setup, origin),
            variables=self._changed_variables(setup),
            path=origin["path"],
            root=self._root,
            site=self._site,
            start_folder=self._variables[terminal.FOLDER],
            host=setup.peer,
        )

    def _changed_variables(self, setup: wire.Setup) -> dict[bytes, bytes | None]:
        """Return the variables that differ from the job's, with markers in place of secrets."""
        names = [
            name
            for name in {**setup.env, **self._variables}
            if self._variables.get(name) != setup.env.get(name)
            and name not in (*PER_MACHINE_VARIABLES, *OWN_VARIABLES, *setup.pinned)
        ]
        present = {os.fsencode(name): os.fsencode(text) for name, text in self._variables.items()}
        sendable = withheld.replace_secrets(present, ())
        changed: dict[bytes, bytes | None] = {}
        for name in map(os.fsencode, names):
            text = sendable.get(name)
            is_withheld = text and (self._has_secret(text) or not self._may_send(os.fsdecode(name)))
            changed[name] = None if is_withheld else text
            if name in present and changed[name] is None:
                changed[withheld.MARK + name] = b""
        return changed

    def _may_send(self, name: str) -> bool:
        """Return False for a variable from the shell that is neither its machine's nor plain."""
        value = self._variables[name]
        is_own = name not in self._origin["from_shell"]
        is_harmless = is_plain(name, value, self._root, self._origin["cwd"])
        if is_own or is_harmless or is_ambient(name, value):
            return True
        if not is_secret(name, value):
            self._withheld.append(name)
        return False

    def _has_secret(self, data: bytes | mmap.mmap) -> bool:
        secrets = [*map(os.fsencode, self._secrets)]
        if self._later_secrets.exists():
            later = set(self._later_secrets.read_bytes().split(b"\0"))
            secrets += (text for text in later if len(text) >= SECRET_CHARS_MIN)
        return any(data.find(secret) >= 0 for secret in secrets)

    def check_secrets(self, data: bytes) -> None:
        """Make sure that a pickle or a blob holds no secret."""
        if self._has_secret(data):
            raise StaysError("would take a secret along, as in a global variable")

    def check_paths(self, data: bytes) -> None:
        """Make sure that a pickle has no absolute path of the shell, which C code could use."""
        own_folders = (*filter(None, self._origin["path"]), self._origin["prefix"])
        for folder in {self._root, self._home, self._temporary, "/tmp", SHARED_MEMORY} - {"", "/"}:
            for match in re.finditer(re.escape(os.fsencode(folder)) + rb"/[\w./-]*", data):
                path = os.fsdecode(match[0])
                is_code = path.endswith(MODULE_SUFFIXES) or path in own_folders
                if not is_code:
                    raise StaysError(f"name {path}")

    def check_lookups(self, paths: list[str]) -> None:
        """Make sure that the shell has no files at the paths that tasks have sought elsewhere."""
        for path in paths:
            here = path.format(home=self._home, temporary=self._temporary)
            if os.path.isfile(here) or any(files for _, _, files in os.walk(here)):
                raise StaysError(f"use {here}")

    def scan(self, requests: Requests) -> Scan:
        """Store the shell's present code in the job. This may raise GridError or OSError too."""
        if self._has_own_python:
            raise StaysError(f"need the packages in {self._origin['prefix']}")
        self.check_secrets(self.process.setup.inherited)
        listing = _list(self._root)
        # Nothing would see what a task reads or writes through such a link on another machine.
        for link in (Path(self._root, name) for name, entry in listing.items() if entry.target):
            if not Path(os.path.realpath(link)).is_relative_to(os.path.realpath(self._root)):
                raise StaysError(f"may use the link {link.name}, which leads out of the folder")
        modules = {
            name: entry
            for name, entry in listing.items()
            if name.endswith(MODULE_SUFFIXES) and stat.S_ISREG(entry.mode)
        }
        packages = self._archive(requests, self._site, _list(self._site))
        return Scan(listing, self._archive(requests, self._root, modules), packages)

    def _archive(self, requests: Requests, folder: str, entries: Listing) -> wire.Fetch:
        """Store these entries of a folder as a tar file, unless they are unchanged."""
        files = {name: entry for name, entry in entries.items() if not stat.S_ISDIR(entry.mode)}
        if folder not in self._archives or self._archives[folder][0] != files:
            if sum(entry.size for entry in files.values()) > CODE_BYTES_MAX:
                limit = format_size(CODE_BYTES_MAX)
                raise StaysError(f"may need over {limit} of modules or added packages. {WITH_HINT}")
            path = requests.spool_path()
            with tarfile.open(path, "w", dereference=True) as archive:
                for name in files:
                    archive.add(os.path.join(folder, name), name, recursive=False)
            with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as data:
                size = len(data)
                if self._has_secret(data):
                    os.unlink(path)
                    raise StaysError("may need a module that holds a secret")
                # A marker stops a task that asks for a name, but such a library copies them all.
                code = Code([bytes(data)] if self._withheld and folder == self._root else [])
                if code.has_settings_library and (names := [*filter(code.names, self._withheld)]):
                    os.unlink(path)
                    raise StaysError(f"may read the variable {names[0]}")
            name = requests.ask(lambda number: wire.Put(number, path)).text
            self._archives[folder] = files, wire.Fetch(0, name, size, (self.process.host,))
        return self._archives[folder][1]


def _worker_setup(setup: wire.Setup, origin: dict[str, Any]) -> wire.Setup:
    """Return the first message to a worker elsewhere, whose machine fills in the rest."""
    return wire.Setup(
        role="worker",
        job=setup.job,
        job_name=setup.job_name,
        peer="",
        seed=origin["seed"],
        script=origin["script"],
        argv=(),
        workdir=origin["cwd"],
        spool="",
        inherited=bytes.fromhex(origin["inherited_elsewhere"]),
        logged=False,
    )


def _list(root: str) -> Listing:
    """Return all that lies below a folder, with each folder before its contents."""
    listing: Listing = {}
    for entry in _walk(root):
        if len(listing) >= ENTRIES_MAX:
            raise StaysError(
                f"may use the files in {root}, of which there are over {ENTRIES_MAX:,}"
            )
        try:
            status = entry.stat(follow_symlinks=False)
            target = os.readlink(entry) if entry.is_symlink() else ""
        except FileNotFoundError:
            continue
        name = entry.path[len(root) + 1 :]
        listing[name] = Entry(status.st_mode, status.st_size, status.st_mtime_ns, target)
    return listing


def _walk(root: str) -> Iterator[os.DirEntry[str]]:
    folders = [root]
    for folder in folders:
        try:
            entries = list(os.scandir(folder))
        except FileNotFoundError:
            continue
        for entry in entries:
            yield entry
            if entry.is_dir(follow_symlinks=False) and entry.name not in UNLISTED:
                folders.append(entry.path)
