"""`grid submit --notify` on real peers. tests/peer/test_notifications.py has the command's runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, until
from tests.homes import files_with

pytestmark = pytest.mark.slow


@pytest.mark.clocks("failures")
def test_job_ends_while_the_submitter_is_off(grid: Grid, tmp_path: Path) -> None:
    laptop = grid.found()
    desk = grid.join(laptop)
    gate, told = Gate(tmp_path / "gate"), laptop.folder / "told"
    command = '{ echo "$HOOK $GRID_JOB_STATE"; grid result "$GRID_JOB_ID"; } >> told'
    script = laptop.script(GATE + "gate(); print('the result')")
    words = "submit", "-d", "--notify", command, *gate.options, script
    job = laptop(*words, HOOK="named-hook", TOKEN="needless-secret").out.strip()
    assert laptop("status", "--json", job).json["notify"] == "waiting"
    laptop.kill()
    assert files_with(b"needless-secret", laptop.home) == []
    gate.open()
    assert desk("wait", job).status == 0
    assert desk("status", "job.py").out.startswith("job.py finished")
    assert not told.exists()
    laptop.start()
    until(lambda: not any((laptop.home / "notify").iterdir()), "the command has succeeded")
    assert told.read_text() == "named-hook finished\nthe result\n"
    laptop.stop()
    desk.stop()
    assert files_with(b">> told", desk.home) == files_with(b"named-hook", desk.home) == []


def test_local_grid_saves_the_files_and_awaits_the_command(grid: Grid) -> None:
    machine = grid.home()
    command = "cat made - > told; echo no route >&2; exit 7"
    done = machine.job("open('made', 'w').write('1\\n'); raise SystemExit(3)", "--notify", command)
    assert done.status == 3
    assert "the command of --notify failed with exit status 7: no route" in done.err
    told = (machine.folder / "told").read_text()
    assert told.startswith("1\nJob job.py failed with exit status 3")
