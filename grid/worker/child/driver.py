"""The driver process: runs the job's script as Python would, with a session on the job's channel.

The script is the real `__main__`, its folder comes first in sys.path, its exit status is Python's.
The process ends as any Python program does, and `grid.api.session.shutdown` waits for the stages
that are not done by then.
"""

from __future__ import annotations

import atexit
import builtins
import io
import os
import signal
import socket
import sys
import threading
import types
from typing import Any

from grid.api.folders import folder, unsent_messages
from grid.api.session import current
from grid.api.session.seeds import stage_seed
from grid.api.session.session import Session
from grid.api.stages import ordered_wait
from grid.ipc import wire
from grid.ipc.channel import Channel
from grid.worker.child.prints import errors_of
from grid.worker.child.seeding import Seeder
from grid.worker.child.start import start_child


def main(sock: socket.socket) -> int:
    """Run the script; return the exit status, or raise SystemExit with it."""
    channel = Channel(sock, wire.to_child_decoder)
    setup = start_child(channel)
    _renew_streams()
    ordered_wait.install()
    _attach(channel, setup)
    seeder = Seeder(setup.seed)
    seed = stage_seed(setup.seed, -1)
    seeder.seed(seed)
    seeder.watch(lambda: seed)
    module = types.ModuleType("__main__")
    module.__dict__.update(__file__=setup.script, __builtins__=builtins, __cached__=None)
    sys.modules["__main__"] = module
    atexit.register(folder.tell_removed, os.getcwd())
    try:
        with io.open_code(setup.script) as file:
            source = file.read()
        code = compile(source, setup.script, "exec", dont_inherit=True)
        exec(code, module.__dict__)
    except SystemExit:
        raise
    except BaseException as error:
        return report(error, setup)
    return 0


def _attach(channel: Channel, setup: wire.Setup) -> Session:
    if not setup.replay:
        return current.attach(channel, setup)
    from grid.api.pickling.compare import Comparer

    comparer = Comparer(channel.send)
    session = current.attach(channel, setup, comparer.take)
    session.on_close.append(comparer.stop)
    return session


def _renew_streams() -> None:
    """Line-buffered streams on the driver's own descriptors, whatever the zygote had."""
    for name, fd, mode in (("stdin", 0, "r"), ("stdout", 1, "w"), ("stderr", 2, "w")):
        stream: Any = open(fd, mode, encoding="utf-8", errors=errors_of(fd), closefd=False)  # noqa: SIM115
        stream.reconfigure(line_buffering=fd > 0)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def report(error: BaseException, setup: wire.Setup) -> int:
    """Say what ended the script, as Python does, without our own frames."""
    unsent_messages.explain(error, setup)
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename in (__file__,):
        trace = trace.tb_next
    sys.last_type, sys.last_value, sys.last_traceback = type(error), error, trace
    sys.excepthook(type(error), error.with_traceback(trace), trace)
    # Python sends itself the signal, too, once all else is done
    if isinstance(error, KeyboardInterrupt):
        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
        sys.stdout.flush()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    return 1
