"""Small homes that earlier releases made, and how to unpack one so that it opens here.

`make_homes.py` made the archives in `homes/`. Each home is the only peer of its grid and has three
jobs: one that finished and left a file, one that failed, and one that was running when the peer
stopped. The running job has printed its first line, and ends by itself as soon as it runs again.

In the home of 0.9.0, the finished job has also left a large file. The running job also has large
inputs, a checkpoint that names a task's large file, and volumes. It fails if one of them is lost.

The home of 0.10.0 has a fourth job, which waits for the finished and the running one, and then
prints their files.

The home of 0.12.0 also has `QUEUED_SCRIPTS` detached scripts that have never started, the last of
which is dormant. They wait for a script that holds a slot until it is cancelled.

The homes from 0.13.0 on have two unsuccessful resumable jobs of `jobs/trainer.py`, with snapshots.
The job `stopped` was cancelled, and saved step 2 at the signal. The job `torn` failed in the middle
of that save, so only its spare snapshot is complete, with step 1.

The homes from 0.15.0 on have the three jobs of `transferred.py`, and the record of their transfers.

    old = unpack(V0_1_0, peer.home)
    peer.start()
    assert peer("wait", old.running).status == 0
"""

from __future__ import annotations

import json
import shutil
import sys
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from grid.platform.host import machine_id
from tests.e2e.grids import Peer, runs
from tests.upgrade.releases import EARLY_0_1_0, V0_1_0

ARCHIVES = Path(__file__).with_name("homes")
SET_ASIDE = f"{EARLY_0_1_0}-then-{V0_1_0}"
"""A home that the early 0.1.0 created. Release 0.1.0 then moved its jobs to aside/."""
HOLD = Path("/tmp/peergrid-old-homes/shared/hold")
"""The jobs of a home wait for as long as this file exists, which is while the home is made."""

LOCALE = {"LANG": "C.UTF-8", "TZ": "UTC"}
"""The variables with which the jobs were submitted."""

FINISHED_OUT = "[1, 1, 2, 6, 24]\n"
FINISHED_FILE = ("output/table.txt", "1\n1\n2\n6\n24\n")
FAILED_OUT = "about to fail\n"
FAILED_ERROR = "ValueError: the failed job's error"
RUNNING_OUT = "before: 409114\nafter: 328350\n"
WAITING_OUT = "late.txt ['late']\ntable.txt ['1', '1', '2', '6', '24']\n"
QUEUED_SCRIPTS = 4
STORED_FILES = {
    "grid://notes/small.txt": b"a small file\n",
    "grid://large.bin": bytes(range(256)) * 1024,
}
"""The files in grid:// of each home but that of the early 0.1.0, which had no grid://."""
LARGE_FILES = {"finished.bin": bytes(range(251)) * 5_000, "running.bin": bytes(range(241)) * 5_000}
"""The files that tasks wrote in the home of 0.9.0. With over 1 MiB, each has a blob."""


@dataclass(frozen=True)
class OldHome:
    """An unpacked home, with the ids in hex that its release reported."""

    path: Path
    peer: str
    grid: str
    finished: str
    failed: str
    running: str
    waiting: str | None = None
    blocking: str | None = None
    queued: Sequence[str] = ()
    stopped: str | None = None
    torn: str | None = None
    fetched: str | None = None
    unfetched: str | None = None
    shell: str | None = None


def extract(name: str, path: Path) -> None:
    """Extract an archive of `homes/` to `path`, as a home of this machine and this user."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tarfile.open(ARCHIVES / f"{name}.tar.xz") as archive:
        for member in archive:
            target, content = path / member.name, archive.extractfile(member)
            if content is None:
                target.mkdir()
            else:
                target.write_bytes(content.read())
            target.chmod(member.mode)
    (path / "machine.json").write_text(
        json.dumps({"machine": machine_id(), "host": "old", "cards": []})
    )


def unpack(name: str, path: Path) -> OldHome:
    """Unpack a home to `path`, with only the jobs for this Python."""
    extract(name, path)
    ids = json.loads((ARCHIVES / "ids.json").read_text())[name]
    # A job's signed spec names its Python, so the archive has one running job for each version.
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    if python not in ids["running"]:
        pytest.skip(f"the release {name} did not run on Python {python}")
    for kind in ids.keys() & {"running", "waiting", "queued", "stopped", "torn"}:
        others = ids[kind]
        ids[kind] = others.pop(python)
        for jobs in others.values():
            for job in jobs if kind == "queued" else [jobs]:
                for folder in path.glob(f"*/{job}"):
                    shutil.rmtree(folder)
    return OldHome(path, **ids)


def check_whole(peer: Peer, old: OldHome) -> None:
    """Check that a peer that has started in a home with `STORED_FILES` has lost nothing of it.

    The running job ends, and the finished job's files are downloaded into the peer's folder.
    """
    assert (peer.id, peer.ready["grid"]) == (old.peer, old.grid)

    expected = {old.finished: "finished", old.failed: "failed", old.running: "finished"}
    if old.stopped:
        expected |= {old.stopped: "cancelled", old.torn: "failed"}
    if old.shell:
        expected |= dict.fromkeys([old.fetched, old.unfetched, old.shell], "finished")
    if old.blocking:
        assert peer("cancel", old.blocking).status == 0
        expected[old.blocking] = "cancelled"
    assert peer("wait", old.running).status == 0, peer("logs", old.running).err
    runs(peer("logs", old.running), RUNNING_OUT)
    for number, job in enumerate(old.queued):
        runs(peer("result", job), f"queued {10 * number}\n")
        expected[job] = "finished"
    if old.waiting:
        runs(peer("result", old.waiting), WAITING_OUT)
        expected[old.waiting] = "finished"
    states = {job["id"]: job["state"] for job in peer("jobs", "--json").json["jobs"]}
    assert states == expected

    runs(peer("result", "--output", ".", old.finished), FINISHED_OUT)
    name, text = FINISHED_FILE
    assert (peer.folder / name).read_text() == text
    failed = peer("result", old.failed)
    assert (failed.status, failed.out) == (1, FAILED_OUT)
    assert FAILED_ERROR in peer("logs", old.failed).err

    for number, (url, content) in enumerate(STORED_FILES.items()):
        assert peer("get", url, f"copy{number}").status == 0
        assert (peer.folder / f"copy{number}").read_bytes() == content
    assert not (peer.home / "aside").exists()
    assert "Traceback" not in peer.log.read_text()
