"""Tests that a peer's data folder from release 871222d opens with nothing lost."""

import pytest

from tests.e2e.grids import Grid, runs
from tests.upgrade import old_homes
from tests.upgrade.releases import SECOND

pytestmark = pytest.mark.real


@pytest.mark.journey
def test_identity_jobs_and_files_survive_and_the_running_job_finishes(tmp_path):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        old = old_homes.unpack(SECOND, peer.home)
        peer.start()
        assert (peer.id, peer.ready["grid"]) == (old.peer, old.grid)

        assert peer("wait", old.running).status == 0
        runs(peer("logs", old.running), old_homes.RUNNING_OUT)
        states = {job["id"]: job["state"] for job in peer("jobs", "--json").json["jobs"]}
        assert states == {old.finished: "finished", old.failed: "failed", old.running: "finished"}

        runs(peer("result", "--output", ".", old.finished), old_homes.FINISHED_OUT)
        name, text = old_homes.FINISHED_FILE
        assert (peer.folder / name).read_text() == text
        failed = peer("result", old.failed)
        assert (failed.status, failed.out) == (1, old_homes.FAILED_OUT)
        assert old_homes.FAILED_ERROR in peer("logs", old.failed).err

        for number, (url, content) in enumerate(old_homes.STORED_FILES.items()):
            assert peer("get", url, f"copy{number}").status == 0
            assert (peer.folder / f"copy{number}").read_bytes() == content
        assert not (peer.home / "aside").exists()
        assert "Traceback" not in peer.log.read_text()
