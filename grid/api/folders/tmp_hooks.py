"""Notices what a job makes and removes in its sandbox's /tmp and home.

Files that are left there come home (`private.py`), but scratch files must not. The workers of a
sandbox share these folders, and the kernel doesn't say which process wrote a file. These patches
therefore record which task a file belongs to, and which files have been removed on purpose.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shlex
import shutil  # noqa: F401 - it must be loaded to be patched
from collections.abc import Iterator
from typing import Any

from grid.api import patches
from grid.api.folders import outside_writes, sandbox_messages
from grid.ipc import wire


def guard(setup: wire.Setup) -> None:
    """Notice it from now on."""
    for name in ("os.remove", "os.unlink", "shutil.rmtree"):
        patches.observe(name, before=_before_removal)
    patches.observe("os.mkdir", before=functools.partial(_before_mkdir, setup), after=_after_mkdir)
    if setup.role == "worker":
        patches.observe("os.open", after=_after_open)
        patches.observe(
            "os.system", before=lambda call: _hold_paths_in(call.argument(0, "command"))
        )
        patches.observe(
            "subprocess.Popen._execute_child",
            before=lambda call: _hold_paths_in(call.argument(1, "args")),
        )


def _before_removal(call: patches.Call) -> None:
    """A file that only other machines have can be removed, too: it then doesn't come home."""
    path = call.path()
    is_elsewhere = outside_writes.current.elsewhere(path)

    def after(call: patches.Call) -> None:
        if is_elsewhere and isinstance(call.error, FileNotFoundError):
            call.error = None
        if call.error is None:
            outside_writes.current.removed(path)

    if is_elsewhere or os.access(path, os.F_OK):  # `rmtree` may ignore that there is nothing
        call.after.append(after)


def _before_mkdir(setup: wire.Setup, call: patches.Call) -> None:
    path = call.path()
    outside_writes.current.use_folder(path)
    if "/." in path:
        hidden = {part for part in path.split("/") if part.startswith(".")}
        with contextlib.suppress(Exception):  # the job's own objects may raise anything
            if any(
                not hidden.isdisjoint(text.split("/"))
                for text in sandbox_messages.texts_from_job(call, setup)
            ):
                outside_writes.current.claim(path)


def _after_mkdir(call: patches.Call) -> None:
    if call.error is None:
        outside_writes.current.hold(f"{call.path()}/")


def _after_open(call: patches.Call) -> None:
    if call.error is None and call.argument(1, "flags") & os.O_EXCL:  # as tempfile does
        outside_writes.current.hold(call.path())


def _hold_paths_in(command: Any) -> None:
    """Count the files that a command line names as the running task's own."""
    with contextlib.suppress(TypeError, ValueError):  # no command that could run
        for path in filter(None, map(_path, _words(command))):
            outside_writes.current.hold(path)
            outside_writes.current.claim(path)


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
