"""Builds the seccomp filter, a classic BPF program that makes some system calls fail in the
sandbox.

Namespaces provide most of a job's isolation. The filter blocks three more kinds of system call:

- calls that reach resources outside any namespace, such as keyrings, vsock and the terminal;
- calls that would hide a job's memory or disk use from the peer's periodic measurements;
- calls into the parts of the kernel where most exploits begin.

A refused call returns an error, so that libraries can fall back to another method. Only a call that
uses another architecture's ABI kills the process.

`_rules` lists what is refused, and `program` compiles that list. For example, the rule
`("fcntl", EINVAL, [_If(1, _EQUAL, _SET_LEASE)])` refuses `fcntl` if its argument 1, counted from 0,
is F_SETLEASE. Classic BPF has one register, which holds the call's number between rules:

    if the register is not fcntl's number, skip 4
    load argument 1
    if the register is not F_SETLEASE, skip 1
    return EINVAL
    load the call's number again
"""

from __future__ import annotations

import errno
import functools
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

ARCHITECTURES: Final = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
"""The AUDIT_ARCH_* value of each supported machine. The tables below give each system call's number
on each architecture, in this order. None means that the architecture lacks the call.
"""
NUMBER_MAX: Final = 466
"""The number of the last system call in Linux 6.13. Newer calls and x32 calls fail with ENOSYS."""

# fmt: off
FORBIDDEN: Final = {
    "ptrace": (101, 117), "process_vm_readv": (310, 270), "process_vm_writev": (311, 271),
    "pidfd_getfd": (438, 438), "mount": (165, 40), "umount2": (166, 39), "pivot_root": (155, 41),
    "chroot": (161, 51), "open_tree": (428, 428), "move_mount": (429, 429), "fsopen": (430, 430),
    "fsconfig": (431, 431), "fsmount": (432, 432), "fspick": (433, 433),
    "mount_setattr": (442, 442), "unshare": (272, 97), "setns": (308, 268),
    "open_by_handle_at": (304, 265), "add_key": (248, 217), "request_key": (249, 218),
    "keyctl": (250, 219), "bpf": (321, 280), "syslog": (103, 116), "perf_event_open": (298, 241),
    "userfaultfd": (323, 282), "fanotify_init": (300, 262), "quotactl": (179, 60),
    "quotactl_fd": (443, 443), "modify_ldt": (154, None), "uselib": (134, None),
}
ABSENT: Final = {
    # These calls fail with ENOSYS, as if the kernel lacked them. The first three pass their
    # arguments in memory, where a filter can't inspect them.
    "clone3": (435, 435), "openat2": (437, 437), "io_uring_setup": (425, 425),
    # These calls allocate memory that the peer can't measure.
    "shmget": (29, 194), "semget": (64, 190), "msgget": (68, 186), "memfd_secret": (447, 447),
    # With this call, a single byte in a pipe could keep a whole huge page allocated.
    "vmsplice": (278, 75),
}
NUMBERS: Final[dict[str, tuple[int, int | None]]] = {
    **FORBIDDEN, **ABSENT,
    "clone": (56, 220), "ioctl": (16, 29), "socket": (41, 198), "socketpair": (53, 199),
    "prctl": (157, 167), "fallocate": (285, 47), "chmod": (90, None), "fchmod": (91, 52),
    "fchmodat": (268, 53), "fchmodat2": (452, 452), "open": (2, None), "openat": (257, 56),
    "creat": (85, None), "mknod": (133, None), "mknodat": (259, 33), "fcntl": (72, 25),
    "close_range": (436, 436), "setsockopt": (54, 208),
}
# fmt: on

# These are BPF's opcodes, and then the verdicts that a filter can return.
_LOAD, _EQUAL, _ABOVE, _ANY_BIT, _RETURN = 0x20, 0x15, 0x25, 0x45, 0x06
_KILL, _ERRNO, _ALLOW = 0x80000000, 0x00050000, 0x7FFF0000
# These are offsets in the kernel's struct seccomp_data.
_NUMBER_AT, _ARCHITECTURE_AT, _ARGUMENTS_AT = 0, 4, 16

_NEW_NAMESPACES: Final = 0x7E020000  # the CLONE_NEW* flags of clone(2)
_TERMINAL_INPUT: Final = 0x5412, 0x541C  # TIOCSTI, TIOCLINUX
_PREALLOCATE: Final = 0x40305828, 0x4030582A, 0x40305839  # FS_IOC_RESVSP, RESVSP64, ZERO_RANGE
_UNIX, _INET, _INET6, _NETLINK = 1, 2, 10, 16  # the allowed address families, AF_*
_PROTOCOLS: Final = 0, 1, 6, 17, 58  # the default, ICMP, TCP, UDP, ICMPv6
_SET_DUMPABLE: Final = 4
_SET_LEASE: Final = 1024
_CREATES: Final = 0o20000100  # O_CREAT, O_TMPFILE
_SETUID, _SETGID = 0o4000, 0o2000
_CLONE_FILES, _CLONE_THREAD, _CLOSE_RANGE_UNSHARE = 0x400, 0x10000, 2
_SOL_SOCKET, _SO_SNDBUF, _SO_LINGER = 1, 7, 13
ALLOCATION_BYTES_MAX: Final = 256 << 20
"""The most that one call of `fallocate` may reserve where it is allowed. NCCL's buffers in /dev/shm
take some tens of MiB each.
"""
_IGNORED: Final = 0
"""The error number 0, which makes a call report success without doing anything."""


class _If(NamedTuple):
    """A condition on 32 bits of an argument. The kernel ignores the upper ones of most arguments
    that we test.
    """

    argument: int
    """The argument's position, counted from 0."""
    test: int
    """The opcode that compares the argument with `value`: `_EQUAL`, `_ABOVE` or `_ANY_BIT`."""
    value: int
    holds: bool = True
    """False negates the test."""
    offset: int = 0
    """The position of the tested bits in bytes: 0 for the lower half, and 4 for the upper."""


def _none_of(argument: int, *values: int) -> list[_If]:
    return [_If(argument, _EQUAL, value, holds=False) for value in values]


def _rules(refuses_setgid: bool, allows_fallocate: bool) -> Iterator[tuple[str, int, list[_If]]]:
    """Yield rules of the form (system call, error number, conditions).

    A rule matches if all its conditions hold. The first matching rule determines the call's error.
    """
    # A job's files belong to the user who runs the peer. If a job left a setuid or setgid program
    # in a folder that other users can read, they could run it with the peer's rights. A filter
    # can't tell a folder from a file, so a group's folders can't get their setgid bit either.
    bits = _SETUID | (_SETGID if refuses_setgid else 0)
    # Each number is the position of the call's flags, which the mode follows.
    for name, flags in (("openat", 2), ("open", 1)):
        yield name, errno.EPERM, [_If(flags, _ANY_BIT, _CREATES), _If(flags + 1, _ANY_BIT, bits)]
    # Each number is the position of the call's mode.
    for name, mode in {
        "chmod": 1,
        "fchmod": 1,
        "fchmodat": 2,
        "fchmodat2": 2,
        "creat": 1,
        "mknod": 1,
        "mknodat": 2,
    }.items():
        yield name, errno.EPERM, [_If(mode, _ANY_BIT, bits)]
    for request in (*_TERMINAL_INPUT, *_PREALLOCATE):
        yield "ioctl", errno.EPERM, [_If(1, _EQUAL, request)]
    # File leases (F_SETLEASE) are refused, because a lease would block the peer when it opens
    # that file.
    yield "fcntl", errno.EINVAL, [_If(1, _EQUAL, _SET_LEASE)]
    # fallocate is so fast that it could fill the disk between two of the peer's measurements.
    # NCCL has no other way to size its shared memory, so a sandbox with GPUs allows small amounts.
    # The arguments are (descriptor, mode, offset, length).
    if allows_fallocate:
        yield "fallocate", errno.EOPNOTSUPP, _none_of(1, 0)
        yield "fallocate", errno.EOPNOTSUPP, [_If(3, _ABOVE, ALLOCATION_BYTES_MAX)]
        yield "fallocate", errno.EOPNOTSUPP, [_If(3, _ABOVE, 0, offset=4)]
    else:
        yield "fallocate", errno.EOPNOTSUPP, []
    yield "clone", errno.EPERM, [_If(0, _ANY_BIT, _NEW_NAMESPACES)]
    # The peer lists the open files of only one thread per process. The next two rules therefore
    # stop a thread from getting a descriptor table of its own.
    yield (
        "clone",
        errno.EPERM,
        [_If(0, _ANY_BIT, _CLONE_THREAD), _If(0, _ANY_BIT, _CLONE_FILES, holds=False)],
    )
    yield "close_range", errno.EINVAL, [_If(2, _ANY_BIT, _CLOSE_RANGE_UNSHARE)]
    # Closing a socket with SO_LINGER can block. A job could send such a socket to the peer and so
    # stall it. Setting the option is therefore ignored.
    yield "setsockopt", _IGNORED, [_If(1, _EQUAL, _SOL_SOCKET), _If(2, _EQUAL, _SO_LINGER)]
    # When the peer can't inspect a socket, it charges the job for the default buffer size. A
    # larger buffer would escape that accounting, so requests to change the size are ignored.
    yield "setsockopt", _IGNORED, [_If(1, _EQUAL, _SOL_SOCKET), _If(2, _EQUAL, _SO_SNDBUF)]
    # A process that is not dumpable hides its open files from the peer.
    yield "prctl", errno.EPERM, [_If(0, _EQUAL, _SET_DUMPABLE), _If(1, _EQUAL, 0)]
    # The arguments of `socket` are (family, type, protocol). Netlink is allowed only with protocol
    # 0, NETLINK_ROUTE.
    yield "socket", errno.EAFNOSUPPORT, _none_of(0, _UNIX, _INET, _INET6, _NETLINK)
    yield "socket", errno.EPROTONOSUPPORT, _none_of(2, *_PROTOCOLS)
    yield "socket", errno.EPROTONOSUPPORT, [_If(0, _EQUAL, _NETLINK), *_none_of(2, 0)]
    yield "socketpair", errno.EAFNOSUPPORT, _none_of(0, _UNIX)
    yield from ((name, errno.EPERM, []) for name in FORBIDDEN)
    yield from ((name, errno.ENOSYS, []) for name in ABSENT)


@functools.cache
def program(machine: str, refuses_setgid: bool = False, allows_fallocate: bool = False) -> bytes:
    """Return the compiled filter for `machine`, which must be a key of `ARCHITECTURES`."""
    # An instruction is (opcode, instructions to skip if true, to skip if false, operand).
    code = [
        (_LOAD, 0, 0, _ARCHITECTURE_AT),
        (_EQUAL, 1, 0, ARCHITECTURES[machine]),
        (_RETURN, 0, 0, _KILL),
        (_LOAD, 0, 0, _NUMBER_AT),
        (_ABOVE, 0, 1, NUMBER_MAX),
        (_RETURN, 0, 0, _ERRNO | errno.ENOSYS),
    ]
    for name, error, conditions in _rules(refuses_setgid, allows_fallocate):
        number = NUMBERS[name][list(ARCHITECTURES).index(machine)]
        if number is None:
            continue
        rule = [(_RETURN, 0, 0, _ERRNO | error)]
        # The rule is built backwards, because a failed condition jumps over everything after it.
        for argument, test, value, holds, offset in conditions:
            skips = (0, len(rule)) if holds else (len(rule), 0)
            position = _ARGUMENTS_AT + 8 * argument + offset
            rule = [(_LOAD, 0, 0, position), (test, *skips, value), *rule]
        if conditions:
            rule.append((_LOAD, 0, 0, _NUMBER_AT))
        code += [(_EQUAL, 0, len(rule), number), *rule]
    code.append((_RETURN, 0, 0, _ALLOW))
    return b"".join(struct.pack("<HBBI", *instruction) for instruction in code)
