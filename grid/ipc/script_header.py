"""Reads a script's header, the `# /// script` comment that PEP 723 defines.

The header gives the Python version and the packages that the script needs. Its `[tool.grid]` table
may hold options of `grid submit`, under the same names. A name may be written with "-" or "_", and
"file" and "tag" are accepted for "files" and "tags".
"""

from __future__ import annotations

import os
import re
import sys
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from grid.ipc.errors import PackError
from grid.ipc.units import (
    PRIORITY_MAX,
    checked_gpus,
    checked_grace,
    parse_duration,
    parse_size,
    too_little_memory,
)

BLOCK = re.compile(r"(?m)^# /// (?P<type>[a-zA-Z0-9-]+)$\s(?P<content>(^#(| .*)$\s)+)^# ///$")
"""The regular expression that PEP 723 gives for finding the header."""
ALIASES = {"file": "files", "tag": "tags"}

UNSEEDED = (
    "seeding a random generator in the script doesn't affect its tasks: "
    "to give tasks the same random numbers in each run, write seed = 1 under "
    "[tool.grid] in the script's header"
)


_TEXTS: Any = str | list[str]
_SECONDS: Any = Annotated[float, msgspec.Meta(gt=0)] | str
OPTIONS: dict[str, Any] = {
    "files": _TEXTS,
    "with": _TEXTS,
    "requirements": _TEXTS,
    "env": dict[str, str] | str | list[str],
    "without": _TEXTS,
    "stdin": str,
    "network": bool,
    "name": str,
    "replicas": Annotated[int, msgspec.Meta(ge=1, le=99)],
    "strict": bool,
    "script-on": Literal["here", "any"],
    "verify": str,
    "alone-after": _SECONDS,
    "timeout": _SECONDS,
    "task-timeout": _SECONDS,
    "grace": _SECONDS,
    "retries": Annotated[int, msgspec.Meta(ge=0, le=1000)],
    "seed": Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)],
    "cpus": Annotated[int, msgspec.Meta(ge=1, le=4096)],
    "memory": Annotated[int, msgspec.Meta(gt=0)] | str,
    "gpus": float,
    "gpu-memory": Annotated[int, msgspec.Meta(gt=0)] | str,
    "priority": Annotated[int, msgspec.Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)],
    "tags": _TEXTS,
    "output": str,
}
"""The options that `[tool.grid]` may hold, and the type of each."""


class _Tools(msgspec.Struct):
    grid: dict[str, Any] = {}
    uv: dict[str, Any] = {}


class Header(msgspec.Struct, rename={"requires_python": "requires-python"}):
    """The parsed contents of a script's header."""

    requires_python: str = ""
    dependencies: list[str] = []
    tool: _Tools = msgspec.field(default_factory=_Tools)
    exists: bool = True
    """False if the script has no header."""

    @property
    def options(self) -> dict[str, Any]:
        """The options in `[tool.grid]`, with the names and types that the command line uses."""
        return self.tool.grid


def read(path: Path, text: str) -> Header:
    """Parse the header in a script's `text`. Raises PackError, naming `path`, if it is
    malformed.
    """
    blocks = [
        match for match in BLOCK.finditer(text.replace("\r\n", "\n")) if match["type"] == "script"
    ]
    if not blocks:
        return Header(exists=False)
    if len(blocks) > 1:
        raise PackError(
            f"{path} has {len(blocks)} headers ('# /// script')", "keep only one of them"
        )
    lines = blocks[0]["content"].splitlines(keepends=True)
    try:
        header = msgspec.toml.decode(
            "".join(line[2:] if line.startswith("# ") else line[1:] for line in lines), type=Header
        )
    except msgspec.ValidationError:
        kinds = (
            "requires-python must be a string, dependencies must be a list of strings, "
            "and [tool.grid] must be a table, like [tool.uv]"
        )
        raise PackError(f"in the header of {path}, {kinds}") from None
    except msgspec.DecodeError as error:
        raise PackError(
            f"the header of {path} is not TOML: {error}",
            "correct the lines between '# /// script' and '# ///'",
        ) from None
    header.tool.grid = parsed(f"the header of {path}", header.options)
    return header


def parsed(place: str, table: Mapping[str, Any], *, may_inherit: bool = True) -> dict[str, Any]:
    """Return the options of the table `[tool.grid]` in `place`. Raises PackError.

    With `may_inherit`, a variable that has no value there gets the user's.
    """
    return dict(_option(place, name, value, may_inherit) for name, value in table.items())


def options_of(script: str) -> dict[str, Any]:
    """Return the `[tool.grid]` options of a script that runs under plain `python job.py`.

    A script's own random seed does not affect its tasks. Print a warning if the script seeds a
    generator but sets no `seed` option. Raises PackError if the header is malformed.
    """
    try:
        with open(script, "rb") as file:
            data = file.read()
    # The script may come from stdin or a notebook, or its file may have been deleted.
    except OSError:
        return {}
    text = data.decode("utf-8", "replace")
    options = read(Path(os.path.basename(script)), text).options if "[tool.grid]" in text else {}
    if "seed" not in options and seeds_generator(text):
        print(f"grid: {UNSEEDED}", file=sys.stderr)
    return options


def seeds_generator(text: str) -> bool:
    """Return whether the script calls `random.seed` or `numpy.random.seed` at its top level."""
    # This quick test avoids parsing most scripts.
    if "seed" not in text:
        return False
    import ast

    try:
        # Python itself shows syntax warnings when it runs the script, so don't repeat them.
        with warnings.catch_warnings(action="ignore"):
            statements = ast.parse(text.removeprefix("\ufeff")).body
    except (SyntaxError, ValueError, RecursionError):
        return False
    imported = {
        alias.asname or alias.name: f"{each.module}.{alias.name}"
        for each in statements
        if isinstance(each, ast.ImportFrom)
        for alias in each.names
    }
    calls = (each.value for each in statements if isinstance(each, ast.Expr))
    names = (ast.unparse(call.func) for call in calls if isinstance(call, ast.Call))
    return any(f".{imported.get(name, name)}".endswith(".random.seed") for name in names)


def _option(place: str, name: str, value: Any, may_inherit: bool) -> tuple[str, Any]:
    """Validate an option, and return its canonical name and parsed value. Raises PackError."""
    key = name.replace("_", "-")
    key = ALIASES.get(key, key)
    if key not in OPTIONS:
        valid_names = ", ".join(sorted(OPTIONS))
        raise PackError(
            f"in {place}, [tool.grid] has no option {name!r}",
            f"the valid options are {valid_names}",
        )
    try:
        value = msgspec.convert(value, OPTIONS[key])
        if key == "verify":
            from grid.ipc.verification import parse_mode

            parse_mode(value)
        if key == "gpus":
            checked_gpus(value)
        if OPTIONS[key] is _TEXTS or key == "env":
            value = [value] if isinstance(value, str) else value
        elif key.endswith("memory") and isinstance(value, str):
            value = parse_size(value)
        elif OPTIONS[key] is _SECONDS and isinstance(value, str):
            value = parse_duration(value)
        if key == "grace":
            checked_grace(value)
        if key == "gpu-memory" and (problem := too_little_memory(value, "it")):
            raise ValueError(problem)
        if key == "env" and isinstance(value, list):
            value = dict(_variable(word, may_inherit) for word in value)
        return key, value
    except ValueError as error:
        raise PackError(
            f"in {place}, {name}: {error}", "correct that value under [tool.grid]"
        ) from None


def _variable(word: str, may_inherit: bool) -> tuple[str, str]:
    """Parse "NAME=VALUE", or look up a bare "NAME" in this process's environment."""
    name, equals, text = word.partition("=")
    if not equals and not may_inherit:
        raise ValueError(f"only --env or a header can send your {name}; write '{name}=VALUE'")
    if not equals and name not in os.environ:
        raise ValueError(f"the environment variable {name} is not set here; write '{name}=VALUE'")
    return name, text if equals else os.environ[name]
