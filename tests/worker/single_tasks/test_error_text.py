"""A failure's traceback reads as Python's own, also when its stack was formatted before."""

import traceback

import pytest

from grid.worker.child.error_text import format_traceback


def chained(number):
    raise KeyError(number) from ValueError(-number)


def grouped(number):
    raise ExceptionGroup("some", [ValueError(number)])


def noted(number):
    error = ValueError(f"two\nlines {number}")
    error.add_note(f"note {number}")
    raise error


def two_places_in_one_line(number):
    return [1][number] / number


def misspelt(number):
    return numbr  # noqa: F821


def unparsable(number):
    compile(f"{number} +", "text", "eval")


@pytest.mark.parametrize(
    "task", [chained, grouped, noted, two_places_in_one_line, misspelt, unparsable]
)
def test_each_failure_has_its_own_text(task):
    for number in range(3):
        with pytest.raises(Exception) as caught:  # noqa: PT011
            task(number)
        expected = "".join(traceback.format_exception(caught.value))
        assert format_traceback(caught.value, caught.tb) == expected
