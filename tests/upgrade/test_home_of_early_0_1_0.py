"""Tests that a home (a peer's data folder) from the early 0.1.0 opens without any loss.

This must hold even if release 0.1.0 has already moved the home's jobs aside as unreadable.
"""

import shutil

import msgspec
import pytest

from grid.peer.home import Home
from grid.peer.members.membership import identity_of, load
from grid.protocol import codec
from grid.protocol.job import SPEC_DOMAIN, SignedSpec, job_id
from tests.e2e.grids import Grid, runs
from tests.program import until
from tests.upgrade import old_homes
from tests.upgrade.releases import EARLY_0_1_0

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", [EARLY_0_1_0, old_homes.SET_ASIDE])
def test_identity_jobs_and_files_survive_and_the_running_job_finishes(tmp_path, name):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        old = old_homes.unpack(name, peer.home)
        peer.start()
        assert (peer.id, peer.ready["grid"]) == (old.peer, old.grid)

        runs(peer("result", "--output", ".", old.finished), old_homes.FINISHED_OUT)
        file, text = old_homes.FINISHED_FILE
        assert [path.read_text() for path in peer.folder.rglob(file.rpartition("/")[2])] == [text]
        failed = peer("result", old.failed)
        assert (failed.status, failed.out) == (1, old_homes.FAILED_OUT)
        assert old_homes.FAILED_ERROR in peer("logs", old.failed).err

        assert peer("wait", old.running).status == 0
        runs(peer("logs", old.running), old_homes.RUNNING_OUT)
        states = {job["id"]: job["state"] for job in peer("jobs", "--json").json["jobs"]}
        assert states == {old.finished: "finished", old.failed: "failed", old.running: "finished"}
        assert not list(peer.home.glob("aside/*"))
        assert "Traceback" not in peer.log.read_text()
        assert "damaged" not in peer.log.read_text()


def plant_running_job(old, peers):
    """Copy the old home's running job to three stopped peers, as if the first peer had submitted
    it.
    """
    source = old.path / "jobs" / old.running
    home = Home(peers[0].home)
    membership, _ = load(home, identity_of(home))
    fields = msgspec.msgpack.decode(
        codec.decode((source / "spec").read_bytes(), SignedSpec).payload
    )
    fields[1:4] = membership.grid, membership.identity.public, bytes(membership.owner)
    fields[16] = [bytes.fromhex(peer.id) for peer in peers]
    payload = codec.encode(fields)
    signed = SignedSpec(payload, membership.identity.sign(SPEC_DOMAIN, payload), membership.chain)
    job = job_id(payload).hex()
    for peer in peers:
        shutil.copytree(source, peer.home / "jobs" / job)
        shutil.copytree(old.path / "blobs", peer.home / "blobs", dirs_exist_ok=True)
        (peer.home / "jobs" / job / "spec").write_bytes(codec.encode(signed))
        (peer.home / "format").unlink()
    return job


@pytest.mark.parametrize(
    "alone_first",
    [False, pytest.param(True, marks=pytest.mark.full)],
)
@pytest.mark.clocks("failures")
def test_three_replicas_that_are_upgraded_one_at_a_time_agree_on_one_run(tmp_path, alone_first):
    with Grid(tmp_path) as grid:
        submitter = grid.found()
        first, last = grid.join(submitter), grid.join(submitter)
        for peer in grid.peers:
            peer.stop()
        job = plant_running_job(old_homes.unpack(EARLY_0_1_0, tmp_path / "old"), grid.peers)

        first.start()
        if alone_first:
            until(
                lambda: first.show(job).get("branch"),
                "the first machine goes on without the others",
            )
        submitter.start()
        assert submitter("wait", job).status == 0
        last.start()
        for peer in grid.peers:
            assert peer("wait", job).status == 0
            runs(peer("logs", job), old_homes.RUNNING_OUT)
            assert "conflicts" not in peer.show(job)
