"""Runs a command below a seccomp filter, to imitate a machine that lacks a facility.

    python restrict.py listener COMMAND...
    python restrict.py no-xattrs COMMAND...

`listener` installs a filter that allows everything but has a listener, as WSL2 can. Linux allows
only one listener above a process. `no-xattrs` makes all calls for extended attributes fail, as they
do on a file system without them. Neither needs root.
"""

import ctypes
import errno
import os
import struct
import subprocess
import sys

SECCOMP_CALL = {"x86_64": 317, "aarch64": 277}
XATTR_CALLS = {"x86_64": range(188, 200), "aarch64": range(5, 17)}
XATTR_AT_CALLS = range(463, 467)
PR_SET_NO_NEW_PRIVS = 38
SET_MODE_FILTER, NEW_LISTENER = 1, 8
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
ALLOW, FAIL = 0x7FFF0000, 0x00050000


def install(refused: list[int], flags: int) -> None:
    """Make the system calls in `refused` fail with ENOTSUP from now on. Raises OSError."""
    program = [(LOAD_WORD, 0, 0, 0)]  # The first word is the call's number.
    for number in refused:
        program += [(JUMP_IF_EQUAL, 0, 1, number), (RETURN, 0, 0, FAIL | errno.ENOTSUP)]
    program.append((RETURN, 0, 0, ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *each) for each in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    if libc.syscall(SECCOMP_CALL[os.uname().machine], SET_MODE_FILTER, flags, header) < 0:
        raise OSError(ctypes.get_errno(), "the seccomp filter can't be installed")


if __name__ == "__main__":
    if sys.argv[1] == "listener":
        install([], NEW_LISTENER)
    else:
        install([*XATTR_CALLS[os.uname().machine], *XATTR_AT_CALLS], 0)
    # This process stays, because the listener lasts only as long as its descriptor is open.
    sys.exit(subprocess.call(sys.argv[2:]))
