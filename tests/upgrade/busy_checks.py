"""Checks that today's code continues all the work in the homes of `busy_homes.py`."""

import os
import sys

import pytest

from tests.e2e.grids import Grid, runs
from tests.e2e.lab.labs import dormant
from tests.e2e.reuse.conftest import summary
from tests.examples.harness import INSTALL_S, share_environments
from tests.upgrade import busy_homes
from tests.upgrade.old_homes import LOCALE


@pytest.fixture(autouse=True)
def as_when_submitted(monkeypatch):
    """Restore the locale and the umask of the old jobs, without which `--reuse` takes nothing."""
    for name in [*os.environ]:
        if name.startswith(("LC_", "LANGUAGE")):
            monkeypatch.delenv(name)
    umask = os.umask(0o022)
    yield
    os.umask(umask)


def check_home(tmp_path, version):
    """Check that running jobs continue where they were, and that ended ones stay useful."""
    with Grid(tmp_path) as grid:
        peer = grid.home("old")
        old = busy_homes.unpack(version, peer.home)
        if "queued" in old:
            assert dormant(peer)
        peer.start()

        for name, job in old["running"].items():
            runs(peer("result", job, "--output", name), busy_homes.RUNNING[name].out)
        for number, job in enumerate(old.get("queued", ())):
            runs(peer("result", job), f"{number}\n")
        if "faulty" in old:
            retried = peer("retry", "-d", old["faulty"]).out.strip()
            runs(peer("result", retried), "1 old\n2 new\n3 old\n")
        if "typo" in old:
            check_trace_and_reuse(peer, **old["typo"])
        check_view(peer)
        assert not (peer.home / "aside").exists()
        assert "Traceback" not in peer.log.read_text()


def check_trace_and_reuse(peer, job, tasks, shown):
    assert [task["arguments"] for task in tasks] == ["('typo')"]
    assert peer("tasks", job, "--failed", "--json").json["tasks"] == tasks
    today = peer.show(job)
    shown.pop("owner_label", None)  # It is the name of the user who runs the peer.
    assert {key: today.get(key) for key in shown} == shown
    done = peer("submit", "--reuse", job, peer.script(busy_homes.CUBES), **LOCALE)
    runs(done, "36100\n")
    reused = 20 if sys.version_info[:3] == busy_homes.PYTHON else 0
    assert summary(done).startswith(f"{reused} of 20")


def check_view(peer):
    share_environments(peer)
    name, _ = busy_homes.VIEW
    query = f"SELECT sum(twice) AS total FROM {name}"
    runs(peer("sql", query, within_s=INSTALL_S), "total\n6\n")
