# /// script
# dependencies = []
# ///
"""Runs the steps of many programs, as a job's script or serially without the grid.

This file is copied into the user's folder, so it imports nothing from the tests. It reads the steps
from a compressed file, because the grid would send every file that a readable one mentions. For
each step, it prints a line with "@@" and the step's key, and then what the step has observed.
"""

import collections
import contextlib
import ctypes
import io
import json
import mmap
import os
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import zlib

RECENT_NS = 1_577_836_800 * 10**9
"""The start of 2020. Programs set only earlier times, so any later one comes from the clock."""
ROUNDS = 50
"""The number of times that a step repeats its operation under a timer."""
TICK_S = 0.0002
"""The timer's interval. It is so short that several signals arrive during paused rounds."""


def content(word, size):
    """Return `size` bytes of lines that hold `word`."""
    line = f"{word}\n".encode()
    return (line * (size // len(line) + 1))[:size]


def summary(data):
    """Return a short text that differs for different contents."""
    ends = repr(data) if len(data) <= 48 else f"{data[:20]!r}...{data[-20:]!r}"
    return f"{len(data)} bytes {ends} crc {zlib.crc32(data):08x}"


def explicit_time(status):
    """Return a file's modification time if it was set explicitly, and "recent" otherwise."""
    return f"{status.st_mtime_ns / 1e9:.3f}" if status.st_mtime_ns < RECENT_NS else "recent"


def write(path, word, size, mode="wb"):
    with open(path, mode) as file:
        file.write(content(word, size))


def append(path, word):
    with open(path, "a") as file:
        file.write(f"{word}\n")


def add_row(path, word):
    if not os.path.exists(path):
        with open(path, "w") as file:
            file.write("heading\n")
    append(path, word)


def patch(path, word):
    """Overwrite the first bytes of a file, and keep its size."""
    with open(path, "r+b") as file:
        file.write(word.encode()[: os.fstat(file.fileno()).st_size])


def patch_keeping_time(path, word):
    before = os.stat(path)
    patch(path, word)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def patch_mapped(path, word):
    with open(path, "r+b") as file:
        if data := word.encode()[: os.fstat(file.fileno()).st_size]:
            with mmap.mmap(file.fileno(), 0) as mapped:
                mapped[-len(data) :] = data


@contextlib.contextmanager
def link_to_cwd():
    """Yield a symbolic link whose meaning depends on the process that follows it."""
    with tempfile.TemporaryDirectory() as folder:
        link = os.path.join(folder, "here")
        os.symlink("/proc/self/cwd", link)
        yield link


@contextlib.contextmanager
def temporary():
    """Yield an unused path in a new temporary folder."""
    with tempfile.TemporaryDirectory() as folder:
        yield os.path.join(folder, "entry")


@contextlib.contextmanager
def descriptor(path):
    """Yield a descriptor by which a file or a folder is open for reading."""
    number = os.open(path, os.O_RDONLY)
    try:
        yield number
    finally:
        os.close(number)


def mapping(path):
    """Map a file for reading. An empty one can't be mapped, so an empty stream stands for it."""
    with open(path, "rb") as file:
        if os.fstat(file.fileno()).st_size:
            return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    return io.BytesIO()


def first_bytes(path):
    with open(path, "rb") as file:
        return file.read(24)


@contextlib.contextmanager
def fast_timer():
    """Have SIGALRM arrive every `TICK_S`, and restore the handler and the timer afterwards."""
    handler = signal.signal(signal.SIGALRM, lambda number, frame: None)
    timer = signal.setitimer(signal.ITIMER_REAL, TICK_S, TICK_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        # Ignoring discards a signal that is pending for another thread, and would end the process.
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, *timer)


def c_functions():
    """Return the names with which steps reach files as C code does, unseen by Python's patches."""
    libc = ctypes.CDLL(None)

    def c_first_bytes(path):
        if (descriptor := libc.open(path.encode(), os.O_RDONLY)) < 0:
            return None
        try:
            return os.read(descriptor, 24)
        finally:
            os.close(descriptor)

    def c_put(path, flags, row):
        if (descriptor := libc.open(path.encode(), os.O_WRONLY | os.O_CREAT | flags, 0o666)) < 0:
            return None
        try:
            return os.write(descriptor, f"{row}\n".encode())
        finally:
            os.close(descriptor)

    return {"libc": libc, "c_first_bytes": c_first_bytes, "c_put": c_put}


def functions(observed):
    """Return the names that steps can use. Their observations are appended to `observed`."""

    def under_timer(operation):
        """Call `operation` with each round's number, and observe how often it gave each result."""
        counts = collections.Counter()
        with fast_timer():
            for number in range(1, ROUNDS + 1):
                with contextlib.suppress(OSError):
                    counts[repr(operation(number))] += 1
        observed.extend(f"{count} times {result}" for result, count in sorted(counts.items()))

    def show(path):
        with open(path, "rb") as file:
            show_rest(file)

    def show_rest(file):
        observed.append(summary(file.read()))

    def show_mapped(path):
        with mapping(path) as mapped:
            show_rest(mapped)

    def show_same(first, second):
        observed.append(f"same file: {os.path.samefile(first, second)}")

    def show_status(path):
        status = os.lstat(path)
        facts = [path, stat.filemode(status.st_mode)]
        if stat.S_ISREG(status.st_mode):
            facts += [str(status.st_size), explicit_time(status)]
        observed.append(" ".join(facts))

    def show_folder(path):
        for name in sorted(os.listdir(path)):
            show_status(inner := os.path.join(path, name))
            if stat.S_ISDIR(os.lstat(inner).st_mode):
                show_folder(inner)

    shows = show, show_rest, show_mapped, show_same, show_status, show_folder
    writes = write, append, add_row, patch, patch_keeping_time, patch_mapped
    contexts = link_to_cwd, temporary, descriptor, mapping
    others = under_timer, first_bytes, os, shutil
    names = {each.__name__: each for each in (*shows, *writes, *contexts, *others)}
    return names | c_functions() | {"print": lambda value: observed.append(str(value))}


def shell_script(steps):
    """Return a script for sh that runs steps, and prints their keys and their observations."""
    lines = [
        f"echo; echo '@@ {key}'; {{ {code}; }} 2>&1 || echo \"FAILED with status $?\""
        for key, code, _ in steps
    ]
    return "\n".join(["export LC_ALL=C", *lines, "echo"])


def run_steps(steps, variables):
    """Run steps, and return their keys and observations as text.

    An exception counts as an observation, so that it doesn't end the job's other programs.
    """
    observed = []
    variables.update(functions(observed))
    for key, code, is_shell in steps:
        if is_shell:
            command = ["sh", "-c", shell_script([(key, code, is_shell)])]
            done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
            observed.append(done.stdout.decode(errors="replace"))
            continue
        observed.append(f"@@ {key}")
        try:
            exec(code, variables)
        except Exception as error:
            observed.append(f"FAILED with {type(error).__name__}: {error}")
    return "\n".join(observed)


def run_task(steps):
    return run_steps(steps, {})


def main(plan_path, how):
    with open(plan_path, "rb") as file:
        stages, tags = json.loads(zlib.decompress(file.read()))
    variables = {}
    for number, tasks in enumerate(stages):
        if number % 2 == 0:
            texts = [run_steps(steps, variables) for steps in tasks]
        elif how == "serially":
            texts = [run_task(steps) for steps in tasks]
        else:
            import grid

            tag = tags[number // 2]
            texts = list(grid.options(tags=[tag] if tag else []).map(run_task, tasks))
        print("\n".join(texts))


if __name__ == "__main__":
    main(*sys.argv[1:])
