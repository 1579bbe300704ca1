"""A script that does the sandbox setup which bubblewrap can't do, and then executes bubblewrap.

The peer starts it for every sandbox, with the command line that `sandbox.py` builds:

    python -I -S launcher.py PARENT PID_MAX [DEVICE...] [PLAN...] -- BWRAP...

PLAN lists the sandbox's mounts for `mount_guard.py`, such as `r/usr` for a read-only /usr.

The script does the following, partly in a forked *helper* process that stays outside the sandbox:

- It mounts each DEVICE read-only. Root owns the devices, so a job that runs as root could otherwise
  run `chmod 0 /dev/null` for the whole machine. Bubblewrap's own read-only mounts would make the
  devices unusable.
- It blocks access to the machine's abstract Unix sockets, such as those of X11 and D-Bus. A job
  with `--network` shares the machine's network namespace, and could otherwise reach those sockets.
  The blocking uses Landlock, and needs Linux 6.12.
- It makes process ids start at a random number. Scripts use process ids in file names and random
  seeds, and every sandbox would otherwise produce the same ids.
- It limits the sandbox to PID_MAX process ids, unless PID_MAX is 0. Without a cgroup, nothing else
  limits the number of processes that root can create.
- It keeps the machine's later mounts from opening the sandbox up (see `mount_guard.py`).
- It kills a starting sandbox if bubblewrap or the process PARENT dies. Bubblewrap's
  `--die-with-parent` takes effect only late in the setup. If the parent died before that point,
  bubblewrap's child would wait forever for the setup to continue.

A start goes as follows. The helper and bubblewrap communicate through two pipes.

1. This process protects the devices and sockets, forks the helper, and becomes bubblewrap.
2. Bubblewrap creates the sandbox's first process, `init`, and writes its id to the pipe `info`.
3. `init` makes the sandbox's mounts, and then blocks on reading the pipe from `hold` to `wait`.
4. The helper guards the mounts, sets the process ids, and writes a byte to `hold`.
5. `init` closes `wait` and runs the command. The helper exits, unless it has shares to guard.
"""

import ctypes
import os
import select
import sys
import time

# Importing `grid` or `typing` would take longer than the rest of a sandbox's start.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from grid.worker.sandbox import mount_guard as guard
else:
    sys.path.append(os.path.dirname(__file__))
    import mount_guard as guard

LANDLOCK_CREATE_RULESET, LANDLOCK_RESTRICT_SELF, LANDLOCK_SCOPE_ABSTRACT_UNIX_SOCKET = 444, 446, 1
PR_SET_NO_NEW_PRIVS = 38
PID_MAX = "/proc/sys/kernel/pid_max"
POLL_MS = 50
SETUP_POLL_S = 0.001

libc = guard.libc


def check(result: int, what: str) -> None:
    """Exit with "can't <what>" and the system's error text if a libc call returned an error."""
    if result < 0:
        sys.exit(f"can't {what}: {os.strerror(ctypes.get_errno())}")


def forbid_imports() -> None:
    """Make every further import fail, including Python's own of codecs and in error reports.

    The helper enters the sandbox's view of the files with all capabilities. This Python's library
    may be missing there, or a job may have written the files at its path. With the ban, a late
    import runs no such code, and fails on every machine, so that any test of a sandbox reveals it.
    """
    sys.meta_path.clear()


def protect(devices: list[str]) -> None:
    """Enter a mount namespace in which the devices can be used but not modified. Needs root."""
    # Root in a container may lack the capability to create a mount namespace. It then has to create
    # a user namespace first.
    if libc.unshare(guard.CLONE_NEWNS) < 0:
        group = os.getegid()
        check(libc.unshare(guard.CLONE_NEWUSER | guard.CLONE_NEWNS), "create a user namespace")
        for name, text in (
            ("setgroups", "deny"),
            ("uid_map", "0 0 1"),
            ("gid_map", f"{group} {group} 1"),
        ):
            with open(f"/proc/self/{name}", "wb") as file:
                file.write(text.encode())
    check(guard.mount("/", guard.MS_REC | guard.MS_SLAVE), "mount in a namespace")
    read_only = guard.MS_RDONLY | guard.MS_NOSUID | guard.MS_NOEXEC
    for device in devices:
        check(guard.mount(device, guard.MS_BIND | guard.MS_REC, device), f"mount {device}")
        flags = guard.MS_REMOUNT | guard.MS_BIND | read_only
        check(guard.mount(device, flags), f"mount {device} read-only")
    null = os.open(os.devnull, os.O_RDWR)
    # Standard streams that are already open on /dev/null still refer to the writable mount, so they
    # are reopened on the read-only one.
    for fd in range(3):
        if os.path.sameopenfile(fd, null):
            os.dup2(null, fd)


def scope_sockets() -> None:
    """Block access to abstract sockets outside this process tree, if the kernel supports that."""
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


def start_helper(parent: int, pid_max: int, plan: list[str]) -> list[str]:
    """Start a helper process that supervises the sandbox's start from outside.

    Return the bubblewrap options that make the sandbox wait for the helper.
    """
    # Each pair is (read end, write end). The helper keeps `info` and `hold`, and bubblewrap gets
    # `info_writer` and `wait`.
    (info, info_writer), (wait, hold) = os.pipe(), os.pipe()
    bwrap = os.getpid()  # This process keeps its id when it executes bubblewrap.
    if os.fork() == 0:
        try:
            # Fork twice, so that the helper is not killed together with the peer's process tree.
            if os.fork() == 0:
                os.close(info_writer)
                os.close(wait)
                try:
                    mounts = supervise_start(info, hold, (parent, bwrap), pid_max, plan)
                # Merely exiting would close `hold`, which also unblocks the sandbox, so bubblewrap
                # must be killed. An EOFError has no text: it means that a parent has died.
                except Exception as error:
                    if str(error):
                        print(
                            f"can't guard the shares against later mounts: {error}. "
                            "If this recurs, run that machine's peer without --share",
                            file=sys.stderr,
                        )
                    libc.killpg(bwrap, guard.SIGKILL)
                else:
                    if mounts.has_shares:
                        mounts.follow()
        finally:
            os._exit(0)
    os.wait()
    os.close(hold)
    # The write end is reopened for both reading and writing, so that the pipe always has a reader.
    # Otherwise, if the helper died, a broken pipe would kill bubblewrap halfway through its setup.
    info_writer = os.open(f"/proc/self/fd/{info_writer}", os.O_RDWR)
    os.set_inheritable(info_writer, True)
    os.set_inheritable(wait, True)
    return ["--info-fd", str(info_writer), "--block-fd", str(wait)]


def supervise_start(
    info: int, hold: int, parents: tuple[int, int], pid_max: int, plan: list[str]
) -> guard.MountGuard:
    """Set up the sandbox's mounts and process ids, and then let the sandbox continue.

    Bubblewrap writes its child's process id to the pipe `info`, and waits for a byte on the pipe
    `hold`. Raises EOFError if one of `parents` dies before the sandbox has continued, and OSError
    if the sandbox has shares that can't be guarded.
    """
    wait_closed(info, parents)
    if not (info_json := os.read(info, 4096)):
        raise EOFError
    init = int(info_json.split(b'"child-pid":')[1].split(b",")[0].strip(b"}\n "))
    mounts = guard.MountGuard(init, plan)
    try:
        mounts.take_capabilities()
        while mounts.is_setting_up():
            check_alive(parents)
            time.sleep(SETUP_POLL_S)
        mounts.stop_propagation()
        set_last_pid(init, pid_max)
    except OSError:
        # The error is ignored in two cases. If `init` has died, bubblewrap reports the cause. A
        # sandbox without shares may run unguarded, because it sees only the system's own folders,
        # below which nothing is mounted in ordinary use.
        if mounts.has_shares and is_alive(init):
            raise
    libc.write(hold, b"1", 1)
    wait_closed(hold, parents)
    return mounts


def wait_closed(pipe: int, parents: tuple[int, int]) -> None:
    """Wait until the pipe's other end is closed. Raises EOFError if one of `parents` has died."""
    poll = select.poll()
    poll.register(pipe, 0)  # An empty mask ignores data, but still reports a closed other end.
    closed = None
    while not closed:
        closed = poll.poll(POLL_MS)
        check_alive(parents)


def check_alive(parents: tuple[int, int]) -> None:
    """Raise EOFError if one of these processes has died."""
    if not all(map(is_alive, parents)):
        raise EOFError


def is_alive(pid: int) -> bool:
    """Return True if the process exists and is not a zombie."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b") ")[2][:1] not in b"ZX"
    except OSError:
        # /proc may be mounted so that it hides the process, so test for it with signal 0.
        return not libc.kill(pid, 0)


def set_last_pid(init: int, pid_max: int) -> None:
    """Randomize the next process id in a sandbox, and limit its process ids to `pid_max`.

    `init` is the sandbox's first process. To change these settings, a process must be inside the
    PID namespace and have the capabilities of the namespace's owner, which `MountGuard` has taken.
    This function forks such a process and waits for it to exit. If the kernel refuses, process ids
    simply start at 1.
    """
    machine_limit_fd = os.open(PID_MAX, os.O_RDONLY)
    pid_namespace = os.open(f"/proc/{init}/ns/pid", os.O_RDONLY)
    if libc.setns(pid_namespace, 0) < 0:
        return
    if child := os.fork():
        os.waitpid(child, 0)
        return
    try:
        # `getppid` returns 0 if the parent is in another PID namespace. That proves that this
        # process is inside the sandbox's namespace, so the writes below won't affect the whole
        # machine.
        if os.getppid() == 0:
            # A PID namespace has its own pid_max only from Linux 6.14 on. On older kernels, writing
            # the file would change the limit for the whole machine.
            has_own_limit = not os.path.samestat(os.fstat(machine_limit_fd), os.stat(PID_MAX))
            if pid_max and has_own_limit:
                with open(PID_MAX, "wb") as limit:
                    limit.write(b"%d" % pid_max)
            with open(PID_MAX, "rb") as most, open("/proc/sys/kernel/ns_last_pid", "wb") as last:
                last.write(b"%d" % (int.from_bytes(os.urandom(4)) % int(most.read())))
    finally:
        os._exit(0)


if __name__ == "__main__":
    forbid_imports()
    end = sys.argv.index("--")
    if devices := [word for word in sys.argv[3:end] if word.startswith("/")]:
        protect(devices)
    bwrap, *options = sys.argv[end + 1 :]
    if "--share-net" in options:
        scope_sockets()
    waiting = start_helper(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3 + len(devices) : end])
    os.execv(bwrap, [bwrap, *waiting, *options])
