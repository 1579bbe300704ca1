"""Keeps the values that a script's modules drew at import, so that a replay gets the same ones.

The record is opaque here. `grid.api.analysis.recorded_draws` writes and reads it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from grid.ipc import wire
from grid.scheduler.extension import Extension

if TYPE_CHECKING:
    from grid.scheduler.recorder import EventRecorder
    from grid.worker.workspace import Workspace

NOTE: Final = "draws"
NOTE_BYTES_MAX: Final = 1 << 20
"""The script keeps far below this size, but the leader can't trust it to."""


class RecordedDraws(Extension):
    """Gives the script the latest record, and logs each new one."""

    def __init__(
        self, place: Workspace, recorder: EventRecorder, notes: Mapping[str, bytes]
    ) -> None:
        self._place = place
        self._recorder = recorder
        self._notes = notes
        self.requests = {wire.SaveDraws: self._save}

    async def prepare(self) -> None:
        # A script in a shared folder begins afresh, beside the files that its first run has named.
        if not self._place.setup.in_place:
            self._place.setup = replace(self._place.setup, draws=self._notes.get(NOTE, b""))

    async def _save(
        self, post: Callable[[wire.ToChild], None], request: wire.SaveDraws, record: bytes
    ) -> None:
        # The log keeps its order, so no call that uses these values can outlive this event.
        if len(record) <= NOTE_BYTES_MAX:
            self._recorder.note(NOTE, bytes(record))
        post(wire.Reply(request.id))
