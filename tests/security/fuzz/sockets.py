"""Fuzzes all sockets of a real peer (the grid's daemon).

The peer must log no internal error, must not use much more memory, and must still work afterwards.
"""

from __future__ import annotations

import json
import random
import re
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from cli.display import overview
from cli.display.jobs import plain_jobs
from grid.filesystem import messages as files
from grid.ipc import control_client, file_requests, frames
from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.status import Status
from grid.protocol import answers, codec, messages
from grid.protocol.gossip.announcements import sign_announcement
from grid.protocol.job import JobSpec, sign_spec
from grid.transport.errors import TransportError
from grid.transport.frames import MOVE, Frame
from grid.transport.service import ReadBlob
from tests import PATIENCE_S
from tests.e2e.grids import Grid, Peer, runs
from tests.program import ROOT
from tests.security.fuzz import codes, paths, strangers
from tests.security.fuzz.inputs import ODD, Inputs, mutated, twisted
from tests.security.fuzz.member import JOB, Member, member_beside

GROWTH_MIB_MAX = 200
SHARES = {
    "control": 0.1,
    "handshakes": 0.05,
    "codes": 0.02,
    "datagrams": 0.33,
    "messages": 0.379,
    "paths": 0.1,
    "locations": 0.001,
    "frames": 0.015,
    "listings": 0.005,
}
NOT_CALLED = {"leave", "revoke", "forget", "admit"}
"""The commands that are not fuzzed, because even when they work correctly they would end the test,
remove the job that the other inputs refer to, or dial a random host.
"""


class Attacks:
    """The fuzzers. Each method sends `count` inputs to the peer."""

    def __init__(
        self, peer: Peer, invite: str, member: Member, job: str, running: str, seed: str
    ) -> None:
        self.peer, self.invite, self.member, self.job = peer, invite, member, job
        self.rng = random.Random(seed)
        self.key = member.node.membership.identity
        known = [
            b"",
            bytes.fromhex(job),
            bytes.fromhex(running),
            member.victim,
            self.key.id,
            self.key.public,
        ]
        self.inputs = Inputs(self.rng, self.key, known, named={"job": known[1:3], "epoch": [1]})

    async def datagrams(self, count: int) -> None:
        await strangers.datagrams(self.member, self.peer.address, self.rng, self.inputs, count)

    async def handshakes(self, count: int) -> None:
        await strangers.handshakes(self.member, self.peer.address, self.rng, self.inputs, count)

    async def paths(self, count: int) -> None:
        async with member_beside(self.peer, self.invite, random.Random(self.rng.random())) as other:
            await paths.traffic(self.member, other, self.peer.address, self.rng, count)

    async def locations(self, count: int) -> None:
        await paths.records(self.member, self.rng, count)

    async def codes(self, count: int) -> None:
        await codes.exchanges(self.peer, self.rng, self.inputs, count)

    def _message(self) -> tuple[bytes, bool]:
        """Return a message, and whether to send it as a request."""
        rng, inputs, draw = self.rng, self.inputs, self.rng.random()
        if draw < 0.15:
            return codec.encode(messages.Files(inputs.encoded(files.Request))), True
        if draw < 0.25:
            question = msgspec.structs.asdict(inputs.message(messages.Question)) | {"job": self.job}
            question = {
                key: value for key, value in question.items() if key == "job" or rng.random() < 0.4
            }
            return codec.encode(
                messages.Ask(rng.choice(list(answers._SHAPES)), json.dumps(question).encode())
            ), True
        if draw < 0.26:
            membership = self.member.node.membership
            spec = replace(
                inputs.message(JobSpec),
                grid=membership.grid,
                submitter=self.key.public,
                owner=membership.owner,
            )
            signed, state = sign_spec(spec, self.key, membership.chain), inputs.message(str)
            news = messages.Announcement(
                signed,
                1,
                self.key.id,
                self.member.node.address,
                inputs.message(int),
                state,
                work=True,
            )
            return codec.encode(sign_announcement(news, self.key)), False
        data = inputs.encoded(messages.AnyMessage)
        return mutated(rng, data) if rng.random() < 0.2 else data, rng.random() < 0.4

    async def messages(self, count: int) -> None:
        mesh, victim = self.member.mesh, self.member.victim

        async def send(data: bytes, is_request: bool) -> None:
            with suppress(TransportError, trio.TooSlowError):
                await (mesh.request(victim, data, 0.5) if is_request else mesh.send(victim, data))

        async with trio.open_nursery() as nursery:
            for number in range(count):
                data, is_request = self._message()
                nursery.start_soon(send, data[: 1 << 20], is_request)
                if number % 50 == 0:
                    await self.member.ask("show", job=self.job)

    async def frames(self, count: int) -> None:
        """Send frames with random kinds and ids on the connections for messages and for blobs."""
        mesh, victim, rng = self.member.mesh, self.member.victim, self.rng
        for _ in range(count):
            payload = self.inputs.encoded(
                rng.choice((ReadBlob, tuple[bool, str, bytes], tuple[str, str]))
            )
            frame, for_blobs = (
                Frame(rng.randrange(1, MOVE + 2), rng.randrange(4), payload),
                rng.random() < 0.5,
            )
            with suppress(TransportError):
                link = await (
                    mesh._blobs.link_to(mesh._remotes.of(victim))
                    if for_blobs
                    else mesh._reach(victim, b"")
                )
                link.outbox.force(frame)
                with trio.move_on_after(0.1) as waiting:
                    await link.request(b"")
                if waiting.cancelled_caught:  # This happens after a BYE frame.
                    link.end("no answer")
                    await link.ended.wait()

    async def listings(self, count: int) -> None:
        """The member answers `grid jobs` and `grid status` with odd rows."""
        (row,) = [row for row in (await self.member.ask("jobs"))[0] if row["id"] == self.job]

        async def answer(peer: bytes, message: bytes) -> bytes:
            rows = [twisted(self.rng, row | {"id": self.rng.randbytes(32).hex()}) for _ in range(3)]
            return codec.encode(messages.Answer(json.dumps(rows).encode()))

        self.member.handler.answer = answer
        with control_client.Client.open(self.peer.home) as user:
            for _ in range(count):
                jobs, status = await trio.to_thread.run_sync(
                    lambda: (user.ask(list[JobRow], "jobs"), user.ask(Status, "status"))
                )
                assert self.job in [row.id for row in jobs]
                (
                    plain_jobs(jobs),
                    overview.plain_machines(status),
                    overview.overview(Status(status.grid, status.me, status.peers, jobs), 120, 50),
                )

    async def control(self, count: int) -> None:
        await trio.to_thread.run_sync(self._control, count)

    def _control(self, count: int) -> None:
        """Fuzz the control socket, with method and parameter names taken from the peer's source."""
        rng, source = (
            self.rng,
            "".join(path.read_text() for path in sorted((ROOT / "grid/peer").rglob("*.py"))),
        )
        methods = sorted(
            {"files", *re.findall(r"async def (\w+)\(self, call: Call", source)} - NOT_CALLED
        )
        names = sorted(set(re.findall(r'params(?:\[|\.get\()"(\w+)"', source)))
        values = [value for value in ODD if value != 1 << 70]
        for _ in range(count):
            params = {"job": self.job, "request": self.inputs.encoded(file_requests.Request)}
            params |= {name: rng.choice(values) for name in rng.sample(names, rng.randrange(5))}
            data = frames.encode(control_client.Request(1, rng.choice(methods), params))
            with (
                socket.socket(socket.AF_UNIX) as sock,
                control_client.socket_address(self.peer.home) as address,
            ):
                sock.connect(address)
                sock.settimeout(0.5)  # Some valid commands block.
                is_damaged = rng.random() < 0.3
                data = mutated(rng, data) if is_damaged else data
                with suppress(OSError):
                    sock.sendall(data)
                    if is_damaged:
                        sock.shutdown(socket.SHUT_WR)
                    sock.recv(1 << 16)


def _peak_mib(peer: Peer) -> int:
    assert peer.process is not None
    return (
        int(Path(f"/proc/{peer.process.pid}/status").read_text().partition("VmHWM:")[2].split()[0])
        >> 10
    )


def run(folder: Path, count: int, seed: int, only: str = "") -> tuple[dict[str, Any], list[str]]:
    """Fuzz a new peer. Return statistics of the run, and the errors that the peer logged."""
    figures: dict[str, Any] = {}

    async def attack(name: str, count: int) -> None:
        async with member_beside(peer, invite, random.Random(f"member {seed} {name}")) as member:
            began_s = time.monotonic()
            with trio.fail_after(PATIENCE_S + count):
                attacks = Attacks(peer, invite, member, job, running, f"{seed} {name}")
                await getattr(attacks, name)(count)
            figures[name] = f"{count} in {time.monotonic() - began_s:.0f} s"

    with Grid(folder) as grid:
        peer = grid.found()
        runs(peer.job(JOB), "done\n")
        assert peer("put", "job.py", "grid://kept/").status == 0
        invite = peer("invite", "--json", "--uses", str(len(SHARES) + 1)).json["invite"]
        job, before_mib = peer.show("last")["id"], _peak_mib(peer)
        running = peer.detached("import grid, time\nlist(grid.map(time.sleep, [3600] * 100))")
        for name, share in SHARES.items():
            if only in name:
                trio.run(attack, name, round(count * share))
            if name == "control":
                # Some random commands are valid, and rightly stop the machine from working.
                peer("resume")
                peer("set", "--slots", "1", "--memory", "all")
        figures |= {"growth_mib": _peak_mib(peer) - before_mib, "refused": peer.status()["refused"]}
        peer("cancel", running)
        peer.script(JOB)
        after = [
            ("submit", "job.py"),
            ("jobs",),
            ("status",),
            ("result", job),
            ("put", "job.py", "grid://new/"),
            ("ls", "-lr"),
        ]
        faults = [
            f"afterwards, {words}: {done.err}" for words in after if (done := peer(*words)).status
        ]
        log = peer.log.read_text()
    faults += dict.fromkeys(
        re.findall(r"(?m)^\S+ (error: .*(?:\n  .*)*|.*\n  Traceback.*(?:\n  .*)*)", log)
    )
    faults += ["memory grew too much"] * (figures["growth_mib"] > GROWTH_MIB_MAX) + [
        "an escape in the log"
    ] * ("\x1b" in log)
    return figures | {"log_bytes": len(log)}, faults
