"""`grid.connect`, which lets a notebook or the REPL use all machines of the grid.

Normally the peer starts a submitted script itself. Here the process already exists. It asks this
machine's peer to start a job for it, and gets a socket over which it makes calls like any submitted
script. The job ends when the process exits or closes the connection.
"""

from __future__ import annotations

import os
import platform
import sys
import types
from collections.abc import Iterable, Mapping
from types import TracebackType

from grid.api.errors import GridError, tell
from grid.api.folders import folder, outside_writes
from grid.api.module_lookup import top_package
from grid.api.pickling.module_origin import is_installed
from grid.api.session import current, task_output
from grid.api.session.callers import Callers
from grid.api.session.launch import greet, origin, shell_folder
from grid.api.session.session import Session
from grid.api.settings import import_hook, process
from grid.ipc import wire
from grid.ipc.channel import Channel
from grid.ipc.control_client import Client, ControlError, home_folder
from grid.platform import loader

_connection: Connection | None = None


class Connection:
    """The object that `grid.connect` returns. Its job lasts until `close` or the end of the
    process.

    A `with` statement closes the connection at the end of its block. If the block raises an
    exception, unfinished calls are cancelled first.
    """

    def __init__(
        self,
        session: Session,
        home: str | os.PathLike[str] | None,
        network: bool,
        env: frozenset[str],
    ) -> None:
        self._session = session
        self._network = network
        self._home = home
        self._env = env

    @property
    def job(self) -> str:
        """The job's id in hexadecimal."""
        return self._session.setup.job

    def close(self) -> None:
        """Wait for all submitted tasks, and then disconnect. Closing again does nothing.

        Partly read maps are cancelled.
        """
        if current.attached() is self._session:
            try:
                if self._session.error is None:
                    self._session.finish()
            finally:
                current.leave(self._session)
                # Copy the files that remain in tasks' private folders into the working folder.
                outside_writes.current.deliver_leftovers()

    def __enter__(self) -> Connection:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is not None and self._session.error is None:
            self._session.cancel_all("the script failed")
        self.close()

    def __repr__(self) -> str:
        return f"<grid.Connection, job {self.job[:12]}>"


def connect(
    home: str | os.PathLike[str] | None = None,
    *,
    name: str = "",
    network: bool = False,
    env: Iterable[str] = (),
) -> Connection:
    """Connect this process to the grid, so that its calls run on all machines.

    Use this in a notebook or the REPL. This machine must have joined a grid. The later calls form
    one job, which ends when the process exits or the returned `Connection` is closed. Calling
    `connect` again, as when a cell is rerun, returns the same connection. Earlier calls go on
    running on this machine alone, and their Refs and actors can't be used in the job.

        grid.connect(name="exploration")
        squares = list(grid.map(lambda x: x * x, range(100)))

    - `home` is the folder of the peer to connect to. The default is this machine's usual peer.
    - `name` is the name under which the job is listed.
    - `network=True` lets tasks use the network. They then run only on machines that have
      `--allow-network`.
    - `env` names variables that tasks get with their present values, as in `env=["HF_TOKEN"]`.
      These are encrypted, but any member who runs the tasks can learn them. Tasks also get your
      shell's numbers and short words, and the variables that this process sets, except secrets. A
      task fails if it reads such a secret, or if its own code reads another variable from your
      shell.

    Raises `GridError` if no peer runs on this machine, if no machine is allowed to run the tasks,
    if this process belongs to a submitted job, or if it has connected with different arguments.
    """
    global _connection
    sent = frozenset([env] if isinstance(env, str) else env)
    if isinstance(env, Mapping) or any("=" in each for each in sent):
        raise TypeError(
            'env takes only names, as in env=["HF_TOKEN"]: set the values in os.environ'
        )
    with current.starting:
        session = current.attached()
        # In a shell job, all calls use the grid anyway, and with the job's own settings.
        if shell_folder():
            return Connection(current.current(), home, network, sent)
        # Calls made before `connect` have started an *embedded* grid, which has only this machine.
        # Any other working session belongs to an earlier `connect` or to a submitted job.
        if session is not None and session.error is None and not current.is_embedded():
            return _connected(session, home, name, network, sent)
        # With `GRID_IN_PROCESS`, tasks run in this process, and no peer is contacted.
        if current.wants_in_process():
            _connection = Connection(current.start(), home, network, sent)
            return _connection
        sealed = {each: os.environ[each] for each in sorted(sent) if each in os.environ}
        channel, setup, notes = _attach(home, name, network, sealed)
        # The embedded grid finishes its calls, but gets no new ones.
        if current.is_embedded():
            current.retire()
        # Workers inherit nothing from this process, so its settings must be sent with the calls.
        process.PROCESS.begin_elsewhere(sealed)
        session = current.attach(channel, setup)
        # Show the text that tasks print at once, in the notebook cell that made the call.
        session.callers = Callers()
        task_output.shown_live = True
        # Files that tasks write go directly into the user's working folder.
        folder.begin_in_user_folder(setup.workdir, setup.base_snapshot)
        import_hook.on_import = _pickle_by_value
        _connection = Connection(session, home, network, sent)
        for note in notes:
            tell(note)
        return _connection


def _attach(
    home: str | os.PathLike[str] | None, name: str, network: bool, sealed: dict[str, str]
) -> tuple[Channel, wire.Setup, list[str]]:
    """Begin a job on this machine's peer. Return its channel, its setup and notes for the user."""
    # This describes the process's script, import path and working folder, for workers to match.
    process_origin = origin()
    try:
        client = Client.open(home_folder(home))
        sock, notes = client.attach(
            name=name or os.path.basename(process_origin["script"]) or "session",
            python=platform.python_version(),
            executable=sys.executable,
            prefix=sys.prefix,
            path=process_origin["path"],
            cwd=process_origin["cwd"],
            network=network,
            env=sealed,
            library_path=os.pathsep.join(loader.library_path()),
        )
    except ControlError as error:
        raise GridError(f"{error.message}: {error.hint}" if error.hint else error.message) from None
    channel = Channel(sock, wire.to_child_decoder)
    setup = greet(channel)
    if setup is None:
        channel.close()
        raise GridError(
            "this machine's peer did not accept the connection: to find out why, run grid doctor"
        )
    return channel, setup, notes


def _pickle_by_value(module: types.ModuleType) -> None:
    """Make cloudpickle pickle `module` by value if it is one of the user's own modules.

    This is called for modules that are imported after `connect`. Other machines have no copy of
    such a module, so a function's pickle must include the parts of the module that the function
    uses.
    """
    path = os.path.abspath(getattr(module, "__file__", None) or os.__file__)
    if (
        not is_installed(path)
        and top_package(module.__name__) != "grid"
        and module.__name__ in sys.modules
    ):
        import cloudpickle

        cloudpickle.register_pickle_by_value(module)


def _connected(
    session: Session,
    home: str | os.PathLike[str] | None,
    name: str,
    network: bool,
    env: frozenset[str],
) -> Connection:
    """Return the existing connection if it matches the arguments. Raises GridError otherwise."""
    if _connection is None or _connection._session is not session:
        raise GridError(
            "this process already belongs to a job on a grid: don't call grid.connect() in a job"
        )
    if (
        home not in (None, _connection._home)
        or name not in ("", session.setup.job_name)
        or network > _connection._network
        or not env <= _connection._env
    ):
        raise GridError(
            "this process is connected already: close that connection first, with "
            "grid.connect().close(), to use another home, name, network or env"
        )
    return _connection
