"""A program that was written against a release keeps working: its API, flags, JSON and statuses."""

import pytest

from cli.commands import COMMANDS
from tests.upgrade import snapshot, tour
from tests.upgrade.probes import interface


def test_the_python_api_keeps_what_releases_offered():
    assert snapshot.broken(snapshot.load("api"), dict(interface.api(inherited=True))) == []


def test_the_commands_keep_their_options_ranges_and_choices():
    assert snapshot.broken(snapshot.load("commands"), dict(interface.commands())) == []


@pytest.mark.slow
def test_the_commands_keep_their_json_keys_and_exit_statuses(tmp_path):
    assert snapshot.broken(snapshot.load("answers"), tour.take(tmp_path, COMMANDS)) == []


@pytest.mark.parametrize(
    ("changed", "compatible"),
    [
        (lambda a, b=1, c=2, *, d=3, e=4: None, True),
        (lambda a=0, b=1, d=3: None, True),
        (lambda a, b=1: None, False),
        (lambda a, c=2, b=1, *, d=3: None, False),
        (lambda a, *, b=1, d=3: None, False),
        (lambda a, /, b=1, *, d=3: None, False),
        (lambda a, b=2, *, d=3: None, False),
        (lambda a, b=1, *, d=3, e: None, False),
    ],
)
def test_a_signature_may_only_accept_more(changed, compatible):
    recorded = dict(interface.signature("f", lambda a, b=1, *, d=3: None))
    assert (snapshot.broken(recorded, dict(interface.signature("f", changed))) == []) == compatible


def test_recording_adds_and_widens_but_never_drops_or_narrows():
    recorded = {
        "gone": 1,
        "retyped": "number",
        "a range": [1, 9],
        "b range": [1, None],
        "c includes": ["x", "y"],
        "key": None,
    }
    offered = {
        "new": 2,
        "retyped": "string",
        "a range": [0, 9],
        "b range": [1, 9],
        "c includes": ["x"],
        "key": "string",
    }
    extended = snapshot.extended(recorded, offered)
    assert extended == recorded | {"new": 2, "a range": [0, 9]}, "a key that was null stays so"
    assert [line.split(":")[0] for line in snapshot.broken(extended, offered)] == [
        "gone",
        "retyped",
        "b range",
        "c includes",
    ]
