"""Runs tasks one after the other in the script's own process, without a grid.

`GRID_IN_PROCESS=1 python job.py` selects this mode. It is meant for debuggers, coverage tools and
mocks. `current.py` then creates an `InProcess` instead of a normal session, and `map` and `submit`
pass their calls to it.

- Functions are called directly and are not pickled. Breakpoints and mocks therefore work, and
  exceptions keep their tracebacks.
- Arguments and results are copied by pickling, as on a grid. A value that can't be pickled
  therefore fails here too, and a task's change to an argument doesn't reach the caller.
- `submit` runs its call at once. A map runs each call when its result is requested. If the script
  never begins to read a map, its calls run when the script ends.

Tasks are numbered in stages, as on a grid, because a task's random seed depends on its stage and
index. Each map is one stage. So are all calls of `submit` with the same function from one caller.
Pickled arguments and results are called *segments* (see `grid.ipc.segment_format`).
"""

from __future__ import annotations

import bdb
import contextlib
import contextvars
import hashlib
import itertools
import os
import secrets
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from grid.api import awaiting
from grid.api.call_types import Args, Deadline, Function, Iterables, Kwargs, Reduced
from grid.api.channel.requests import Requests
from grid.api.errors import GridError, UnpicklableResult, report_unread
from grid.api.pickling import placeholders, serialize
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.module_origin import script_path
from grid.api.pickling.unsendable import unpicklable
from grid.api.pickling.values import Pickled, pickle_call
from grid.api.ref_cache import cache
from grid.api.refs import bind
from grid.api.session import refusals
from grid.api.session.attempts import Attempt, LoopCheckpoint, generator_states, restore_generators
from grid.api.session.function_table import function_name
from grid.api.session.seeds import stage_seed, task_seed
from grid.api.session.session import Session
from grid.ipc import script_header, segment_format, wire
from grid.ipc.temporary import TemporaryFolder

Task = tuple[int, int, int]
"""A task's stage number, its index in the stage, and its attempt."""
_MAIN: Task = (-1, -1, 0)
"""The value of `InProcess.task` while the script's own code runs."""


class _LocalRequests(Requests):
    """Answers the requests that would normally go to the peer. Stored data is kept in `folder`."""

    def __init__(self, setup: wire.Setup, folder: Path) -> None:
        # `Requests` takes one function that sends a request and one that waits for the reply.
        # Neither is needed here, so `print` serves as a dummy for both.
        super().__init__(setup, print, print)
        self._folder = folder

    def ask(self, make: Callable[[int], wire.Message], *buffers: wire.Buffer) -> wire.Reply:
        """Answer a request at once. Raises GridError if the request needs a real peer.

        `make` builds the request from its id. Only one is ever open here, so the id is always 0.
        """
        match make(0):
            case wire.Fetch(ref=name):
                return wire.Reply(0, path=str(self._folder / name))
            case wire.Put(path=path):
                with open(path, "rb") as file:
                    name = hashlib.file_digest(file, "sha256").hexdigest()
                os.chmod(path, 0o444)
                os.replace(path, self._folder / name)
                return wire.Reply(0, text=name)
            case wire.CountSlots():
                return wire.Reply(0, text="1")
            case message:
                raise GridError(
                    f"the request {type(message).__name__} is not supported while tasks run in the "
                    "script's process: unset GRID_IN_PROCESS"
                )

    def put(self, parts: Sequence[wire.Buffer], size: int) -> str:
        """Write `parts` to a file that is named by their hash, and return that name."""
        data = b"".join(parts)
        name = hashlib.blake2b(data, digest_size=32).hexdigest()
        (self._folder / name).write_bytes(data)
        return name


class DoneFuture(awaiting.AwaitableFuture):
    """The future of a call that has run. It can be an argument of later calls."""

    segment = b""
    """The pickled result. Later calls get this, even if the script has changed its own copy."""

    def __reduce__(self) -> Reduced:
        return placeholders.reduce_future(self)


class InProcess(Session):
    """A session that runs each call itself. It has no peer, so it skips `Session.__init__`."""

    def __init__(self) -> None:
        script = script_path()
        options = script_header.options_of(script)
        self._folder = TemporaryFolder()
        # A peer would send this description of the job. The ids of the job and the peer are made
        # up, and `spool` is the folder for temporary files.
        self.setup = wire.Setup(
            role="driver",
            job=secrets.token_hex(32),
            job_name=options.get("name") or os.path.basename(script) or "session",
            peer=bytes(20).hex(),
            seed=options.get("seed", secrets.randbits(63)),
            script=script,
            argv=tuple(sys.argv[1:]),
            workdir=os.getcwd(),
            spool=str(self._folder.path),
            name=os.uname().nodename.split(".")[0],
        )
        # The rest of the API reads the following attributes on any session. Their values say that
        # this is an open session of a script, and neither a worker nor `grid.connect`.
        self.worker = self.nested = self.closing = False
        self.error: GridError | None = None
        self.requests = _LocalRequests(self.setup, self._folder.path)
        self.callers = None
        self.in_process = self
        # `run` sets the running task and its checkpoints (an `Attempt`). They are context variables
        # because the script may run calls from several threads.
        self._running: contextvars.ContextVar[Task] = contextvars.ContextVar("task", default=_MAIN)
        self._attempt: contextvars.ContextVar[Attempt | None]
        self._attempt = contextvars.ContextVar("attempt", default=None)
        self.attempt = self._attempt.get
        # The cache of `grid.put` objects asks which task is reading an object.
        cache.running_task = self._running.get
        self._retries: int = options.get("retries", 0)
        self._stage_numbers = itertools.count()
        self._submitted: defaultdict[Any, list[int]] = defaultdict(
            lambda: [next(self._stage_numbers), 0]
        )
        """Maps (function name, submitting task) to [stage number, number of calls so far]."""
        self._unfinished_maps: dict[InProcessMap, None] = {}
        """An ordered set of the maps that may have calls left for `finish` to run."""

    @property
    def task(self) -> Task:
        """The stage, index and attempt of the running task."""
        return self._running.get()

    @task.setter
    def task(self, value: Task) -> None:
        self._running.set(value)

    # ---- calls ----

    def submit(
        self,
        function: Function,
        options: wire.Options,
        args: Args,
        kwargs: Kwargs,
    ) -> Any:
        """Run the call, and return a future that is already done."""
        # The call's arguments become the only item of a segment. `class_table` collects the pickles
        # of the classes that they use.
        class_table = ClassTable()
        writer = serialize.SegmentWriter(segment_format.CALL, class_table)
        pickled_arguments = pickle_call(args, kwargs, class_table)
        stage_and_index = self._submitted[function_name(function), self.task]
        future = DoneFuture()
        future.set_running_or_notify_cancel()
        try:
            if isinstance(pickled_arguments, Pickled) and (
                futures := placeholders.futures_in(pickled_arguments)
            ):
                # If an argument's call has failed, this call fails with the same error.
                for dependency in futures:
                    dependency.result()
                # Replace each future among the arguments with its result.
                pickled_arguments = placeholders.filled(
                    pickled_arguments, [dependency.segment for dependency in futures]
                )
                # This flag makes `bind` replace any `grid.put` references with their objects.
                writer.flags = segment_format.HAS_REFS
            writer.add_pickled(pickled_arguments)
            value = self.run(function, writer, options, stage_and_index[0], stage_and_index[1])
            future.segment = placeholders.segment_of(value)
            future.set_result(value)
        except (KeyboardInterrupt, bdb.BdbQuit):
            raise
        except BaseException as error:
            future.set_exception(error)
        finally:
            stage_and_index[1] += 1
        return future

    def map(
        self,
        function: Function,
        options: wire.Options,
        iterables: Iterables,
        safe: bool,
    ) -> Any:
        """Return a map whose calls run later. If `safe` is true, the map yields a call's exception
        as that call's result, instead of raising it.
        """
        new_map = InProcessMap(self, next(self._stage_numbers), function, options, iterables, safe)
        self._unfinished_maps[new_map] = None
        return new_map

    def run(
        self,
        function: Function,
        writer: serialize.SegmentWriter,
        options: wire.Options,
        stage: int,
        index: int,
    ) -> Any:
        """Call `function` on a copy of the arguments in `writer`, and return a copy of the result.

        A call that raises an exception is retried as `options` specify. If every attempt fails, the
        last exception is raised. Raises UnpicklableResult if the result can't be pickled.
        """
        data = b"".join(writer.finish()[0])
        retries = self._retries if options.retries is None else options.retries
        # All attempts share this table, so that a retry resumes from the last `grid.checkpoint`.
        checkpoints: dict[int, LoopCheckpoint] = {}
        for attempt in range(retries + 1):
            attempt_token = self._attempt.set(Attempt(checkpoints))
            segment = serialize.load_segment(data)
            outer_task = self.task
            self.task = (stage, index, attempt)
            try:
                with _seeded(task_seed(stage_seed(self.setup.seed, stage), index)):
                    # The segment has one item, the call's arguments, which `bind` unpacks.
                    value = bind(segment, function)(segment.items[0])
                break
            except BaseException as error:
                if attempt == retries or isinstance(error, KeyboardInterrupt | bdb.BdbQuit):
                    raise
            finally:
                self.task = outer_task
                self._attempt.reset(attempt_token)
        try:
            return serialize.load_results(bytearray().join(serialize.dump_results([value])))[0]
        except Exception as error:
            # The error for a generator already explains itself, and is raised as it is. `refusals`
            # keeps the reason for a report at the script's end.
            is_generator = isinstance(value, serialize.GENERATORS)
            reason = str(error) if is_generator else unpicklable(value, error)
            refusals.note(function_name(function), reason)
            if is_generator:
                raise
            raise UnpicklableResult(reason) from error

    # ---- the end ----

    def forget(self, ended_map: InProcessMap) -> None:
        """Stop tracking a map that has no calls left to run."""
        self._unfinished_maps.pop(ended_map, None)

    def finish(self) -> None:
        """Run the calls of the maps that the script never began to read."""
        while self._unfinished_maps:
            next(iter(self._unfinished_maps)).finish()
        refusals.report()

    def cancel_all(self, reason: str) -> None:
        """Drop all maps, so that their remaining calls don't run at exit."""
        self._unfinished_maps.clear()

    def close(self) -> None:
        """Remove the temporary folder with the stored data."""
        self.closing = True
        self._folder.remove()


class InProcessMap:
    """One call of `map`. It has the methods of `MapStage` that `grid.map` and `Executor` use."""

    def __init__(
        self,
        session: InProcess,
        number: int,
        function: Function,
        options: wire.Options,
        iterables: Iterables,
        safe: bool,
    ) -> None:
        self._session = session
        self._number = number
        self._function = function
        self._options = options
        # Each item is a single argument (`ONE`), or a tuple of arguments (`MANY`).
        self._kind = segment_format.ONE if len(iterables) == 1 else segment_format.MANY
        self._items: Iterator[Any] = (
            iter(iterables[0]) if len(iterables) == 1 else zip(*iterables, strict=False)
        )
        self._safe = safe
        self._error: Exception | None = None
        self._values = self._run()
        self._begun = False

    def results(self, deadline: Deadline = None) -> Iterator[Any]:
        """Run each call when its result is requested. Raises TimeoutError after `deadline`."""
        self._begun = True
        try:
            for value in self._values:
                if deadline is not None and time.monotonic() > deadline:
                    raise TimeoutError(
                        f"{function_name(self._function)} did not return a result in time: "
                        "pass a longer timeout, or none"
                    )
                yield value
        finally:
            self._session.forget(self)

    def _run(self) -> Iterator[Any]:
        for index, item in enumerate(self._items):
            if self._error is not None:
                raise self._error
            writer = serialize.SegmentWriter(self._kind)
            writer.add(item)
            try:
                value = self._session.run(
                    self._function, writer, self._options, self._number, index
                )
            except Exception as error:
                if not self._safe or isinstance(error, bdb.BdbQuit):
                    raise
                value = error
            yield value

    def absorb(self) -> None:
        """Run all calls and keep their results for later, unless reading has already begun."""
        if not self._begun:
            self._begun = True
            self._values = iter(list(self._values))

    def cancel(self, reason: str) -> None:
        """Drop the iterator of the arguments, so that a map that has not begun runs no calls."""
        self._items = iter(())

    def abort(self, error: Exception) -> None:
        """Raise `error` in place of the next call."""
        self._error = error

    def finish(self) -> None:
        """Run the calls if reading has not begun, and report any errors on stderr."""
        self._session.forget(self)
        if self._begun:
            return
        self._safe = True
        errors = []
        try:
            errors += [value for value in self._values if isinstance(value, BaseException)]
        # The calls' errors are yielded as results, so this error was raised by the iterator of the
        # map's arguments.
        except Exception as error:
            errors.append(error)
        if errors:
            report_unread(len(errors), function_name(self._function), errors[0])


def _seeded(seed: int) -> contextlib.ExitStack:
    """Seed the global random generators as a worker would, and restore them after the block."""
    states = generator_states()
    for name in states:
        sys.modules[name].seed(seed if name == "random" else seed & 0xFFFFFFFF)
    # We avoid `@contextmanager`, which sets `__traceback__` on an exception that passes through it.
    # That fails if a task raises an immutable exception, such as a frozen dataclass.
    stack = contextlib.ExitStack()
    stack.callback(restore_generators, states)
    return stack
