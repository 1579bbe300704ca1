"""A program that was written against a release keeps working: its API, flags, JSON and statuses.

If a test fails for a change that you intend, name that in an upgrade step, and run `record.py`.
"""

import pytest

from cli.commands import COMMANDS
from tests.upgrade import manual, snapshot, tour
from tests.upgrade.probes import interface
from tests.upgrade.releases import PREVIOUS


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


CHANGELOG = f"""
## 9.0.0

- `--listed` is no step.

### Upgrade steps

- `grid get --overwrite`, `call_options`, `features`, `grid fsck` and `--to tsv` are gone, as is tag.

## {PREVIOUS}

### Upgrade steps

- `--earlier` is gone.
"""


def test_snapshot_loses_only_what_an_upgrade_step_of_the_coming_release_names():
    announced = {
        "grid get --overwrite": "flag",
        "grid.Executor(call_options) default": "None",
        "status: peers[].features": "array",
        "status: peers[].features[].name": "string",
        "grid fsck requires": [],
        "grid fsck --repair": "flag",
        "grid sql --to includes": ["csv", "tsv"],
    }
    others = {
        "grid get --listed": "flag",
        "grid get --earlier": "flag",
        "status: peers[].tag": "string",
        "status: features_used": "number",
        "grid ls --to includes": ["csv", "json", "tsv"],
        "grid put --overwrite": "flag",
    }
    today = {"grid sql --to includes": ["csv"], "grid ls --to includes": ["csv"]}
    today["grid put --overwrite"] = "flag"
    names = manual.announced(CHANGELOG)
    assert snapshot.without_announced(announced | others, today, names) == others


def test_only_what_the_reference_shows_is_recorded():
    api = dict.fromkeys(["grid.File.part(offset)", "grid.Executor(max_workers)"])
    hidden = dict.fromkeys(["grid.File.from_blobs(offset)", "grid.File(size)"])
    assert manual.documented_api(api | hidden) == api
    commands = dict.fromkeys(["grid --version", "grid jobs --json", "grid get <1>"])
    assert manual.documented_commands(commands | {"grid jobs --slots": "number"}) == commands
