"""Tests that nothing which a program can do makes or unmakes a stub."""

import os
import shutil

import pytest

from grid.platform import open_log, stubs
from grid.platform.open_log import (
    ABSENT,
    APPENDED,
    CONTINUED,
    KEPT,
    REMOVED,
    REPLACED,
    SOUGHT,
    UNREAD,
)

CONTENT = stubs.Content(b"b" * 32, 5000, 7, 9)


@pytest.fixture
def table(tmp_path):
    if not stubs.can_exist_in(tmp_path):
        pytest.skip("this file system has no file handles")
    (tmp_path / "table").mkdir()
    table = stubs.Table(str(tmp_path / "table"))
    table.create(str(tmp_path / "input"), CONTENT, 1000, 0o644)
    return table


def test_a_stub_stays_one_under_any_name(table, tmp_path):
    os.link(tmp_path / "input", tmp_path / "link")
    os.rename(tmp_path / "input", tmp_path / "moved")
    table.copy(str(tmp_path / "moved"), str(tmp_path / "second"))
    names = ("link", "moved", "second")
    assert [table.content_of(str(tmp_path / name)) for name in names] == [CONTENT] * 3
    table.unmark(str(tmp_path / "link"))
    assert [table.content_of(str(tmp_path / name)) for name in names] == [None, None, CONTENT]


def test_neither_its_copy_nor_the_heir_of_its_inode_is_a_stub(table, tmp_path):
    shutil.copy2(tmp_path / "input", tmp_path / "copy")
    os.remove(tmp_path / "input")
    shutil.copy2(tmp_path / "copy", tmp_path / "input")
    assert [table.content_of(str(tmp_path / name)) for name in ("copy", "input")] == [None, None]


@pytest.mark.parametrize(
    ("entries", "origin"),
    [
        ([(APPENDED, ABSENT), (APPENDED, 5)], CONTINUED),
        ([(REPLACED, 0), (APPENDED, 0)], REPLACED),
        ([(SOUGHT, 0), (REPLACED, 0), (APPENDED, 5)], CONTINUED),
        ([(SOUGHT, 1), (REPLACED, 0), (APPENDED, 5)], REPLACED),
        ([(APPENDED, ABSENT), (REPLACED, 0)], KEPT),
        ([(UNREAD, 0), (REPLACED, 0)], KEPT),
        ([(REMOVED, 0), (APPENDED, ABSENT)], REPLACED),
    ],
)
def test_the_log_says_whether_a_file_builds_on_an_earlier_version(entries, origin):
    data = b"".join(open_log.Entry(kind, "a b", number).encode() for kind, number in entries)
    assert open_log.origins(open_log.parse(b"garbage\0" + data)) == {"a b": origin}
