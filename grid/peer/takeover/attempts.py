"""Tells the user each time that a job's script starts again: when, where, why, and at what cost.

A machine that loses power can say none of that. The job's log therefore has a note (a key and a
value) about the script's present attempt, which the leader renews while the script runs. Whoever
starts the script next finds the note, and records the restart (`grid.protocol.restarts`).
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.attempts import Cause
from grid.protocol import codec, restarts
from grid.scheduler.restart_record import RestartRecord

if TYPE_CHECKING:
    from grid.replication.state.job_state import JobState
    from grid.scheduler.recorder import EventRecorder
    from grid.transport.mesh import Mesh
    from grid.worker.workspace import Services

NOTE: Final = "attempt"
RENEW_S_MIN: Final = 5.0
RENEW_S_MAX: Final = 300.0
"""The note is renewed after a tenth of the attempt's age, within these bounds."""
SAVE_S: Final = 5.0
"""The time that the other replicas get to store why the script was stopped."""


class _Attempt(codec.Struct, frozen=True):
    machine: bytes
    began_s: codec.Time
    seen_s: codec.Time
    """The latest Unix time at which the script is known to have run."""
    why: str = ""
    """The cause of a deliberate stop, in the form of `Restart.why`, or "" if there was none."""
    has_files: bool = False
    """True if the script has run for long, and has written files."""


class Attempts:
    """Records the attempt of one run."""

    def __init__(
        self, state: JobState, recorder: EventRecorder, services: Services, mesh: Mesh
    ) -> None:
        self._state = state
        self._recorder = recorder
        self._services = services
        self._mesh = mesh
        self._attempt = _Attempt(services.me, time.time(), time.time())

    def begin(self, *, is_adopted: bool) -> None:
        """Record the start of the script, unless its process has survived from an earlier term."""
        if earlier := codec.decode_note(self._state.notes, NOTE, _Attempt):
            if is_adopted:
                self._attempt = earlier
            else:
                self._tell_restart(earlier)

    def _tell_restart(self, earlier: _Attempt) -> None:
        state = self._state
        machine = PeerId(earlier.machine)
        was_up = self._mesh.hello(machine) or (
            machine == self._services.me and self._services.started_s < earlier.began_s
        )
        restart = restarts.Restart(
            "the script",
            earlier.seen_s,
            self._services.name_of(machine),
            earlier.why or (Cause.DEPOSED if was_up else Cause.LOST),
            0.0 if state.has_calls else max(earlier.seen_s - earlier.began_s, 0.0),
        )
        record = RestartRecord(self._recorder, state.notes)
        record.add(restart)
        record.save()
        # A replay of calls loses no work, and promises the same stderr as an uninterrupted run. The
        # job's status and summary tell it all the same.
        if not state.has_calls:
            text = restarts.sentence(restart)
            if state.output_length[1]:
                text += ". While it is catching up, the output that it repeats is not shown"
            self._recorder.tell(f"attempt {earlier.began_s}", text)
            if earlier.has_files:
                self._recorder.tell(*restarts.RESUMABLE_HINT)

    async def keep_current(self, has_written: Callable[[], Awaitable[bool]]) -> None:
        """Renew the note until cancelled. `has_written` looks for the script's own files."""
        while not self._attempt.why:
            age_s = time.time() - self._attempt.began_s
            is_news = not (self._attempt.has_files or self._state.has_calls)
            if is_news and age_s > wire.LONG_RUN_S and await has_written():
                self._attempt = replace(self._attempt, has_files=True)
            self._renew()
            await trio.sleep(min(max(age_s / 10, RENEW_S_MIN), RENEW_S_MAX))

    async def end(self, why: str) -> None:
        """Record that this machine has ended the attempt, and why."""
        self._attempt = replace(self._attempt, why=why)
        self._renew()
        with trio.move_on_after(SAVE_S):
            await self._recorder.try_flush(patient=False)

    def _renew(self) -> None:
        self._recorder.note(NOTE, codec.encode(replace(self._attempt, seen_s=time.time())))
