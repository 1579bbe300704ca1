"""Says why a job with `--as-is` has used one machine while others were idle.

The user of `--as-is` has not written the program for the grid, and can't tell from its code whether
it will spread. The leader knows the three usual reasons:

- The script has made no call, so it has no pool of a kind that the grid can divert.
- A pool's own processes have run its calls, of which the script has told the leader.
- There were tasks, but the other machines couldn't run them, or weren't ready in time.

The reason becomes a remark in the job's description, which its summary and `grid explain` show.

The user must learn of a local pool even if there is no such remark, but not twice in a row. The
first reason is therefore held back for the summary. It becomes a notice on stderr if the job goes
on until the next survey, or ends without the remark. Further reasons become notices at once.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.answers.jobs import Description, Remark
from grid.ipc.phrases import series
from grid.protocol import limits, remarks
from grid.protocol.traits import Trait
from grid.scheduler.extension import Extension
from grid.scheduler.obstacles import NAMED_MAX

if TYPE_CHECKING:
    from grid.protocol.job import JobSpec
    from grid.scheduler.helpers.helpers import Helpers

SURVEY_INTERVAL_S: Final = 60.0
"""The interval at which the other machines are asked whether they are idle."""
LOCAL_POOL_NOTE: Final = "local pool"
"""The key under which the job's log keeps the reason, since a script may outlive its leader."""
_TRACEBACK: Final = re.compile(rb'  File ".*", line \d+')


class OneMachine(Extension):
    """Watches which machines stay idle during one job. `notes` are those of the job's log."""

    def __init__(self, spec: JobSpec, helpers: Helpers, notes: Mapping[str, bytes]) -> None:
        self._runs_commands = Trait.COMMANDS in spec.needs
        self._is_resumable = Trait.RESUMABLE in spec.needs
        self._helpers = helpers
        self._scheduler = helpers.scheduler
        self._why_local = notes.get(LOCAL_POOL_NOTE, b"")
        self._is_held = False
        """True if the script has sent `_why_local`, and it has yet to become a notice."""
        self._is_moot = False
        """True if the script has failed in a way that makes the remark needless."""
        self._idle: list[PeerId] = []
        """The machines that were idle at the latest survey that found any."""
        self._surveyed = trio.Event()
        self.tasks = (self._watch,)
        self.requests = {wire.Print: self._note_local_pool}

    async def _watch(self) -> None:
        facts = self._helpers.facts
        me = self._scheduler.me
        while True:
            if len(self._used()) < 2:
                await facts.survey()
                self._idle = [peer for peer in facts.idle() if peer != me] or self._idle
            self._surveyed.set()
            await trio.sleep(SURVEY_INTERVAL_S)
            self._tell_held()

    async def _note_local_pool(self, post: object, message: wire.Print, body: bytes) -> None:
        if message.fd != wire.LOCAL_POOL_FD:
            return
        why = bytes(body[: limits.TEXT_MAX])
        if not self._why_local:
            self._why_local = why
            self._scheduler.recorder.note(LOCAL_POOL_NOTE, why)
        if why == self._why_local:
            self._is_held = True
        else:
            self._tell(why)

    def _tell_held(self) -> None:
        if self._is_held:
            self._is_held = False
            self._tell(self._why_local)

    def _tell(self, why: bytes) -> None:
        key = f"{LOCAL_POOL_NOTE} {zlib.crc32(why)}"
        text = why.decode(errors="replace")
        self._scheduler.recorder.tell(key, f"{text}. This affects only the job's speed")

    def script_failed(self, status: int, last_stderr: bytes) -> None:
        """Drop the remark after a crash. A linter or a test runner also fails after a full run.

        The summary of an early failure has no remark, so a local pool gets its notice in any case.
        """
        has_crashed = status < 0 or _TRACEBACK.search(last_stderr)
        self._is_moot = bool(has_crashed or self._why_local)

    async def conclude(self) -> str:
        # A brief job may end before the other machines have answered.
        if len(self._used()) < 2:
            await self._surveyed.wait()
        if not self._idle_to_explain():
            self._tell_held()
        return ""

    def _idle_to_explain(self) -> list[PeerId]:
        """Return the idle machines if the job gets the remark, and otherwise an empty list."""
        used = self._used()
        if self._is_moot or len(used) > 1:
            return []
        return [peer for peer in self._idle if peer not in used]

    def describe(self, known: Description) -> None:
        if not (idle := self._idle_to_explain()):
            return
        if self._why_local:
            reason = self._why_local.decode(errors="replace")
        elif tasks := sum(stage.total for stage in known.stages):
            reason = self._why_no_help(tasks, idle)
        else:
            reason = (
                "no pool was found. --as-is spreads multiprocessing.Pool, ProcessPoolExecutor and "
                "joblib in the script's own process, but not threads or other processes"
            )
        were = "was" if len(idle) == 1 else "were"
        text = f"the job has used one machine while {self._names(idle)} {were} idle: "
        remark = Remark(remarks.ONE_MACHINE, text + reason)
        known.remarks = [*(known.remarks or ()), remark]

    def _used(self) -> set[PeerId]:
        """Return the machines that have run tasks of the job, even failed ones, or do so now."""
        scheduler, helpers = self._scheduler, self._helpers
        used = {peer for peer, tally in scheduler.tallies.items() if tally.done or tally.executed}
        for peer in filter(scheduler.claims.total, scheduler.claims.holders()):
            # A machine is granted tasks before it has found out whether it can run the job.
            if helpers.is_set_up(peer) and peer not in helpers.installing:
                used.add(peer)
        if scheduler.runner.assigned_tasks:
            used.add(scheduler.me)
        return used

    def _why_no_help(self, tasks: int, idle: list[PeerId]) -> str:
        helpers = self._helpers
        if self._is_resumable and tasks == 1:
            return "no pool was found, because --resumable keeps a program's pools on its machine"
        if self._runs_commands and tasks == 1:
            return "no pool was found, because --as-is doesn't look for pools inside a command"
        if unable := [peer for peer in idle if peer in helpers.reasons]:
            return f"{self._names(unable[:1])} can't run it: {helpers.reasons[unable[0]]}"
        if installing := [peer for peer in idle if peer in helpers.installing]:
            return (
                "the others weren't ready yet, because its packages were still being installed on "
                f"{self._names(installing)}"
            )
        if tasks <= self._scheduler.runner.slots.total:
            return "its tasks were so few that the first machine had a slot for each"
        return "its tasks came too few at a time, or ended before the others were ready"

    def _names(self, peers: list[PeerId]) -> str:
        return series(sorted(map(self._helpers.facts.name_of, peers)), NAMED_MAX)
