"""Tests the phrases in which messages list names."""

import pytest

from grid.ipc.phrases import series


@pytest.mark.parametrize(
    ("words", "phrase"),
    [
        ("", ""),
        ("a", "a"),
        ("ab", "a and b"),
        ("abc", "a, b and c"),
        ("abcde", "a, b, c and 2 more"),
    ],
)
def test_words_beyond_the_limit_are_counted(words: str, phrase: str) -> None:
    assert series(words, most=3) == phrase
