"""Tests how the encoding of a text is chosen."""

import codecs

import pytest

from grid.ipc.decoding import WINDOWS, decoded

TEXT = "café €\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16le", "utf-16be", "utf-32le", "utf-32be"])
def test_byte_order_mark_names_the_encoding(encoding):
    assert decoded(f"\ufeff{TEXT}".encode(encoding)) == (TEXT, encoding)
    assert decoded("\ufeff".encode(encoding))[0] == ""


@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
def test_text_that_is_not_utf_8_is_windows_1252(mark):
    assert decoded(mark + TEXT.encode(WINDOWS)) == (TEXT, WINDOWS)


def test_utf_8_keeps_its_nul_characters():
    assert decoded("é\0".encode()) == ("é\0", "utf-8")


@pytest.mark.parametrize(
    "data", [TEXT.encode("utf-16")[:-1], TEXT.encode("utf-16le"), "、".encode("shift-jis")]
)
def test_other_bytes_are_refused(data):
    with pytest.raises(UnicodeError, match="not text in UTF-8"):
        decoded(data)
