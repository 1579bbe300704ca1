"""Declares what `grid.data` may use besides the public API.

SQL, streams, the fsspec filesystem and the backends for joblib and Dask are built on the names that
scripts use. This module lists the internal names that they also need. They import no other internal
module, and import-linter checks that. Whoever changes the rest of the code therefore has to keep
only these names working. They are not public, and may change in any release.

- Each name is imported when it is first asked for. The command line imports parts of `grid.data`,
  and so does a script that merely imports joblib. Neither should wait for the whole API to load.
- Pickles never name this module, because its names may change. They name the module that defines
  an object. A function that is defined here must not be pickled.

To add a name, put it into its group in `_HOMES`, and into the imports for type checkers.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

_HOMES = {
    # The session is this process's connection to its job. Its `setup` describes the job and the
    # machine, and its `worker` says whether the process runs tasks.
    "attached": "grid.api.session.current",
    "current": "grid.api.session.current",
    "is_embedded": "grid.api.session.current",
    "is_session": "grid.api.folders.unsent_messages",
    # Some tasks can run only on machines that have certain tags.
    "tagged": "grid.api.calls",
    # Dask sends only those of its settings that can be pickled, and the tasks of a shuffle share
    # one copy of each stored object.
    "can_send": "grid.api.pickling.pickler",
    "get_shared": "grid.api.refs",
    # Plain cloudpickle would give each of the script's classes a random identifier for good, and a
    # restarted script would then make different calls.
    "CloudPickler": "grid.api.pickling.pickler",
    # A stream saves checkpoints of the user's loop, and finds the variables that they would miss.
    "Loop": "grid.api.checkpoints",
    "Forgotten": "grid.api.analysis.loop_state",
    "LoopState": "grid.api.analysis.loop_state",
    # The module `fs` reads and writes `grid://`. A stored file consists of extents, which are byte
    # ranges of blobs or of external objects, such as those in S3.
    "fs": "grid.api.remote_files",
    "StoredFile": "grid.api.files",
    "External": "grid.api.remote_files.extents",
    "is_at_hand": "grid.api.remote_files.extents",
    # The patterns that name a table's files follow the rules of `grid.files`.
    "script_folder": "grid.api.files",
    "has_magic": "grid.ipc.patterns",
    "matcher": "grid.ipc.patterns",
    "split": "grid.ipc.patterns",
    "walk": "grid.ipc.patterns",
    # The peer's home holds the secrets for databases and buckets. It also holds SQL's views if no
    # peer runs.
    "home_folder": "grid.ipc.control_client",
    "NoPeer": "grid.ipc.control_client",
    "secrets": "grid.ipc",
    # SQL needs one version of its parser, and fetches it with peergrid's own interpreter.
    "sql_parser": "grid.ipc",
    "own_python": "grid.api.session.launch",
    # SQL decodes files and databases as the command line decodes its own inputs.
    "decoded": "grid.ipc.decoding",
    # DataFusion and joblib's calls must keep within a task's share of the memory and the cores.
    "cpus": "grid.platform.capacity",
    "memory_bytes": "grid.platform.capacity",
    "limit_allocations": "grid.platform.processes",
    "RESERVED_BYTES": "grid.ipc.wire",
    "overridden": "grid.api.settings.threads",
    # A patch of `joblib.Memory` removes the job's folder from the names of cached functions.
    "observe": "grid.api.patches",
    "Call": "grid.api.patches",
    "joined": "grid.api.pickling.paths",
    # With `--as-is`, the calls of joblib's default backend stay local unless they can travel.
    "as_is": "grid.api",
    "Scan": "grid.api.as_is.inherited",
    "StaysLocal": "grid.api.as_is.inherited",
    "checksums": "grid.api.as_is.inherited",
    "per_machine": "grid.api.as_is.router",
    "say_local": "grid.api.as_is.router",
    "say_short": "grid.api.as_is.router",
    "pace_of": "grid.api.as_is.short_calls",
    "function_name": "grid.api.session.function_table",
    "calls_wait": "grid.api.pool_hints",
    "MODULES": "grid.api.settings.modules",
    # A query whose worker may have run out of memory is tried again with smaller partitions.
    "Cause": "grid.ipc.attempts",
    "cause_of": "grid.api.errors",
    # Warnings and errors use the same words as the rest of the grid, also for the sandbox's limits.
    "warn": "grid.api.errors",
    "tell": "grid.api.errors",
    "command": "grid.ipc.phrases",
    "plural": "grid.ipc.phrases",
    "series": "grid.ipc.phrases",
    "hides": "grid.api.folders.sandbox_messages",
    "hidden_path_message": "grid.api.folders.sandbox_messages",
    "how_to_share": "grid.api.folders.sandbox_messages",
    "objection": "grid.ipc.advice",
}
"""The module or package that has each name. A variable that is rebound can't be listed, because an
importer would keep its first value. It needs a function, such as `job_copy_root`.
"""


def job_copy_root() -> str | None:
    """Return the path of this process's copy of the job's folder.

    Return None if the process works in the user's own folder.
    """
    from grid.api.folders import folder

    return None if folder.current is None else folder.current.copy.root


if TYPE_CHECKING:
    from grid.api import as_is as as_is
    from grid.api.analysis.loop_state import Forgotten as Forgotten
    from grid.api.analysis.loop_state import LoopState as LoopState
    from grid.api.as_is.inherited import Scan as Scan
    from grid.api.as_is.inherited import StaysLocal as StaysLocal
    from grid.api.as_is.inherited import checksums as checksums
    from grid.api.as_is.router import per_machine as per_machine
    from grid.api.as_is.router import say_local as say_local
    from grid.api.as_is.router import say_short as say_short
    from grid.api.as_is.short_calls import pace_of as pace_of
    from grid.api.calls import tagged as tagged
    from grid.api.checkpoints import Loop as Loop
    from grid.api.errors import cause_of as cause_of
    from grid.api.errors import tell as tell
    from grid.api.errors import warn as warn
    from grid.api.files import StoredFile as StoredFile
    from grid.api.files import script_folder as script_folder
    from grid.api.folders.sandbox_messages import hidden_path_message as hidden_path_message
    from grid.api.folders.sandbox_messages import hides as hides
    from grid.api.folders.sandbox_messages import how_to_share as how_to_share
    from grid.api.folders.unsent_messages import is_session as is_session
    from grid.api.patches import Call as Call
    from grid.api.patches import observe as observe
    from grid.api.pickling.paths import joined as joined
    from grid.api.pickling.pickler import CloudPickler as CloudPickler
    from grid.api.pickling.pickler import can_send as can_send
    from grid.api.pool_hints import calls_wait as calls_wait
    from grid.api.refs import get_shared as get_shared
    from grid.api.remote_files import fs as fs
    from grid.api.remote_files.extents import External as External
    from grid.api.remote_files.extents import is_at_hand as is_at_hand
    from grid.api.session.current import attached as attached
    from grid.api.session.current import current as current
    from grid.api.session.current import is_embedded as is_embedded
    from grid.api.session.function_table import function_name as function_name
    from grid.api.session.launch import own_python as own_python
    from grid.api.settings.modules import MODULES as MODULES
    from grid.api.settings.threads import overridden as overridden
    from grid.ipc import secrets as secrets
    from grid.ipc import sql_parser as sql_parser
    from grid.ipc.advice import objection as objection
    from grid.ipc.attempts import Cause as Cause
    from grid.ipc.control_client import NoPeer as NoPeer
    from grid.ipc.control_client import home_folder as home_folder
    from grid.ipc.decoding import decoded as decoded
    from grid.ipc.patterns import has_magic as has_magic
    from grid.ipc.patterns import matcher as matcher
    from grid.ipc.patterns import split as split
    from grid.ipc.patterns import walk as walk
    from grid.ipc.phrases import command as command
    from grid.ipc.phrases import plural as plural
    from grid.ipc.phrases import series as series
    from grid.ipc.wire import RESERVED_BYTES as RESERVED_BYTES
    from grid.platform.capacity import cpus as cpus
    from grid.platform.capacity import memory_bytes as memory_bytes
    from grid.platform.processes import limit_allocations as limit_allocations
else:
    # Type checkers must not see this function, or they would accept any name.
    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        home = import_module(_HOMES[name])
        if hasattr(home, "__path__"):
            return import_module(f"{home.__name__}.{name}")
        return getattr(home, name)
