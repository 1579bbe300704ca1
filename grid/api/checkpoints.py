"""`grid.resume` and `grid.checkpoint`: a script that runs anew skips what it has done.

Rules this file keeps:

- besides the state, a checkpoint has all else that the grid repeats in a replay: files, the global
  random generators, the numbers of stages;
- the session is the same after a checkpoint as after a resume from it, so that the calls that
  follow are found in the record;
- where a checkpoint could change the job's result it is left out, with a warning.
"""

from __future__ import annotations

import contextlib
import importlib
import pickle
import re
import sys
from collections.abc import Iterable
from types import CodeType
from typing import Any, Final, TypeVar

from grid.api.analysis.loop_state import LoopState
from grid.api.errors import GridError, warn
from grid.api.folders import folder
from grid.api.folders.saved import SavedFiles
from grid.api.pickling import serialize, values
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.definitions import DEFINITIONS
from grid.api.refs import Ref, unload_unused
from grid.api.session import task_output
from grid.api.session.current import current
from grid.api.session.seeds import GENERATORS
from grid.api.session.session import Session
from grid.api.stages.submit_stage import SubmitStage
from grid.ipc import segment_format, wire

T = TypeVar("T")

INLINE_BYTES_MAX: Final = 32 << 10
"""A larger checkpoint is a blob, not a part of the log."""
BLOBS_MAX: Final = 50_000
"""That a script may name at a checkpoint: twice as many fit a frame."""
_MAY_HOLD: Final = re.compile(rb"grid\.api\.(refs|files)")
"""In each pickle of a Ref or File."""


def resume(state: T) -> T:
    """Return `state`, or the state of the last `grid.checkpoint` if the script is being run anew.

    Call it right before a long loop. What comes before it is repeated from the job's record, as in
    any script. Output, files and the global random generators go on from the checkpoint, too.

        first, total = grid.resume((0, 0))
        for day in range(first, 365):
            total += sum(grid.map(count, logs_of(day)))
            grid.checkpoint((day + 1, total))

    It waits for submitted calls. Raises RuntimeError in a task, GridError if the peer is gone.
    """
    loop = Loop(state)
    loop.variables = LoopState(sys._getframe(1))
    state, loop.state = loop.state, None
    return state


def checkpoint(state: object) -> None:
    """Save `state` for `grid.resume`, and drop the job's record of all calls since that was called.

    Call it last in the loop's body, with everything that the loop changes, its counter included.
    Refs and Files may be part of the state. It waits for submitted calls, and returns once most of
    the job's replicas have the state on disk. Without `grid.resume`, while a map has unread
    results, or if it notices a variable that would not be restored, it warns and saves nothing.

    Raises TypeError or PicklingError if the state can't be pickled, RuntimeError in a task or where
    loops with checkpoints are nested, GridError if the peer is gone.
    """
    loop = _script_session().loop
    if loop is None:
        _left_out(f"no grid.resume asks for the state; {_EXAMPLE}")
        return
    caller = sys._getframe(1)
    loop.check_caller((caller.f_code, caller.f_lineno))
    loop.save(state)


class Loop:
    """A part of a script that makes checkpoints, until the next such part begins. Libraries use it
    in place of `resume` and `checkpoint`, so that their state and the script's can't be mixed up.
    """

    def __init__(self, state: Any) -> None:
        self.state = state
        """What the loop begins with."""
        self.variables: LoopState | None = None
        """Those of the caller of `resume`; None in a library's loop."""
        self._session = session = _script_session()
        self._first = session.loop is None
        self._caller: tuple[CodeType, int] | None = None
        self._files: SavedFiles | None = None
        session.loop = self
        if session.in_process is not None:
            return
        self._finish_calls()
        # What was stored before the loop stays, with all that it names: no need to look inside.
        self._inside: dict[str, tuple[Any, ...]] = dict.fromkeys(_names(_alive()), ())
        if folder.current is not None:
            self._files = SavedFiles(folder.current)
        reply = session.requests.ask(wire.Resume)
        self._saves = reply.text == wire.SAVES
        if reply.path:
            self._restore(reply.path)

    def check_caller(self, caller: tuple[CodeType, int]) -> None:
        """Raise RuntimeError if a checkpoint in this line may be that of an outer loop."""
        self._caller = self._caller or caller
        if self.variables is None or not (self._first or caller == self._caller):
            raise RuntimeError(_NESTED)

    def save(self, state: object) -> None:
        """As `grid.checkpoint`."""
        session = self._session
        if session.loop is not self:
            raise RuntimeError(_NESTED)
        if session.in_process is not None:
            serialize.dump_segment([state])
            return
        self._finish_calls()
        if why := self._obstacle():
            _left_out(why)
            return
        files, chunks = self._files.save() if self._files is not None else (None, [])
        random = {
            name: getattr(sys.modules[name], get)()
            for name, (get, _) in GENERATORS.items()
            if _has(name, get)
        }
        table = ClassTable(DEFINITIONS.capture())
        pickled = values.pickle_value((state, files, random, session.stages.count), table)
        writer = serialize.SegmentWriter(table=table)
        writer.add_pickled(pickled)
        parts, size = writer.finish()
        unload_unused()
        used = self._reachable(_alive())
        self._inside = {name: inside for name, inside in self._inside.items() if name in used}
        named = self._reachable(used[name] for name in _blobs_of(pickled) if name in used)
        blobs = [*_blobs_of(pickled), *named, *chunks]
        if self._saves and size > INLINE_BYTES_MAX:
            blobs.append(session.requests.put(parts, size))
            parts = [pickle.dumps((blobs[-1], size))]
        layers = folder.current.sent.blobs() if folder.current is not None else []
        lists = [
            tuple(map(bytes.fromhex, dict.fromkeys(names))) for names in (blobs, [*used, *layers])
        ]
        if max(map(len, lists)) > BLOBS_MAX:
            _left_out(f"the script has more than {BLOBS_MAX} files and stored objects")
            return
        session.functions.forget()
        session.requests.ask(
            lambda number: wire.Checkpoint(number, *lists), *(parts if self._saves else ())
        )

    def _restore(self, path: str) -> None:
        data = serialize.map_file(path)
        if data[: len(segment_format.MAGIC)] != segment_format.MAGIC:
            data = serialize.map_file(self._session.requests.fetch(*pickle.loads(data)))
        DEFINITIONS.capture()  # so that objects come back as instances of the script's own classes
        self.state, files, random, count = serialize.load_results(data)[0]
        self._session.stages.count = max(count, self._session.stages.count)
        if self._files is not None:
            self._files.restore(files)
        for name, state in random.items():
            getattr(importlib.import_module(name), GENERATORS[name][1])(state)

    def _finish_calls(self) -> None:
        """Wait for submitted calls, close their stages, and write out all that was printed."""
        session = self._session

        def finish_some() -> bool:
            submitted = [
                stage
                for stage in session.stages.all()
                if isinstance(stage, SubmitStage) and not stage.over
            ]
            for stage in submitted:
                stage.finish()
            return bool(submitted)

        session.until_quiet(finish_some)
        session.open_functions = None
        session.stages.forget_read()
        task_output.show_all()
        for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            # the script has replaced or closed it
            with contextlib.suppress(AttributeError, OSError, ValueError):
                stream.flush()  # type: ignore[union-attr]

    def _obstacle(self) -> str:
        """Return why a script that resumed here would go on in another way, or ""."""
        if self.variables is not None:
            if line := self.variables.restarts:
                return f"the loop in line {line} would start over; {_EXAMPLE}"
            if name := self.variables.forgotten():
                return f"the loop changes `{name}`, which doesn't come from grid.resume; make it a part of the state"
        for stage in list(self._session.stages.maps):
            stage.flush()  # which cancels one that nobody wants any more
            if stage.unread:
                return f"the map of {stage.name} has unread results; map a batch at a time and make the checkpoint after it"
        return self._files.obstacle() if self._files is not None else ""

    def _reachable(self, holders: Iterable[Any]) -> dict[str, Any]:
        """Return these Refs and Files, and those in the objects that they stand for, by blob."""
        found: dict[str, Any] = {}
        left = list(holders)
        while left:
            holder = left.pop()
            for name in _names([holder]):
                if name not in found:
                    found[name] = holder
                    left += self._held_by(holder) if isinstance(holder, Ref) else ()
        return found

    def _held_by(self, ref: Ref[Any]) -> tuple[Any, ...]:
        if ref.name not in self._inside:
            self._inside[ref.name] = ()
            # it is lost, which is an error only for who uses it
            with contextlib.suppress(GridError):
                data = serialize.map_file(self._session.requests.fetch(ref.name, ref.size))
                if _MAY_HOLD.search(data):
                    before = dict(values.holders)
                    value = serialize.load_results(data)
                    self._inside[ref.name] = tuple(
                        values.holders.pop(key) for key in list(values.holders) if key not in before
                    )
                    del value
        return self._inside[ref.name]


_EXAMPLE: Final = (
    "write `first, state = grid.resume((0, state))`, then `for i in range(first, n):` "
    "with `grid.checkpoint((i + 1, state))` as its last line"
)
_NESTED: Final = (
    "loops with checkpoints, such as streams, can follow each other but can't be nested: "
    "keep all state in one of them, with one call of grid.checkpoint"
)


def _script_session() -> Session:
    session = current()
    if session.worker or session.task[0] >= 0:
        raise RuntimeError(
            "only the script can resume and make checkpoints, not a task: return the state and save it there"
        )
    return session


def _alive() -> list[Any]:
    return list(values.holders.values())


def _names(holders: list[Any]) -> list[str]:
    return _blobs_of(values.pickle_value(holders, ClassTable()))


def _blobs_of(pickled: bytes | values.Pickled) -> list[str]:
    return [] if isinstance(pickled, bytes) else [str(name) for name in pickled.refs]


def _has(module: str, name: str) -> bool:
    return hasattr(sys.modules.get(module), name)


def _left_out(why: str) -> None:
    warn(f"grid.checkpoint saves nothing: {why}", about=why)
