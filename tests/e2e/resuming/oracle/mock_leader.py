"""Stands in for a worker's peer and the job's leader, which keep a program's record and blobs.

It follows `grid.scheduler.program_checkpoints`. A blob is deleted once the latest record no longer
names it. The blobs of each new record reach a second machine after a drawn delay, and a power cut
hides those that haven't. A blob with a copy can always be reached.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from grid.api.errors import GridError
from grid.ipc import progress, wire
from tests.e2e.resuming.oracle.referee import Referee, Violation


@dataclass
class _Blob:
    data: bytes
    copied_s: float = math.inf
    """The time at which a second machine has the blob. It is infinite until a record names it."""
    reachable_s: float = 0.0


class Leader:
    """Has the methods of `grid.api.channel.requests` that a resumable program's worker calls."""

    def __init__(self, referee: Referee, folder: Path, now: Callable[[], float]) -> None:
        self.folder_bytes = 0
        """The greatest size that the program's folder has had. The caller updates it."""
        self._referee = referee
        self._folder = folder
        self._now = now
        self._rng = random.Random(referee.scenario.seed)
        self._numbers = itertools.count()
        self._attempts = itertools.count()
        self._spooled: dict[str, bytes] = {}
        self._blobs: dict[bytes, _Blob] = {}
        self._record = progress.Progress()
        self._encoded_record = b""
        self._kept = ""

    def spool(self, parts: list[bytes]) -> str:
        path = f"spooled-{next(self._numbers)}"
        self._spooled[path] = b"".join(parts)
        return path

    def unlink(self, path: str) -> None:
        self._spooled.pop(path, None)

    def fetch(self, name: str, size: int) -> str:
        blob = self._blobs.get(bytes.fromhex(name))
        if blob is None or self._now() < blob.reachable_s:
            raise GridError(f"no machine that has the blob {name} can be reached")
        assert len(blob.data) == size, f"the blob {name} has {len(blob.data)} bytes, not {size}"
        if not (path := self._folder / name).exists():
            path.write_bytes(blob.data)
        return str(path)

    def ask(self, make: Callable) -> wire.Reply:
        request = make(0)
        self.report_safe()
        if isinstance(request, wire.ResumeTask):
            (path := self._folder / "record").write_bytes(self._encoded_record)
            found = str(path) if self._encoded_record else ""
            return wire.Reply(0, text=str(next(self._attempts)), path=found)
        data = self._spooled.pop(request.path)
        if request.is_piece:
            name = hashlib.sha256(data).digest()
            if name not in self._blobs or self._now() < self._blobs[name].reachable_s:
                self._blobs[name] = _Blob(data)
            return wire.Reply(0, text=name.hex())
        if data != self._encoded_record:
            self._keep(data)
        return wire.Reply(0, text=str(self._uncopied_bytes()))

    def cut_power(self, off_s: float) -> None:
        """Hide the blobs that only the program's machine has, until that machine returns."""
        self.report_safe()
        now_s = self._now()
        for blob in self._blobs.values():
            if blob.reachable_s <= now_s < blob.copied_s:
                blob.reachable_s = now_s + off_s
                blob.copied_s = blob.reachable_s + self._referee.scenario.copy_s

    def report_safe(self) -> None:
        """Tell the referee which snapshot `grid status` would call safe now."""
        if safe := self._record.safe if self._uncopied_bytes() else self._record.newest:
            self._referee.report_safe(self._now(), safe.taken_s, safe.taken_s)

    def _uncopied_bytes(self) -> int:
        sizes = self._record.newest.blobs if self._record.newest else {}
        now_s = self._now()
        return sum(size for name, size in sizes.items() if now_s < self._blobs[name].copied_s)

    def _keep(self, data: bytes) -> None:
        record = progress.decode(data)
        sizes = record.blobs()
        if missing := sizes.keys() - self._blobs.keys():
            raise Violation("deleted blob", f"the record names {len(missing)} that no machine has")
        for name in self._record.blobs().keys() - sizes.keys():
            del self._blobs[name]
        self._record, self._encoded_record = record, data
        new = [self._blobs[name] for name in sizes if self._blobs[name].copied_s == math.inf]
        if new := [blob for blob in new if blob.reachable_s < math.inf]:
            copied_s = self._now() + self._referee.scenario.copy_s * self._rng.uniform(0.3, 1.7)
            for blob in new:
                blob.copied_s = copied_s
        self._trace_snapshots()
        self._referee.check_storage(len(data) + sum(sizes.values()), self.folder_bytes)

    def _trace_snapshots(self) -> None:
        times = dict.fromkeys(snapshot.taken_s for snapshot in self._record.snapshots())
        steps = [self._referee.step_between(taken_s, taken_s) for taken_s in times]
        kept = " ".join("torn" if step < 0 else str(step) for step in steps)
        if kept != self._kept:
            self._kept = kept
            self._referee.trace(self._now(), f"    the snapshots hold: {kept}")
