"""Keeps the code among a call's arguments from bringing newer variables than its pool has.

A function or class among the arguments is normally pickled with the script's present variables. A
pool's calls must get those that were checked when their stage was opened (see `grid.api.as_is`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from grid.api.pickling.class_table import ClassTable


class CheckedTable(ClassTable):
    """The table of a stage whose function carries all code that its calls name."""

    def __init__(self, check: Callable[[], None], *args: Any) -> None:
        super().__init__(*args)
        self._check = check

    def receiver_has(self, name: str, thing: Any) -> bool:
        if self._script is not None and name in self._script.names:
            return True
        self._check()
        return False

    def key(self, class_: type) -> bytes:
        is_new = class_ not in self._keys
        key = super().key(class_)
        if is_new:
            self._check()
        return key
