"""Finds the files that a failed command's error output names."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

from grid.api.folders import unsent_hooks


def unsent_in(text: str) -> str:
    """Return the absolute path of an unsent file of the user's that `text` names, or else ""."""
    here = os.getcwd()

    def may_be_named(path: str) -> bool:
        # Folders above, such as /tmp, hold files that are called like any word of a message.
        folder, _, name = path.rpartition("/")
        is_above = here.startswith(f"{folder}/")
        return path in text or (f"../{name}" if is_above else name) in text

    return named_in(text, unsent_hooks.lacked(re.findall(r"[\w./-]+", text), may_be_named))


def named_in(text: str, names: Iterable[str]) -> str:
    """Return the name with the longest suffix that occurs in `text`, or "" if there is none.

    A program may have changed its folder, so the text may lack the beginning of a path. Given
    the text "can't open b/x.txt", the name "data/b/x.txt" wins over "data/a/x.txt".
    """
    best_name = ""
    best_suffix = ""
    for name in names:
        suffix = name if os.path.basename(name) in text else ""
        # Drop leading folders until the rest occurs as a whole name, not inside a longer one.
        while suffix and not re.search(rf"(?<![\w.-]){re.escape(suffix)}(?![\w-]|\.\w)", text):
            suffix = suffix.partition("/")[2]
        if len(suffix) > len(best_suffix):
            best_name = name
            best_suffix = suffix
    return best_name
