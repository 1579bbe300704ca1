"""Runs a tour of the commands on real peers, and notes their exit statuses and JSON formats.

Each noted fact is named after its step and field, such as "show: stages[].done". Its value is the
field's JSON type. A step is left out if a release lacks its command. When you add a command or a
kind of answer, add a step here and record it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from dht.core.invite import Invite
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Done, Grid
from tests.program import until
from tests.upgrade.releases import Machine

TYPES = {
    bool: "boolean",
    int: "number",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
    type(None): None,
}
GOOD = "import grid\nprint(sum(grid.map(abs, range(9))))\ngrid.output('a.txt').write_text('a')\n"


def shape(path: str, value: Any) -> Iterator[tuple[str, str | None]]:
    """Yield the path and type of each value inside `value`. A key that is an id is written as *."""
    if isinstance(value, dict):
        for key, inner in value.items():
            name = f"{path}.{'*' if re.fullmatch('[0-9a-f]{40,}', key) else key}"
            yield name, TYPES[type(inner)]
            yield from shape(name, inner)
    elif isinstance(value, list):
        for inner in value:
            yield f"{path}[]", TYPES[type(inner)]
            yield from shape(f"{path}[]", inner)


class Tour:
    def __init__(self, commands: Collection[str]) -> None:
        self.facts: dict[str, Any] = {}
        self._commands = commands

    def note(self, step: str, record: Any) -> None:
        for path, kind in shape("", record):
            fact = f"{step}: {path[1:]}"
            self.facts[fact] = self.facts.get(fact) or kind

    def step(self, step: str, machine: Machine, command: str, *words: str) -> Done | None:
        if command not in self._commands:
            return None
        done = machine(command, "--json", *words)
        self.facts[f"{step}: exit status"] = done.status
        for line in done.out.splitlines():
            self.note(step, json.loads(line))
        return done

    def plain_step(self, step: str, machine: Machine, command: str, *words: str) -> None:
        """Note the exit status of a command that has no `--json`."""
        if command in self._commands:
            self.facts[f"{step}: exit status"] = machine(command, *words).status


def take(folder: Path, commands: Collection[str], python: Path | None = None) -> dict[str, Any]:
    """Take the tour with a release that has these commands, and return its facts."""
    tour = Tour(commands)
    with Grid(folder) as grid:
        first, second = Machine(grid, "first", python), Machine(grid, "second", python)
        tour.step("status without a peer", first, "status")
        tour.step("wait without a peer", first, "wait", "last")
        tour.step("wrong use", first, "jobs", "--no-such-option")
        tour.step("bad invite", second, "join", "--listen", "127.0.0.1:0", "grid1nonsense")
        tour.note("join", first.start().ready)
        _jobs(tour, first)
        _files(tour, first)
        _members(tour, first, second)
        inviter = Machine(grid, "inviter", python).start()
        _admit(tour, inviter, Machine(grid, "new", python))
        _short_code(tour, inviter, Machine(grid, "typist", python))
        _add(tour, inviter)
    return tour.facts


def _jobs(tour: Tour, machine: Machine) -> None:
    tour.step("submit -d", machine, "submit", "-d", machine.script(GOOD))
    for command in ("wait", "show", "logs", "result"):
        tour.step(command, machine, command, "last")
    tour.step("jobs", machine, "jobs")
    tour.step("report", machine, "report", "last")
    serving = machine.begin("ui", "--json", "--no-open")
    tour.note("ui", json.loads(serving.lines_until("stdout", '"url"')))
    serving.interrupt()
    tour.facts["ui: exit status"] = serving.finish().status
    tour.facts["submit, exit 7: exit status"] = machine.job("raise SystemExit(7)").status
    tour.step("result, exit 7", machine, "result", "last")
    machine.job("import grid\ngrid.submit(int, 'x').result()")
    tour.step("tasks", machine, "tasks", "--failed", "last")
    tour.step("status JOB", machine, "status", "last")
    tour.step("submit, no script", machine, "submit", "-d", "missing.py")
    tour.facts["submit, timed out: exit status"] = machine.job(
        "import signal; signal.pause()", "--timeout", "0.1s"
    ).status
    tour.step("show, no job", machine, "show", "ffffffff")
    tour.step("wait, no job", machine, "wait", "ffffffff")
    gate = Gate(machine.folder.parent / "gate")
    machine.detached(GATE + "gate()", *gate.options)
    until(lambda: gate.seen(machine.id), "the job runs")
    tour.step("explain", machine, "explain", "last")
    tour.step("stack", machine, "stack", "last")
    # The peer looks for news at intervals, and an empty list would not show the keys of its items.
    until(lambda: machine("status", "--json").json.get("news") != [], "the peer has news")
    tour.step("status with a job", machine, "status")
    tour.step("wait, timed out", machine, "wait", "--timeout", "0.1s", "last")
    tour.step("start", machine, "start", "last")
    tour.step("cancel", machine, "cancel", "last")
    tour.step("wait, cancelled", machine, "wait", "last")
    tour.plain_step("shell, ended", machine, "shell", "last", "--", "true")
    tour.plain_step("forward, ended", machine, "forward", "last", "0:80")
    tour.plain_step("ssh-config", machine, "ssh-config")
    tour.plain_step("slurm", machine, "slurm")
    tour.step("stack, ended", machine, "stack", "last")
    tour.step("forget", machine, "forget", "last")


def _files(tour: Tour, machine: Machine) -> None:
    tour.step("put", machine, "put", machine.script("a\n1\n", "a.csv"), "grid://a.csv")
    tour.step("ls", machine, "ls", "-l")
    tour.step("get", machine, "get", "grid://a.csv", "b.csv")
    tour.step("get, no file", machine, "get", "grid://missing", "c.csv")
    tour.step("mv", machine, "mv", "grid://a.csv", "grid://b.csv")
    tour.step("fsck", machine, "fsck")
    tour.step("rm", machine, "rm", "grid://b.csv")
    tour.step("view", machine, "view")


def _members(tour: Tour, first: Machine, second: Machine) -> None:
    invite = tour.step("invite", first, "invite", "--uses", "2").json["invite"]
    tour.note("join with an invite", second.start(invite).ready)
    until(lambda: len(first("status", "--json").json["peers"]) == 2, "two peers see each other")
    tour.step("status", first, "status")
    tour.step("pause", first, "pause", "1h")
    tour.step("resume", first, "resume")
    tour.step("usage", first, "usage")
    tour.step("clean", first, "clean")
    tour.step("set", first, "set", "--memory", "8G", "--tag", "big")
    tour.step("trust", first, "trust", second.id)
    tour.step("keys export", first, "keys", "export", "recovery.key")
    tour.step("invite --list", first, "invite", "--list")
    tour.step("revoke", first, "revoke", second.id)
    # The checks' findings, and with them the exit status, depend on the machine.
    tour.step("doctor", first, "doctor")
    del tour.facts["doctor: exit status"]
    tour.step("leave", first, "leave")


def _admit(tour: Tour, inviter: Machine, new: Machine) -> None:
    invite = replace(Invite.decode(inviter.invite), addresses=()).encode()
    joining = new.begin("join", "--json", "--wait", "--listen", "127.0.0.1:0", invite)
    waiting = json.loads(joining.lines_until("stdout", '"waiting"'))
    tour.note("join --wait", waiting)
    tour.step("admit", inviter, "admit", waiting["addresses"][0])
    joining.lines_until("stdout", '"ready"')
    new("leave")


def _add(tour: Tour, machine: Machine) -> None:
    (machine.folder / "ssh").write_text("#!/bin/sh\nexit 255\n")
    (machine.folder / "ssh").chmod(0o755)
    done = machine("add", "--json", "off", PATH=str(machine.folder))
    tour.facts["add: exit status"] = done.status
    tour.note("add", json.loads(done.out))


def _short_code(tour: Tour, inviter: Machine, new: Machine) -> None:
    inviting = inviter.begin("invite", "--json", "--short")
    offered = json.loads(inviting.lines_until("stdout", '"code"'))
    new.start("--via", offered["address"], offered["code"])
    for record in (offered, inviting.finish().json):
        tour.note("invite --short", record)
    new("leave")
