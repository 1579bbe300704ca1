"""Paths that mean the same on every machine: in the script's folder, the working folder or
sys.path.

A job's code lies in another folder on each peer, and Python may, too. So a path in a pickled
function (its file name, `__file__`, a captured `HERE = Path(__file__).parent`) travels as
"{script}/data.txt" and is loaded as a path of the machine that loads it. A function's bytes are the
same everywhere.

Values of `--env` travel as references in the same way, so that `TOKEN = os.environ["TOKEN"]` at the
top of a script doesn't put the token into the job's log.
"""

from __future__ import annotations

import functools
import os
import pathlib
import sys
from typing import Any

_SCRIPT, _WORK, _PATH = "{script}", "{work}", "{path}"
_roots: list[tuple[str, str]] = []
"""(folder, what stands for it), the longest first; behind links, too."""
_folders: dict[str, str] = {}
"""What a mark stands for."""


def set_folders(script: str, work: str) -> None:
    """Say where this process has the script's folder and its working folder ("": it has none)."""
    given = [
        (folder.rstrip(os.sep), mark)
        for folder, mark in ((script, _SCRIPT), (work, _WORK))
        if folder.strip(os.sep)
    ]
    behind_links = [(os.path.realpath(folder), mark) for folder, mark in given]
    _roots[:] = sorted([*given, *behind_links], key=lambda root: -len(root[0]))
    _folders.clear()
    _folders.update({mark: folder for folder, mark in given})
    _of_file.cache_clear()
    resolve.cache_clear()


class PortablePath:
    """Stands in a pickle for a path, and is loaded as that path on the machine that loads it."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __reduce__(self) -> tuple[Any, ...]:
        return resolve, (self.text,)


def portable(value: Any) -> Any:
    """Return a PortablePath for a path in the script's or working folder, else the value itself."""
    if type(value) is str:
        for folder, mark in _roots:
            if value.startswith(folder) and (
                len(value) == len(folder) or value[len(folder)] == os.sep
            ):
                return PortablePath(mark + value[len(folder) :])
    return value


def portable_file(path: Any) -> Any:
    """The same for a source file. In a job's process it may also be Python's or installed."""
    return (
        _of_file(path, tuple(sys.path))
        if _roots and type(path) is str and os.path.isabs(path)
        else path
    )


@functools.lru_cache(maxsize=1024)
def _of_file(path: str, search: tuple[str, ...]) -> Any:
    found = portable(path)
    if found is not path:
        return found
    for folder in sorted(
        {entry.rstrip(os.sep) for entry in search if os.path.isabs(entry)}, key=len, reverse=True
    ):
        if path.startswith(folder + os.sep):
            return PortablePath(_PATH + path[len(folder) :])
    return path


@functools.lru_cache(maxsize=1024)
def resolve(text: str) -> str:
    """Return the path that this text stands for here, or the text itself if there is none."""
    mark = text[: text.find("}") + 1]
    rest = text[len(mark) :]
    if mark in _folders:
        return _folders[mark] + rest
    if mark == _PATH:
        for entry in sys.path:
            path = entry.rstrip(os.sep) + rest
            if os.path.exists(path):
                return path
    return text


# ---- paths in arguments and results --------------------------------------------------------------

_code = ""
_code_bytes = b""
SEALED_CHARS_MIN = 8
"""A shorter value is no secret, and would be found by chance in many pickles, each of which is then
parsed.
"""
_sealed: list[str] = []
_sealed_bytes: list[bytes] = []


def set_sealed(values: list[str]) -> None:
    """Set the texts that all processes of the job have, and that no pickle shall hold."""
    _sealed[:] = sorted(
        (value for value in values if len(value) >= SEALED_CHARS_MIN), key=len, reverse=True
    )
    _sealed_bytes[:] = [value.encode("utf-8", "surrogatepass") for value in _sealed]


def set_code(folder: str) -> None:
    """Set where this process has the job's folders: paths there are rewritten in all texts."""
    global _code, _code_bytes
    _code, _code_bytes = folder, os.fsencode(folder)


def reduce_path(value: Any) -> tuple[Any, ...] | None:
    """Reduce a Path of a submitted job to one string, in which `relocatable` finds the job's
    folders.

    Python pickles each part of a path separately. Return None for other values and processes. Only
    the grid's own picklers use this: users' pickles and cache keys must not change.
    """
    return (type(value), (str(value),)) if type(value) is pathlib.PosixPath and _code else None


def relocatable(data: bytes) -> bytes:
    """Return a pickle whose texts name the job's folders as the process that loads it has them."""
    return _rewrite_strings(data) if needs_rewriting(data) else data


def needs_rewriting(data: Any) -> bool:
    """Return whether a part of a pickle, as bytes or a bytearray, needs `relocatable`."""
    if _code_bytes and _code_bytes in data:
        return True
    return any(map(data.__contains__, _sealed_bytes)) if _sealed_bytes else False


def relocatable_text(data: bytes) -> Any:
    """Return output as text if it names the job's folders, else as it is: see `relocatable`."""
    return data.decode("utf-8", "surrogateescape") if _code_bytes and _code_bytes in data else data


def _rewrite_strings(data: bytes) -> bytes:
    import pickletools  # it takes a millisecond, and few pickles name a folder

    operations = list(pickletools.genops(data))
    ends = [at for _, _, at in operations[1:]]
    parts: list[bytes] = []
    for (operation, argument, start), end in zip(operations, [*ends, len(data)], strict=True):
        if operation.name in _TEXTS:
            parts.append(_text(str(argument)))
        elif operation.name != "FRAME":  # which tells lengths; a pickle does without
            parts.append(data[start:end])
    return b"".join(parts)


_TEXTS = frozenset({"SHORT_BINUNICODE", "BINUNICODE", "BINUNICODE8"})


def _text(text: str) -> bytes:
    if _code and _code in text:
        return b"cgrid.api.pickling.paths\njoined\n(%btR" % b"".join(map(_text, text.split(_code)))
    for number, value in enumerate(_sealed):
        if value in text:
            return b"cgrid.api.pickling.paths\nunsealed\n(I%d\n%btR" % (
                number,
                b"".join(map(_text, text.split(value))),
            )
    data = text.encode("utf-8", "surrogatepass")
    return b"X" + len(data).to_bytes(4, "little") + data


def unsealed(number: int, *pieces: str) -> str:
    """Called by pickles: join the pieces with a value of `--env`."""
    return _sealed[number].join(pieces)


def joined(*pieces: str) -> str:
    """Called by pickles: join the pieces with this process's path of the job's folders."""
    return _code.join(pieces)
