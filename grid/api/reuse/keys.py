"""Computes the key of a stage, by which a later job recognises the stage as unchanged.

`grid submit --reuse` takes results from an earlier job instead of running their tasks again. That
is right only if the tasks' function is the same, and so is the state in which it runs. A stage's
`Key` is a set of hashes of both. Arguments, and the submitted files and packages, are compared
elsewhere (see `judge.py`).

A pickle includes file names and line numbers, so we hash its *outline*, a form without them (see
`outline.py`). Adding a comment above a function therefore keeps its key, while changing a global
that it uses does not.

`Describer.describe` is the entry point. It gets the function's pickle and its `states`, a dict with
one entry for each part of the script's process that workers must copy (see
`grid.api.session.process_state`). A *set-up* is a function that was passed to `grid.setup`.

| Entry | Content | Goes into |
| --- | --- | --- |
| "modules", `IMPORTS` | the script's changes to its own modules | `Key.function` |
| "process" | settings, such as environment variables | `Key.function` |
| "setups" | the set-ups, each with the settings before it | `Key.function` |
| "main" | all of the script's definitions | `Key.script` |
| "folder" | the files that the job has written | `Key.folder`, `Key.subfolders` |

The key has several parts because most tasks can't observe all of that state. If the script now
writes another config.json, only `Key.folder` changes, and a function that only does arithmetic
keeps its results.
"""

from __future__ import annotations

import functools
import math
import os
import pickle
import sys
import time
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

from grid.api.analysis.lost_updates import DOUBTFUL, LAZY_READS, LOADED, PATHS
from grid.api.folders import folder
from grid.api.pickling.functions import States, unwrap
from grid.api.pickling.main_module import Rest
from grid.api.reuse.outline import DIGEST_BYTES, Outline, digest
from grid.api.session.initializers import FRESH
from grid.api.session.setups import Step
from grid.api.settings.captured_objects import LINKED
from grid.api.settings.modules import IMPORTS
from grid.api.settings.sending.update_format import pickles_in
from grid.ipc.wire import Buffer

T = TypeVar("T")

CACHED_BYTES_MAX: Final = 64 << 10
"""The outlines of pickles up to this size are cached, because loops send them again and again."""
LAST_BYTES_MAX: Final = 32 << 20
"""The latest function is cached up to this size, because outlining costs as much as pickling."""
LARGE_S: Final = 2.0
LARGE_SHARE: Final = 0.02
"""The outlines of large functions may take `LARGE_S` in total, plus this share of the script's run
time. Only a loop of short stages that capture megabytes reaches that limit.
"""
LOOKING_S: Final = 0.05
LOOKING_SHARE: Final = 0.01
"""Looking for temporary files may take `LOOKING_S`, plus this share of the script's run time."""
_HASHED_SEPARATELY: Final = (
    "setups",
    "modules",
    "process",
    "main",
    "folder",
    IMPORTS,
    LINKED,
)
"""The kinds of process state that `_describe` hashes specially, and not as plain pickles."""
SAME_RESULTS_SINCE: Final = "0.8.0"
"""The first release of peergrid under which a call gives the same result as under this one. Set it
to the new version when a release changes what a task computes, so that older results aren't reused.
"""
_RELEASE: Final = repr((sys.version_info, SAME_RESULTS_SINCE)).encode()


class Key(NamedTuple):
    """The digests of what a stage depends on. Most stages need only some of them to be equal."""

    function: bytes
    """The function with all that it refers to, the process's settings, and the set-ups."""
    script: bytes
    """All of the script's definitions. They matter if a task looks a name up at run time."""
    folder: bytes
    """The files that the script and earlier tasks have written. They matter if a task can read.

    Temporary files are not compared, so this is random while the job may have any.
    """
    subfolders: bytes
    """The folders that the job has created. They matter if a task can look for files."""

    @classmethod
    def read(cls, data: bytes) -> Key:
        """Split the bytes of a recorded key. If there are none, all parts are empty."""
        return cls(*(data[at * DIGEST_BYTES : (at + 1) * DIGEST_BYTES] for at in range(4)))


class Described(NamedTuple):
    """A stage's key, and the outlines from which `Key.function` was computed."""

    key: Key
    outlines: list[Outline]
    settings: list[Outline]
    """The outlines of the process's settings, which are not among `outlines`."""


class _Budget:
    """Limits one kind of work to `seconds` of processor time, plus `share` of the run time."""

    def __init__(self, seconds: float, share: float) -> None:
        self._left_s = seconds
        self._share = share
        self._began_s = time.monotonic()

    def spend(self, work: Callable[[], T], otherwise: T) -> T:
        """Return the result of `work`, or `otherwise` if the budget is used up."""
        if self._left_s + self._share * (time.monotonic() - self._began_s) <= 0:
            return otherwise
        before_s = time.thread_time()
        result = work()
        self._left_s -= time.thread_time() - before_s
        return result


class Describer:
    """Computes the keys of one script's stages, and limits the time that this may take.

    Every job records keys, in case a later job wants its results. A job that has `--reuse` itself
    (`is_reusing`) needs them now, and so has no time limit.
    """

    def __init__(
        self, is_reusing: bool = False, has_temporary_files: Callable[[], bool] = lambda: False
    ) -> None:
        self._has_temporary_files = has_temporary_files
        self._search_budget = _Budget(math.inf if is_reusing else LOOKING_S, LOOKING_SHARE)
        self._outline_budget = _Budget(math.inf if is_reusing else LARGE_S, LARGE_SHARE)
        """The budgets for looking for temporary files, and for outlining large functions."""
        self._last: tuple[bytes, Described] | None = None
        """The latest function's pickle and its description."""

    def describe(self, data: bytes, states: States) -> Described | None:
        """Describe a function. `data` is its pickle, wrapped with the process's `states`.

        Return None if there is no time for it. Its stage then can't be reused.
        """
        description = self._describe_cached(data, states)
        # Temporary files are not compared. If there are any, or there is no time to look, a random
        # `folder` digest keeps the results of calls that can read files from being reused.
        if description is not None and self._search_budget.spend(
            self._has_temporary_files, otherwise=True
        ):
            return description._replace(
                key=description.key._replace(folder=os.urandom(DIGEST_BYTES))
            )
        return description

    def _describe_cached(self, data: bytes, states: States) -> Described | None:
        """Return the result of `_describe`, from the cache if possible, or None if time has run
        out.
        """
        if (last := self._last) is not None and last[0] == data:
            return last[1]
        description: Described | None
        # `unwrap` splits `data` into the pickled states and the pickled function.
        if len(unwrap(data)[1]) <= CACHED_BYTES_MAX:
            description = _describe(data, states)
        else:
            description = self._outline_budget.spend(
                lambda: _describe(data, states), otherwise=None
            )
        if description is not None:
            self._last = (data, description) if len(data) <= LAST_BYTES_MAX else None
        return description


def _describe(data: bytes, states: States) -> Described:
    """Compute the key of the function in `data`, which is sent with the process's `states`."""
    # A `Step` is one set-up, with the settings that were in effect before it.
    steps = [Step(*fields) for fields in states.get("setups", ())]
    # 1. Outline the function, the modules' changes, the set-ups and the settings.
    _, function = unwrap(data)
    outlines = [_outline(function), *_module_outlines(states)]
    packed_settings = [states.get("process")]
    for step in steps:
        outlines += _setup_outlines(step.data, step.module)
        packed_settings.append(step.settings)
    settings = [
        _outline(part) for each in packed_settings for part in _settings_pickles(each, steps)
    ]
    # 2. Hash those outlines together with the remaining entries, which are pickled as they are.
    other_state = (
        [(step.module, step.variables, step.may_fail) for step in steps],
        {
            # The entry `FRESH` identifies the call's pool or executor. Only its presence matters,
            # so its value is replaced by True.
            name: name == FRESH or state
            for name, state in states.items()
            # The last four only tell workers which variables to watch, and can't change a result.
            if name not in (*_HASHED_SEPARATELY, DOUBTFUL, LAZY_READS, LOADED, PATHS)
        },
    )
    digests = b"".join([each.digest for each in (*outlines, *settings)])
    function_key = digest(_RELEASE, pickle.dumps(other_state, 5), digests)
    key = Key(
        function_key, _script_digest(states["main"].rest), *_folder_digests(states.get("folder"))
    )
    return Described(key, outlines, settings)


@functools.lru_cache(64)
def _setup_outlines(data: bytes, module: str) -> tuple[Outline, ...]:
    """Return the outlines of a set-up. It is sent with every stage, and may be large."""
    pickled_states, function = unwrap(data)
    # A set-up that runs during an import has no pickle, only the name of its module. In its place
    # we outline a pickle of `module.__name__`, written by hand in pickle's text protocol.
    module_pickle = f"c{module}\n__name__\n.".encode()
    return Outline(function or module_pickle), *_module_outlines(pickle.loads(pickled_states))


def _module_outlines(states: States) -> list[Outline]:
    """Return the outlines of the script's changes to its own modules."""
    if "modules" not in states and IMPORTS not in states:
        # Earlier releases compute the same key, so their results can be reused after an upgrade.
        return [_outline(None)]
    return list(map(_outline, pickles_in(states.get("modules"), states.get(IMPORTS))))


def _settings_pickles(settings: bytes | None, steps: list[Step]) -> tuple[bytes | None, ...]:
    """Split the process's packed settings (from `Process.pack`) into their pickles.

    Settings refer to a set-up by a hash that covers its line numbers, so a new comment would change
    the key. Each such hash is therefore replaced by the set-up's position, padded to the same
    length so that the pickle stays valid.
    """
    if settings is None:
        return None, None
    for number, step in enumerate(steps):
        # A set-up that runs during a module's import has no hash. Any other has the key "HASH/N".
        if not step.module:
            name = step.key.partition("/")[0].encode()
            settings = settings.replace(name, b"%0*d" % (len(name), number))
    return tuple(pickle.loads(settings))


def _outline(data: Buffer | None) -> Outline:
    """Return the outline of a pickle, from the cache if the pickle is small."""
    data = data or b"N."  # This is the pickle of None.
    return _cached_outline(bytes(data)) if len(data) <= CACHED_BYTES_MAX else Outline(data)


_cached_outline = functools.lru_cache(64)(Outline)


@functools.lru_cache(1)
def _script_digest(pickled: bytes) -> bytes:
    """Return `Key.script`, given the pickle of the script's definitions and globals."""
    rest = Rest(*pickle.loads(pickled))
    names = repr((rest.imported, rest.submodules, [*rest.values], [*rest.missing]))
    return digest(names.encode(), _definitions_digest(rest.definitions), *rest.values.values())


@functools.lru_cache(1)
def _definitions_digest(pickled: bytes) -> bytes:
    return Outline(pickled).digest


def _folder_digests(layers: object) -> list[bytes]:
    """Return `Key.folder` and `Key.subfolders` for the job's folder as `layers` describes it."""
    if not layers or folder.current is None:
        return [bytes(DIGEST_BYTES)] * 2
    # A layer is a batch of the job's changes to its files. The builder keeps the two digests, as
    # integers, together with the layers that they cover.
    hashed_layers, *digests = folder.current.layer_builder.contents
    # Another thread may have added a layer meanwhile. A random digest equals no other.
    is_current = hashed_layers == layers
    return [
        each.to_bytes(DIGEST_BYTES) if is_current else os.urandom(DIGEST_BYTES) for each in digests
    ]
