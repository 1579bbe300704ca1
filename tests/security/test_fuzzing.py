"""Runs the fuzzers of `python -m tests.security.fuzz` with a fixed seed.

The cases that are marked `full` try many more inputs.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.security.fuzz import parsers, sockets

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("count", [20_000, pytest.param(1_000_000, marks=pytest.mark.full)])
def test_no_parser_is_surprised(tmp_path: Path, count: int) -> None:
    figures, faults = parsers.run(tmp_path, count, seed=1)
    assert faults == []
    assert figures["parsers"] > 150
    assert figures["accepted"] > count // 10, "the inputs don't get past the first checks"


@pytest.mark.parametrize("count", [2_000, pytest.param(100_000, marks=pytest.mark.full)])
def test_a_peer_outlasts_nonsense_at_all_its_sockets(tmp_path: Path, count: int) -> None:
    figures, faults = sockets.run(tmp_path, count, seed=1)
    assert faults == []
    assert figures["refused"]["datagrams"]["malformed"]
    assert figures["refused"]["connections"]["not_a_member"]
    assert figures["refused"]["connections"]["malformed"]
    assert figures["refused"]["messages"]["codec_error"]
