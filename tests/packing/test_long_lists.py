"""Tests that a list is refused at its limit without being read whole, and never before it."""

import glob
import io
import itertools
import sys

import pytest

from grid.ipc.errors import PackError
from grid.packing.commands import items, long_lists
from grid.packing.commands.sources import Source

LIMIT = 100


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(items, "ITEMS_MAX", LIMIT)
    monkeypatch.setattr(long_lists, "HEADER_LINES_MAX", 3)
    monkeypatch.setattr(long_lists, "LINES_MAX", 10 * LIMIT)
    monkeypatch.setattr(long_lists, "LINE_BYTES_MAX", 10 * LIMIT)
    monkeypatch.setattr(long_lists, "BLOCK_BYTES", 64)


def give(monkeypatch, data):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(file := io.BytesIO(data)))
    return file


@pytest.mark.parametrize(
    ("option", "line", "lines_read"),
    [
        ("--each-line", b"item\n", 2 * LIMIT),
        ("--each-line", b'5" disk\r', 2 * LIMIT),
        ("--each-line", b"item\0", 2 * LIMIT),
        ("--commands", b"echo 1\r\n", 2 * LIMIT),
        ("--each-row", b'"a\nb",1\n', 2 * LIMIT),
        ("--each-row", "a\t1\r\n".encode("utf-16-le"), 2 * LIMIT),
        ("--each-line", b"\n", 11 * LIMIT),
        ("--commands", b"# comment\n", 11 * LIMIT),
        ("--each-line", b"x", 11 * LIMIT),
        ("--each-row", b"\0", 11 * LIMIT),
    ],
)
def test_endless_list_is_refused_early(monkeypatch, option, line, lines_read):
    file = give(monkeypatch, line * 100 * LIMIT)
    with pytest.raises(PackError, match=f"{LIMIT} (commands|items)"):
        Source(option, ["-"], null=line == b"item\0").read()
    assert file.tell() < lines_read * len(line)


@pytest.mark.parametrize(
    ("option", "head", "item", "encoding"),
    [
        ("--each-line", "", "a\rb\n \n", "utf-8"),
        ("--commands", "", " # first\necho 1\n", "utf-8"),
        ("--each-row", "sep=;\nTitle\nname;size\n", '"a\nb ""c""\nd";1\n;\n', "utf-8"),
        ("--each-row", "name\tsize\r\n", "上海上\t1\r\n", "utf-16"),
    ],
)
def test_list_at_the_limit_is_read(monkeypatch, option, head, item, encoding):
    give(monkeypatch, (head + item * LIMIT).encode(encoding))
    assert len(Source(option, ["-"]).read(["{name}"]).rows) == LIMIT


def test_search_for_files_ends_at_the_limit(monkeypatch, tmp_path):
    (tmp_path / "a").touch()
    spellings = (f"{tmp_path}{'/' * count}a" for count in itertools.count(1))
    monkeypatch.setattr(glob, "iglob", lambda *_, **__: spellings)
    with pytest.raises(PackError, match=f"at most {LIMIT} commands"):
        Source("--each", ["**"]).read()
