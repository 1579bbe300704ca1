"""Cheap connections for worlds of hundreds of peers, in which a scenario sets `plain_links`.

Such a world would spend most of its time on handshakes, encryption and pings. These links hand
frames straight to the other end, after the simulated network's delay and within its bandwidth. The
mesh above them is the real one, and so is everything that it delivers to.

- A connection takes three round trips to open, and always goes directly to its peer.
- The other end learns of a closed connection after one delay, or after `DEAD_S` if the machine has
  fallen silent.
- Cuts, NATs, relays and frozen machines are not simulated.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Any

import trio

from dht.core.identity import PeerId
from grid.protocol import codec
from grid.transport import connections
from grid.transport.channel import Path, Way
from grid.transport.dialling import Dialler
from grid.transport.errors import PeerUnreachable, Refused
from grid.transport.frames import BYE, Frame, FrameQueue
from grid.transport.hello import Code, Hello
from grid.transport.limits import CONNECT_S, DEAD_S
from grid.transport.link import Link
from grid.transport.paths.paths import Paths
from simulations.doubles.sources import here
from simulations.doubles.timers import Alarm


class End(FrameQueue):
    """One end of a connection. It stands in for both a link's channel and its outgoing queue."""

    far: End

    def __init__(self, host: Any, hello: Hello, path: Path) -> None:
        super().__init__()
        self.host, self.hello, self.peer, self.path = host, hello, hello.id, path
        self.initiator = path.way is Way.DIALLED
        self.arriving: deque[tuple[float, Frame | None]] = deque()
        """The frames with their times of arrival. None is the end of the connection."""
        self.alarm = Alarm()

    def force(self, frame: Frame) -> None:
        """Send a frame, unless this machine is dead."""
        if not self.host.killed:
            network, ends = self.host.setting.network, (self.host.name, self.far.host.name)
            sent_s = network.send_s(*ends, id(self), len(frame.payload))
            self.far.arrive(sent_s + network.delay_s(*ends), frame)

    def offer_urgent(self, frame: Frame) -> bool:
        """Send a frame. No frames wait here, so there are none to overtake."""
        return self.offer(frame)

    def arrive(self, after_s: float, frame: Frame | None) -> None:
        """Let a frame arrive after `after_s`, but not before the earlier ones."""
        self.arriving.append((trio.current_time() + after_s, frame))
        self.alarm.advance(self.arriving[0][0])

    async def aclose(self) -> None:
        """End the connection."""
        network = self.host.network
        delay_s = network.world.delay_s(self.host.name, self.far.host.name)
        self.far.arrive(DEAD_S if network.silent else delay_s, None)


class PlainLink(Link):
    """A link over an `End`."""

    def __init__(self, end: Any, *arguments: Any, **options: Any) -> None:
        super().__init__(end, *arguments, **options)
        self.outbox = self._end = end

    async def _write(self) -> None:
        """Do nothing, because `End.force` has already sent each frame."""

    async def _read(self) -> None:
        arriving = self._end.arriving
        while True:
            if not arriving or arriving[0][0] > trio.current_time():
                await self._end.alarm.sleep_until(arriving[0][0] if arriving else math.inf)
            elif (frame := arriving.popleft()[1]) is None or frame.kind == BYE:
                self.end("the other end closed the connection")
                return
            else:
                await self._take(frame)


def _is_running(mesh: Any) -> bool:
    supervisor = mesh._nursery
    return supervisor is not None and not supervisor._nursery._cancel_status.effectively_cancelled


def replacements(scene: Any) -> list[tuple[Any, str, Any]]:
    """Return the patches that give a world's peers plain links."""
    hosts: dict[PeerId, Any] = {}

    async def reach(dialler: Dialler, peer: PeerId, purpose: str, *_: Any, **__: Any) -> End:
        if not hosts:
            hosts.update({host.identity.id: host for host in scene.hosts})
        near: Any = here.get()
        far = hosts[peer]
        delay_s = scene.network.delay_s(near.name, far.name)
        await trio.sleep(CONNECT_S if far.network.silent else 6 * delay_s)
        mesh = getattr(far.peer, "mesh", None)
        if near.killed or far.killed or mesh is None or not _is_running(mesh):
            raise PeerUnreachable(peer, "nothing listens there")
        ours, theirs = (
            End(
                host,
                codec.decode(other.peer.mesh.credentials.hello(said), Hello),
                Path(way, (other.name, 4743), host.name),
            )
            for host, other, said, way in (
                (near, far, "", Way.DIALLED),
                (far, near, purpose, Way.ACCEPTED),
            )
        )
        ours.far, theirs.far = theirs, ours
        # The tasks that the other mesh starts must belong to its own host.
        token = here.set(far)
        try:
            verdict = await mesh._reception._accept(theirs, trio.current_time())
        finally:
            here.reset(token)
        if verdict.code != Code.OK:
            raise Refused(verdict.code, verdict.text)
        return ours

    return [
        (Dialler, "reach", reach),
        (connections, "Link", PlainLink),
        (Paths, "attach", lambda *_, **__: None),
    ]
