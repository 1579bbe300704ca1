"""The main function of the driver, the process that runs a job's script.

The driver connects the script's grid calls to the peer, and otherwise behaves like `python
job.py`. The script is the real `__main__` module, its folder comes first in `sys.path`, and the
exit status is the one that Python would return. The process ends through Python's normal shutdown.
At that point, `grid.api.session.shutdown` waits for unfinished tasks.

A job of `grid submit -m` behaves like `python -m`, because the same function of `runpy` runs it.
"""

from __future__ import annotations

import atexit
import builtins
import io
import os
import runpy
import signal
import socket
import sys
import threading
import types
from functools import partial
from importlib.machinery import SourceFileLoader
from typing import Any

import grid
from grid.api import as_is, patches, pool_hints
from grid.api.errors import tell
from grid.api.folders import folder, opens, unsent_messages
from grid.api.folders.private import Private
from grid.api.pickling.classes import set_namespace
from grid.api.reuse import keys
from grid.api.session import current, interruptions, shutdown
from grid.api.session.identity import Identities
from grid.api.session.seeds import stage_seed
from grid.api.session.session import Session
from grid.api.settings import import_hook
from grid.api.stages import ordered_wait
from grid.ipc import wire
from grid.ipc.channel import Channel
from grid.platform import open_filter
from grid.platform import shutdown as machine_shutdown
from grid.worker.child import import_path, stacks, unread_stdin
from grid.worker.child.prints import errors_of
from grid.worker.child.seeding import Seeder
from grid.worker.child.start import start_child


def main(sock: socket.socket) -> int:
    """Run the script, and return its exit status or let its SystemExit propagate."""
    channel, setup = start_child(sock)
    if setup.kind is wire.JobKind.COMMANDS:
        # A batch job's script is the grid's own, and reports on commands that outlast the signals.
        signal.pthread_sigmask(signal.SIG_BLOCK, machine_shutdown.SIGNALS)
    _renew_streams()
    # Make `concurrent.futures.wait` and `as_completed` repeat their order if the script is rerun.
    ordered_wait.install()
    _attach(channel, setup)
    # With `--as-is`, the script's standard process pools run on the grid. Without it, such a pool
    # may only get a hint about that option. The process id tells the script from its children.
    if wire.AS_IS in setup.env:
        as_is.script_pid = os.getpid()
    else:
        pool_hints.script_pid = os.getpid()
    # The import hook patches a module's pools when it is imported. Some such modules may have been
    # imported before this process was forked, so they are patched now.
    for name in sorted(sys.modules.keys() & as_is.MODULES):
        grid._imported(sys.modules[name])
    # A fork may be the start of a pool. `bootstrap.py` reports processes that start in other ways.
    os.register_at_fork(before=pool_hints.process_starts)
    # Seed the global random generators, and those imported later, so that a rerun of the script
    # draws the same numbers. The stage number -1 keeps this seed apart from those of tasks.
    seeder = Seeder(setup.seed)
    seed = stage_seed(setup.seed, -1)
    seeder.seed(seed)
    seeder.watch(lambda: seed)
    # The script gets an empty `__main__` in place of `bootstrap.py`.
    module = types.ModuleType("__main__")
    module.__dict__.update(__builtins__=builtins)
    sys.modules["__main__"] = module
    atexit.register(_fail_if_interrupted, os.getpid())
    patches.observe("os._exit", before=_before_exit)
    # At the end, warn if the script's use of files has differed from that of a local run.
    atexit.register(folder.report_end, setup, os.getcwd())
    try:
        if setup.stdin_path:
            with open(setup.stdin_path, "rb") as stdin:
                os.dup2(stdin.fileno(), 0)
            _renew_streams()
        unread_stdin.guard(setup)
        # This is the module's name if the job was submitted with `-m`.
        if import_path.module:
            sys.argv[0] = "-m"
            runpy._run_module_as_main(import_path.module)  # type: ignore[attr-defined]
        else:
            module.__dict__.update(__file__=setup.script, __cached__=None)
            with io.open_code(setup.script) as file:
                source = file.read()
            code = compile(source, setup.script, "exec", dont_inherit=True)
            exec(code, module.__dict__)
    except BaseException as error:
        if isinstance(error, SystemExit) and not unsent_messages.is_from_debugger(error):
            if error.code and unsent_messages.is_from_grid(error, setup):
                opens.note_failure()
            raise
        return report(error, setup)
    return 0


def _before_exit(call: patches.Call) -> None:
    """Lose no files and no failure at `os._exit(0)`, which skips the exit handlers."""
    if call.argument(0, "status") == 0 and not current.is_forked() and not shutdown.conclude():
        os._exit(1)


def _fail_if_interrupted(driver_pid: int) -> None:
    """Fail the job if a signal has interrupted a system call that the grid had intercepted.

    The grid intercepts the opening of files, in order to download their contents first. If a signal
    interrupts that, the script may have gone on without the file (see
    `grid.api.session.interruptions`). The driver's forks inherit this handler, and skip the check.
    """
    if os.getpid() == driver_pid and open_filter.was_interrupted():
        tell(interruptions.SCRIPT_FAILED)
        shutdown.fail()


def _attach(channel: Channel, setup: wire.Setup) -> None:
    """Create the session, which sends the script's grid calls to the peer.

    If another machine takes the job over, that machine runs the script again (a replay). In a
    replay, a call gets the result that the earlier run recorded, provided that its arguments equal
    the recorded ones. The session of a replay therefore also answers the peer's requests to
    compare those arguments.
    """
    comparer = None
    if setup.replay:
        from grid.api.pickling.compare import Comparer

        comparer = Comparer(channel.send)

    def take(message: Any, body: Any) -> None:
        """Handle the peer's requests to print the stacks, to stop, or to compare arguments."""
        if type(message) is wire.DumpStack:
            stacks.dump()
        elif type(message) is wire.Stop:
            session.stop_order = message
        elif comparer is not None:
            comparer.take(message, body)

    session = current.attach(channel, setup, take)
    # `logs_keys` means that the peer logs a description (a key) of each stage's function. A later
    # job can then tell which results it may reuse.
    if setup.logs_keys:
        # Results may depend on temporary files, which `has_files` looks for in the sandbox. Without
        # a sandbox, `bool` stands in as a function that returns False.
        has_files = Private(setup, setup.sandbox).has_files if setup.sandbox else bool
        session.functions.describe = keys.Describer(bool(setup.reuse), has_files).describe
        # These further hashes let a replay reuse results although the script has written other
        # files this time, such as a log with another name.
        session.functions.identities = Identities()
    if setup.draws is not None:
        import_hook.loader_for = partial(_loader_for, session)
    # With `--reuse`, a `Judge` pairs this job's stages with those of an earlier job.
    if setup.reuse:
        from grid.api.reuse.judge import Judge

        session.judge = Judge.of(setup, session.requests)
        # The identifiers of pickled classes are derived from a namespace. We take that of the
        # earlier job, so that equal calls have equal pickles.
        set_namespace(session.judge.book.earlier.namespace)
    if comparer is not None:
        # The comparer looks a stage up by its number, to describe a difference in words.
        comparer.stage_of = session.stages.by_number.get
        session.on_close.append(comparer.stop)


def _loader_for(session: Session, loader: SourceFileLoader) -> Any:
    """Make an import of the script repeat the values that it drew before a takeover."""
    # This import takes some milliseconds, and most scripts have no modules of their own.
    from grid.api.analysis import recorded_draws

    if recorded_draws.current is None:
        save = partial(session.requests.ask, wire.SaveDraws)
        recorded_draws.current = recorded_draws.Draws(session.setup.draws or b"", save)
    return recorded_draws.loader_for(loader)


def _renew_streams() -> None:
    """Replace the standard streams that the driver inherited when it was forked. The new stdout and
    stderr are line-buffered.
    """
    for name, fd, mode in (("stdin", 0, "r"), ("stdout", 1, "w"), ("stderr", 2, "w")):
        stream: Any = open(fd, mode, encoding="utf-8", errors=errors_of(fd), closefd=False)  # noqa: SIM115
        stream.reconfigure(line_buffering=fd > 0)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def report(error: BaseException, setup: wire.Setup) -> int:
    """Print an uncaught exception as Python would, without this module's frames, and return 1."""
    if unsent_messages.is_from_grid(error, setup):
        opens.note_failure()
    unsent_messages.explain(error, setup)
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    sys.last_type = type(error)
    sys.last_value = error
    sys.last_traceback = trace
    sys.excepthook(type(error), error.with_traceback(trace), trace)
    # After an uncaught KeyboardInterrupt, Python shuts down and then kills itself with SIGINT.
    # Python won't do that here, because this module has caught the exception, so we take those
    # steps ourselves.
    if isinstance(error, KeyboardInterrupt):
        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
        sys.stdout.flush()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    return 1
