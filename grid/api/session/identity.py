"""Computes extra hashes of a function, which help to reuse its results after the script restarts.

After a failure, the script runs again, and its calls are answered with recorded results if their
function has the same *identity*. That is a hash of the function's pickle and of the script's
process state, which includes all files that the script has written.

This is too strict. For example, a script writes `run-0915.log`, and after a restart `run-0920.log`.
Every identity then differs, although no task reads the log. When the script sends a function, this
module therefore adds two things:

- A *loose* identity, which omits the script's files. The files are listed separately, each with a
  *version* (a checksum), so that the leader can ignore a changed file that no task has accessed
  (see `grid.ipc.file_use`). In the example, the loose identities of both runs are equal.
- A checksum of each variable that the function uses. If calls must run again, the leader can then
  tell the user which variable has changed.

Only the script of a job with a replicated log needs these. Two parameters recur:

- `states` is the process state that is sent with a function, as a dict of parts (see
  `process_state.py`). The part `PROCESS.name` has the pickled process-wide settings, including
  those of logging. The part `folder.ASPECT.name` has the changes to the job's files, as *layers*.
- `uses` has the code and the variables of the script that the function can reach.
"""

from __future__ import annotations

import contextlib
import os
import types
import zlib
from typing import Any, Final

import msgspec

from grid.api.analysis import existence
from grid.api.analysis.bytecode import mentioned
from grid.api.analysis.uses import ARGUMENT, OBJECT, Uses, plain, texts_in
from grid.api.folders import folder, log_files
from grid.api.folders.layers import written
from grid.api.pickling import definitions, main_module
from grid.api.pickling.functions import States, unwrap
from grid.api.session import process_state
from grid.api.settings.process import PROCESS
from grid.ipc import file_use
from grid.ipc.wire import OwnFile

FILES_MAX: Final = 256
"""The most files that are listed with a function. With more, results depend on all of them."""
FUNCTIONS_MAX: Final = 256
"""The number of functions whose variables get checksums."""
VARIABLES_MAX: Final = 32
"""The number of checksums for one function."""
VALUE_BYTES_MAX: Final = 32 << 20
"""A variable with a larger pickle gets no checksum."""
_UNTRACKED_FILE_TESTS: Final = frozenset(
    {"access", "lstat", "lexists", "islink", "is_symlink", "readlink"}
)
"""The functions that test for a file without the worker noticing. Code that names one of them may
depend on any file.
"""
_VERSION_MASK: Final = (1 << 63) - 1
"""Cuts a checksum down to a number that fits a signed 64-bit integer."""
# These are the words by which messages name each kind of process state.
_STATE_LABELS: Final = {
    "process": "a setting of the process, such as its working folder or an environment variable",
    "modules": "a variable in one of the script's own modules",
}


class Identities:
    """Describes the functions of one script."""

    def __init__(self) -> None:
        self._described: set[str] = set()
        """The names of the functions whose variables have got checksums."""
        self._last_settings: bytes | None = None
        self._last_without_logs: tuple[bytes | None, tuple[str, ...]] = None, ()
        """The latest argument and result of `_without_logs`."""

    def describe(self, name: str, data: bytes, states: States, uses: Uses) -> tuple[Any, bytes]:
        """Return a function's extra data: one part for workers, and one for the job's log.

        The part for workers is (loose identity, the script's files, the names of its log files), or
        None if the script has no such files. It is sent as the state entry `file_use.STATE`.

        The part for the log is an encoded `file_use.KeyTail`, which has the loose identity and the
        variables' checksums. It is b"" if there is nothing to record.

        `data` is the pickle of the function `name`, wrapped with the process's `states`.
        """
        state = None
        loose_identity = b""
        checksums = {}
        settings, logs = self._without_logs(states.get(PROCESS.name))
        # `written` is a checksum of all that the script has written.
        has_files = bool(written(states.get(folder.ASPECT.name, ())))
        # Variables get checksums only the first time that a function is sent.
        is_new = name not in self._described and len(self._described) < FUNCTIONS_MAX
        if not (has_files or logs or is_new):
            return None, b""
        loose_states = {**states, PROCESS.name: settings, folder.ASPECT.name: ()}
        if has_files or logs:
            loose_identity = process_state.identify(data, loose_states)
            state = loose_identity, _own_files(data, states, uses, logs), logs
        if is_new:
            self._described.add(name)
            checksums = _checksums(loose_states, uses, min(2 * len(data), VALUE_BYTES_MAX))
        return state, msgspec.msgpack.encode(file_use.KeyTail(loose_identity, checksums))

    def _without_logs(self, settings: bytes | None) -> tuple[bytes | None, tuple[str, ...]]:
        """Return the pickled settings without the names of log files, and those names.

        A log's name often contains the time, which must not affect the loose identity.
        """
        if settings != self._last_settings:
            # Without log files in the job's folder, the settings stay as they are. Otherwise they
            # are pickled again, with a logging configuration that lacks the files' names.
            self._last_settings, self._last_without_logs = settings, (settings, ())
            if folder.current is not None and (logs := log_files.find(folder.current.copy.root)):
                loose_settings = PROCESS.pack_with(
                    "logging", log_files.unnamed(folder.current.copy.root)
                )
                self._last_without_logs = loose_settings, logs
        return self._last_without_logs


def _own_files(
    data: bytes, states: States, uses: Uses, logs: tuple[str, ...]
) -> tuple[OwnFile, ...]:
    """Return (name, version, is_always_used) for each file that the script has written.

    Normally a result depends on a file only if a worker has seen the task access it. If
    `is_always_used` is true, all of the function's results depend on the file.

    Accesses can't be tracked if the files have no separate versions (as when there are too many),
    if the function could not be fully inspected, or if it names one of `_UNTRACKED_FILE_TESTS`. The
    result is then one entry without a name, which is always used and whose version covers all
    files.
    """
    assert folder.current is not None
    layers = states.get(folder.ASPECT.name, ())
    versions = folder.current.layer_builder.per_file_fingerprints(layers, FILES_MAX)
    if (
        versions is None
        or not uses.is_complete
        or not _UNTRACKED_FILE_TESTS.isdisjoint(mentioned(uses.codes))
    ):
        return (("", written(layers) & _VERSION_MASK, True),)
    files = [(name, version & _VERSION_MASK, False) for name, version in versions.items()]
    # A file is always used if its name occurs in the function. The function's pickle lacks the code
    # of the script's own modules, so the strings in that code are searched too.
    _, function_pickle = unwrap(data)
    text = b"\0".join((function_pickle, *map(os.fsencode, map(_encodable, texts_in(uses)))))
    named_files = file_use.named_in(files, text)
    # So is a file that was submitted with the job (`first`), and that the script has since changed.
    inputs = folder.current.copy.first
    files = [(name, version, name in named_files or name in inputs) for name, version, _ in files]
    # C code may test unnoticed whether a file exists. Further entries therefore stand for such
    # facts.
    return *files, *existence.entries(folder.current.copy.root, versions, logs, uses)


def _encodable(text: str) -> str:
    return text.encode(errors="replace").decode()


def _checksums(states: States, uses: Uses, size: int) -> dict[str, int]:
    """Return a checksum of each variable of at most `size` bytes.

    The keys are phrases for the user, such as "the variable 'rate'". Values with the same phrase
    share one checksum.
    """
    checksums = {
        label: zlib.crc32(states[key]) for key, label in _STATE_LABELS.items() if states.get(key)
    }
    # `uses.values` has a getter for each variable or other object that a call of the function gets.
    for key, get in uses.values.items():
        if len(checksums) < VARIABLES_MAX and not issubclass(type(value := get()), _CODE):
            # `plain` gives the variable's name. Values without one, such as a default or the object
            # of a bound method, have the keys `ARGUMENT` and `OBJECT`.
            is_bound = plain(key) in (ARGUMENT, OBJECT)
            label = "a default or a bound argument" if is_bound else f"the variable {plain(key)!r}"
            # The value may be too large, and a user's pickling methods may raise anything.
            with contextlib.suppress(Exception):
                pickled = definitions.dump(value, size, main_module.DATA)
                checksums[label] = zlib.crc32(pickled, checksums.get(label, 0))
    return checksums


_CODE: Final = types.FunctionType, types.BuiltinFunctionType, types.ModuleType, type
"""The types of values that are code and not data, and so get no checksum."""
