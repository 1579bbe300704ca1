"""Tests the walk from a path to its root."""

import pytest

from grid.ipc import patterns


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("", []),
        ("a/b", ["a/b", "a"]),
        ("../a", ["../a", ".."]),
        ("/a", ["/a", "/"]),
        ("//example.org/usage", ["//example.org/usage", "//example.org", "//"]),
        ("///a", ["///a", "///"]),
    ],
)
def test_walk_upwards_ends_at_any_root(path: str, expected: list[str]) -> None:
    assert [*patterns.upwards(path)] == expected
