"""Masks the values of `--env` in text that the grid stores, and that all members can read.

Errors and stderr are masked where they first leave the job's code, and before anything shortens
them, because a part of a secret is no longer recognized. Stdout, results and files are never
altered.

A secret is sought in several *forms*, such as its `repr`. Bytes are read as Latin-1, so that one
search serves for both strings and bytes.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from grid.ipc.secrets import may_be_secret_variable

MASK: Final = "***"
SECRET_CHARS_MIN: Final = 8
"""A shorter value is too weak to protect anything, and would often occur by chance."""
ARGUMENT_CHARS_MIN: Final = 4
"""Shown arguments mask all values of `--env` from this length on, whatever their names."""

own_forms: list[str] = []
"""The forms of the job's secrets, if this process runs a job's script or tasks."""


def forms_of(values: Iterable[str], chars_min: int = SECRET_CHARS_MIN) -> list[str]:
    """Return the values as they appear in text, bytes, paths and URLs, and in quotes.

    The longest form comes first, and the order is the same in every process.
    """
    forms: set[str] = set()
    for value in filter(None, map(str.strip, values)):
        # The import takes a millisecond, and most jobs have no values.
        from urllib.parse import quote, quote_plus

        data = value.encode("utf-8", "surrogateescape")
        forms.update(
            (value, data.decode("latin-1"), os.path.normpath(value)),
            (quote(data), quote_plus(data)),
            # The last form is that of a shell's `set -x`.
            (repr(value)[1:-1], json.dumps(value)[1:-1], value.replace("'", r"'\''")),
        )
    return sorted((form for form in sorted(forms) if len(form) >= chars_min), key=len, reverse=True)


def secret_forms(env: Mapping[str, str], names: Iterable[str]) -> list[str]:
    """Return the forms of those variables in `names` whose names mark them as secrets."""
    values = (env[name] for name in filter(may_be_secret_variable, names))
    return forms_of(value for value in values if len(value) >= SECRET_CHARS_MIN)


def masked(
    text: str, forms: Sequence[str] = own_forms, start: int = 0, stop: int = sys.maxsize
) -> str:
    """Return `text[start:stop]`, with a mask in place of whatever belongs to a form in `text`."""
    if not forms:
        return text[start:stop]
    pieces: list[str] = []
    # From here on, `start` is the first position that is neither copied nor masked yet.
    for lo, hi in _spans(text, forms):
        if hi > start and lo < stop:
            # Secrets that overlap share one mask.
            if lo >= start or not pieces:
                pieces += text[start:lo], MASK
            start = hi
    return "".join(pieces) + text[start:stop]


def _spans(text: str, forms: Sequence[str]) -> list[tuple[int, int]]:
    return sorted((at, at + len(form)) for form in forms for at in _offsets(text, form, 0))


def _offsets(text: str, part: str, start: int) -> Iterator[int]:
    while (at := text.find(part, start)) >= 0:
        yield at
        start = at + 1


class MaskedStream:
    """Masks bytes that arrive in pieces.

    Only an end that may be the beginning of a secret is held back. No timer releases it, so the
    result doesn't depend on how the bytes were divided, and a replayed script repeats it exactly.
    """

    def __init__(self, forms: Sequence[str]) -> None:
        self.forms = forms
        self.undecided = ""
        """The end of the stream that may be the beginning of a secret."""
        self._released = 0
        """The number of characters of `undecided` that `feed` has had to return already."""

    def feed(self, data: bytes, releases: bool = False) -> bytes:
        """Return the next masked bytes. With `releases`, nothing is held back.

        If released bytes turn out to begin a secret, the rest of that secret is still masked.
        """
        if not self.forms:
            return data
        text = self.undecided + data.decode("latin-1")
        cut = len(text)
        for form in self.forms:
            for at in _offsets(text, form[0], max(len(text) - len(form) + 1, 0)):
                if form.startswith(text[at:]):
                    cut = min(cut, at)
        # A whole secret must not be cut either. One such as "00000000" can overlap itself without
        # end, so at most twice the length of the longest form is held.
        earliest = cut - len(self.forms[0])
        for lo, hi in reversed(_spans(text, self.forms)):
            if earliest <= lo < cut < hi:
                cut = lo
        stop = len(text) if releases else max(cut, self._released)
        result = masked(text, self.forms, self._released, stop) if stop > self._released else ""
        self.undecided, self._released = text[cut:], stop - cut
        return result.encode("latin-1")
