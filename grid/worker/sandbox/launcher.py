"""What bubblewrap can't do, done before it starts: `python -I -S launcher.py PID_MAX [DEVICE...] -- BWRAP...`.

- The devices are mounted read-only. Root owns them, so its jobs could `chmod 0 /dev/null` for the
  whole machine, and bubblewrap's own read-only mounts make a device unusable.
- Abstract Unix sockets (X11, D-Bus) belong to the network namespace, which a job with `--network`
  shares. Landlock keeps it from them, from Linux 6.12 on.
- Process ids begin at a random number. Scripts name files and seed generators by them, and each
  sandbox would count from 1.
- There are only PID_MAX of them, unless that is 0. Nothing else bounds root's forks without a cgroup.
"""

import ctypes
import os
import sys

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_RDONLY, MS_NOSUID, MS_NOEXEC, MS_REMOUNT, MS_BIND, MS_REC, MS_SLAVE = 1, 2, 8, 32, 1 << 12, 1 << 14, 1 << 19
LANDLOCK_CREATE_RULESET, LANDLOCK_RESTRICT_SELF, LANDLOCK_SCOPE_ABSTRACT_UNIX_SOCKET = 444, 446, 1
PR_SET_NO_NEW_PRIVS = 38
PID_MAX = "/proc/sys/kernel/pid_max"
SIGKILL = 9
NS_GET_USERNS = 0xB701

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


def randomize_pids(pid_max: int) -> list[str]:
    """Start a process that does it from outside. Return the options that hold the sandbox back until that has ended."""
    (info, tell), (wait, hold) = os.pipe(), os.pipe()
    bwrap, said = os.getpid(), b""
    if os.fork() == 0:
        try:
            os.close(tell)
            with open(info, "rb") as file:
                said = file.read()
            set_last_pid(int(said.split(b'"child-pid":')[1].split(b",")[0].strip(b"}\n ")), pid_max)
        finally:
            if not said or os.getppid() not in (0, bwrap):  # bubblewrap has died, and its child would wait for it for ever
                libc.killpg(bwrap, SIGKILL)
            os._exit(0)  # where the kernel refuses, ids count from 1
    os.close(hold)
    tell = os.open(f"/proc/self/fd/{tell}", os.O_RDWR)  # its own reader: a broken pipe would end bubblewrap half way
    os.set_inheritable(tell, True)
    os.set_inheritable(wait, True)
    return ["--info-fd", str(tell), "--block-fd", str(wait)]


def set_last_pid(init: int, pid_max: int) -> None:
    """Only a process in that PID namespace can, with the capabilities of its owner. It is gone when this returns."""
    machines = os.open(PID_MAX, os.O_RDONLY)
    pids = os.open(f"/proc/{init}/ns/pid", os.O_RDONLY)
    if libc.setns(libc.ioctl(pids, NS_GET_USERNS), CLONE_NEWUSER) < 0 or libc.setns(pids, 0) < 0:
        return
    if os.fork():
        os.wait()
    elif os.getppid() == 0:  # its parent is outside, so these are not the machine's own numbers
        is_own = not os.path.samestat(os.fstat(machines), os.stat(PID_MAX))  # from Linux 6.14 on
        if pid_max and is_own:
            with open(PID_MAX, "wb") as limit:
                limit.write(b"%d" % pid_max)
        with open(PID_MAX, "rb") as most, open("/proc/sys/kernel/ns_last_pid", "wb") as last:
            last.write(b"%d" % (int.from_bytes(os.urandom(4)) % int(most.read())))


if __name__ == "__main__":
    end = sys.argv.index("--")
    if end > 2:
        protect(sys.argv[2:end])
    bwrap, *options = sys.argv[end + 1 :]
    if "--share-net" in options:
        scope_sockets()
    os.execv(bwrap, [bwrap, *randomize_pids(int(sys.argv[1])), *options])
