"""What bubblewrap can't do, done before it starts: `python -I -S launcher.py PARENT PID_MAX
[DEVICE...] -- BWRAP...`.

- The devices are mounted read-only. Root owns them, so its jobs could `chmod 0 /dev/null` for the
  whole machine, and bubblewrap's own read-only mounts make a device unusable.
- Abstract Unix sockets (X11, D-Bus) belong to the network namespace, which a job with `--network`
  shares. Landlock keeps it from them, from Linux 6.12 on.
- Process ids begin at a random number. Scripts name files and seed generators by them, and each
  sandbox would count from 1.
- There are only PID_MAX of them, unless that is 0. Nothing else bounds root's forks without a
  cgroup.
- A sandbox that is starting ends with bubblewrap, and with the process PARENT. `--die-with-parent`
  takes effect late, and until then bubblewrap's child would wait for a dead parent for ever.
"""

import ctypes
import os
import select
import sys

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_RDONLY, MS_NOSUID, MS_NOEXEC, MS_REMOUNT, MS_BIND, MS_REC, MS_SLAVE = (
    1,
    2,
    8,
    32,
    1 << 12,
    1 << 14,
    1 << 19,
)
LANDLOCK_CREATE_RULESET, LANDLOCK_RESTRICT_SELF, LANDLOCK_SCOPE_ABSTRACT_UNIX_SOCKET = 444, 446, 1
PR_SET_NO_NEW_PRIVS = 38
PID_MAX = "/proc/sys/kernel/pid_max"
SIGKILL = 9
NS_GET_USERNS = 0xB701
LOOK_MS = 50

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
        for name, text in (
            ("setgroups", "deny"),
            ("uid_map", "0 0 1"),
            ("gid_map", f"{group} {group} 1"),
        ):
            with open(f"/proc/self/{name}", "wb") as file:
                file.write(text.encode())
    check(
        libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC | MS_SLAVE), None),
        "mount in a namespace",
    )
    read_only = ctypes.c_ulong(MS_REMOUNT | MS_BIND | MS_RDONLY | MS_NOSUID | MS_NOEXEC)
    for device in devices:
        path = os.fsencode(device)
        check(
            libc.mount(path, path, None, ctypes.c_ulong(MS_BIND | MS_REC), None), f"mount {device}"
        )
        check(libc.mount(None, path, None, read_only, None), f"mount {device} read-only")
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):  # what is open already leads to the old mount
        if os.path.sameopenfile(fd, null):
            os.dup2(null, fd)


def scope_sockets() -> None:
    """Be unable to reach abstract sockets of other processes than our descendants, if the kernel
    can do that.
    """
    attributes = (ctypes.c_uint64 * 3)(0, 0, LANDLOCK_SCOPE_ABSTRACT_UNIX_SOCKET)
    ruleset = libc.syscall(
        LANDLOCK_CREATE_RULESET, attributes, ctypes.c_size_t(ctypes.sizeof(attributes)), 0
    )
    if ruleset >= 0:
        check(
            libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))),
            "give up privileges",
        )
        check(libc.syscall(LANDLOCK_RESTRICT_SELF, ruleset, 0), "use Landlock")


def start_helper(parent: int, pid_max: int) -> list[str]:
    """Start a process that attends the start from outside. Return the options that make the sandbox
    wait for it.
    """
    (info, tell), (wait, hold) = os.pipe(), os.pipe()
    bwrap = os.getpid()
    if os.fork() == 0:
        try:
            if os.fork() == 0:  # an orphan, or it would be killed with the peer's process tree
                os.close(tell)
                os.close(wait)
                if not attend(info, hold, pid_max, (parent, bwrap)):
                    libc.killpg(bwrap, SIGKILL)
        finally:
            os._exit(0)
    os.wait()
    os.close(hold)
    # its own reader: a broken pipe would end bubblewrap half way
    tell = os.open(f"/proc/self/fd/{tell}", os.O_RDWR)
    os.set_inheritable(tell, True)
    os.set_inheritable(wait, True)
    return ["--info-fd", str(tell), "--block-fd", str(wait)]


def attend(info: int, hold: int, pid_max: int, parents: tuple[int, int]) -> bool:
    """Set the sandbox's process ids and let it go on. Return whether its parents lived until it
    did.
    """
    if not wait_closed(info, parents):
        return False
    try:  # noqa: SIM105 - contextlib is slow to import
        set_last_pid(
            int(os.read(info, 4096).split(b'"child-pid":')[1].split(b",")[0].strip(b"}\n ")),
            pid_max,
        )
    except (OSError, IndexError, ValueError):
        pass  # where the kernel refuses, ids count from 1
    libc.write(hold, b"1", 1)
    return wait_closed(hold, parents)


def wait_closed(pipe: int, parents: tuple[int, int]) -> bool:
    """Wait until a pipe's other end is closed. Return False as soon as one of the processes has
    ended.
    """
    poll = select.poll()
    poll.register(pipe, 0)
    while True:
        closed = poll.poll(LOOK_MS)
        if not all(map(lives, parents)):
            return False
        if closed:
            return True


def lives(pid: int) -> bool:
    """Return whether a process has not ended. A zombie has."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b") ")[2][:1] not in b"ZX"
    except OSError:
        return not libc.kill(pid, 0)  # /proc may hide it


def set_last_pid(init: int, pid_max: int) -> None:
    """Only a process in that PID namespace can, with the capabilities of its owner. It is gone when
    this returns.
    """
    machines = os.open(PID_MAX, os.O_RDONLY)
    pids = os.open(f"/proc/{init}/ns/pid", os.O_RDONLY)
    if libc.setns(libc.ioctl(pids, NS_GET_USERNS), CLONE_NEWUSER) < 0 or libc.setns(pids, 0) < 0:
        return
    if os.fork():
        os.wait()
        return
    try:
        if os.getppid() == 0:  # its parent is outside, so these are not the machine's own numbers
            # from Linux 6.14 on
            is_own = not os.path.samestat(os.fstat(machines), os.stat(PID_MAX))
            if pid_max and is_own:
                with open(PID_MAX, "wb") as limit:
                    limit.write(b"%d" % pid_max)
            with open(PID_MAX, "rb") as most, open("/proc/sys/kernel/ns_last_pid", "wb") as last:
                last.write(b"%d" % (int.from_bytes(os.urandom(4)) % int(most.read())))
    finally:
        os._exit(0)


if __name__ == "__main__":
    end = sys.argv.index("--")
    if end > 3:
        protect(sys.argv[3:end])
    bwrap, *options = sys.argv[end + 1 :]
    if "--share-net" in options:
        scope_sockets()
    os.execv(bwrap, [bwrap, *start_helper(int(sys.argv[1]), int(sys.argv[2])), *options])
