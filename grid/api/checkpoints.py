"""`grid.resume` and `grid.checkpoint`, with which a restarted script skips finished iterations.

The problem. The grid records a script's calls and their results in the job's log. If the machine
that runs the script fails, another machine runs the script again from its first line, and answers
its calls from the log. This is called a replay. For a script that loops for days, the log would
grow without limit, and so would the time of a replay.

The approach. The script calls `grid.resume` before its loop, and passes the loop's state to
`grid.checkpoint` after each iteration. The checkpoint replaces everything that was logged since
`resume`. A restarted script is replayed up to `resume`, which then returns the saved state. This
module is the script's side, and `grid.scheduler.checkpoints` is the side that keeps the log.

    first, total = grid.resume((0, 0))
    for day in range(first, 365):
        total += sum(grid.map(count, logs_of(day)))
        grid.checkpoint((day + 1, total))

If the machine fails during day 200, the restarted script gets `(200, total)` from `resume`. Only
the calls of day 200 are replayed.

The invariant. A script that resumes from a checkpoint must continue exactly as the script that
saved it did. Otherwise its next calls would not match the log, or the job's result would change.
Three rules follow:

- Besides the user's state, a checkpoint holds everything else that a replay would have rebuilt. It
  holds the files in the working folder and the state of the global random generators. It also holds
  the number of stages (numbered groups of calls) so far, because tasks' seeds depend on it.
- Later calls must be grouped into the same stages, whether the script saved the checkpoint or
  resumed from it. `checkpoint` and `resume` therefore both wait for all submitted calls and close
  the stages of those calls.
- If we can see that a resumed script would behave differently, we warn and save nothing. An example
  is a loop that changes a variable which is not part of the state.

A checkpoint also lets the grid delete the blobs of old `Ref` and `File` objects, which are handles
of stored data. The script therefore sends two lists with each checkpoint. The *needed* blobs are
those that a script would use after resuming from it. The *live* blobs are those that the running
script can still reach. A stored object may contain further handles, so both lists follow those.

A task may call the same two functions, under the same rules (see `session/attempts.py`).
"""

from __future__ import annotations

import contextlib
import pickle
import re
import sys
from collections.abc import Iterable, Sequence
from types import CodeType, FrameType
from typing import Any, Final, TypeVar

from grid.api.analysis.loop_state import Forgotten, LoopState
from grid.api.errors import GridError, warn
from grid.api.folders import folder
from grid.api.folders.saved import SavedFiles
from grid.api.pickling import serialize, values
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.definitions import DEFINITIONS
from grid.api.pickling.lazy_imports import LazyImport
from grid.api.refs import Ref, unload_unused
from grid.api.session import task_output
from grid.api.session.attempts import TASK_GENERATORS, Attempt, generator_states, restore_generators
from grid.api.session.current import current
from grid.api.session.session import Session
from grid.api.session.setups import SETUPS
from grid.api.stages.stored_results import spent
from grid.api.stages.submit_stage import SubmitStage
from grid.ipc import segment_format, wire

T = TypeVar("T")

INLINE_BYTES_MAX: Final = 32 << 10
"""The largest checkpoint that is written into the log itself. A larger one is stored as a blob."""
BLOBS_MAX: Final = 50_000
"""The largest number of blobs in each of the two lists that are sent with a checkpoint (see the
module's docstring). Both lists must fit into one message.
"""
_MAY_HOLD: Final = re.compile(rb"grid\.api\.(refs|files)")
"""A pattern that occurs in every pickle that contains a `Ref` or a `File`."""


def resume(state: T) -> T:
    """Return `state`, or the state of the last `grid.checkpoint` if this code was restarted.

    When the grid restarts a submitted script after a failure, a long loop continues where it was:

        first, total = grid.resume((0, 0))
        for day in range(first, 365):
            total += sum(grid.map(count, logs_of(day)))
            grid.checkpoint((day + 1, total))

    Call `resume` right before the loop, with the loop's initial state. The code before it runs
    again, and a script's calls there get their recorded results. A task gets the state that its
    earlier attempt has saved, on any machine. Printed text, files and the global random generators
    also continue from the checkpoint.

    `resume` first waits for all submitted calls. Raises `GridError` if the connection to the grid
    is lost.
    """
    attempt = _attempt()
    loop = Loop(state) if attempt is None else _LoopInTask(attempt, sys._getframe(1), state)
    # Watch the variables around the caller's loop, so that `checkpoint` can tell if the loop
    # changes one that is not in the state. `loop.state` is the saved state, if there is one.
    loop.variables = LoopState(sys._getframe(1), state, loop.state)
    state = loop.state
    # The session keeps the loop, which must not keep the first state and its blobs alive.
    loop.state = None
    return state


def checkpoint(state: object) -> None:
    """Save `state`, so that `grid.resume` returns it if the grid restarts the script or task.

    Call this last in the loop's body, as `grid.resume` shows. `state` must hold everything that the
    loop changes, including its counter, and may contain `Ref` and `File` objects.

    `checkpoint` first waits for all submitted calls. In a submitted script, it also waits until
    most replicas have the state on disk, in place of the calls since `grid.resume`. A task's state
    is copied to another machine in the background.

    It warns and saves nothing if it finds that resuming could change the job's result, as when the
    loop changes an object that is not in the state.

    Raises pickle's error if the state can't be pickled, `RuntimeError` in an actor or if loops with
    checkpoints are nested, and `GridError` if the connection to the grid is lost.
    """
    loop = (_attempt() or _script_session()).loop
    if loop is None:
        _warn_not_saved(
            f"grid.resume was not called, so nothing would restore the state; {_EXAMPLE}"
        )
        return
    caller = sys._getframe(1)
    loop.check_caller((caller.f_code, caller.f_lineno))
    loop.save(state)


class Loop:
    """The part of a script from one `resume` to the next, in which checkpoints can be saved.

    Creating a `Loop` resumes: `state` is replaced with the saved state if there is a checkpoint.
    Libraries such as streams use this class directly, so that their checkpoints can't be confused
    with those of the script.
    """

    def __init__(self, state: Any) -> None:
        self.state = state
        """The state with which the loop begins."""
        self.variables: LoopState | None = None
        """The analysis of the variables in the function that called `resume`. It is None if a
        library created the loop directly.
        """
        self._session = session = _script_session()
        self._is_first_loop = session.loop is None
        """True for the script's first loop, which can't be nested in another."""
        self._caller: tuple[CodeType, int] | None = None
        """The code and the line that first called `grid.checkpoint` in this loop."""
        self._files: SavedFiles | None = None
        self._setups = SETUPS.keys()
        """The `grid.setup` functions from before the loop. The loop must not add any."""
        session.loop = self
        if session.in_process is not None:
            # The script runs without a grid, so there is nothing to resume from.
            return
        self._finish_calls()
        # Calls to actors are numbered separately, by the counter `caller.calls`. Each checkpoint
        # names the range of those that the loop has made, and a resumed script counts on from it.
        self._first_actor_call = session.caller.loop_start = session.caller.calls
        # `_inner_refs` maps a blob's hash to the Refs and Files that the stored object contains.
        # Blobs from before the loop are never deleted, and neither are the blobs that they refer
        # to. We therefore record them as containing nothing, which avoids loading them.
        self._inner_refs: dict[str, tuple[Any, ...]] = dict.fromkeys(_blob_hashes_of(_alive()), ())
        # `folder.current` is this process's private copy of the job's folder, if it has one.
        if folder.current is not None:
            self._files = SavedFiles(folder.current)
        reply = session.requests.ask(wire.Resume)
        # The peer keeps checkpoints only if the job has a log. Otherwise they are sent without
        # their data. `reply.path` names a file with this loop's last checkpoint, if there is one.
        self._peer_keeps_data = reply.text == wire.SAVES
        if reply.path:
            self._restore(reply.path)

    def check_caller(self, caller: tuple[CodeType, int]) -> None:
        """Raise RuntimeError if a checkpoint from the line `caller` might belong to an outer loop.

        The script's first loop has no outer loop, so it may save from any line. A later loop must
        save all its checkpoints from one line. A call from a second line might come from an
        enclosing loop.
        """
        self._caller = self._caller or caller
        if self.variables is None or not (self._is_first_loop or caller == self._caller):
            raise RuntimeError(_NESTED)

    def save(self, state: object) -> None:
        """Save `state` as a checkpoint, with the behaviour and errors of `grid.checkpoint`."""
        session = self._session
        if session.loop is not self:
            raise RuntimeError(_NESTED)
        if session.in_process is not None:
            # Nothing is saved without a grid, but a state that can't be pickled should still fail.
            serialize.dump_segment([state])
            return
        self._finish_calls()
        if not self._may_save(state):
            return
        # 1. Pickle the checkpoint, and list its blobs.
        files_snapshot, folder_blobs = self._files.save() if self._files is not None else (None, [])
        actor_call_count = session.caller.calls
        parts, size, state_blobs = self._pickle(state, files_snapshot, actor_call_count)
        needed_blobs, live_blobs = self._blobs(state_blobs)
        needed_blobs += folder_blobs
        # 2. Choose the message's body: nothing, the name of a blob with the data, or the data.
        if not self._peer_keeps_data:
            parts = []
        elif size > INLINE_BYTES_MAX:
            checkpoint_blob = session.requests.put(parts, size)
            needed_blobs.append(checkpoint_blob)
            parts = [pickle.dumps((checkpoint_blob, size))]
        hash_lists = _unique_binary_hashes(needed_blobs), _unique_binary_hashes(live_blobs)
        if max(map(len, hash_lists)) > BLOBS_MAX:
            _warn_not_saved(
                f"the script has more than {BLOBS_MAX} files and stored objects; "
                "combine them, or call grid.discard on those that it no longer needs"
            )
            return
        # 3. Send the checkpoint. It deletes the loop's earlier results, so first forget two lists
        # of those: `spent` has the ones that wait to be discarded, and `previews` the ones that a
        # replay has fetched ahead from the log.
        spent.forget()
        session.stages.previews.clear()
        call_range = self._first_actor_call, actor_call_count
        session.requests.ask(
            lambda number: wire.Checkpoint(number, *hash_lists, call_range), *parts
        )

    def _pickle(
        self, state: object, files_snapshot: Any, actor_call_count: int
    ) -> tuple[Sequence[wire.Buffer], int, list[str]]:
        """Return the buffers that `_restore` loads, their size, and the blobs that they name."""
        stage_count = self._session.stages.count
        items = (
            state,
            files_snapshot,
            generator_states(TASK_GENERATORS),
            stage_count,
            actor_call_count,
        )
        # The table collects the script's own classes that the state uses, which are saved with it.
        table = ClassTable(DEFINITIONS.capture())
        pickled = values.pickle_value(items, table)
        writer = serialize.SegmentWriter(table=table)
        writer.add_pickled(pickled)
        return *writer.finish(), _blobs_of(pickled)

    def _blobs(self, state_blobs: list[str]) -> tuple[list[str], list[str]]:
        """Return the blobs that a resumed script needs, and those that this one can still reach.

        `state_blobs` are those that the checkpoint names. Their objects may name further ones.
        """
        # Cached objects that the script has dropped may hold Refs, which would seem to be in use.
        unload_unused()
        live_refs = self._reachable(_alive())
        # Evict the cache entries of blobs that are out of reach.
        self._inner_refs = {
            blob: inner_refs for blob, inner_refs in self._inner_refs.items() if blob in live_refs
        }
        nested_refs = self._reachable(live_refs[blob] for blob in state_blobs if blob in live_refs)
        # The running script's next calls also need the blobs that carry its files to workers.
        layers = folder.current.layer_builder.blobs() if folder.current is not None else []
        return [*state_blobs, *nested_refs], [*live_refs, *layers]

    def _restore(self, path: str) -> None:
        """Load a checkpoint from the file `path`.

        The file holds either the checkpoint's data, or the name and size of a blob with that data.
        """
        data = serialize.map_file(path)
        if data[: len(segment_format.MAGIC)] != segment_format.MAGIC:
            data = serialize.map_file(self._session.requests.fetch(*pickle.loads(data)))
        # The checkpoint contains pickled copies of the script's classes. `capture` registers the
        # script's own classes, so unpickling uses them instead of the copies.
        DEFINITIONS.capture()
        # A stored checkpoint may lack the number of calls to actors.
        self.state, files_snapshot, random_states, stage_count, *actor_call_counts = (
            serialize.load_results(data)[0]
        )
        self._session.caller.calls = max([self._session.caller.calls, *actor_call_counts])
        self._session.stages.count = max(stage_count, self._session.stages.count)
        if self._files is not None:
            self._files.restore(files_snapshot)
        restore_generators(random_states)

    def _finish_calls(self) -> None:
        """Wait for submitted calls, close their stages, and flush all printed output."""
        session = self._session

        def finish_some() -> bool:
            submitted = [
                stage
                for stage in session.stages.all()
                if (isinstance(stage, SubmitStage) and not stage.over)
                or stage is session.actor_calls
            ]
            for stage in submitted:
                stage.finish()
            return bool(submitted)

        # Finishing a call may run callbacks that submit more, so repeat until none is left.
        session.until_quiet(finish_some)
        # Forget the closed stages, so that the next `grid.submit` opens a new one.
        session.open_functions = None
        task_output.show_all()
        for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            # The script may have replaced or closed the stream.
            with contextlib.suppress(AttributeError, OSError, ValueError):
                stream.flush()  # type: ignore[union-attr]

    def _may_save(self, state: object) -> bool:
        """Return True if a script that resumed with `state` would behave alike, or else warn.

        A variable is *forgotten* if the loop depends on it, but `resume` would not restore it.
        """
        forgotten = self.variables.forgotten(state) if self.variables is not None else []
        reasons = list(filter(None, [*map(_advice, forgotten), self._obstacle()]))
        for why in reasons:
            _warn_not_saved(why, self.variables.function if self.variables else "")
        return not reasons

    def _obstacle(self) -> str:
        """Return why nothing can be saved at the moment, whatever the state is, or ""."""
        # `restarts` is the line of a `for` loop that would begin at its first item again, or 0.
        if self.variables is not None and (line := self.variables.restarts):
            return f"the loop in line {line} would start over; {_EXAMPLE}"
        if SETUPS.keys() != self._setups:
            return "a resumed script would skip the loop's grid.setup; call it before grid.resume"
        for stage in list(self._session.stages.maps) if self._session.in_process is None else ():
            # Flushing cancels a map whose iterator was closed.
            stage.flush()
            if stage.unread:
                return (
                    f"the map of {stage.name} has unread results; "
                    "map one batch at a time, and save the checkpoint after reading its results"
                )
        return self._files.obstacle() if self._files is not None else ""

    def _reachable(self, handles: Iterable[Any]) -> dict[str, Any]:
        """Return the Refs and Files in `handles`, keyed by blob hash.

        The object behind a Ref can contain further Refs and Files. Those are included too, at any
        depth.
        """
        by_hash: dict[str, Any] = {}
        stack = list(handles)
        while stack:
            handle = stack.pop()
            for blob in _blob_hashes_of([handle]):
                if blob not in by_hash:
                    by_hash[blob] = handle
                    stack += self._refs_inside(handle) if isinstance(handle, Ref) else ()
        return by_hash

    def _refs_inside(self, ref: Ref[Any]) -> tuple[Any, ...]:
        """Return the Refs and Files inside the object that `ref` stands for.

        Refs and stored Files add themselves to `values.holders` when they are created. We therefore
        unpickle the object and see which entries appear there. We remove those entries again,
        because our copies must not count as objects that the script can reach.
        """
        # A Ref's `name` is the hash of its blob.
        if ref.name not in self._inner_refs:
            self._inner_refs[ref.name] = ()
            # A lost blob is an error only for code that uses it.
            with contextlib.suppress(GridError):
                data = serialize.map_file(self._session.requests.fetch(ref.name, ref.size))
                if _MAY_HOLD.search(data):
                    existing_refs = dict(values.holders)
                    value = serialize.load_results(data)
                    self._inner_refs[ref.name] = tuple(
                        values.holders.pop(key)
                        for key in list(values.holders)
                        if key not in existing_refs
                    )
                    del value
        return self._inner_refs[ref.name]


class _LoopInTask(Loop):
    """A loop of a task, whose checkpoints `attempt` keeps. `frame` is calling `grid.resume`."""

    def __init__(self, attempt: Attempt, frame: FrameType, state: Any) -> None:
        # `Loop.__init__` is skipped, because it asks for the script's checkpoint.
        self.variables = self._caller = self._files = None
        self._session = current()
        self._attempt = attempt
        self._is_first_loop = attempt.loop is None
        self._setups = SETUPS.keys()
        attempt.loop = self
        self._finish_calls()
        self.state = attempt.resume(f"{frame.f_code.co_qualname}:{frame.f_lineno}", state)

    def save(self, state: object) -> None:
        self._finish_calls()
        if self._may_save(state):
            self._attempt.save(state)

    def _obstacle(self) -> str:
        return super()._obstacle() or self._attempt.obstacle()

    def _finish_calls(self) -> None:
        # `nested` is true only if the task has made calls of its own.
        if self._session.nested:
            super()._finish_calls()


_EXAMPLE: Final = (
    "write `first, state = grid.resume((0, state))`, then `for i in range(first, n):` "
    "with `grid.checkpoint((i + 1, state))` as its last line"
)
_NESTED: Final = (
    "loops with checkpoints, such as streams, can follow each other but can't be nested: "
    "keep all state in one loop, with one call of grid.checkpoint"
)


def _attempt() -> Attempt | None:
    """Return the checkpoints of the running task, or None outside a task."""
    if current().actor_server is not None:
        raise RuntimeError(
            "an actor needs no checkpoints: the grid takes its snapshots by itself. "
            "Remove grid.resume and grid.checkpoint from its methods"
        )
    get_attempt = current().attempt
    return None if get_attempt is None else get_attempt()


def _script_session() -> Session:
    session = current()
    # `task[0]` is the stage of the running task, or -1 outside a task.
    if session.worker or session.task[0] >= 0:
        raise RuntimeError(
            "only the script can loop over a stream, and not a task; grid.resume and "
            "grid.checkpoint work in the script and in a task, but not in a function passed to "
            "grid.setup or during an import. Move this loop into the script"
        )
    return session


def _alive() -> list[Any]:
    """Return all Refs and stored Files in this process, from the weak table `values.holders`."""
    return list(values.holders.values())


def _blob_hashes_of(handles: list[Any]) -> list[str]:
    """Return the hashes of the blobs that these Refs and Files refer to."""
    return _blobs_of(values.pickle_value(handles, ClassTable()))


def _blobs_of(pickled: bytes | values.Pickled) -> list[str]:
    # A value that needs blobs is always pickled as a `Pickled`, whose `refs` are their hashes.
    return [] if isinstance(pickled, bytes) else [str(name) for name in pickled.refs]


def _unique_binary_hashes(names: list[str]) -> tuple[bytes, ...]:
    """Convert hashes in hex to bytes, without repetitions."""
    return tuple(map(bytes.fromhex, dict.fromkeys(names)))


def _advice(variable: Forgotten) -> str:
    """Return what is wrong with a variable, and what to write instead."""
    name, kind, refers_to_state = variable
    if refers_to_state:
        return (
            f"`{name}` refers to a part of the state, which grid.resume replaces with a copy after "
            f"a restart; move `{name} = ...` below grid.resume and use what that returns, or add "
            f"`{name}` to the state"
        )
    if kind is LazyImport:
        return f"the loop imports `{name}` and may change it unnoticed; import it without `lazy`"
    if hasattr(kind, "load_state_dict"):
        fix = (
            f"put `{name}.state_dict()` into the state, and call `{name}.load_state_dict(...)` "
            "after grid.resume"
        )
    elif hasattr(kind, "__next__"):
        fix = (
            "count its finished items in the state, and skip them after grid.resume with "
            f"`{name} = itertools.islice({name}, count, None)`"
        )
    else:
        fix = (
            f"write `..., {name} = grid.resume((..., {name}))`, and pass it to grid.checkpoint too"
            + (", or put `cache` into its name if it is only a cache" if kind is dict else "")
        )
    return f"the loop changes `{name}`, which doesn't come from grid.resume; {fix}"


def _warn_not_saved(why: str, function: str = "") -> None:
    warn(f"grid.checkpoint saves nothing: {why}", about=why + function)
