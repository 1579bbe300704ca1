"""Tests that a job's kind survives signing, and that earlier releases' specs get theirs."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from grid.protocol import codec
from grid.protocol.job import JobKind, JobSpec, kind_of, sign_spec
from grid.protocol.traits import Trait
from tests.doubles.material import LEADER, MEMBERSHIP, spec


def payload(**fields: Any) -> bytes:
    return sign_spec(replace(spec(), **fields), LEADER, MEMBERSHIP.chain).payload


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (JobKind.SCRIPT, {}),
        (JobKind.SCRIPT, {"script": "desk/session"}),
        (JobKind.SESSION, {"script": "session/session"}),
        (JobKind.COMMANDS, {"needs": (Trait.COMMANDS,)}),
        (JobKind.QUERY, {"needs": (Trait.TABLES,)}),
    ],
)
def test_spec_keeps_the_bytes_of_earlier_releases(kind: JobKind, fields: dict[str, Any]) -> None:
    assert payload(kind=kind, **fields) == payload(**fields)
    assert kind_of(codec.decode(payload(**fields), JobSpec)) is kind


def test_script_at_the_place_of_a_session_stays_a_script() -> None:
    signed = payload(kind=JobKind.SCRIPT, script="session/session")
    assert kind_of(codec.decode(signed, JobSpec)) is JobKind.SCRIPT
