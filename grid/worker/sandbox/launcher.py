"""What bubblewrap can't do, done before it starts: `python -I -S launcher.py [DEVICE...] -- BWRAP...`.

- The devices are mounted read-only. Root owns them, so its jobs could `chmod 0 /dev/null` for the
  whole machine, and bubblewrap's own read-only mounts make a device unusable.
- Abstract Unix sockets (X11, D-Bus) belong to the network namespace, which a job with `--network`
  shares. Landlock keeps it from them, from Linux 6.12 on.
"""

import ctypes
import os
import sys

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_RDONLY, MS_NOSUID, MS_NOEXEC, MS_REMOUNT, MS_BIND, MS_REC, MS_SLAVE = 1, 2, 8, 32, 1 << 12, 1 << 14, 1 << 19
LANDLOCK_CREATE_RULESET, LANDLOCK_RESTRICT_SELF, LANDLOCK_SCOPE_ABSTRACT_UNIX_SOCKET = 444, 446, 1
PR_SET_NO_NEW_PRIVS = 38

libc = ctypes.CDLL(None, use_errno=True)


def check(result: int, what: str) -> None:
    """End with the reason if a call has failed."""
    if result < 0:
        sys.exit(f"can't {what}: {os.strerror(ctypes.get_errno())}")


def protect(devices: list[str]) -> None:
    """Enter a mount namespace in which these can be used, but not changed. For root only."""
    if libc.unshare(CLONE_NEWNS) < 0:  # the root of a container
        group = os.getegid()
        check(libc.unshare(CLONE_NEWUSER | CLONE_NEWNS), "create a user namespace")
        for name, text in (("setgroups", "deny"), ("uid_map", "0 0 1"), ("gid_map", f"{group} {group} 1")):
            with open(f"/proc/self/{name}", "wb") as file:
                file.write(text.encode())
    check(libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC | MS_SLAVE), None), "mount in a namespace")
    read_only = ctypes.c_ulong(MS_REMOUNT | MS_BIND | MS_RDONLY | MS_NOSUID | MS_NOEXEC)
    for device in devices:
        path = os.fsencode(device)
        check(libc.mount(path, path, None, ctypes.c_ulong(MS_BIND | MS_REC), None), f"mount {device}")
        check(libc.mount(None, path, None, read_only, None), f"mount {device} read-only")
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):  # what is open already leads to the old mount
        if os.path.sameopenfile(fd, null):
            os.dup2(null, fd)


def scope_sockets() -> None:
    """Be unable to reach abstract sockets of other processes than our descendants, if the kernel can do that."""
    attributes = (ctypes.c_uint64 * 3)(0, 0, LANDLOCK_SCOPE_ABSTRACT_UNIX_SOCKET)
    ruleset = libc.syscall(LANDLOCK_CREATE_RULESET, attributes, ctypes.c_size_t(ctypes.sizeof(attributes)), 0)
    if ruleset >= 0:
        check(libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))), "give up privileges")
        check(libc.syscall(LANDLOCK_RESTRICT_SELF, ruleset, 0), "use Landlock")


if __name__ == "__main__":
    end = sys.argv.index("--")
    if end > 1:
        protect(sys.argv[1:end])
    scope_sockets()
    os.execv(sys.argv[end + 1], sys.argv[end + 1 :])
