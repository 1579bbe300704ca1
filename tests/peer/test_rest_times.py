"""Tests the times that users give to `grid pause`, `--until` and `--hours`."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from grid.peer.home import ConfigError
from grid.peer.rest.times import in_words, parse_end, parse_hours


def at(hour, minute=0, day=15):
    return datetime(2030, 1, day, hour, minute).timestamp()


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("19:00-07:00", [(19, 0), (0, 0), (6, 59)], [(7, 0), (18, 59)]),
        ("9:30-17:00", [(9, 30), (16, 59)], [(9, 29), (17, 0), (0, 0)]),
        ("18:00-24:00", [(23, 59)], [(0, 0)]),
    ],
)
def test_hours_include_their_start_and_not_their_end(text, inside, outside):
    hours = parse_hours(text)
    assert parse_hours(str(hours)) == hours
    assert [each for each in inside + outside if hours.include(at(*each))] == inside


@pytest.mark.parametrize("text", ["25:00", "19:00", "19:60-07:00", "7-9", "08:00-8:00", "-"])
def test_wrong_hours_are_named_in_the_error(text):
    with pytest.raises(ConfigError, match=f"--hours '{text}'"):
        parse_hours(text)


@pytest.mark.parametrize(
    ("text", "end_s"),
    [
        ("1h30m", at(13, 30)),
        ("17:30", at(17, 30)),
        ("08:00", at(8, day=16)),
        ("2030-01-17T04:05:00", at(4, 5, day=17)),
        ("2030-02-01T00:00Z", datetime(2030, 2, 1, tzinfo=UTC).timestamp()),
    ],
)
def test_an_end_is_a_duration_the_next_such_time_of_day_or_a_date(text, end_s):
    assert parse_end(text, at(12), "--until") == end_s


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("2030-01-15T11:59", "is in the past"),
        *((text, "is not a time") for text in ("", "30", "25:00", "N/A", "-1h", "9999-01-01")),
    ],
)
def test_a_wrong_end_is_refused(text, problem):
    with pytest.raises(ConfigError, match=problem):
        parse_end(text, at(12), "--until")


@pytest.mark.parametrize(
    ("end_s", "text"),
    [(at(23), "23:00"), (at(11, day=16), "11:00 tomorrow"), (at(0, day=17), "2030-01-17 00:00")],
)
def test_a_time_names_its_day_unless_that_is_today(end_s, text):
    assert in_words(end_s, at(11, 17)) == text
