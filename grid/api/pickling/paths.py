"""Keeps machine-specific paths and secret values out of pickles.

A job (a user's script) is unpacked into a different folder on each machine, and Python may be
installed in a different place too. A path that is pickled on one machine would therefore be wrong
on the next. It would also make the pickle of a function differ from machine to machine. This module
solves the problem in two ways.

1. While a function is pickled, the pickler replaces its paths with `PortablePath` objects. This
   covers the function's file name, `__file__`, and captured values such as `HERE =
   Path(__file__).parent`. The pickle then holds a text such as "{script}/data.txt". The process
   that loads the pickle substitutes its own folder for the token.
2. Arguments and results can hold a path inside any string, and pickle has no hook for strings.
   `relocatable` therefore searches the finished pickle for the job's folder. It replaces each
   string that contains the folder with a call that rebuilds the string at load time. It does the
   same for the folders of the job's models and installed packages.

The second method also hides the values that the user passed with `--env`, which may be secrets.
Pickles are stored in the job's log, which records the job's calls and results. Several machines
keep that log. If secrets were not hidden, `TOKEN = os.environ["TOKEN"]` at the top of a script
would put the token into the log. A proxy's address that contains this machine's password is hidden
in the same way, and becomes the address of the loading machine's own proxy.
"""

from __future__ import annotations

import functools
import os
import pathlib
import sys
from collections.abc import Iterator
from typing import Any

from grid.api.call_types import Reduced
from grid.ipc.masking import SECRET_CHARS_MIN, forms_of
from grid.platform.proxies import without_password

_SCRIPT, _WORK, _PATH = "{script}", "{work}", "{path}"
"""The tokens for the script's folder, the working folder, and any entry of `sys.path`."""
_roots: list[tuple[str, str]] = []
"""Pairs of a folder and its token, longest folder first. Each folder is also listed with its
symbolic links resolved.
"""
_folders: dict[str, str] = {}
"""The folder that each token stands for in this process."""


def set_folders(script: str, work: str) -> None:
    """Record the script's folder and the working folder of this process. Pass "" for a folder that
    the process doesn't have.
    """
    roots = [
        (folder.rstrip(os.sep), token)
        for folder, token in ((script, _SCRIPT), (work, _WORK))
        if folder.strip(os.sep)
    ]
    resolved_roots = [(os.path.realpath(folder), token) for folder, token in roots]
    _roots[:] = sorted([*roots, *resolved_roots], key=lambda root: -len(root[0]))
    _folders.clear()
    _folders.update({token: folder for folder, token in roots})
    _portable_file.cache_clear()
    resolve.cache_clear()


class PortablePath:
    """A path that starts with a token. Unpickling turns it into a plain string with the loading
    process's own path.
    """

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __reduce__(self) -> Reduced:
        return resolve, (self.text,)


def portable(value: Any) -> Any:
    """Return a `PortablePath` if `value` is a string that names a path in the script's folder or
    the working folder. Return any other value unchanged.
    """
    if type(value) is str:
        for folder, token in _roots:
            if value.startswith(folder) and (
                len(value) == len(folder) or value[len(folder)] == os.sep
            ):
                return PortablePath(token + value[len(folder) :])
    return value


def with_tokens(text: str) -> str:
    """Replace the job's folders anywhere in `text`, so that it can be compared between machines."""
    for folder, token in _roots:
        text = text.replace(folder, token)
    return text.replace(_code, "{code}") if _code else text


def portable_file(path: Any) -> Any:
    """Return a `PortablePath` for the path of a source file, or the path unchanged if no
    token applies.

    Unlike `portable`, this also covers files below an entry of `sys.path`, such as the standard
    library and installed packages. It has no effect before `set_folders` has recorded a folder.
    """
    return (
        _portable_file(path, tuple(sys.path))
        if _roots and type(path) is str and os.path.isabs(path)
        else path
    )


@functools.lru_cache(maxsize=1024)
def _portable_file(path: str, sys_path: tuple[str, ...]) -> Any:
    # `sys_path` is a parameter so that it is part of the cache's key.
    portable_path = portable(path)
    if portable_path is not path:
        return portable_path
    for folder in sorted(
        {entry.rstrip(os.sep) for entry in sys_path if os.path.isabs(entry)}, key=len, reverse=True
    ):
        if path.startswith(folder + os.sep):
            return PortablePath(_PATH + path[len(folder) :])
    return path


@functools.lru_cache(maxsize=1024)
def resolve(text: str) -> str:
    """Replace the token at the start of `text` with this process's folder. Return the text
    unchanged if there is no such folder.
    """
    token = text[: text.find("}") + 1]
    rest = text[len(token) :]
    if token in _folders:
        return _folders[token] + rest
    if token == _PATH:
        for entry in sys.path:
            path = entry.rstrip(os.sep) + rest
            if os.path.exists(path):
                return path
    return text


# ---- paths in arguments and results ----

_code = ""
"""The *job's folder*, which is the root of this process's copy of all the job's files. It is "" if
`set_code` was not called.
"""
_code_bytes = b""
_models = ""
"""The folder with the job's models on this machine, or "" if the job has none."""
_packages = ""
"""The prefix of the job's environment on this machine, or "" if the job has no packages."""
_secrets: list[str] = []
_proxies: list[tuple[str, str]] = []
"""The name and value of each proxy variable that contains a password, longest value first."""
_searched: list[bytes] = []
"""The encoded values of `_models`, `_packages`, `_secrets` and `_proxies` that are not empty."""


def set_secrets(values: list[str]) -> None:
    """Record the secret strings that must not appear in any pickle.

    A pickle refers to a secret by its index, so every process of the job must pass the same list.
    """
    _secrets[:] = sorted(
        (value for value in values if len(value) >= SECRET_CHARS_MIN), key=len, reverse=True
    )
    _encode_searched()


def set_proxies(variables: dict[str, str]) -> None:
    """Record this machine's proxy variables, whose passwords must not appear in any pickle."""
    with_passwords = [(name, value) for name, value in variables.items() if "@" in value]
    _proxies[:] = sorted(with_passwords, key=lambda pair: (-len(pair[1]), pair[0]))
    _encode_searched()


def _encode_searched() -> None:
    values = [_models, _packages, *_secrets, *(value for _, value in _proxies)]
    _searched[:] = [value.encode("utf-8", "surrogatepass") for value in values if value]


def set_code(folder: str) -> None:
    """Record the folder that contains the job's files on this machine, so that `relocatable`
    replaces it in all strings.
    """
    global _code, _code_bytes
    _code, _code_bytes = folder, os.fsencode(folder)


def set_models(folder: str) -> None:
    """Record the folder with the job's models, which `relocatable` treats like the job's folder.

    A script can then pass the path that `hf_hub_download` returns to a task on another machine.
    """
    global _models
    _models = folder
    _encode_searched()


def set_packages(prefix: str) -> None:
    """Record the folder of the job's environment, which becomes the loading process's `sys.prefix`.

    Packages put their own paths into objects and environment variables, as RDKit does with RDBASE.
    """
    global _packages
    _packages = prefix
    _encode_searched()


def reduce_path(value: Any) -> Reduced | None:
    """Return a `__reduce__` value that pickles a `Path` as a single string, so that `relocatable`
    can find the job's folder in it.

    By default, Python pickles each component of the path separately. Return None if the value is
    not a `PosixPath`, or if `set_code` was not called. Only the grid's own picklers use this
    function. It therefore changes neither users' own pickles nor the cache keys computed from them.
    """
    return (type(value), (str(value),)) if type(value) is pathlib.PosixPath and _code else None


def relocatable(data: bytes) -> bytes:
    """Return an equivalent pickle whose strings contain neither the job's folder nor a secret.

    The process that loads the pickle inserts its own folder and its own copy of each secret.
    """
    return _rewrite_strings(data) if needs_rewriting(data) else data


def needs_rewriting(data: Any) -> bool:
    """Return True if `data` contains the job's folder or a secret.

    `data` is a pickle or a part of a pickle, as bytes or as a bytearray.
    """
    # This runs for each argument and result, and `any` with `in` takes several times as long.
    for value in _searched:
        if data.find(value) >= 0:
            return True
    return data.find(_code_bytes) >= 0 if _code_bytes else False


def relocatable_text(data: bytes) -> Any:
    """Decode a task's printed output if it contains the job's folder. Otherwise return the bytes
    unchanged.

    `relocatable` rewrites only strings, so it would miss a path inside a bytes object.
    """
    return data.decode("utf-8", "surrogateescape") if _code_bytes and _code_bytes in data else data


def _rewrite_strings(data: bytes) -> bytes:
    """Copy a pickle opcode by opcode, and encode each of its strings with `_string_opcodes`."""
    # The import takes a millisecond, and few pickles need it.
    import pickletools

    operations = list(pickletools.genops(data))
    ends = [offset for _, _, offset in operations[1:]]
    parts: list[bytes] = []
    for (operation, argument, start), end in zip(operations, [*ends, len(data)], strict=True):
        if operation.name in _STRING_OPCODES:
            parts.append(_string_opcodes(str(argument)))
        # A pickle's FRAME opcodes are optional, and their lengths would be wrong after the rewrite,
        # so we drop them.
        elif operation.name != "FRAME":
            parts.append(data[start:end])
    return b"".join(parts)


_STRING_OPCODES = frozenset({"SHORT_BINUNICODE", "BINUNICODE", "BINUNICODE8"})


def _string_opcodes(text: str) -> bytes:
    """Return pickle opcodes that build `text`. The opcodes contain neither the job's folder nor a
    secret.

    The text is split at each such value, and the opcodes join the pieces with the loading process's
    own value. With the job's folder /j, "see /j/a.txt" becomes `joined("see ", "/a.txt")`. The
    pieces are encoded recursively, because they may contain other such values.
    """
    # In the opcodes, "c" imports a name, "(" and "t" enclose a tuple, "R" calls a function with
    # that tuple, "I" is an integer, and "X" is a string with its length.
    if _code and _code in text:
        return b"cgrid.api.pickling.paths\njoined\n(%btR" % b"".join(
            map(_string_opcodes, text.split(_code))
        )
    if _models and _models in text:
        return b"cgrid.api.pickling.paths\njoined_to_models\n(%btR" % b"".join(
            map(_string_opcodes, text.split(_models))
        )
    for number, value in enumerate(_secrets):
        if value in text:
            return b"cgrid.api.pickling.paths\nunsealed\n(I%d\n%btR" % (
                number,
                b"".join(map(_string_opcodes, text.split(value))),
            )
    for name, value in _proxies:
        if value in text:
            # The pieces are joined with `os.getenv(name, the address without its password)`.
            arguments = _string_opcodes(name) + _string_opcodes(without_password(value))
            return _join_opcodes(b"cos\ngetenv\n(%btR" % arguments, text.split(value))
    if _packages and _packages in text:
        return _join_opcodes(b"csys\nprefix\n", text.split(_packages))
    data = text.encode("utf-8", "surrogatepass")
    return b"X" + len(data).to_bytes(4, "little") + data


def _join_opcodes(separator: bytes, pieces: list[str]) -> bytes:
    """Return opcodes that join `pieces` with the string that the opcodes `separator` build.

    They evaluate `getattr(separator, "join")(pieces)`. That names no function of ours, so every
    release can load them.
    """
    return b"cbuiltins\ngetattr\n(%b%btR((%bttR" % (
        separator,
        _string_opcodes("join"),
        b"".join(map(_string_opcodes, pieces)),
    )


def _stand_ins() -> Iterator[tuple[bytes, bytes]]:
    """Yield each form of each secret, such as its URL quoting, and the bytes that stand for it."""
    for number, form in enumerate(forms_of(_secrets)):
        yield form.encode("utf-8", "surrogateescape"), b"\0\xff%d\xfe\0\xfd" % number


def without_secrets(data: bytes) -> bytes:
    """Replace each form of a secret with a stand-in, so that `with_secrets` can restore it."""
    for form, stand_in in _stand_ins():
        data = data.replace(form, stand_in)
    return data


def with_secrets(data: bytes) -> bytes:
    """Reverse `without_secrets`, in any process of the job."""
    for form, stand_in in _stand_ins():
        data = data.replace(stand_in, form)
    return data


def unsealed(number: int, *pieces: str) -> str:
    """Join the pieces with the secret at index `number`. Pickles call this function by
    name.
    """
    return _secrets[number].join(pieces)


def joined(*pieces: str) -> str:
    """Join the pieces with the job's folder on this machine. Pickles call this function by name."""
    return _code.join(pieces)


def joined_to_models(*pieces: str) -> str:
    """Join the pieces with the folder of the job's models. Pickles call this function by name."""
    return _models.join(pieces)
