"""Puts an item into the words of a command, with GNU parallel's placeholders.

A batch job runs its command once for each *item*, such as a file of `--each` or a table row of
`--each-row`. If the third item is `in/a.txt`, the placeholders have these values:

    {}    in/a.txt      {/}    a.txt      {//}   in
    {.}   in/a          {/.}   a          {#}    3

If the items have columns, `{1}` and `{name}` select one. An unknown name is then refused as a
likely typo, and `{{name}}` gives the literal text `{name}`. Without columns, such text is left as
it is, because the command may need it.

Each word stays one argument, and is filled in one pass. An item may therefore contain spaces,
quotes and even placeholders. The exception is the script in `sh -c SCRIPT`, which a shell parses.
No quoting is right there, because the placeholder may already stand inside quotes. An item that a
shell would interpret is therefore refused in such a script.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from itertools import filterfalse
from typing import Final

from grid.ipc.errors import PackError
from grid.packing.commands import shells
from grid.packing.commands.items import Row, as_path
from grid.packing.terms import Words

BRACES: Final = re.compile(r"(?<!\$)\{(\{\w[^{}]*\}|[^{}]*)\}")
"""Matches what may be a placeholder. After a dollar sign, braces belong to a shell: `${HOME}`."""
MODIFIERS: Final = ("", ".", "/", "//", "/.")
"""The endings of a placeholder that select a part of a path, as in the table above."""
NAME: Final = re.compile(r"(?!(printf?|next|nextfile|exit|getline|delete)\b)\w[\w -]*[./]*")
"""Matches text in braces that looks like a column's name or number, and so may be a typo. The
statements of awk are excluded, so that `awk '{print}'` is not refused.
"""
EXTENSION: Final = re.compile(r"(?<=[^/])\.[^/.]+\Z")
PLAIN: Final = re.compile(r"[\w@%+:,./][\w@%+:,./-]*")
"""Matches text that means the same to a shell, inside or outside of quotes."""
SEPARATORS: Final = re.compile(r"[\s;|&<>()=`,]+")
"""Matches the characters between the paths in an argument or a shell script."""
OVERWRITTEN: Final = re.compile(r"""((?<![>\\])>\s*"?(?:[^\s;|&<>()]*/)?)[^\s;|&<>()/"']+""")
"""Matches a redirection that replaces a file. The group ends before the last part of the path."""


class Template:
    """A command with placeholders. If it has none, the item's values become its last arguments."""

    def __init__(
        self, words: Words, headings: Row | None = None, named: Iterable[str] = ()
    ) -> None:
        """Analyse the placeholders in `words`. Raises PackError.

        `headings` names the items' columns, or is None if they have none. `named` lists further
        paths that the command may read, which may have placeholders too.

        For example, with the headings ("id", "file"), the command `tool --out=res/{file/.}` gives:

            words                 tool, --out=res/{2/.}
            item_path_templates   {2}, --out=res/{2/.}, res/{2/.}
        """
        self._headings = headings
        # First, list all valid placeholders.
        self._meanings = {modifier: (0, modifier) for modifier in (*MODIFIERS, "#")}
        """Maps the text of each placeholder to (column, modifier), as in "2/." to (2, "/.").

        Columns count from 1, and 0 selects all of them.
        """
        columns = [*enumerate(headings or (), 1)]
        # A column can be selected by its heading or its number. A heading such as "." is left out,
        # because it would be mistaken for a modifier.
        names = [
            *((n, name) for n, name in columns if name.strip("./#")),
            *((n, str(n)) for n, _ in columns),
        ]
        # Later entries replace earlier ones. So {2} is the second column even if another has the
        # heading "2", and {No.} is the column "No." and not the column "No" without its extension.
        for modifier in reversed(MODIFIERS):
            for column, name in names:
                self._meanings[name + modifier] = column, modifier
        # Second, rewrite the words so that they select columns only by number.
        words = [BRACES.sub(self._name_to_number, word) for word in words]
        # Each whole name has become a number, so a name that remains is split over several words.
        if split_names := [text for text in self._placeholders(" ".join(words)) if " " in text]:
            raise PackError(
                f"the shell has split {{{split_names[0]}}} at its space",
                f"put it in quotes, as in '{{{split_names[0]}}}'",
            )
        self.words = words if any(map(self.varies, words)) else [*words, "{}"]
        # Third, find the words in which `command` must guard against shell injection.
        self._scripts = shells.scripts(self.words)
        """Maps each word that a shell runs as code to an example of safe use for that shell."""
        self._dashed_scripts: dict[str, str] = {}
        """Replaces `_scripts` for an item that begins with a dash."""
        if self._scripts:
            # In `fish -c SCRIPT {}`, such an item is an option, and may bring a script of its own.
            # Simulate that worst case: turn each word that starts with a placeholder into such an
            # option, and search for scripts again.
            as_options = [
                f"--command={word}" if BRACES.match(word) else word for word in self.words
            ]
            self._dashed_scripts = self._scripts | shells.scripts(as_options)
        # Last, list the texts that may name an item's files: each word with a placeholder, the
        # paths within it, and the plain value of each column that is used. The file in/a.txt is
        # thus sent even if the command only has `{.}`.
        varying_words = [word for word in self.words if self.varies(word)]
        parts = [part for word in varying_words for part in (word, *paths_in(word))]
        used_columns = {
            self._meanings[text][0] for word in varying_words for text in self._placeholders(word)
        }
        unmodified_placeholders = (
            [f"{{{n}}}" for n, _ in columns if n in used_columns or 0 in used_columns]
            if columns
            else ["{}"]
        )
        self.item_path_templates = [
            *dict.fromkeys([*unmodified_placeholders, *filter(self.varies, [*parts, *named])])
        ]
        """The words, and parts of words, that may name a different file for each item. They still
        have their placeholders. `paths` fills them in, to find the files to send with one item.
        """

    def _name_to_number(self, match: re.Match[str]) -> str:
        """Replace a column's name by its number, which has no spaces that could split a path."""
        column, modifier = self._meanings.get(match[1], (0, None))
        if self._headings and modifier is None and NAME.fullmatch(match[1]):
            valid_columns = ", ".join(
                f"{{{name or n}}}" for n, name in enumerate(self._headings, 1)
            )
            raise PackError(
                f"there is no column {match[0]}, only {valid_columns}",
                f"use one of these. To pass this text to the command, write: {{{match[0]}}}",
            )
        return f"{{{column}{modifier}}}" if column else match[0]

    def _placeholders(self, word: str) -> list[str]:
        return [text for text in BRACES.findall(word) if text in self._meanings]

    def varies(self, word: str) -> bool:
        """Return whether `word` has a placeholder."""
        return bool(self._placeholders(word))

    def command(self, row: Row, number: int) -> Words:
        """Return the command for an item, whose `number` counts from 1.

        Raises PackError if a shell would interpret a part of the item.
        """
        is_dashed = any(value.startswith("-") for value in row)
        for script, example in (self._dashed_scripts if is_dashed else self._scripts).items():
            for text in self._placeholders(script):
                for value in filterfalse(PLAIN.fullmatch, self._values(text, row, number)):
                    raise PackError(
                        f"the shell would interpret {value!r} in place of {{{text}}} in its script",
                        f"pass it as an argument: {example} {{{text}}}",
                    )
        return [filled for word in self.words for filled in self._fill_word(word, row, number)]

    def paths(self, row: Row, number: int) -> list[str]:
        """Return `item_path_templates`, with their placeholders filled in for one item."""
        paths = []
        for path in self.item_path_templates:
            # `{//}` is the item's folder, which holds the other items too. A final "/." tells
            # `pack._OwnFiles` to create the folder without sending its content.
            suffix = "/." if path.rstrip("/").endswith("//}") else ""
            paths += [filled + suffix for filled in self._fill_word(path, row, number)]
        return paths

    def _fill_word(self, word: str, row: Row, number: int) -> Words:
        """Replace a word's placeholders. A word such as `{}` becomes one word for each column."""

        def replaced(match: re.Match[str]) -> str:
            if match[1] in self._meanings:
                return " ".join(self._values(match[1], row, number))
            # With columns, the escape `{{name}}` loses one pair of braces.
            return match[1] if self._headings and match[1].startswith("{") else match[0]

        leading_match = BRACES.match(word)
        # A word that is only `{}`, `{.}` or the like is filled once for each column.
        if (
            leading_match
            and leading_match[0] == word
            and leading_match[1] in MODIFIERS
            and len(row) > 1
        ):
            return [each for value in row for each in self._fill_word(word, (value,), number)]
        filled = BRACES.sub(replaced, word)
        if leading_match and leading_match[1] in self._meanings:
            column, modifier = self._meanings[leading_match[1]]
            # `{/}` turns "in/-a" into "-a", which looks like an option. `as_path` makes it "./-a".
            if "/" in modifier and "/" in row[max(0, column - 1)]:
                return [as_path(filled)]
        return [filled]

    def _values(self, text: str, row: Row, number: int) -> list[str]:
        """Return the values of the placeholder `{text}`, one for each column that it selects."""
        column, modifier = self._meanings[text]
        if modifier == "#":
            return [str(number)]
        return [
            _apply_modifier(each, modifier)
            for each in (row[column - 1 : column] if column else row)
        ]


def paths_in(text: str) -> list[str]:
    """Split an argument or a shell script into the words that may be paths."""
    return SEPARATORS.split(text.replace('"', "").replace("'", ""))


def without_outputs(script: str) -> str:
    """Return a shell script in which the targets of `>` name no existing file.

    Those files are no inputs. Their folders remain in the text, because the job must create them.
    """
    return OVERWRITTEN.sub(r"\1new-output", script)


def _apply_modifier(value: str, modifier: str) -> str:
    if modifier == "//":
        return os.path.dirname(value) or "."
    text = os.path.basename(value) if "/" in modifier else value
    return EXTENSION.sub("", text) if "." in modifier else text
