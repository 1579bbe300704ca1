"""Puts an item into the words of a command, with six of GNU parallel's placeholders.

Each word stays one argument, and is filled in one pass. An item may therefore contain spaces,
quotes and even placeholders. The exception is the script in `sh -c SCRIPT`, which a shell parses.
No quoting is right there, because the placeholder may already stand inside quotes. An item that a
shell would interpret is therefore refused in such a script.
"""

from __future__ import annotations

import os
import re
from typing import Final

from grid.ipc.errors import PackError
from grid.packing.commands.items import as_path
from grid.packing.commands.programs import SHELL

PLACEHOLDER: Final = re.compile(r"(?<!\$)\{(|\.|/|//|/\.|#)\}")
"""Matches a placeholder. After a dollar sign, the braces belong to a shell, as in `${#}`."""
EXTENSION: Final = re.compile(r"(?<=[^/])\.[^/.]+\Z")
PLAIN: Final = re.compile(r"[\w@%+:,./][\w@%+:,./-]*")
"""Matches text that means the same to a shell, inside or outside of quotes."""
SCRIPT_OPTION: Final = re.compile(r"-[a-z]*c[a-z]*")
SEPARATORS: Final = re.compile(r"[\s;|&<>()=`,]+")
"""Matches the characters between the paths in an argument or a shell script."""


class Template:
    """A command with placeholders. If it has none, the item becomes its last argument."""

    def __init__(self, words: list[str]) -> None:
        self.words = words if any(map(PLACEHOLDER.search, words)) else [*words, "{}"]
        self._scripts = shell_scripts(self.words)
        varying = [word for word in self.words if PLACEHOLDER.search(word)]
        parts = [part for word in varying for part in (word, *paths_in(word))]
        self.paths = [*dict.fromkeys(["{}", *filter(PLACEHOLDER.search, parts)])]
        """The words, and parts of words, that may name a different file for each item."""

    def command(self, item: str, number: int) -> list[str]:
        """Return the command for an item, whose `number` counts from 1.

        Raises PackError if a shell would interpret a part of the item.
        """
        for script in self._scripts:
            for match in PLACEHOLDER.finditer(script):
                if not PLAIN.fullmatch(_value(match[1], item, number)):
                    raise PackError(
                        f"the shell would interpret {item!r} in place of {match[0]} in its script",
                        f"""pass it as an argument: sh -c 'PROGRAM "$1"' _ {match[0]}""",
                    )
        return [fill(word, item, number) for word in self.words]


def fill(word: str, item: str, number: int) -> str:
    """Return `word` with its placeholders replaced."""
    filled = PLACEHOLDER.sub(lambda match: _value(match[1], item, number), word)
    # The last part of a path may begin with a dash, although the whole path does not.
    return as_path(filled) if word.startswith("{/") and "/" in item else filled


def paths_in(text: str) -> list[str]:
    """Split an argument or a shell script into the words that may be paths."""
    return SEPARATORS.split(text.replace('"', "").replace("'", ""))


def shell_scripts(words: list[str]) -> list[str]:
    """Return the words that a shell in the command would run as a script, as in `sh -c SCRIPT`."""
    shells = (at for at, word in enumerate(words) if SHELL.fullmatch(os.path.basename(word)))
    rest = words[next(shells, len(words)) :]
    options = (at for at, word in enumerate(rest) if SCRIPT_OPTION.fullmatch(word))
    return [word for word in rest[next(options, len(rest)) :] if not word.startswith("-")][:1]


def _value(kind: str, item: str, number: int) -> str:
    if kind == "#":
        return str(number)
    if kind == "//":
        return os.path.dirname(item) or "."
    text = os.path.basename(item) if "/" in kind else item
    return EXTENSION.sub("", text) if "." in kind else text
