"""Tests which part of a job's file is added to the same file of another job."""

import pytest

from grid.packing.appended_rows import rows_of


@pytest.mark.parametrize(
    ("name", "chunks", "base_bytes", "present", "rows"),
    [
        ("a.csv", [b"l", b"r\n2", b"\n"], 3, b"lr\n1\n", b"2\n"),
        ("a.csv", [b"lr\n2\n", b"lr\n"], 0, b"lr\n1\n", b"2\nlr\n"),
        ("a.csv", [b"lr\n2\n"], 0, b"", b"lr\n2\n"),
        ("a.csv", [b"lr\n2\n"], 0, b"lr,loss\n", b"lr\n2\n"),
        ("a.csv", [b"done\n"], 0, b"done\n", b"done\n"),
        ("a.csv", [b"1\n2\n"], 0, b"1\n", b"1\n2\n"),
        ("a.xyz", [b"water\nH\n"], 0, b"water\nO\n", b"water\nH\n"),
    ],
)
def test_only_the_base_or_a_repeated_header_is_left_out(name, chunks, base_bytes, present, rows):
    assert b"".join(rows_of(name, chunks, base_bytes, present)) == rows
