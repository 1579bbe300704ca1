"""Turns bytes of an unknown encoding into text, for SQL's files and databases, the table of
`--each-row`, and requirements files.

The encoding is the one that a byte order mark names, or else the first of UTF-8 and Windows-1252
that fits. The libraries that guess by statistics don't suit: charset-normalizer reads some short
files of valid UTF-8 as other letters, and chardet changes how `requests` decodes pages in any job
that has it. This also runs in stored jobs, which have only the packages of their own lock.
"""

from __future__ import annotations

import codecs
from typing import Final

WINDOWS: Final = "windows-1252"
"""The encoding of Excel's CSV files. Other code pages fit it too, so its use deserves a warning."""
_MARKS: Final = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32le",  # This goes first, because it begins with the mark of UTF-16.
    codecs.BOM_UTF32_BE: "utf-32be",
    codecs.BOM_UTF16_LE: "utf-16le",
    codecs.BOM_UTF16_BE: "utf-16be",
}


def decoded(data: bytes) -> tuple[str, str]:
    """Return `data` as text without a byte order mark, and the name of its encoding.

    Raises UnicodeError if it is not text in UTF-8, Windows-1252, or an encoding that a byte order
    mark names.
    """
    mark = next(filter(data.startswith, _MARKS), b"")
    named = _MARKS.get(mark, "utf-8")
    # Another program may have added lines in Windows-1252 behind the mark of UTF-8.
    for encoding in (named, WINDOWS) if named == "utf-8" else (named,):
        try:
            text = data.removeprefix(mark).decode(encoding)
        except UnicodeError:
            continue
        # Binary files and unmarked UTF-16 may fit an encoding too, and show themselves by NUL.
        if "\0" not in text or text.encode() == data:
            return text, encoding
    raise UnicodeError("this is not text in UTF-8, UTF-16 or Windows-1252")
