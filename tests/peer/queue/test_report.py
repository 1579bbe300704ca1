"""Tests the line with which `grid submit -d` describes a script that has failed at once."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from grid.ipc.watching.task_notes import note_of
from grid.peer.queue.report import report
from grid.protocol.job import FAILED, Outcome
from grid.storage.job_output import JobLog

ERROR = "ValueError: the table has no column 'temperature', only 'pressure' and 'humidity'"
NOTE = note_of(0, 3, "load", f"({'x' * 200!r})")


@pytest.mark.parametrize("remarks", [[], [NOTE], [NOTE, f"grid: {'a long hint ' * 30}"]])
async def test_failure_shows_the_scripts_error_and_not_the_grids_remarks(
    tmp_path: Path, remarks: list[str]
) -> None:
    held = Mock()
    held.spec.is_script = False
    held.life.outcome = Outcome(FAILED, 1)
    held.output.stderr = JobLog(tmp_path / "stderr")
    lines = ["Traceback (most recent call last):", ERROR, *remarks, ""]
    held.output.stderr.write_at(0, "\n".join(lines).encode())
    status, _ = await report(held, "", Mock(awaited=lambda held: ""), Mock())
    assert status == f"has failed: exit status 1: {ERROR}"
