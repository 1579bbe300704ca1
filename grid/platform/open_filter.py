"""Has the kernel pause the calls that reach files, so that another process can act on them first.

Patching Python can't reveal a call that is made by C code or by another program. Linux can report
such calls through seccomp user notification (see seccomp_unotify(2)). A filter pauses only the
calls without which data would be wrong or lost, and never a mere lookup such as `stat`:

- After `echo done >> log.txt` in a task, the line must be added to the lines from other tasks.
  After `echo done > log.txt`, it must replace them. Both commands leave the same file and cause the
  same inotify events, and only the flags of the call differ. A worker's initial filter, the
  *narrow* one, therefore matches each `open` that writes to a file and keeps its content. It also
  matches the two calls that change the meaning of a later write: `link`, and another program's
  `unlink`.
- A stub, the placeholder for a file that was not downloaded yet, must be filled before anything
  reads it (see `grid.platform.stubs`). The *wide* filter also matches every call that reaches a
  file's content by its path. A process gets it only with its first stub. The script's process has
  no other filter.
- An overlay mount gets some renames and writes wrong (see `grid.platform.overlays`). In a worker
  that has one, both filters also match every rename and every truncation.

A signal can interrupt a paused call, which then fails with EINTR unless the signal's handler has
SA_RESTART. No program expects that of `open`, and the kernel offers no way to prevent it. A process
can protect its own calls with `signals.delayed`. For all others, `was_interrupted` finds out
afterwards.

A process installs a filter, which its threads and all programs that it starts inherit. It passes
the filter's listener, a file descriptor, to the fork server (`grid.platform.open_monitor`). The
process can't listen itself, because C code may hold the GIL while it opens a file, and no Python
thread could then answer. The listening process must also be an ancestor of the caller, because it
reads the path from the caller's memory, which many systems allow only to ancestors.

A worker's filters are set up in these steps:

1. `connect` takes its socket to the fork server, the process that has forked it.
2. `start` installs the narrow filter.
3. If the worker gets a stub, `widen` adds the wide filter.

From then on, the kernel pauses each matching call until the fork server has dealt with the file.

This is not a security measure. An ordinary user may install a filter only in a process that has
given up the ability to gain privileges. Processes in the sandbox have done so. Giving up that
ability outside the sandbox would break `sudo`, so there only root gets a filter.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import json
import os
import socket
import struct
import sys
import threading
from os import open as os_open  # This is the function without the grid's patches.
from typing import Final, NamedTuple, TypeAlias

from grid.platform import signals
from grid.platform.features import HAS_PROC, KERNEL_VERSION, libc, read_kernel_file
from grid.platform.paused_call import ABI, EXECUTE, LINK, OPEN, RENAME, TRUNCATE, Abi, Call

KERNEL_MIN: Final = (5, 9)
"""The oldest supported Linux version. Older kernels can't give a paused call a descriptor, or don't
report when the last process that uses a filter has ended.
"""
NARROW, WIDE = "narrow", "wide"
"""The kinds of message that hand a listener to the fork server. They say which filter it is for."""
AT_START, LATER = "at start", "later"
"""The kinds of message that ask for permission to install the wide filter.

`AT_START` is sent before any of the user's code has run, and is always granted. `LATER` is refused
while a program that the process has started may be running, because that would lack the filter.
"""
CHECK_FLAGS: Final = os.O_WRONLY | os.O_APPEND | os.O_ASYNC | os.O_NOCTTY | os.O_NOFOLLOW
"""No program opens a file with these flags. `was_interrupted` uses such a call to ask the fork
server whether a paused call was interrupted. The server answers "yes" with the error ECANCELED.
"""
EXCUSE_FLAG: Final = os.O_NONBLOCK
"""With this further flag, the call makes the fork server forget all interruptions."""
is_holding = False
"""True while this process has stopped its programs (see `holding.py`), which may yet be excused."""
_tolerates = False
"""True between `tolerate_interruptions` and `end_tolerance`."""

# These are instruction codes of classic BPF, the language of seccomp filters.
_LOAD, _EQUAL, _AT_LEAST, _ANY_BIT, _RETURN = 0x20, 0x15, 0x35, 0x45, 0x06
_NUMBER_AT, _ARCHITECTURE_AT, _ADDRESS_AT, _ARGUMENTS_AT = 0, 4, 8, 16  # in struct seccomp_data
_ALLOW, _NOTIFY = (_RETURN, 0, 0, 0x7FFF0000), (_RETURN, 0, 0, 0x7FC00000)
# These are an operation of seccomp(2) and its flags. `_SPEC_ALLOW` keeps the filter from turning on
# a slow Spectre mitigation. `_ALL_THREADS` is TSYNC | TSYNC_ESRCH, as a listener requires both.
_SET_MODE_FILTER, _SPEC_ALLOW, _NEW_LISTENER, _ALL_THREADS, _WAIT_KILLABLE = 1, 4, 8, 17, 32
_SET_NO_NEW_PRIVILEGES: Final = 38
_WORD: Final = 1 << 32
WAITS_KILLABLY: Final = KERNEL_VERSION >= (5, 19)
"""True if signals can't interrupt a call any more once the fork server has received it."""
_WRITING: Final = os.O_ACCMODE | os.O_CREAT

_Program: TypeAlias = list[tuple[int, int, int, int]]
"""BPF instructions. Each holds a code, two jump distances and an operand. The first distance
applies if a test is true, and the second if it is false. It is the number of instructions to skip.
"""


class Watched(NamedTuple):
    """Describes to the fork server a process that installs seccomp filters, and its folders."""

    pid: int = 0
    root: str = ""
    """The process's own copy of the job's folder."""
    script_folder: str = ""
    """The folder below `root` to which the names of input files are relative."""
    inputs: str = ""
    """The folder with the input files that the job's processes on this machine share."""
    stubs: str = ""
    """The folder of the job's `stubs.Table`, or "" if this machine has no stubs."""
    copy_bytes_max: int = 0
    """A task gets private copies of the input files that it reads, up to this total size. Beyond
    that, it may get the machine's shared, read-only files instead.
    """
    is_worker: bool = True
    share_bytes: int = 0
    """A lower limit that replaces `copy_bytes_max` for calls without O_NOFOLLOW. See
    `_should_share` in `open_monitor.py`.
    """
    is_overlay: bool = False
    """True if `root` is an overlay mount, and not a plain copy."""


@functools.cache
def _may_work() -> bool:
    # From level 2 on, Yama keeps even an ancestor from reading a process's memory.
    can_read = read_kernel_file("/proc/sys/kernel/yama/ptrace_scope") < b"2"
    is_supported_system = ABI is not None and sys.maxsize > _WORD and KERNEL_VERSION >= KERNEL_MIN
    return HAS_PROC and can_read and is_supported_system


@functools.cache
def libc_addresses() -> range:
    """Return the addresses of the C library's code, in the fork server and in all its forks.

    A program that one of them executes loads the library at another, random address.
    """
    address = ctypes.cast(libc().access, ctypes.c_void_p)
    for line in read_kernel_file("/proc/self/maps").splitlines():
        start, end = (int(each, 16) for each in line.partition(b" ")[0].split(b"-"))
        if address.value in range(start, end):
            return range(start, end)
    return range(0)


@functools.cache
def is_supported() -> bool:
    """Return True if this process's sandboxed descendants will be able to use the wide filter.

    A container may forbid filters, or have the only listener that a process can have. A filter is
    therefore tried in a thread, with which it ends.
    """
    succeeded = []

    def install() -> None:
        libc().prctl(_SET_NO_NEW_PRIVILEGES, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        ours, theirs = socket.socketpair()
        with ours, theirs:
            succeeded.append(_install(ours, NARROW, 0))

    if _may_work():
        thread = threading.Thread(target=install)
        thread.start()
        thread.join()
    return any(succeeded)


# ---- in a worker or the script's process ----

_connection: socket.socket | None = None
"""The socket to the fork server, or None if this process can't install further filters."""
_watched = Watched()
"""This process's description, which is sent with each message."""
_is_wide = _was_interrupted = False


def connect(descriptor: int) -> None:
    """Give a newly forked process its end of the connection to the fork server."""
    global _connection
    _connection = socket.socket(fileno=descriptor)


def start(watched: Watched) -> bool:
    """Prepare this process for filters. Return True if it is a worker and has the narrow one."""
    global _watched
    _watched = watched
    return watched.is_worker and _may_work() and _begin(NARROW)


def _begin(kind: str) -> bool:
    """Install a filter for all threads of this process, and return False if that is impossible."""
    if _connection is None or not _install(_connection, kind, _ALL_THREADS):
        return False
    signals.has_filter = True
    # The fork server detects interruptions by gaps in the ids of paused calls. This first call
    # shows it where the ids begin.
    was_interrupted()
    return True


def pauses(flags: int) -> bool:
    """Return True if this process's filter would pause an `open` with these flags."""
    is_reported_write = flags & _WRITING and not flags & _exempt_flags()
    return _is_wide or bool(signals.has_filter and is_reported_write)


def _exempt_flags() -> int:
    """Return the flags with which an `open` for writing passes the narrow filter."""
    return os.O_EXCL | os.O_DIRECTORY | (0 if _watched.is_overlay else os.O_TRUNC)


def was_interrupted() -> bool:
    """Return True if a signal has ever interrupted a paused call of this process or its programs.

    The kernel doesn't tell whether the call has then failed, or was restarted without harm. A call
    that the fork server has refused because it needs a plain copy of the folder counts too.
    """
    global _was_interrupted
    _was_interrupted |= has_interruptions() and not (is_holding or _tolerates)
    return _was_interrupted


def has_interruptions(more_flags: int = 0) -> bool:
    """Return True if the fork server knows of an interruption, which may yet be excused."""
    if signals.has_filter:
        with signals.delayed():
            try:
                os_open("", CHECK_FLAGS | more_flags)
            except OSError as error:
                return error.errno == errno.ECANCELED
    return False


def excuse_interruptions() -> None:
    """Have the fork server forget the interruptions so far, which have done no harm."""
    has_interruptions(EXCUSE_FLAG)


def tolerate_interruptions() -> None:
    """Keep `was_interrupted` from reporting those that it has not reported yet."""
    global _tolerates
    _tolerates = True


def end_tolerance(*, excuses: bool) -> bool:
    """Return True if interruptions were tolerated. Unless it `excuses` them, they count again."""
    global _tolerates
    has_tolerated = _tolerates and has_interruptions()
    if has_tolerated and excuses:
        excuse_interruptions()
    _tolerates = False
    return has_tolerated


def disconnect() -> None:
    """Close the connection to the fork server. An installed filter keeps working."""
    global _connection
    if _connection is not None:
        _connection.close()
    _connection = None


def widen(request: str = LATER) -> bool:
    """Install the wide filter unless that is done, and return True if this process has it.

    Only one listener can exist at a time, so the fork server first closes that of the narrow
    filter. The wide filter matches all the narrow one's calls, and takes precedence as the newer.
    """
    global _is_wide
    if not _is_wide and _connection is not None and _may_work():
        # Ask now, so that `_was_interrupted` keeps the answer. The fork server's record of the
        # narrow filter's calls ends with its listener.
        was_interrupted()
        ours, theirs = socket.socketpair()
        with contextlib.suppress(OSError), ours, theirs:
            socket.send_fds(_connection, [_message(request)], [theirs.fileno()])
            theirs.close()
            # The fork server sends a byte once it has closed the old listener. It refuses by
            # closing its end of the socket.
            if ours.recv(1):
                _is_wide = _begin(WIDE)
                disconnect()
    return _is_wide


def _message(kind: str) -> bytes:
    return json.dumps([kind, *_watched]).encode()


def parse(message: bytes) -> tuple[str, Watched]:
    """Return the kind and the sender of a message that the fork server has received."""
    kind, *fields = json.loads(message)
    return kind, Watched(*fields)


def _install(connection: socket.socket, kind: str, flags: int) -> bool:
    """Install a filter, and send its listener. Return False if the kernel refuses the filter."""
    assert ABI is not None
    instructions = _instructions(ABI, kind == WIDE)
    message = _message(kind)
    # `code` is an array of `struct sock_filter`, and `program` is the `sock_fprog` pointing to it.
    code = ctypes.create_string_buffer(
        b"".join(struct.pack("=HBBI", *each) for each in instructions)
    )
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    flags |= _NEW_LISTENER | _SPEC_ALLOW
    if WAITS_KILLABLY:
        flags |= _WAIT_KILLABLE
    numbers = map(ctypes.c_long, (ABI.seccomp, _SET_MODE_FILTER, flags))
    # Unlike `CDLL`, `PyDLL` holds the GIL during a call.
    install = functools.partial(ctypes.PyDLL(None).syscall, *numbers)
    # Another thread that opened a file while holding the GIL would wait forever if the listener had
    # not been sent yet. The filter is therefore installed by a lazy iterator, which `sendmsg`
    # consumes without running Python code or releasing the GIL.
    # The iterators do `listener[0] = install(program)`, and then yield `listener[0]` as a C int.
    # (`__setitem__` returns None, and `bool(None)` is the index 0.) If the kernel refuses the
    # filter, the descriptor is -1, and `sendmsg` fails.
    listener = [-1]
    installed = map(listener.__setitem__, [0], map(install, [program]))
    packed = map(struct.Struct("i").pack, map(listener.__getitem__, map(bool, installed)))
    try:
        connection.sendmsg([message], zip([socket.SOL_SOCKET], [socket.SCM_RIGHTS], packed))  # noqa: B905
    except OSError:
        return False
    os.close(listener[0])
    return True


def _instructions(abi: Abi, is_wide: bool) -> _Program:
    """Return a filter's BPF program.

    It allows all calls of an architecture other than `abi.audit`, which is ours. It then compares
    the call's number with each one in `abi.calls`, and skips that call's rule unless they are
    equal. Every rule ends the program, with `_NOTIFY` (pause the call) or `_ALLOW`.
    """
    program = [(_LOAD, 0, 0, _ARCHITECTURE_AT), (_EQUAL, 1, 0, abi.audit), _ALLOW]
    program.append((_LOAD, 0, 0, _NUMBER_AT))
    for number, call in abi.calls.items():
        rule = _rule(call, is_wide)
        program += [(_EQUAL, 0, len(rule), number), *rule]
    return [*program, _ALLOW]


def _rule(call: Call, is_wide: bool) -> _Program:
    """Return the instructions that decide on one system call."""
    if call.purpose == OPEN:
        # The flags are the argument after the path, and each argument takes 8 bytes.
        load_flags = (_LOAD, 0, 0, _ARGUMENTS_AT + 8 * (call.path_at + 1))
        if is_wide:
            # Pause every `open` without O_DIRECTORY.
            return [load_flags, (_ANY_BIT, 1, 0, os.O_DIRECTORY), _NOTIFY, _ALLOW]
        # Pause an `open` that has a flag of `_WRITING`, and no exempt one.
        tests = (_ANY_BIT, 2, 0, _exempt_flags()), (_ANY_BIT, 0, 1, _WRITING)
        return [load_flags, *tests, _NOTIFY, _ALLOW]
    # These two kinds of call reach a file's content without `open`.
    if call.purpose == EXECUTE:
        return [_NOTIFY if is_wide else _ALLOW]
    if call.purpose == TRUNCATE:
        return [_NOTIFY if is_wide or _watched.is_overlay else _ALLOW]
    # The remaining calls matter only for merging a task's changes, so the script isn't paused.
    if not _watched.is_worker:
        return [_ALLOW]
    if call.purpose == RENAME:
        return [_NOTIFY if _watched.is_overlay else _ALLOW]
    if call.purpose == LINK:
        return [_NOTIFY]
    # The call is a removal. The worker's patched Python functions already record its own removals,
    # so pause only those of other programs, whose calls come from outside our C library's
    # addresses. BPF compares 32 bits at a time. If the library crosses a multiple of 4 GiB, more
    # calls are paused.
    high, start = divmod(libc_addresses().start, _WORD)
    end = min(start + len(libc_addresses()), _WORD - 1)
    # Allow the call if the address's upper half is `high`, and `start` <= its lower half < `end`.
    rule = [(_LOAD, 0, 0, _ADDRESS_AT + 4), (_EQUAL, 0, 4, high), (_LOAD, 0, 0, _ADDRESS_AT)]
    return [*rule, (_AT_LEAST, 0, 2, start), (_AT_LEAST, 1, 0, end), _ALLOW, _NOTIFY]
