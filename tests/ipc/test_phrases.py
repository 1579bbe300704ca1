"""Tests the phrases in which messages give lists, counts and sizes."""

import pytest

from grid.ipc.phrases import format_limit, format_size, plural, series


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


def test_only_a_count_of_one_is_singular() -> None:
    phrases = [plural(count, "GPU") for count in (0, 0.5, 1, 1.0, 2.0, 4_000_000)]
    assert phrases == ["0 GPUs", "0.5 GPUs", "1 GPU", "1 GPU", "2 GPUs", "4,000,000 GPUs"]


@pytest.mark.parametrize(
    ("size", "measured", "chosen"),
    [
        (1023, "1023 B", "1023 B"),
        (1024, "1.0 KiB", "1 KiB"),
        (100 << 20, "100.0 MiB", "100 MiB"),
        (3 << 29, "1.5 GiB", "1.5 GiB"),
        (2 << 50, "2048.0 TiB", "2048 TiB"),
    ],
)
def test_a_size_has_the_largest_unit_that_fits(size: int, measured: str, chosen: str) -> None:
    assert (format_size(size), format_limit(size)) == (measured, chosen)
