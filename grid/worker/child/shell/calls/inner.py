"""The start of an inner worker, and its watch on the paths outside the mirror.

The shell's own /tmp, home folder and other absolute paths have no mirror. A write there ends this
process before it happens. A lookup is noted, so that the shell can tell whether it has a file
at that path. Both are sent as a `wire.Print` with a descriptor that no output uses.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import stat
import sys
import sysconfig
from collections.abc import Sequence
from os import stat as unpatched_stat
from typing import Final, NoReturn

import grid
from grid.api.folders import observer
from grid.api.folders.observer import Action, Event
from grid.api.session import current
from grid.api.settings import withheld
from grid.ipc import wire
from grid.platform.files import SHARED_MEMORY
from grid.worker.child import worker

LOOKUP_FD, WRITE_FD = -1, -2
SYSTEM: Final = "/usr", "/lib", "/lib64", "/bin", "/sbin", "/etc", "/proc", "/sys", "/dev"
"""No shell has files of its own in these folders, except in `SHARED_MEMORY`."""
WRITE_FLAGS: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT
LOOKUPS: Final = Action.OPEN, Action.OPEN_DESCRIPTOR, Action.TEST, Action.PROBE, Action.ENTER
WRITES: Final = (
    Action.CONNECT,
    Action.REMOVE,
    Action.REMOVE_FOLDER,
    Action.REMOVE_TREE,
    Action.RENAME,
    Action.TRUNCATE,
)


def main(words: Sequence[str]) -> NoReturn:
    """Run as an inner worker. The one word is a JSON object, which `runner.py` writes."""
    start = json.loads(words[0])
    sys.path[:0] = start["path"]
    # A cache of bytecode would count as a change to the mirror.
    sys.dont_write_bytecode = True
    withheld.receive(dict.fromkeys(map(os.fsencode, start["markers"]), b""))
    _Watch(start["top"], start["home"], start["temporary"], start["shared"]).install()
    worker.main(socket.socket(fileno=start["socket"]), start["progress"])


class _Watch:
    def __init__(self, top: str, home: str, temporary: str, shared: list[str]) -> None:
        self._top = top
        self._stand_ins = {home: "{home}", temporary: "{temporary}"}
        packages = [entry for entry in sys.path if entry.endswith("-packages")]
        time_zones = filter(None, (sysconfig.get_config_var("TZPATH") or "").split(os.pathsep))
        python = sys.prefix, sys.base_prefix, *packages, *grid.__path__, *time_zones
        self._shared = *SYSTEM, *python, *shared
        self._noted: set[str] = set()

    def install(self) -> None:
        for action in (*LOOKUPS, Action.MAKE_FOLDER):
            observer.subscribe(action, self._before_open, self._after_lookup)
        for action in WRITES:
            observer.subscribe(action, self._before_write)
        observer.subscribe(Action.LIST, after=lambda event: self._note(event.path))
        observer.subscribe(Action.START, self._before_start)

    def _is_outside(self, path: str) -> bool:
        is_shared = _is_in(path, [self._top, *self._shared])
        return bool(path) and (not is_shared or _is_in(path, [SHARED_MEMORY]))

    def _before_open(self, event: Event) -> None:
        if event.flags & WRITE_FLAGS:
            self._refuse_write(event.path)

    def _before_write(self, event: Event) -> None:
        self._refuse_write(event.path)
        if isinstance(target := event.call.argument(1, "dst", None), str | os.PathLike):
            self._refuse_write(os.path.abspath(target))

    def _before_start(self, event: Event) -> None:
        """Treat each absolute path on a command line as one that the program may write."""
        for word in filter(os.path.isabs, observer.words_of(event.given)[1:]):
            self._refuse_write(os.path.normpath(word))

    def _refuse_write(self, path: str) -> None:
        if self._is_outside(path) and self._report(WRITE_FD, path):
            os._exit(0)

    def _after_lookup(self, event: Event) -> None:
        if event.call.error is not None:
            self._note(event.path)
        elif self._is_outside(event.path):
            # The folders above the mirror exist everywhere, and prove nothing.
            with contextlib.suppress(OSError):
                if stat.S_ISREG(unpatched_stat(event.path).st_mode):
                    self._note(event.path)

    def _note(self, path: str) -> None:
        if path in self._noted or _is_in(path, [f"{home}/.cache" for home in self._stand_ins]):
            return
        template = path.replace("{", "{{").replace("}", "}}")
        for folder, placeholder in self._stand_ins.items():
            if _is_in(path, [folder]):
                template = template.replace(folder, placeholder, 1)
                break
        else:
            if not self._is_outside(path):
                return
        self._noted.add(path)
        self._report(LOOKUP_FD, template)

    def _report(self, fd: int, path: str) -> bool:
        """Send a path to the runner, and return True, unless this process is still starting."""
        if (session := current.attached()) is not None:
            session.channel.send(wire.Print(0, 0, fd), os.fsencode(path))
        return session is not None


def _is_in(path: str, folders: Sequence[str]) -> bool:
    return f"{path}/".startswith(tuple(f"{folder}/" for folder in folders))
