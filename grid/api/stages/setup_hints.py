"""Adds a note that points to `grid.setup` to a task's error, if it looks like missing set-up.

A worker never runs the script's top level, so it lacks whatever the script did there to a library's
global state. The caller recognizes three signs of that, none of which depends on a library's name:

- The worker can't find a module that the caller has imported.
- A library says that something is not registered, parsed, initialised or configured.
- A library says that a name is unknown, although the caller's copy of the library has that name in
  one of its global tables.

A note changes neither the exception's type nor its arguments. Ordinary errors should not get one,
so an error counts only if the library's own code has raised it.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Iterator
from typing import Any, Final

TEXT_CHARS_MAX: Final = 2000
"""Only this much of an error's message is searched."""
_LIBRARY: Final = re.compile(r"/(?:site|dist)-packages/(\w+)")
_NOT_DONE: Final = re.compile(
    r"(\bun|(\bnot|n't|\bnever) (yet |been |properly )*|\bbefore (\w+ ){1,3}(is|are|was|were) )"
    r"(registered|parsed|initiali[sz]ed|configured)\b",
    re.IGNORECASE,
)
"""Matches "unregistered", "not yet initialized", "before flags were parsed" and the like."""
_UNKNOWN: Final = re.compile(
    r"\b(unknown|unsupported|unrecogni[sz]ed|no such|not found|(doesn't|does not) exist)\b",
    re.IGNORECASE,
)
_NAME: Final = re.compile(r"""(?<=[`'"])[\w./:-]+(?=[`'"])|[\w.-]*\w(?=\W*$)""")
"""Matches the words by which a line of an error names a thing: quoted ones, and the last."""
_ADVICE: Final = "pass a function that does so to grid.setup, and each worker will call it too"


def add_hint(error: BaseException) -> None:
    """Add the note to a task's exception if it applies, unless a note speaks of set-up already."""
    try:
        # Python's notes are plain strings, and workers of earlier releases send nothing else.
        notes = vars(error).get("__notes__", [])
        if not any("grid.setup" in note or "set-up" in note for note in notes) and (
            hint := _hint(error)
        ):
            vars(error)["__notes__"] = [*notes, f"grid: {hint}, {_ADVICE}"]
    # The methods of a user's exception may raise anything, and the error matters more than a hint.
    except Exception:
        return


def _hint(error: BaseException) -> str:
    """Return the beginning of the note, which `_ADVICE` completes, or "" if no sign applies."""
    if type(error) is ModuleNotFoundError and sys.modules.get(error.name or "") is not None:
        return (
            f"the script has imported {error.name}, but the worker can't. "
            "If the script installs an import hook or creates the module"
        )
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    library_match = _LIBRARY.search(files[-1]) if files else None
    if library_match is None or library_match[1] not in sys.modules or isinstance(error, OSError):
        return ""
    library = library_match[1]
    text = str(error)[:TEXT_CHARS_MAX]
    line = text.partition("\n")[0]
    names = _NAME.findall(line) if _UNKNOWN.search(line) else []
    is_known_here = any(name in table for name in names for table in _tables(library))
    if _NOT_DONE.search(text) or is_known_here:
        return f"workers don't run the script's top level. If the script prepares {library} there"
    return ""


def _tables(library: str) -> Iterator[Any]:
    """Yield the dicts, sets and lists among the globals of a library and of its classes."""
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == library:
            for value in list(getattr(module, "__dict__", {}).values()):
                values = vars(value).values() if issubclass(type(value), type) else [value]
                yield from (each for each in values if type(each) in (dict, set, list))
