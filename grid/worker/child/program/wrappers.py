"""Reads a command's shell code, to decide how to guard the Python programs that it starts.

The guard can't see what a shell removes. After `rm -rf out`, it must not say that the unsent
`out/a` exists. Such a path is therefore *unwatched*: Python finds only what the job has there, and
the user's file stays in place.

Nothing is executed, so each guess errs towards not watching. A name counts in every folder and
wherever the command stands. A variable has each value that is assigned to it, or else any value.
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
from collections.abc import Iterable, Iterator
from io import FileIO
from typing import Final

from grid.api.folders import placeholders
from grid.api.patches import exists

SCRIPT_BYTES_MAX: Final = 256 << 10
SCRIPTS_MAX: Final = 64
"""Larger files and further ones are not read."""
DEPTH_MAX: Final = 3
"""Variables are expanded to this depth, because one may refer to itself."""

_PYTHON: Final = re.compile(r"python|pytest|\.py\b")
_PATH_TEST: Final = re.compile(r"\{PYTHONPATH:?[-=?]|-[znv] \W*PYTHONPATH|PYTHONPATH *\?=")
"""Matches code that would take the guard's PYTHONPATH for the user's."""
_SCRIPT: Final = re.compile(
    r"(?:(?<![\w.])(?:(?:ba|da|k|z)?sh|source|\.)(?: +-\w+)* +|make .*-f *|(?<![\w.])\./)"
    r"([\w./+-]+)"
    r"|([\w./+-]+\.(?:sh|bash|mk|slurm|sbatch))\b|\b(?:make|MAKE)\b"
)
"""Matches a mention of more shell code. Its file is in a group, unless that is a Makefile."""
_COMMENT: Final = re.compile(r"(?m)^\s*#.*|\\\n")
_FIND: Final = re.compile(r"\bfind\s(.*?)(?:-delete|(?:-exec\w*|xargs[^;&\n]*?)\s+rm\b[^;&\n]*)")
_REMOVAL: Final = re.compile(
    r"(?<![\w.-])(rm|RM|rmdir|unlink|mv|git clean)\)?(?![^\s;])([^;&|>\n]*)"
)
_VARIABLE: Final = r"\$\w+|\$\(\w+\)|\$\{\w+\}"
_UNKNOWN: Final = r"[$`{\[].*"
_PART: Final = re.compile(rf"({_VARIABLE})|({_UNKNOWN})|([*?])|.")
"""Matches a variable, the rest of a word from any other expansion on, a wildcard, or a letter."""


def unwatched_paths(argv: list[str]) -> str | None:
    """Return a regular expression for the names that a command's shell code may remove or move.

    Return None if the command starts no Python, or if it must not be given the guard's variables.
    """
    code = _code_of(argv)
    if not _PYTHON.search(code) or _PATH_TEST.search(code):
        return None
    code = re.sub("['\"]", "", _COMMENT.sub("", code))
    code = _FIND.sub(lambda find: "rm " + " ".join(re.findall(r"-i?name\s+(\S+)", find[1])), code)
    words: list[str] = []
    for program, rest in _REMOVAL.findall(code):
        # A parenthesis that closes a subshell is no part of a name.
        arguments = rest if "(" in rest else rest.partition(")")[0]
        operands = [word for word in arguments.split() if not word.startswith("-")]
        # The last operand of mv is its target. Without any, as after xargs, all may be removed.
        has_target = program == "mv" and " -t" not in arguments
        words += operands[: -1 if has_target else None] or ["*"]
    return _any_of(words, code, depth=0) if words else ""


def _code_of(argv: list[str]) -> str:
    """Return a command's words, and the text of the scripts and Makefiles that they lead to."""
    texts = [" ".join(argv)]
    names = argv[: 2 if argv[0].endswith("sh") else 1]
    seen: set[str] = set()
    for text in texts:  # The list grows meanwhile.
        names += (match[1] or match[2] or "[Mm]akefile" for match in _SCRIPT.finditer(text))
        while names and len(seen) < SCRIPTS_MAX:
            if (name := names.pop()) not in seen:
                seen.add(name)
                texts += _read(name)
    return "\n".join(texts)


def _read(name: str) -> Iterator[str]:
    """Yield the text of each file that a name may stand for, since the shell may change folder."""
    is_sought = name.endswith((".sh", ".mk", "akefile")) and not os.path.isfile(name)
    for path in glob.glob(f"**/{os.path.basename(name)}", recursive=True) if is_sought else [name]:
        with contextlib.suppress(OSError, ValueError):
            if _may_read(path):
                with FileIO(path) as file:
                    data = file.readall()
                yield "" if b"\0" in data else os.fsdecode(data)


def _may_read(path: str) -> bool:
    """Return True for a small file that is no placeholder. Opening one would stop the job."""
    if not (exists(path) and os.path.isfile(path)):
        return False
    status = os.stat(path)
    is_placeholder = placeholders.is_hidden(os.path.realpath(path), status)
    return status.st_size <= SCRIPT_BYTES_MAX and not is_placeholder


def _any_of(words: Iterable[str], code: str, depth: int) -> str:
    """Return a regular expression for the paths that these words of `code` may stand for."""

    def translate(part: re.Match[str]) -> str:
        variable, unknown, wildcard = part.groups()
        if not variable:
            return ".*" if unknown else "[^/]*" if wildcard else re.escape(part[0])
        name = variable.strip("$(){}")
        values = " ".join(re.findall(rf"\b{name} *[:?+]?= *([^;&\n]*)", code)).split()
        if name == "TMPDIR" or "mktemp" in "".join(values):
            return "/tmp"
        return _any_of(values, code, depth + 1) if values and depth < DEPTH_MAX else ".*"

    names = {re.sub(r"^(\.\.?(/|$))+", "", os.path.normpath(word)) for word in words}
    return f"(?:{'|'.join(_PART.sub(translate, name) or '.*' for name in names)})"
