"""Finds the shared folders that hang on a running job's machines, for `grid status JOB`.

A folder of `grid set --share` may be on a file server. If that stops answering, tasks block without
an error, so the job's leader asks the machines in order to tell the user why. Such a folder is
called a *silent share*. A *helper* is another machine that runs the job's tasks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dht.core.callbacks import NameOf
from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Reason
from grid.peer.asking import for_each, try_request
from grid.protocol.messages import SharesWanted, SilentShares
from grid.worker.sandbox.shares import ANSWER_S

if TYPE_CHECKING:
    from grid.peer.wiring import Wiring
    from grid.scheduler.job_run import JobRun
    from grid.transport.mesh import Mesh
    from grid.worker.workspace import Services

ASK_S: Final = ANSWER_S + 1.0
"""The time that another machine gets for its answer, most of which it may spend on its shares."""
ASKED_MAX: Final = 64
"""The number of helpers that are asked. A dead server usually shows on all of its clients."""


@dataclass
class FileServers:
    """Tells other members of this machine's silent shares, and asks a job's helpers for theirs."""

    services: Services
    mesh: Mesh
    name: NameOf

    def declare(self, wiring: Wiring) -> None:
        """Answer the leaders of jobs."""
        wiring.request(SharesWanted, self._answer)

    async def _answer(self, peer: PeerId, message: SharesWanted) -> SilentShares:
        return SilentShares(await self.services.unanswered_shares())

    async def explain(self, run: JobRun, for_progress: bool) -> list[Reason]:
        """Return a reason for each silent share. A progress line gets only this machine's."""
        silent: dict[PeerId, tuple[str, ...]] = {}

        async def ask(peer: PeerId) -> None:
            if peer == self.mesh.id:
                silent[peer] = await self.services.unanswered_shares()
            elif self.mesh.hello(peer):
                answer = await try_request(self.mesh, peer, SharesWanted(), ASK_S, SilentShares)
                silent[peer] = answer.paths if answer else ()

        helpers = [] if for_progress or run.scheduler is None else [*run.scheduler.claims.peers()]
        await for_each(ask, [self.mesh.id, *helpers[:ASKED_MAX]])
        waits = "so whatever uses it waits: check its file server"
        return [
            Reason("file-server", f"{path} doesn't answer on {self.name(peer)}, {waits}")
            for peer in sorted(silent)
            for path in silent[peer]
        ]
