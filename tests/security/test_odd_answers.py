"""Tests that any answer from another peer is either rejected on arrival or can be displayed.

The tests take a real peer's answers and substitute each odd value at each position, so keys that
are added later are covered too. The answers then pass through the real handlers and commands, which
are connected without sockets.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from cli import options
from cli.commands import jobs, results
from cli.display import overview
from cli.errors import Exit
from grid.filesystem.events import Content, Event, Write
from grid.filesystem.messages import Commit, List, Page
from grid.filesystem.peers import NoAnswer
from grid.ipc import frames
from grid.ipc.answers.jobs import Verification
from grid.ipc.answers.machines import Machine
from grid.ipc.answers.status import Status
from grid.ipc.control_client import Client, ControlError, Reply, plain
from grid.peer.commands.job_commands import Commands
from grid.peer.jobs.cancellations import Cancellations
from grid.peer.jobs.job_list import JobList
from grid.peer.kept.holdings import Census
from grid.peer.owners import Owners
from grid.protocol import answers, codec, messages
from simulations.doubles import sources
from simulations.host import LocalCall
from tests.cli import run_command
from tests.e2e.grids import Grid, runs
from tests.security.fuzz.inputs import ODD, places, replaced
from tests.security.fuzz.member import JOB, member_beside
from tests.security.fuzz.parsers import HARMFUL
from tests.security.lab import Lab, simulated

pytestmark = pytest.mark.slow


PRESENCE = SimpleNamespace(name=lambda peer: "desk", names=lambda peers: "desk", gone=dict)
COMMANDS: dict[str, list[Callable[..., None]]] = {
    "show": [jobs.show, results.wait],
    "poll": [results.wait],
    "files": [results.result],
    "explain": [jobs.explain],
    "cancel": [jobs.cancel],
    "jobs": [jobs.jobs],
}


class Events(list[Any]):
    result: Any


async def none_outdated(*_: object, **__: object) -> list[Any]:
    return []


class NoKeepers:
    """Stands for the parts of a peer that look for an ended job's files, and finds none."""

    def __init__(self) -> None:
        self.queries = self.copy_holder = self.store = self

    async def ask(self, *_: object) -> None:
        raise ControlError("not-here", "no peer has the job's outcome")

    async def census(self, parts: list[Any], *_: object) -> Census:
        return Census({part: {} for part in parts})

    def unpin(self, owner: str) -> None: ...


def job_list(*told: Any) -> JobList:
    """Return the job list of a peer that has no jobs itself, and gets `told` from other peers."""

    async def request(peer: bytes, *_: object) -> bytes:
        return codec.encode(messages.Answer(answers.write(told[peer[0]])))

    node = SimpleNamespace(
        contacts=lambda: [SimpleNamespace(id=bytes([number])) for number in range(len(told))]
    )
    mesh = SimpleNamespace(request=request, counters={"malformed": 0})
    archive = SimpleNamespace(newest=lambda count: [], count_listed=int, matching=lambda *_: [])
    return JobList(
        SimpleNamespace(
            jobs=SimpleNamespace(me=b"me", owners=Owners()), known=lambda also: {}, archive=archive
        ),
        node,
        mesh,
        PRESENCE,
        SimpleNamespace(owner=b"me"),
        lambda: 1,
        add_reasons=AsyncMock(),
    )


class Asker:
    """Acts as both a client and its peer. It receives the odd answer once, then honest answers."""

    def __init__(self, honest: dict[str, Any], folder: Path) -> None:
        self.honest, self.odd = honest, dict[str, Any]()
        self.cancellations = Cancellations(
            folder / "jobs.cancelled", SimpleNamespace(ask=self.answer), None
        )

    async def answer(self, job: bytes, method: str, params: object) -> tuple[Any, bytes]:
        told = self.odd.pop(method, self.honest[method])
        return answers.read(method, answers.write(told)), b""

    async def show(self, job: bytes) -> Any:
        return (await self.answer(job, "show", {}))[0]

    def stream(self, method: str, **params: Any) -> Events:
        if method == "trace":  # Traces are not JSON answers, and the commands do without them.
            raise ControlError("unknown-method", "this peer keeps no traces")
        commands, events = object.__new__(Commands), Events()
        vars(commands).update(
            queries=SimpleNamespace(ask=self.answer, show=self.show),
            presence=PRESENCE,
            cancellations=self.cancellations,
            holdings=NoKeepers(),
            node=Mock(),
            services=Mock(),
            hosted=SimpleNamespace(held_files=NoKeepers()),
            job_list=job_list(self.odd.get("jobs")),
        )
        commands._early = {}
        commands.releases = SimpleNamespace(outdated=none_outdated)
        commands.owner_requests = SimpleNamespace(report_fetched=lambda job: None)
        events.result = trio.run(
            getattr(commands, method), LocalCall(params, lambda *event: events.append(event))
        )
        events.result = plain(events.result)
        frames.encode(Reply(1, [events.result, *events]))
        return events

    def call(self, method: str, **params: Any) -> Any:
        return self.stream(method, **params).result

    ask = Client.ask

    def __enter__(self) -> None: ...

    def __exit__(self, *_: object) -> None: ...


def run(command: Callable[..., None]) -> None:
    """Run a command. It may report an error, but not that it can't read its peer's answer."""
    try:
        run_command(command, *(["last"] if command is jobs.cancel else []))
    except Exit:
        pass
    except ControlError as error:
        if error.code == "protocol":
            raise


def test_no_answer_breaks_a_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def record() -> dict[str, Any]:
        async with member_beside(peer, peer.ready["invite"], random.Random(1)) as member:
            return {method: (await member.ask(method, job=job, print=0))[0] for method in COMMANDS}

    with Grid(tmp_path) as grid:
        peer = grid.found()
        runs(peer.job(JOB), "done\n")
        job = peer.show("last")["id"]
        honest = trio.run(record)
    honest["show"] |= {
        "conflicts": [{"state": "failed", "leader": "ab"}],
        "uncopied_bytes": 1,
        "branch": "ab",
    }
    verified = dict.fromkeys(Verification.__struct_fields__, 1) | {
        "mode": "quorum:2",
        "quarantined": [peer.id],
        "failing": [{"peer": peer.id, "tasks": 1, "error": "OSError"}],
    }
    honest["show"]["verify"] = honest["jobs"][0]["verify"] = verified
    honest["explain"]["reasons"] = [{"code": "running", "text": "it runs", "tasks": 1}]
    honest["jobs"].append(honest["jobs"][0] | {"id": "ab" * 32, "state": "running", "total": 2})
    asker, faults = Asker(honest, tmp_path), {}
    home = SimpleNamespace(last_job=job, path=peer.home)
    for module in (jobs, options):
        monkeypatch.setattr(module, "open_client", lambda: (home, asker))
    for method, commands in COMMANDS.items():
        answers.read(method, json.dumps(honest[method]).encode())
        for path, odd in ((path, odd) for path in places(honest[method]) for odd in (*ODD, ...)):
            try:
                told = answers.read(
                    method, json.dumps(replaced(honest[method], path, odd)).encode()
                )
            except codec.CodecError:
                continue
            try:
                for command in commands:
                    asker.odd = {method: told}
                    run(command)
                if method == "jobs":
                    gone = Machine(peer.id, "desk", state="gone")
                    overview.overview(Status("", "", [gone], told), 120, 50)
                assert not HARMFUL.search("".join(capsys.readouterr()))
            except Exception as error:
                faults[method, *path] = f"{odd!r:.30}: {error!r:.100}"
    assert faults == {}


async def test_bad_rows_and_floods_of_rows_hide_no_other_job(autojump_clock: object) -> None:
    row = {"id": "ff" * 32, "name": "job.py", "state": "running", "leader": "", "submitted_s": 1.0}
    floods = [
        [row | {"id": f"{peer:032x}{n:032x}", "owner": "x" * 7_000} for n in range(140)]
        for peer in range(5)
    ]
    rows = await job_list(
        *floods, "nonsense", [row | {"id": "ee" * 32, "ended_s": 1e300}, row]
    ).rows()
    assert [each.id for each in rows if not each.owner] == [row["id"]]
    frames.encode(Reply(1, rows))


@simulated
async def test_an_entry_that_nobody_could_list_stays_out_of_the_catalogue(lab: Lab) -> None:
    # The machine with the lowest id founds the catalogue.
    machines = sorted(await lab.row("member"), key=lambda machine: machine.identity.id)
    leader, liar = (machine.peer.files.node for machine in machines)
    sources.here.set(machines[0])
    await leader.catalogue.ensure()
    await lab.soon(leader.group.replica.has_lease)
    for path, modified_s in (("caf\udce9", 1.0), ("nan", float("nan")), ("good", 1.0)):
        write = Write(((path, bytes(32)),), (Content(bytes(32), 1),), modified_s)
        with suppress(NoAnswer):
            await liar.peers.ask(leader.peers.me, Commit(Event(ascii(path).encode(), write)), Any)
    assert [row.path for row in (await leader.catalogue.ask(List(depth=-1), Page)).rows] == ["good"]
