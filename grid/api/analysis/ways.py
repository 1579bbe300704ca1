"""The ways in which a script can read a value. `access_paths.py` builds its paths from these.

The way decides which of a task's lost changes the script could notice: `len(rows)` reveals a new
row, but not an edited one. A *path* is a tuple of steps into a value, and ends with a way. For
example, `print(x.rate)` reads `x` with the path `(".rate", TEXT)`.

Pickles of functions hold the strings, so they must not be changed.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

Path: TypeAlias = tuple[Any, ...]

# ---- the ends of a path ----

VALUE: Final = "value"
"""An ordinary read, such as that of an operand or of a function's argument."""
LENGTH: Final = "length"
WHOLE: Final = "whole"
"""The value is read with all of its attributes, as in `vars(x)`."""
TEXT: Final = "text"
"""The value is converted to text, as in `print(x)`."""
SENT: Final = "sent"
"""The value is passed to further tasks, as in `grid.submit(work, x)`."""
STORED: Final = "stored"
"""The value is not read, but replaced."""
CALLED: Final = "called"
COMMAND: Final = "command"
"""The value is called as a statement, and so for its effect. Such a call also has `CALLED`."""
WITH_ARGUMENTS: Final = "with arguments"
"""The value is called with arguments. Such a call also has `CALLED`."""
CALLS: Final = (CALLED, COMMAND, WITH_ARGUMENTS)

# ---- the steps of a path, beside ".attribute", "[key" and integers ----

ITEMS: Final = "items"
"""The value is iterated over or searched with `in`. For a dictionary, this reads only the keys."""
ANY: Final = "any"
"""The value is indexed with a slice or a computed key."""

# ---- summaries of paths, for the objects of libraries ----

ATTRIBUTE: Final = "attribute"
"""The name is that of an attribute which is read, as in `x.name`."""
MEMBER: Final = "member"
"""One of the value's attributes or methods is used."""
METHOD: Final = "method"
"""One of the value's methods is called. This is listed in addition to `MEMBER`."""
APPLIED: Final = "applied"
"""The value is called or indexed, as in `x(1)` and `x[1]`."""


def summary(path: Path) -> set[str]:
    """Return the ways in which a path uses the value at which it begins."""
    first = str(path[0])
    if first[0] == ".":
        return {MEMBER, METHOD} if path[1] in CALLS else {MEMBER}
    if first == ITEMS or (len(path) == 1 and first not in CALLS):
        return {first}
    return {SENT if path[-1] == SENT else APPLIED}
