"""Three steps are submitted at once, and must give the files of a serial run."""

from pathlib import Path

import pytest

from tests.e2e.grids import Grid, until
from tests.e2e.lab.labs import MERGE, lab, queue, results, serial_results, write_pipeline

pytestmark = pytest.mark.slow


@pytest.mark.clocks("failures")
@pytest.mark.parametrize("mode", [["--in-place"], []], ids=["in place", "sent"])
def test_pipeline_outlasts_its_submitter_and_another_machine(
    grid: Grid, tmp_path: Path, mode: list[str]
) -> None:
    laptop, *desks = lab(grid, 3)
    folder, gate = laptop.folder, tmp_path / "gate"
    write_pipeline(folder)
    options = [*mode, "--alone-after", "1s"]
    split = queue(laptop, *options, "--env", f"GATE={gate}", "split.sh")
    count = queue(laptop, *options, "--after", "split", "count.sh")
    merge = queue(laptop, *options, laptop.script(MERGE.format(count=count), "merge.sh"))
    assert f"waits for count ({count[:8]})" in laptop("jobs").out
    assert f"the job waits for split ({split[:8]}) to end" in desks[0]("status", count).out

    laptop.stop()
    others = {desk.id: desk for desk in desks}
    leader = until(lambda: others.get(desks[0].show(merge)["leader"]), "a desk leads the last step")
    leader.kill()
    (survivor,) = (desk for desk in desks if desk is not leader)
    gate.touch()

    for job in (split, count, merge):
        done = survivor("result", job, "-o", ".")
        assert done.status == 0, done.err
    until(lambda: not list(folder.glob(".grid*")), "the jobs' markers are removed")
    # The survivor doesn't know what was submitted, so it keeps the stale part that it replaces.
    arrived = {name: data for name, data in results(folder).items() if "/previous/" not in name}
    assert arrived == serial_results(tmp_path / "serial")
