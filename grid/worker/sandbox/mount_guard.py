"""Keeps the machine's later mounts from undoing a sandbox's protections.

A *share* is a folder that the machine's owner shows to jobs with `--share`. For example, /data is
shared read-only, and /data/x is mounted while a job runs. The job must see /data/x, but read-only.

The problem. bubblewrap lets each later mount of the machine appear in the sandbox by itself, which
is called propagation. Such a mount has the flags that it has outside. Below a read-only share it is
therefore writable, and it may cover a folder that the sandbox hides. The automounter makes such
mounts all the time, so they can't simply be left out.

The approach. A process outside the sandbox switches propagation off before the job starts. It then
watches the machine's mounts, and copies each new one into the sandbox with the flags of the folder
that it lies in. A copy is read-only before the job can reach it. It needs Linux 5.3. On older
kernels, a sandbox keeps the mounts that it had at its start.

`launcher.py` drives a `MountGuard` through these steps:

1. `take_capabilities` gains the right to change the sandbox's mounts.
2. `is_setting_up` is polled until bubblewrap has made them all.
3. `stop_propagation` cuts the sandbox off from later mounts, and corrects those that slipped in.
4. `follow` copies new mounts for as long as the job runs, if the sandbox has shares.

The process switches between two mount namespaces with `setns`. *Inside* is the sandbox's.
*Outside* is one of its own, which receives the machine's mounts but passes none back. A new mount
is cloned and given its flags outside (`_copy`), and only then attached inside (`_attach`).

The copy must be quick. When a job's access wakes the automounter, the mount appears only on the
machine at first. The kernel repeats the job's lookup up to 40 times, asking the automounter each
time, and then fails with ELOOP. The copy arrives before that.

A share is *unanswered* if its file server, such as an NFS server, was silent when the sandbox
started. Bubblewrap would hang on it, and so leaves it out. It is copied in the same way once the
server answers. Until then, a FUSE file system that nobody serves stands in for it, so that an
access waits as it would outside (`_mount_placeholder`).

This module runs in the helper process of `launcher.py`, and imports only the standard library. Its
functions can import nothing, not even a codec (see `launcher.forbid_imports`).
"""

import ctypes
import os
import select
import struct
from errno import EACCES, EINVAL, ENOENT, ESTALE

# These are Linux's constants. OPEN_TREE, MOVE_MOUNT and PIDFD_OPEN are numbers of system calls.
CLONE_NEWNS, CLONE_NEWUSER, NS_GET_USERNS = 0x20000, 0x10000000, 0xB701
MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_REMOUNT = 1, 2, 4, 8, 32
MS_BIND, MS_REC, MS_PRIVATE, MS_SLAVE = 1 << 12, 1 << 14, 1 << 18, 1 << 19
OPEN_TREE, MOVE_MOUNT, PIDFD_OPEN, MNT_DETACH = 428, 429, 434, 2
OPEN_TREE_CLONE, MOVE_MOUNT_F_EMPTY_PATH, AT_FDCWD = 1, 4, -100
AT_EMPTY_PATH, AT_RECURSIVE = 0x1000, 0x8000
PR_SET_PDEATHSIG, SIGKILL, FUSE_INIT = 1, 9, 26
READ_ONLY, WRITABLE, OTHER = "r", "w", "o"
"""The *kinds* of mount. A *plan* lists the mounts that bubblewrap is told to make, each as the
letter of its kind and a path, such as "r/usr". `READ_ONLY` and `WRITABLE` show the machine's own
file or folder at that path. `OTHER` is anything else, such as a hidden folder, and no later mount
is copied into it.
"""
SHARE, UNANSWERED = "s", "u"
"""Further letters in a plan. `SHARE` marks each share. `UNANSWERED` marks a mount that bubblewrap
has left out, because a file server doesn't answer.
"""
STAGING = "/dev/shm"
"""The place in this process's own namespace at which a copy gets its flags."""

libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int) -> int:
    """Return the result of a call of the C library. Raises OSError if the call has failed."""
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def mount(path: str, flags: int, source: str = "", options: str = "") -> int:
    """Call mount(2) and return its result. A new file system has the type `source`."""
    name = os.fsencode(source)
    return int(libc.mount(name, os.fsencode(path), name, ctypes.c_ulong(flags), options.encode()))


def is_within(path: str, folder: str) -> bool:
    """Return True if `path` is `folder` or lies inside it."""
    return f"{path}/".startswith(folder.rstrip("/") + "/")


def read_table(table: int) -> dict[str, list[bytes]]:
    """Return the fields of each line of an open mountinfo file, by mount point.

    Field 2 is the device, field 4 the mount point, and field 5 the options, such as `rw,nosuid`.
    """
    with open(table, "rb", closefd=False) as file:
        file.seek(0)
        rows = [line.split() for line in file]
    return {_unescape(row[4]): row for row in rows}


def _unescape(path: bytes) -> str:
    """Decode a path in which the kernel wrote some bytes as a backslash and three octal digits."""
    first, *escaped = path.split(b"\\")
    rest = (bytes([int(part[:3], 8)]) + part[3:] for part in escaped)
    return os.fsdecode(first + b"".join(rest))


class MountGuard:
    """Guards the sandbox whose first process is `init`. The methods raise OSError."""

    def __init__(self, init: int, plan: list[str]) -> None:
        self.has_shares = any(word[0] == SHARE for word in plan)
        self._kinds = {"/": OTHER}
        self._kinds |= {word[1:]: word[0] for word in plan if word[0] not in (SHARE, UNANSWERED)}
        """The kind of each planned mount, by path. `_kind_at` ends at the entry for "/"."""
        self._unanswered = [word[1:] for word in plan if word[0] == UNANSWERED]
        self._copied_paths: set[str] = set()
        """The paths at which `_copy_new_mounts` has attached a copy."""
        self._init = init
        self._inside_ns = self._inside_mountinfo = self._outside_ns = self._outside_mountinfo = -1
        """The descriptors of the two mount namespaces, and of the mountinfo file of each."""

    def take_capabilities(self) -> None:
        """Enter the user namespace that owns the sandbox, in which its creator may do anything."""
        self._inside_ns = os.open(f"/proc/{self._init}/ns/mnt", os.O_RDONLY)
        checked(libc.setns(libc.ioctl(self._inside_ns, NS_GET_USERNS), CLONE_NEWUSER))
        self._enter_own_namespace()

    def _enter_own_namespace(self) -> None:
        """Create and enter the outside namespace, which receives the machine's new mounts.

        The machine's own namespace won't do, because cloning a mount needs capabilities over the
        namespace that has it.
        """
        checked(libc.unshare(CLONE_NEWNS))
        checked(mount("/", MS_REC | MS_SLAVE))
        self._outside_ns = os.open("/proc/self/ns/mnt", os.O_RDONLY)
        self._outside_mountinfo = os.open("/proc/self/mountinfo", os.O_RDONLY)

    def is_setting_up(self) -> bool:
        """Return True until bubblewrap gives up its capabilities, which follows its last mount."""
        with open(f"/proc/{self._init}/status", "rb") as file:
            return b"CapEff:\t0000000000000000" not in file.read()

    def stop_propagation(self) -> None:
        """End the propagation of mounts into the finished sandbox, and copy those that it lacks."""
        self._inside_mountinfo = os.open(f"/proc/{self._init}/mountinfo", os.O_RDONLY)
        checked(libc.setns(self._inside_ns, CLONE_NEWNS))
        checked(mount("/", MS_REC | MS_PRIVATE))
        for path, row in read_table(self._inside_mountinfo).items():
            # Two kinds of mount may be wrongly writable: one that propagated into a read-only
            # folder during the setup, and one in an unanswered share, which bubblewrap left alone.
            # `row[5]` holds the mount's options.
            is_in_unanswered_share = any(is_within(path, share) for share in self._unanswered)
            if row[5].startswith(b"rw") and (
                is_in_unanswered_share or self._kind_at(path) == READ_ONLY
            ):
                _restrict(path, row, READ_ONLY)
        for path in self._unanswered:
            self._mount_placeholder(path)
        self._copy_new_mounts()
        checked(libc.setns(self._outside_ns, CLONE_NEWNS))

    def follow(self) -> None:
        """Copy the machine's new mounts until the sandbox has ended."""
        _close_all_but(
            self._inside_ns, self._inside_mountinfo, self._outside_ns, self._outside_mountinfo
        )
        # A pidfd becomes readable when its process exits. mountinfo signals a change with POLLPRI.
        poll = select.poll()
        poll.register(init_fd := checked(libc.syscall(PIDFD_OPEN, self._init, 0)), select.POLLIN)
        poll.register(self._outside_mountinfo, select.POLLPRI)
        while init_fd not in dict(poll.poll()):
            self._copy_new_mounts()

    def _kind_at(self, path: str) -> str:
        """Return the kind of the innermost planned mount that `path` lies in."""
        while path not in self._kinds:
            path = os.path.dirname(path)
        return self._kinds[path]

    def _planned_below(self, path: str) -> list[str]:
        """Return the paths of the planned mounts strictly below `path`, outer ones first."""
        return sorted(each for each in self._kinds if each != path and is_within(each, path))

    def _copy_new_mounts(self) -> None:
        """Copy the machine's new mounts into the sandbox, and drop the copies of removed ones."""
        outside = read_table(self._outside_mountinfo)
        inside = read_table(self._inside_mountinfo)
        checked(libc.setns(self._inside_ns, CLONE_NEWNS))
        # 1. Unmount the copies whose originals are gone, inner ones first.
        for path in sorted(self._copied_paths - outside.keys(), reverse=True):
            # A copy keeps its disk in use. The call fails if the job is using it too.
            if libc.umount2(os.fsencode(path), 0) == 0:
                self._copied_paths.remove(path)
        # 2. Copy each mount that the sandbox lacks, if it lies in a folder that the job may see.
        for path, row in outside.items():
            # Another device (field 2) at a known mount point is a new mount too.
            is_new = path not in inside or inside[path][2] != row[2]
            if not is_new or self._kind_at(path) == OTHER:
                continue
            # The copy must not cover a folder that is hidden or has other rights.
            if not self._planned_below(path):
                try:
                    self._attach(self._copy(path), path)
                except OSError:
                    continue
                self._copied_paths.add(path)
                # The copy has brought along the mounts below `path`, which need no second copy.
                inside = read_table(self._inside_mountinfo)

    def _copy(self, path: str) -> int:
        """Return a detached copy of the mounts at and below `path`, with the flags of its place.

        The result is a descriptor for `_attach`. It includes the planned mounts below `path`, such
        as a hidden subfolder, so that the job never sees the copy without them.

        mount(2) can change only mounts that are attached somewhere, so there are three steps:

        1. Clone the mounts to `STAGING` in the outside namespace, where the job can't see them.
        2. Stop their propagation, add the planned mounts below them, and restrict each one's flags.
        3. Clone the result, and clear `STAGING` for the next copy.
        """
        checked(libc.setns(self._outside_ns, CLONE_NEWNS))
        folder = os.open(path, os.O_PATH)  # type: ignore[attr-defined, unused-ignore]
        try:
            # In a writable share, the job could have replaced a part of the path with a link.
            if os.readlink(f"/proc/self/fd/{folder}") != path:
                raise OSError(f"{path} leads through a symbolic link")
            _move(_clone(folder, b""), STAGING)
        finally:
            os.close(folder)
        try:
            checked(mount(STAGING, MS_REC | MS_PRIVATE))
            for inner in self._planned_below(path):
                _mount_inner(STAGING + inner.removeprefix(path), self._kinds[inner])
            for place, row in read_table(self._outside_mountinfo).items():
                if is_within(place, STAGING):
                    _restrict(place, row, self._kind_at(path + place.removeprefix(STAGING)))
            return _clone(AT_FDCWD, STAGING.encode())
        finally:
            libc.umount2(STAGING.encode(), MNT_DETACH)

    def _attach(self, copy: int, path: str) -> None:
        checked(libc.setns(self._inside_ns, CLONE_NEWNS))
        _move(copy, path)

    def _mount_placeholder(self, share: str) -> None:
        """Make accesses to an unanswered share wait, and fork a process that copies it later.

        Without FUSE, an access fails until then, because bubblewrap's folder has no permissions.
        The job is then warned (see `shares.job_warnings`).
        """
        # The FUSE device is opened outside, and mounted inside. Neither call is `checked`, because
        # the share must still be copied on a machine without FUSE.
        checked(libc.setns(self._outside_ns, CLONE_NEWNS))
        fuse = libc.open(b"/dev/fuse", os.O_RDWR)
        checked(libc.setns(self._inside_ns, CLONE_NEWNS))
        # A share needs a placeholder only if its parent folder isn't the machine's own. Within
        # another share, the job reaches the silent server through that one, and so waits anyway.
        if self._kind_at(os.path.dirname(share)) == OTHER:
            options = f"fd={fuse},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}"
            # With `default_permissions`, an access waits in the permission check, before it locks
            # the folder. Otherwise its lock would keep us from mounting the real share there.
            mount(share, MS_RDONLY | MS_NOSUID | MS_NODEV, "fuse", f"{options},default_permissions")
        if os.fork():
            libc.close(fuse)
            return
        # This is the new process. `_copy` blocks until the file server answers, so it needs its own
        # namespace and `STAGING`. Once the share covers the placeholder, `_send_back` makes the
        # waiting accesses start over, and they find the share.
        try:
            libc.prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(SIGKILL))
            checked(libc.setns(self._outside_ns, CLONE_NEWNS))
            _close_all_but(self._inside_ns, fuse)
            self._enter_own_namespace()
            self._attach(self._copy(share), share)
            _send_back(fuse)
        finally:
            os._exit(0)


def _clone(folder: int, name: bytes) -> int:
    """Return a descriptor of a detached copy of a tree of mounts (see open_tree(2))."""
    flags = OPEN_TREE_CLONE | AT_EMPTY_PATH | AT_RECURSIVE
    return checked(libc.syscall(OPEN_TREE, folder, name, flags))


def _move(clone: int, path: str) -> None:
    """Mount a result of `_clone` at `path`, and close it."""
    try:
        place = AT_FDCWD, os.fsencode(path)
        checked(libc.syscall(MOVE_MOUNT, clone, b"", *place, MOVE_MOUNT_F_EMPTY_PATH))
    finally:
        os.close(clone)


def _mount_inner(path: str, kind: str) -> None:
    """Repeat a planned mount within a staged copy, unless its path is missing there.

    A mount of the kind `OTHER` hides the folder under an empty tmpfs. Any other binds the folder
    onto itself, so that `_restrict` can give it flags of its own.
    """
    result = (
        mount(path, MS_RDONLY, "tmpfs") if kind == OTHER else mount(path, MS_BIND | MS_REC, path)
    )
    if ctypes.get_errno() != ENOENT:
        checked(result)


def _restrict(path: str, row: list[bytes], kind: str) -> None:
    """Give a mount the flags that bubblewrap gives to one of this kind, and keep its own.

    `row` is the mount's entry from `read_table`, so `row[5]` holds its current options.
    """
    flags = MS_REMOUNT | MS_BIND | MS_NOSUID | MS_NODEV
    flags |= MS_RDONLY if kind == READ_ONLY or row[5].startswith(b"ro") else 0
    flags |= MS_NOEXEC if b"noexec" in row[5] else 0
    # These errors mean that this process can't reach the mount, or that another mount covers it.
    # They are harmless, because the job can't reach it either.
    if mount(path, flags) < 0 and ctypes.get_errno() not in (ENOENT, EACCES, EINVAL):
        checked(-1)  # This raises the OSError for the current errno.


def _send_back(fuse: int) -> None:
    """Serve a placeholder that the real share now covers, by failing each request with ESTALE.

    The kernel then looks the request's path up once more, and finds the share.
    """
    while request := os.read(fuse, 1 << 17):
        # A request begins with its length, opcode and id. An answer has a 16-byte header with its
        # length, a negated errno and that id.
        opcode, number = struct.unpack_from("4xIQ", request)
        # The kernel holds all other requests back until we name a protocol version, here 7.22.
        body = struct.pack("II16x", 7, 22) if opcode == FUSE_INIT else b""
        answer = struct.pack("IiQ", 16 + len(body), 0 if body else -ESTALE, number) + body
        libc.write(fuse, answer, len(answer))


def _close_all_but(*kept: int) -> None:
    """Close all descriptors except `kept`.

    The peer waits for end-of-file on some that this process has inherited, and would not get it
    while they are open here.
    """
    lowest = 0
    for each in [*sorted(kept), os.sysconf("SC_OPEN_MAX")]:
        if each > lowest:
            os.closerange(lowest, each)
        lowest = each + 1
