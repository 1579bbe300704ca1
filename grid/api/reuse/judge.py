"""Decides which of the script's calls may take their results from an earlier job (`--reuse`).

For example, a user extends a map from 100 to 120 items and submits the script again. If nothing
else has changed, only the 20 new calls need to run. This module runs in the script's process, and
has a `Book`: the earlier job's calls and results, and how the submitted files differ.

1. `Judge` pairs each new stage with the next earlier stage that has the same name and function. If
   `--keep-results-of` names the function, the user has *vouched* for it, and the name is enough.
2. The script sends its calls in *pages*, each with several *segments* (batches of pickled
   arguments). For each segment, `Pairing` looks for a *doubt*: a text such as "changed files" that
   says why all its calls must run again.
3. If there is no doubt, it matches each call's arguments with those of an earlier task. It compares
   *outlines*, which are forms of pickles without line numbers (see `outline.py`).
4. The leader gets this `Verdict` before the page, and looks for the results (see
   `grid.scheduler.reuse`). In the example, it says that tasks [0, 100) equal the earlier ones.

A change raises a doubt only if it lies within the calls' *reach*, which is the set of modules and
names that their code mentions (see `reach.py`). The reach puts calls into these classes:

- A *confined* call only computes, as with `math`. It can't depend on files or the command line.
- A *dynamic* call may find code by a name that is known only at run time, as with `eval`.
- An *opaque* call is dynamic, or uses an unknown library. It may read any file or module.

The class `Segment` is the judgement on one segment, and not its bytes.

The earlier job's arguments are fetched when the stage opens, because pages are sent under a lock,
where no request may wait.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import msgspec

from grid.api.channel.requests import Requests
from grid.api.errors import GridError
from grid.api.pickling import serialize
from grid.api.reuse.keys import Described, Key
from grid.api.reuse.outline import Outline
from grid.api.reuse.reach import Reach, Sources, names_of
from grid.ipc import wire
from grid.ipc.reuse import book
from grid.ipc.reuse.book import Book, Data, Part, Segment, Verdict

_FUTURE_VALUE = "grid.api.pickling.placeholders", "load_value"
"""The (module, function) that a pickle names if it holds the value of a future."""


class Judge:
    """Pairs the stages of one run of a script with those of the earlier job."""

    def __init__(self, earlier_book: Book, sources: Sources, fetch: Callable[[Data], bytes | None]):
        """`earlier_book` describes the earlier job. `sources` compares the two jobs' Python files.

        `fetch` returns the bytes of one of the earlier job's segments, or None if they are lost.
        """
        self.book = earlier_book
        self.sources = sources
        self.fetch = fetch
        self.commands: tuple[Callable[[Any], Hashable], Callable[[Any], bool]] | None = None
        """In a batch job, whose tasks are shell commands, the pair (item_of, has_failed).

        `item_of(argument)` returns the value for which a command runs, such as a file's name, or
        None if it must run again. `has_failed(result)` is True if its exit status was not 0.
        """
        self._unpaired: dict[str, list[book.Stage]] = {}
        """The earlier job's stages that have not been paired yet, by name."""
        for stage in earlier_book.earlier.stages:
            self._unpaired.setdefault(stage.name, []).append(stage)
        self._lock = threading.Lock()

    @classmethod
    def of(cls, setup: wire.Setup, requests: Requests) -> Judge:
        """Return the judge of a job's script. Raises OSError if the book can't be read."""
        with open(setup.reuse, "rb") as file:
            earlier_book = msgspec.msgpack.decode(file.read(), type=Book)
        holders = tuple(peer.hex() for peer in earlier_book.holders)

        def fetch(data: Data) -> bytes | None:
            # The book has either the bytes themselves, or their place in a blob.
            if not isinstance(data, Part):
                return data
            with contextlib.suppress(GridError, OSError):
                name = data.blob.hex()
                size = data.blob_size
                path = requests.ask(lambda number: wire.Fetch(number, name, size, holders)).path
                return bytes(serialize.map_file(path)[data.offset : data.offset + data.size])
            return None

        # Compare the files as they were submitted (`base_snapshot`), and not the copy that the
        # script may change (`code`).
        workdir, script = (
            os.path.join(setup.base_snapshot, os.path.relpath(path, setup.code))
            for path in (setup.workdir, setup.script)
        )
        return cls(
            earlier_book, Sources(setup.base_snapshot, workdir, script, earlier_book.sources), fetch
        )

    def pair(self, name: str, described: Described) -> Pairing:
        """Pair a new stage with an earlier one. No earlier stage is paired twice."""
        # `kept` has the values of `--keep-results-of`.
        vouched_names = self.book.kept
        # In a batch job, `--keep-results-of` names programs, not functions. The whole stage then
        # counts as vouched for, and `item_of` checks each command's program.
        is_vouched = bool(vouched_names) if self.commands else book.is_named(name, vouched_names)
        with self._lock:
            unpaired = self._unpaired.get(name, [])
            # A `Key` has digests of what a stage depends on: its `function`, all definitions in the
            # `script`, the files written to the job's `folder`, and the `subfolders` created there.
            same_function = (
                stage
                for stage in unpaired
                if Key.read(stage.key).function == described.key.function
            )
            # If no function matches, the earlier stages stay available. This may be an additional
            # stage with the same name, and a later one may still match them.
            source = next(iter(unpaired) if is_vouched else same_function, None)
            if source is not None:
                unpaired.remove(source)
        # `source` is the paired earlier stage, and "" stands for "no doubt".
        if source:
            doubt = ""
        elif unpaired:
            doubt = book.FUNCTION
        else:
            doubt = book.NEW
        return Pairing(self, described, source, doubt, is_vouched)


class Pairing:
    """A new stage and its counterpart `source` in the earlier job.

    If it has no counterpart, `doubt` says why. `described` has the new stage's key, and the
    outlines of the function and the settings that are sent with it.
    """

    def __init__(
        self,
        judge: Judge,
        described: Described,
        source: book.Stage | None,
        doubt: str,
        is_vouched: bool,
    ) -> None:
        self._judge = judge
        self._key = described.key
        self._source = source
        self._doubt = doubt
        self._is_vouched = is_vouched
        self._reach = Reach(described.outlines)
        """The reach of the function. That of each segment's arguments is added to it later."""
        # Settings often name libraries that tasks never use, as in a filter for their warnings.
        # A setting therefore counts only if it holds code, couldn't be analysed (`is_whole` is
        # False), or refers to one of the job's own modules, whose files `follow` returns.
        for outline in described.settings:
            if outline.codes or not outline.is_whole or judge.sources.follow(Reach([outline])):
                self._reach.add_outline(outline)
        pieces = source.arguments if source else ()
        self._earlier_segments = {
            piece.first: data for piece in pieces if (data := judge.fetch(piece.data)) is not None
        }
        """The earlier stage's segments of arguments, by their first task."""
        self._key_by_task: dict[int, Hashable] = {}
        """The key of each earlier task's arguments. It is filled when a segment differs."""
        self._tasks_by_key: dict[Hashable, deque[int]] = {}
        """The earlier tasks with each key, for matching a call whose position has changed."""
        self._last_reach: Hashable = None
        self._last_judgement = Segment("")
        """The previous segment's `Reach.frozen()`, and the result of `_judge_reach` for it."""
        self._failed_tasks = tuple(self._failures(source)) if source and is_vouched else ()
        """The earlier tasks whose results must not be reused. Only the first verdict lists them."""

    def _failures(self, source: book.Stage) -> Iterator[int]:
        """In a batch job, yield the earlier tasks whose command failed or whose result is lost."""
        if self._judge.commands is not None:
            _, has_failed = self._judge.commands
            # A row covers the tasks [lo, hi), and its data begins with the result of task `first`.
            for row in source.results:
                data = self._judge.fetch(row.data)
                values = data and serialize.load_results(data)
                for task in range(row.lo, row.hi):
                    if not values or has_failed(values[task - row.first]):
                        yield task

    def verdict(self, first: int, segments: Iterable[tuple[Sequence[wire.Buffer], int]]) -> bytes:
        """Return the encoded `Verdict` on a page that starts at task `first`.

        Each segment is given as its parts and its number of tasks.
        """
        judgements = []
        for parts, count in segments:
            judgements.append(
                Segment(self._doubt) if self._doubt else self._judge_segment(first, count, parts)
            )
            first += count
        failed_tasks = self._failed_tasks
        self._failed_tasks = ()
        source_index = self._source.index if self._source else -1
        return msgspec.msgpack.encode(
            Verdict(source_index, self._is_vouched, tuple(judgements), failed_tasks)
        )

    def _judge_segment(self, first: int, count: int, parts: Sequence[wire.Buffer]) -> Segment:
        """Judge the segment in `parts`, which has the arguments of `count` tasks from `first`."""
        data = b"".join(parts)
        reach = Reach(_outlines(data))
        # The segments of a stage nearly always have the same reach, so the last result is cached.
        if (names := reach.frozen()) != self._last_reach:
            reach.update(self._reach)
            self._last_reach, self._last_judgement = names, self._judge_reach(reach)
        judgement = self._last_judgement
        if judgement.doubt:
            return judgement
        # Identical bytes are not compared task by task. The exception is a job with `--in-place`
        # in which files were edited, because a command that names one must run again.
        is_same = self._earlier_segments.get(first) == data and not self._judge.book.edited
        equal_ranges = (
            ((first, first + count, first),)
            if is_same
            else self._match_arguments(first, data, judgement.is_seeded)
        )
        return msgspec.structs.replace(judgement, equal=equal_ranges)

    def _judge_reach(self, reach: Reach) -> Segment:
        """Judge the calls that have this reach, apart from the values of their arguments."""
        # `follow` finds the job's own modules that the calls may import, and extends `reach` by all
        # that those modules mention.
        module_files = self._judge.sources.follow(reach)
        is_confined = reach.is_confined(names_of(module_files))
        # A reused call would not repeat its effect on an actor, so not even vouching allows it.
        if not is_confined and self._judge.book.earlier.has_actors and _may_call_actor(reach):
            return Segment(book.ACTOR)
        if self._is_vouched:
            # There is no doubt, and calls may match at any position, whatever their seeds.
            return Segment("", is_confined, is_seeded=False)
        doubt = self._describe_change(reach, module_files, is_confined)
        # A call that is not confined may use its random seed through any library.
        return Segment(doubt, is_confined, reach.is_seeded or not is_confined)

    def _describe_change(self, reach: Reach, module_files: list[Any], is_confined: bool) -> str:
        """Return why calls with this reach differ from the earlier stage's, or "".

        `module_files` are the job's own modules that the calls may import. The checks cover:

        1. Changes that affect every call, such as other packages (`Book.changed`).
        2. Code. A confined call can be affected by nothing else, so its checks end here.
        3. Files that the job has written, added files, and Python files that are read as data.
        4. The other submitted files and the command line (`Book.inputs`).
        """
        assert self._source is not None
        earlier_book = self._judge.book
        sources = self._judge.sources
        earlier_key = Key.read(self._source.key)
        is_opaque = reach.is_opaque(names_of(module_files))
        if earlier_book.changed:
            return earlier_book.changed
        # The calls can reach changed code: a module that they import, any of the script's
        # definitions if they are dynamic, or any module if they are opaque. The last test finds
        # `grid.context().job`, which differs in each job.
        if (
            sources.any_changed(module_files)
            or (reach.is_dynamic and earlier_key.script != self._key.script)
            or (is_opaque and sources.has_changed_modules)
            or {"context", "job"} <= reach.attributes
        ):
            return book.FUNCTION
        if is_confined:
            return ""
        # `has_changed_data` below means that an edited Python file isn't imported, and so may be
        # read as data. `is_edited` counts any edit of a Python file, even of a comment.
        has_more_files = (
            earlier_book.has_more_files or earlier_key.subfolders != self._key.subfolders
        )
        if (
            earlier_key.folder != self._key.folder
            or sources.has_changed_data
            or (has_more_files and (is_opaque or reach.looks_for_files))
            or (reach.reads_source and sources.is_edited)
        ):
            return book.FILES
        # `inputs` is the doubt that the other files or the command line raise, or "". A changed
        # command line matters only to calls that may read it.
        if earlier_book.inputs == book.ARGV and not (is_opaque or reach.reads_argv):
            return ""
        return earlier_book.inputs

    def _match_arguments(
        self, first: int, data: bytes, is_seeded: bool
    ) -> tuple[tuple[int, int, int], ...]:
        """Match a segment's tasks with earlier tasks that had the same arguments.

        Each returned (lo, hi, earlier_lo) matches the tasks [lo, hi) with the earlier tasks from
        `earlier_lo` on. A task's random seed depends on its position, so with `is_seeded`, it
        matches only the earlier task at the same position.
        """
        # Index the earlier tasks by their arguments, on first use.
        if not self._key_by_task:
            for start, earlier_segment in self._earlier_segments.items():
                for task, key in enumerate(self._item_keys(earlier_segment), start):
                    self._key_by_task[task] = key
                    self._tasks_by_key.setdefault(key, deque()).append(task)
        runs: list[tuple[int, int, int]] = []
        for task, key in enumerate(self._item_keys(data) if self._key_by_task else (), first):
            # Prefer the earlier task at the same position, or else the next with these arguments.
            earlier_task = task
            if self._key_by_task.get(task) != key:
                if is_seeded or not self._tasks_by_key.get(key):
                    continue
                earlier_task = self._tasks_by_key[key].popleft()
            # Extend the last run if both the task and its match directly follow it.
            lo, hi, earlier_lo = runs[-1] if runs else (0, -1, 0)
            if hi == task and earlier_lo - lo == earlier_task - task:
                runs[-1] = (lo, task + 1, earlier_lo)
            else:
                runs.append((task, task + 1, earlier_task))
        return tuple(runs)

    def _item_keys(self, data: bytes) -> Iterator[Hashable]:
        """Yield a key for each task of a segment. Tasks with equal keys have equal arguments."""
        if self._judge.commands is not None:
            item_of, _ = self._judge.commands
            items = map(item_of, serialize.load_segment(data).items)
            # None marks a command that must run again. A new `object()` equals no other key.
            yield from (object() if item is None else item for item in items)
            return
        # `kind` says how items become arguments, and `table` has the classes that they share.
        kind, table, chunks = serialize.chunks_of(data)
        classes = _classes(table)
        # A chunk holds either `count` scalars, or a single other item if `count` is 0.
        for chunk, count, buffers in chunks:
            if count:
                yield from ((kind, pickle.dumps(each, 5)) for each in pickle.loads(chunk))
            else:
                yield kind, Outline(chunk, buffers, classes).digest


def _may_call_actor(reach: Reach) -> bool:
    """Return True if the calls mention actors, or may get a handle from unseen code or data.

    `has_stored` means that they get an object from `grid.put`, which may be of any class.
    """
    names = reach.packages | reach.attributes
    return reach.is_dynamic or reach.has_stored or not names.isdisjoint(("actor", "actors"))


def _classes(table: wire.Buffer) -> dict[bytes, Outline]:
    """Return the outline of each class in a segment's pickled table of classes, by its key."""
    rows = pickle.loads(table) if len(table) else {}
    return {key: Outline(data) for key, (_, data) in rows.items()}


def _outlines(data: wire.Buffer) -> Iterator[Outline]:
    """Yield the outlines of a segment's classes and arguments, without their large buffers."""
    _, table, chunks = serialize.chunks_of(data)
    classes = _classes(table)
    yield from classes.values()
    for chunk, _, buffers in chunks:
        yield (outline := Outline(chunk, [b""] * len(buffers), classes))
        # The value of a future among the arguments is a segment in a buffer of its own.
        for buffer in buffers if _FUTURE_VALUE in outline.globals else ():
            with contextlib.suppress(serialize.SegmentError):
                yield from _outlines(buffer)
