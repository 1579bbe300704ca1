"""Sends the functions of `map` and `submit` to the peer.

In a worker, a function needs some state of the calling process (see `process_state.py`). That state
is pickled with the function. Each function is sent once and gets a number. Later messages use that
number.

A loop may make a new function in each round. Only the latest functions are therefore remembered,
and the numbers of the others are reused, which makes the peer drop their pickles too.

A pickled function may be too large for one message. It is then stored as a blob. The message holds
only the blob's hash and size. The worker calls `fetched` to get the real bytes.
"""

from __future__ import annotations

import functools
import itertools
import os
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from grid.api.analysis import lost_updates
from grid.api.analysis.uses import uses_of
from grid.api.call_types import BlobNames, Function, Iterables, Reduced
from grid.api.channel import requests
from grid.api.errors import GridError
from grid.api.folders import outside_writes
from grid.api.pickling import serialize
from grid.api.pickling.definitions import DEFINITIONS
from grid.api.pickling.functions import States, dump_function, unwrap, wrap
from grid.api.pickling.main_module import Script
from grid.api.session import initializers, process_state
from grid.api.settings import attributes
from grid.api.settings.modules import MODULES
from grid.api.settings.process import PROCESS
from grid.ipc import file_use, wire

if TYPE_CHECKING:
    from grid.api.session.identity import Identities

FUNCTIONS_MAX = 32
"""The maximum number of pickled functions that a session (one process's connection to the peer)
remembers. A remembered function need not be sent again. Each takes up to
`wire.INLINE_BYTES_MAX` here and in the peer.
"""
NAME_CHARS_MAX = 1_000
_CALLING_MODULES = ("grid.api.calls", "grid.api.session.", "grid.api.stages.")
STORED = b"stored "
"""The prefix of a message body that names a blob instead of holding the pickled function."""


class Lease:
    """Reserves a function's number, and appends it to `free` when nothing refers to the lease."""

    def __init__(self, number: int, free: list[int]) -> None:
        self.number = number
        self._free = free

    def __del__(self) -> None:
        self._free.append(self.number)


class Defined(NamedTuple):
    """A function that has been sent to the peer."""

    lease: Lease
    """Keep this for as long as the peer may look up the function's number. After the script has
    restarted, the peer may do so as late as when a stage's first arguments arrive.
    """
    refs: BlobNames
    """The hashes of the blobs that a worker needs to load the function."""
    script: Script
    """The definitions in `__main__` that the function's tasks will see."""
    blobs: tuple[tuple[bytes, int], ...] = ()
    """The same blobs as `refs`, with their sizes."""
    described: Any = None
    """The function's `grid.api.reuse.keys.Described`, if the peer logs keys for later jobs."""
    is_direct: bool = False
    """True if the user's own code has made the call, and not a pool or a library."""
    key: bytes = b""
    """The key by which a later job with `--reuse` recognizes the stage, or b"" without a log."""
    files: tuple[wire.OwnFile, ...] = ()
    """The names and versions of the files that the script has written, in a job with a log."""


class Functions:
    """The functions that one session has sent."""

    def __init__(self, send: Callable[..., None], asked: requests.Requests) -> None:
        self._send = send
        self._requests = asked
        self._lock = threading.RLock()
        self._sent: dict[bytes, Lease] = {}
        """The latest functions by their pickles, in the order of their last use."""
        self._free: list[int] = []
        """The function numbers whose leases have ended, and which can be used again."""
        self._count = itertools.count()
        self.describe: Callable[[bytes, States], Any] | None = None
        """The function that computes keys. It is set only in a script whose job has a log."""
        self.identities: Identities | None = None

    def define(
        self,
        function: Function,
        given: Iterables = (),
        inline_bytes_max: int = wire.INLINE_BYTES_MAX,
        pool: tuple[int, ...] = (),
    ) -> Defined:
        """Pickle `function`, and send it unless the same bytes were sent before.

        `given` holds the iterables from which the function's arguments will come, such as those
        passed to `map`. A task changes only its own copy of an argument, so the caller won't see
        the change. If the caller may later read the iterables or their items, workers watch the
        arguments in order to report such a change.

        A pickle of more than `inline_bytes_max` is stored as a blob. `pool` is `wire.Options.pool`.

        Raises TypeError if the function can't be pickled, and GridError if the peer is gone.
        """
        # 1. Pickle the function together with the state of this process. `uses.codes` has the
        # code objects of the user's functions that a call may run.
        uses = uses_of(function)
        is_fixed = type(function) is Fixed
        is_direct = _is_direct_call()
        standard_pool = getattr(function, "standard_pool", None) if is_fixed else None
        used_ids = uses.module_ids if uses.is_complete and not is_fixed else None
        name = function_name(function)
        # The peer expects functions with the same code to take about equally long.
        code_hash = hash((name, *uses.codes))
        states, extra_states = _capture_states(function, given, used_ids, code_hash, is_direct)
        # This is true if the script assigns an attribute of something that it imports: `a.b = 1`.
        if PROCESS.assigns_imported:
            attributes.report_unsent(uses.codes, _refuse)
        # Workers normally watch for changes that the caller would miss. A standard pool's tasks are
        # expected to change only copies, and get the settings from the pool's creation. (That is a
        # pool of the standard library, whose calls `--as-is` has redirected to the grid.)
        if standard_pool is None:
            states |= lost_updates.watched(function, given, is_direct, is_fixed, uses)
        else:
            states.pop(PROCESS.name, None)
            states |= standard_pool.settings
        # `FRESH` makes a worker load each pool's functions anew, with the script's globals. `POOL`
        # makes the functions of a pool with an initializer share one `__main__`.
        if pool:
            states[initializers.FRESH] = pool
        if type(function) is Fixed and function.pool:
            states[initializers.POOL] = function.pool
        data = pickled = dump_function(function, states)
        if standard_pool is not None:
            standard_pool.check()
        refs: BlobNames = ()
        # 2. In a job with a log, list the files that the script has written. After a restart, a
        # result then stays valid if only files differ that its task never used (see `identity.py`).
        # `file_state` tells workers (the function's hash without files, the files, the names of log
        # files). `key_tail` is for the job's log, and has that hash and the variables' checksums.
        file_state = None
        key_tail = b""
        if self.identities is not None:
            file_state, key_tail = self.identities.describe(name, pickled, states, uses)
        if file_state is not None:
            extra_states[file_use.STATE] = file_state
        if extra_states:
            # `unwrap` gives (states, function). Wrap the function again with the further states. We
            # send this `data`, but compute hashes from `pickled`.
            data = wrap(bytes(unwrap(pickled)[1]), states | extra_states)
        # 3. Send the function, or a blob's name if it is large, unless the peer has it already.
        size = len(data)
        if len(data) > inline_bytes_max:
            refs = (self._requests.put([data], len(data)),)
            data = STORED + f"{refs[0]} {len(data)}".encode()
        lease = self._lease_for(data, pickled, states, name, code_hash)
        # 4. Compute the key by which a later job with `--reuse` recognizes the stage.
        blobs = ((bytes.fromhex(refs[0]), size),) if refs else ()
        described = self.describe(pickled, states) if self.describe else None
        key = b"".join((*described.key, key_tail)) if described else b""
        script = states[DEFINITIONS.name]
        files = file_state[1] if file_state else ()
        return Defined(lease, refs, script, blobs, described, is_direct, key, files)

    def _lease_for(
        self, data: bytes, pickled: bytes, states: States, name: str, code_hash: int
    ) -> Lease:
        """Send `data` unless the peer has it, and return the lease of its number there."""
        with self._lock:
            lease = self._sent.pop(data, None)
            if lease is None:
                lease = Lease(self._free.pop() if self._free else next(self._count), self._free)
                identity = process_state.identify(pickled, states)
                self._send(wire.Define(lease.number, name, identity, code_hash), data)
            self._sent[data] = lease
            if len(self._sent) > FUNCTIONS_MAX:
                del self._sent[next(iter(self._sent))]
        return lease


class StandardPool(NamedTuple):
    """The conditions under which the calls of a standard pool run on the grid, with `--as-is`."""

    check: Callable[[], None]
    """Raises an error if the script's variables differ from those of the pool's processes."""
    settings: States
    """The settings of the process at the time when the pool was made."""


class Fixed(functools.partial[Any]):
    """A function of `grid.Pool`, whose caller expects tasks to work on copies.

    Its captured data counts as fixed, so it is not compared at each call. Its tasks may change
    their arguments. It is sent as a plain partial.
    """

    pool: tuple[int, ...] = ()
    """The key of its pool's initializer, if there is one."""
    __slots__ = ("standard_pool",)
    standard_pool: StandardPool
    """This is set only with `--as-is`. It is a slot, which keeps it out of the pickle."""

    def __reduce__(self) -> Reduced:
        return functools.partial, *super().__reduce__()[1:]


def _capture_states(
    function: Function, given: Iterables, used_ids: set[int] | None, code_hash: int, is_direct: bool
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the state of this process that a function is sent with, and the further entries that
    are no part of its identity.

    `given` has the iterables of its arguments, and `used_ids` is for `script_aliases.find`.
    """
    if not MODULES.is_in_use():
        return {**process_state.capture()}, {}
    # These modules take some milliseconds to import, and most scripts have no modules of their own.
    from grid.api.analysis import import_differences
    from grid.api.settings import captured_objects, script_aliases
    from grid.api.settings.reach import Reach, check_large_values

    function_reach = Reach([function])
    arguments_reach = Reach(given, function_reach)
    check_large_values(function_reach, arguments_reach)
    # A call must not fail for a variable that it only might use.
    strict = arguments_reach
    if strict.has_lookups():
        strict = Reach(given, Reach([function], is_strict=True), is_strict=True)
    use = import_differences.use_of(code_hash, function_reach, arguments_reach, strict)
    states = {**process_state.capture()}
    if use.drawn:
        states[MODULES.name] = MODULES.capture(drawn=use.drawn)
    states |= MODULES.history()
    # After `from config import OPTIONS`, a pool's tasks share `OPTIONS` with the module, as in a
    # forked process. Other tasks do so only if they also reach it through a module, because their
    # changes to it then outlast the function.
    if aliases := script_aliases.find(used_ids):
        states[script_aliases.ALIASES] = aliases
    if linked := captured_objects.link(function, function_reach):
        states[captured_objects.LINKED] = linked
    captured_objects.check_copies(function_reach, arguments_reach, is_direct, _refuse)
    MODULES.imported.unsent.report(is_quick=False)
    summary = import_differences.summarize(use, strict, is_direct, _refuse)
    return states, {import_differences.SUMMARY: summary} if any(summary) else {}


def _refuse(text: str) -> None:
    """Fail the call that is being sent, and the job. Under `--as-is`, its pool stays local."""
    if wire.AS_IS in os.environ:
        raise GridError(text)
    outside_writes.current.fail(text)


def _is_direct_call() -> bool:
    """Return True if the user's own code has called `grid.map` or `grid.submit`.

    All other callers stand for process pools, whose users expect tasks to work on copies:
    `grid.Executor`, `grid.Pool` and the backends of libraries.
    """
    frame: Any = sys._getframe()
    # Every map runs this loop, so it saves the call of `frame_module` for each frame.
    while (module := str(frame.f_globals.get("__name__"))).startswith(_CALLING_MODULES):
        frame = frame.f_back
    return not module.startswith("grid.")


def fetched(data: wire.Buffer) -> wire.Buffer:
    """Return the pickled function in the message body `data`. If `data` names a blob, fetch the
    blob.

    Raises GridError if the blob can't be fetched or read.
    """
    if bytes(data[: len(STORED)]) != STORED:
        return data
    blob, size = bytes(data[len(STORED) :]).decode().split()
    path = requests.current().fetch(blob, int(size))
    try:
        return serialize.map_file(path, private=False)
    except OSError as error:
        raise GridError(
            f"the stored function can't be read: {error}. "
            "Check the disk of the machine that ran this task, and run the job again"
        ) from error


def function_name(function: Function) -> str:
    """Return the name of a callable for messages and status displays. Partials are unwrapped."""
    inner: Any = function
    while not hasattr(inner, "__qualname__") and hasattr(inner, "func"):
        # An executor wraps the user's function in one of its own, which calls it for each item.
        module, name = (getattr(inner.func, key, "") for key in ("__module__", "__qualname__"))
        inner = inner.args[0] if (module, name) == ("grid.api.executor", "_each") else inner.func
    name = getattr(inner, "__qualname__", None) or type(inner).__qualname__
    return str(name).replace("<locals>.", "")[:NAME_CHARS_MAX]
