"""Pickles the functions and classes among a pool's arguments with the globals that it expects.

The processes of a standard pool don't see later changes to the script's globals. With `--as-is`,
the grid therefore checks that the script's values still equal the pool's when it opens a stage (see
`grid.api.as_is`). A function or class among a call's arguments would normally be pickled with the
current values. This table refers to the copy that was sent with the stage, or else repeats the
check.

For example, a script starts a pool, sets `SCALE = 2`, and then passes an object whose class reads
`SCALE`. The pool's processes have the old value, so the check fails, and the call runs in them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from grid.api.pickling.class_table import ClassTable


class CheckedTable(ClassTable):
    """A `ClassTable` that calls `check` whenever a function or class has to be pickled anew.

    `check` raises an error if the script's globals differ from those of the pool's processes.
    """

    def __init__(self, check: Callable[[], None], *args: Any) -> None:
        super().__init__(*args)
        self._check = check

    def receiver_has(self, name: str, thing: Any) -> bool:
        """Return True if the stage's copy will do. Otherwise check, since `thing` is pickled."""
        if self._script is not None and name in self._script.names:
            return True
        self._check()
        return False

    def key(self, class_: type) -> bytes:
        """Return the key of a class, and check if the class had to be pickled for it."""
        is_new = class_ not in self.keys
        key = super().key(class_)
        if is_new:
            self._check()
        return key
