"""Runs a Python program with a counter in it, and in every process that it forks.

    python probe.py calls|callgrind|lockstep FOLDER ARGUMENT…

The arguments are those of the interpreter: a script, or `-c CODE`. A peer that runs under the probe
starts its fork servers under it too, so the product needs no hook. They can reach FOLDER only if
the sandbox is off.

Each process announces itself by creating the file FOLDER/PID. When it receives `REPORT`, it writes
FOLDER/PID.calls, which maps each Python function to its calls since the last report. The resumption
of a generator or coroutine counts as a call. With `callgrind`, no calls are counted, and the signal
makes valgrind write its own counts instead. With `lockstep`, the fork servers run `gates.py`.

This file imports only the standard library, because a fork server runs it.
"""

from __future__ import annotations

import marshal
import os
import runpy
import signal
import sys
import threading
from types import CodeType, FrameType

REPORT = signal.SIGPROF
"""The signal that asks for a report. The product doesn't use it."""
PROBE = os.path.abspath(__file__)

calls: dict[int, int] = {}
"""The calls by the id of the code object. Hashing the code object itself would be much slower."""
codes: list[CodeType] = []
"""The code objects in `calls`, which are kept alive so that their ids stay unique."""
instrumented = threading.Event()


def launcher(mode: str, folder: str, interpreter: list[str]) -> list[str]:
    """Return the command that runs the probe. `interpreter` is Python with its options."""
    valgrind = [
        *("valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", "--fair-sched=yes"),
        *("--dump-before=ctermid", f"--callgrind-out-file={folder}/%p.callgrind"),
        f"--vgdb-prefix={folder}/vgdb",
    ]
    return [*(valgrind if mode == "callgrind" else ()), *interpreter, PROBE, mode, folder]


def count(frame: FrameType, event: str, argument: object) -> None:
    """Count a call. This is the profile function of every thread."""
    if event == "call":
        try:
            calls[id(frame.f_code)] += 1
        except KeyError:
            calls[id(frame.f_code)] = 1
            codes.append(frame.f_code)


def instrument(folder: str) -> None:
    """Make valgrind begin to count in this process and its later forks, unless it does already.

    Processes start without the instrumentation, which would slow their imports a lot. It must be on
    before a fork, because vgdb can't reach a forked process.
    """
    if not instrumented.is_set():
        instrumented.set()
        words = [f"--vgdb-prefix={folder}/vgdb", f"--pid={os.getpid()}", "--max-invoke-ms=0"]
        quiet = [(os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)]
        command = ["vgdb", *words, "instrumentation", "on"]
        pid = os.posix_spawnp("vgdb", command, os.environ, file_actions=quiet)
        # valgrind looks for vgdb's request only while the program runs.
        while not os.waitpid(pid, os.WNOHANG)[0]:
            pass


def report(folder: str) -> None:
    """Write the counts since the last report, unless that report has not been taken away yet."""
    path = f"{folder}/{os.getpid()}"
    if os.path.exists(f"{path}.calls"):
        return
    # Nothing else calls this function of the C library, so it can be valgrind's trigger.
    os.ctermid()
    counted, names = calls.copy(), {id(code): code for code in codes.copy()}
    calls.update(dict.fromkeys(counted, 0))
    found: dict[tuple[str, str], int] = {}
    for key, number in counted.items():
        if number and (code := names.get(key)) and code.co_filename != PROBE:
            name = code.co_filename, code.co_qualname
            found[name] = found.get(name, 0) + number
    with open(f"{path}.partial", "wb") as file:
        marshal.dump(found, file)
    os.rename(f"{path}.partial", f"{path}.calls")


def follow_fork_servers(mode: str, folder: str) -> None:
    """Make this peer start its fork servers under the probe, and keep their workers."""
    from grid.protocol import limits
    from grid.worker.processes import fork_server

    # A worker that ended for being idle would take its counts with it.
    limits.WORKER_IDLE_S = 3600.0
    usual = fork_server.command

    def command(*arguments: object) -> list[str]:
        words = usual(*arguments)
        script = words.index(str(fork_server.BOOTSTRAP))
        return [*launcher(mode, folder, words[:script]), *words[script:]]

    fork_server.command = command


def main() -> None:
    """Install the counter, and run the program."""
    _, mode, folder, *words = sys.argv

    def announce() -> None:
        os.close(os.open(f"{folder}/{os.getpid()}", os.O_CREAT | os.O_WRONLY))

    def begin() -> None:
        if mode == "callgrind":
            instrument(folder)

    def on_signal(*_: object) -> None:
        # A repeated request must interrupt neither this handler nor valgrind's talk with vgdb.
        signal.signal(REPORT, signal.SIG_IGN)
        begin()
        report(folder)
        signal.signal(REPORT, on_signal)

    signal.signal(REPORT, on_signal)
    os.register_at_fork(before=begin, after_in_child=announce)
    announce()
    if "-c" in words:
        source, *arguments = words[words.index("-c") + 1 :]
        sys.argv[:] = ["-c", *arguments]
    else:
        with open(words[0]) as file:
            source = file.read()
        sys.argv[:] = words
    if "join" in sys.argv:
        # The clocks must be stopped before the product derives other limits from them.
        __import__("tests.clocks").clocks.stop(is_peer=True)
        follow_fork_servers(mode, folder)
    elif mode == "lockstep":
        runpy.run_path(os.path.join(os.path.dirname(PROBE), "gates.py"))["install"](folder)
    if mode == "calls":
        threading.setprofile(count)
        sys.setprofile(count)
    exec(compile(source, sys.argv[0], "exec"), {"__name__": "__main__", "__file__": sys.argv[0]})


if __name__ == "__main__":
    main()
