"""Tests when `grid add` lets a peer restart. The hosts, the grid and the clock are imitated."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from cli.adding import release, rollout
from cli.main import main
from grid import __version__
from grid.ipc.control_client import ControlError

A, B, C, ME = (letter * 64 for letter in "abcd")
JOB = "e" * 64


class World:
    """A grid with one job. Each restart is followed by the changes in `recovery`, one per pause."""

    def __init__(self) -> None:
        self.alive = {A, B, C, ME}
        self.shown = {"leader": ME, "replicas": [A, B, ME]}
        self.recovery = []
        self.outdated = []
        self.versions = {}
        self.events = []
        self.now_s = 1.0
        self._due = []

    def call_peer(self, method, **params):
        if method == "show":
            return self.shown
        job = {"id": JOB, "name": "job.py", "state": "running", "submitted_s": 0}
        job |= {"leader": self.shown["leader"], "replicas": len(self.shown["replicas"])}
        peers = [{"id": each, "name": each[0], "state": "alive"} for each in self.alive]
        texts = dict.fromkeys(("name", "version", "reason", "text", "hint"), "")
        old = texts | {"can_talk": True}
        updates = [old | {"id": each} for each in self.outdated]
        return {"grid": "00", "self": ME, "peers": peers, "jobs": [job], "updates": updates}

    def sleep(self, seconds):
        self.now_s += 10
        if self._due:
            self.events.append("change")
            self._due.pop(0)()

    def converse(self, host, python, answer):
        if host == "off":
            raise ControlError("ssh", "no route to host", "switch it on")
        if not json.loads(answer("member", {"peer": host[0] * 64, "name": host[:2]})):
            return {"outcome": "skipped"}
        if not json.loads(answer("restart", {"version": self.versions.get(host, __version__)})):
            self.events.append(f"install {host}")
            return {"outcome": rollout.INSTALLED}
        self.events.append(host)
        if host == "a" and self.recovery:
            first, *self._due = self.recovery
            first()
        return {"outcome": "upgraded"}


@pytest.fixture
def world(monkeypatch):
    made = World()
    clock = SimpleNamespace(monotonic=lambda: made.now_s, sleep=made.sleep)
    monkeypatch.setattr(rollout, "time", clock)
    monkeypatch.setattr(rollout, "call_peer", made.call_peer)
    monkeypatch.setattr(rollout, "converse", made.converse)
    monkeypatch.setattr(release, "identity", lambda: ("0123", 0.0))
    monkeypatch.setattr("shutil.which", lambda name: name)
    return made


def add(capsys, *hosts):
    """Return the exit status, and each host's outcome or the code of its problem."""
    status = main(["add", "--json", *hosts])
    rows = map(json.loads, capsys.readouterr().out.splitlines())
    return status, [row["problem"]["code"] if row["problem"] else row["outcome"] for row in rows]


def test_nobody_waits_for_the_copies_that_outdated_machines_have_given_up(world, capsys):
    world.outdated = [B, C]
    world.recovery = [lambda: world.shown.update(replicas=[A, ME])]
    assert add(capsys, "a", "b") == (0, ["upgraded", "upgraded"])


def test_an_incompatible_release_is_replaced_everywhere_before_any_peer_restarts(world, capsys):
    world.versions = {"a": "0.13.0", "c": "0.9.0"}
    # The job can't recover before the last incompatible peer is upgraded.
    world.recovery = [
        lambda: world.shown.update(uncopied_bytes=1),
        lambda: world.shown.pop("uncopied_bytes"),
    ]
    assert add(capsys, "a", "b", "c") == (0, ["upgraded"] * 3)
    assert world.events == ["install a", "install b", "install c", "a", "c", "change", "b"]


def test_no_incompatible_peer_restarts_if_a_host_lacks_the_release(world, capsys):
    world.versions = {"a": "0.13.0"}
    assert add(capsys, "a", "off") == (1, ["ssh", "unsafe"])
    assert world.events == ["install a"]


def test_next_host_waits_for_the_peer_its_replica_a_leader_and_the_copies(world, capsys):
    def leave():
        world.alive.remove(A)
        world.shown["replicas"] = [B, ME]

    world.recovery = [
        leave,
        lambda: world.alive.add(A),
        lambda: world.shown.update(replicas=[A, B, ME], leader=""),
        lambda: world.shown.update(leader=B, uncopied_bytes=1),
        lambda: world.shown.update(uncopied_bytes=0),
    ]
    assert add(capsys, "a", "b") == (0, ["upgraded", "upgraded"])
    assert world.events == ["a", *["change"] * 4, "b"]


def test_no_further_peer_is_restarted_after_one_that_stays_away(world, capsys):
    world.recovery = [lambda: world.alive.remove(A)]
    assert add(capsys, "a", "b", "c") == (1, ["unreachable", "unsafe", "unsafe"])
    assert world.events == ["a"]
    assert world.now_s < 2 * rollout.SAFE_S, "each host has waited anew"


def test_replica_that_was_dead_beforehand_delays_nothing(world, capsys):
    world.alive.remove(B)
    assert add(capsys, "a", "c") == (0, ["upgraded", "upgraded"])


def test_host_with_a_connected_session_is_not_restarted(world, capsys):
    world.shown = {"leader": A, "replicas": [A]}
    assert add(capsys, "a", "b") == (1, ["jobs-here", "upgraded"])


def test_hosts_that_fail_repeat_or_share_a_home_do_not_stop_the_others(world, capsys):
    outcomes = ["ssh", "upgraded", "skipped", "twin", "upgraded"]
    assert add(capsys, "off", "a1", "a1", "a1.example.org", "a2", "b") == (1, outcomes)
