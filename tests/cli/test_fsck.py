"""Tests the advice that `grid fsck` gives about the machines that are missing from its report."""

from __future__ import annotations

import pytest

from cli.commands import fs
from tests.cli import run_command

CUT_OFF = [{"id": "00", "name": "attic", "why": "no member reaches both"}]


@pytest.mark.parametrize(
    ("unreachable", "keeps_names", "advice"),
    [
        (CUT_OFF, True, "grid doctor"),
        ([], True, "grid fsck --accept-loss"),
        ([], False, "grid fsck --create"),
    ],
)
def test_loss_is_suggested_only_for_a_catalogue_whose_machines_may_be_gone(
    monkeypatch: pytest.MonkeyPatch, capsys, unreachable: list, keeps_names: bool, advice: str
) -> None:
    here = {"id": "01", "name": "desk", "used_bytes": 0, "quota_bytes": 1, "damaged": 0}
    report = dict.fromkeys(
        ("files", "bytes", "under_replicated", "unavailable", "only_here"), 0
    ) | {
        "wanted": 3,
        "examples": [],
        "stale": True,
        "peers": [here | {"keeps_names": keeps_names}],
        "absent": ["attic"],
        "unreachable": unreachable,
    }
    monkeypatch.setattr(fs.fs_link, "ask", lambda request: report)
    run_command(fs.fsck)
    text = capsys.readouterr().err
    assert "attic" in text
    assert text.endswith(f"{advice}\n")
    assert text.count(": grid ") == 1
