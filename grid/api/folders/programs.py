"""Warns when a program that the job starts has met the sandbox's walls. Only its command line can tell."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from typing import Any, Final

from grid.api import wire
from grid.api.folders import outside, unsent, walls, watch

_TAKE_TEXT: Final = "sed", "awk", "gawk", "grep", "egrep", "zgrep", "rg", "perl", "echo", "printf", "tr", "cut", "basename"
"""Programs whose first argument may only look like a path."""
_ONLINE: Final = r"(https?|s?ftp|s3|gs|ssh|git|rsync)://|(curl|wget|ssh|scp|sftp|ping)$|\w+@[\w.-]+:"


def guard(setup: wire.Setup, lookups: walls.Lookups) -> None:
    """Warn from now on, and count the files that a command names as its task's own."""
    popen: Any = subprocess.Popen
    real_start, real_wait, real_system = popen.__init__, popen.wait, os.system

    def check(command: Any, status: int | None) -> None:
        if lookups.asked_through(3) is not None:
            with contextlib.suppress(TypeError, ValueError):  # no command that could run
                if text := warning(command, status, setup):
                    outside.current.tell(text)

    @functools.wraps(real_start)
    def start(process: Any, *arguments: Any, **options: Any) -> None:
        _hold(arguments[0] if arguments else options.get("args"))
        real_start(process, *arguments, **options)
        check(process.args, None)

    @functools.wraps(real_wait)
    def wait(process: Any, timeout: float | None = None) -> int:
        status: int = real_wait(process, timeout)
        check(process.args, status)
        return status

    def system(command: Any) -> int:
        _hold(command)
        status = real_system(command)
        check(command, status)
        return status

    popen.__init__, popen.wait = start, wait
    watch.replace(real_system, system)


def warning(command: Any, status: int | None, setup: wire.Setup) -> str:
    """Return what to say about a command, or "". status: None while it runs; a pipeline's may be 0 whatever failed."""
    assert setup.walls is not None
    is_text = False
    for word in _words(command):
        is_offline = status or (word in ("curl", "wget") and not re.search(r"localhost|127\.0|--version", str(command)))
        if is_offline and not setup.walls.network and re.match(_ONLINE, word):
            return walls.no_network(unsent.is_session(setup))
        path = "" if is_text else _path(word)
        is_text = word in _TAKE_TEXT or (is_text and word.startswith("-"))
        if not path or os.access(path, os.F_OK):
            continue
        wall = walls.hidden_by(path, setup.walls)
        # In a private folder it may be what the program is yet to write, or has removed.
        if wall and (status or wall in setup.walls.facades or (status == 0 and not wall.endswith("/tmp"))):
            return walls.not_shown(path, setup)
        if status and os.access(folder := os.path.dirname(path), os.F_OK) and not os.access(folder, os.W_OK):
            return f"if {path} was to be written: {walls.read_only(path, setup)}"
    return ""


def _hold(command: Any) -> None:
    with contextlib.suppress(TypeError, ValueError):
        for path in filter(None, map(_path, _words(command))):
            outside.current.hold(path)


def _path(word: str) -> str:
    """Return the absolute path in a word, up to its first wildcard; or ""."""
    found = re.match(r"(?:[\w-]+=)?((?:~|\$HOME)?/[\w.][^*?[{$:\n]*)", word)
    return os.path.normpath(os.path.expanduser(found[1].replace("$HOME", "~"))) if found else ""


def _words(command: Any) -> Iterator[str]:
    if isinstance(command, Iterator):  # only Popen may use it up
        return
    if isinstance(command, str | bytes | os.PathLike):
        lexer = shlex.shlex(os.fsdecode(command), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        yield from lexer
    elif (words := [*map(os.fsdecode, command)])[1:2] == ["-c"] and words[0].endswith("sh"):
        yield from _words(" ".join(words[2:]))
    else:
        yield from words
