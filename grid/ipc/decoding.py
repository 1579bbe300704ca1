"""Turns bytes of an unknown encoding into text, for SQL's files and databases, the table of
`--each-row`, and requirements files.

Beautiful Soup's `UnicodeDammit` takes the encoding from a byte order mark, or else the first of our
candidates that fits. The libraries that guess by statistics don't suit: charset-normalizer reads
some short files of valid UTF-8 as other letters, and chardet changes how `requests` decodes pages
in any job that has it.
"""

from __future__ import annotations

import codecs
from typing import Final

WINDOWS: Final = "windows-1252"
"""The encoding of Excel's CSV files. Other code pages fit it too, so its use deserves a warning."""
_NO_FIT: Final = "iso-8859-1"
"""Any bytes fit this last candidate, which keeps the library from going on to guess."""


def decoded(data: bytes) -> tuple[str, str]:
    """Return `data` as text without a byte order mark, and the name of its encoding.

    Raises UnicodeError if it is not text in UTF-8, Windows-1252, or an encoding that a byte order
    mark names.
    """
    # The library misses a byte order mark that nothing follows.
    if data in (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE):
        return "", "utf-8"
    if data.isascii():
        # The import below takes longer than the whole start of some commands.
        text, encoding = data.decode(), "utf-8"
    else:
        from bs4 import UnicodeDammit

        found = UnicodeDammit(data, user_encodings=["utf-8", WINDOWS, _NO_FIT])
        text, encoding = found.unicode_markup or "", found.original_encoding or _NO_FIT
    # Binary files and damaged UTF-16 may fit a candidate too, and show themselves by NUL.
    if encoding == _NO_FIT or ("\0" in text and text.encode() != data):
        raise UnicodeError("this is not text in UTF-8, UTF-16 or Windows-1252")
    return text, encoding
