"""Handles the file system calls of a job's processes that a seccomp filter has paused.

The problem. C code and other programs open files without Python's knowledge. Yet the grid must know
whether a task has appended to a file or overwritten it, in order to merge the tasks' versions. It
also downloads an input only on first use. Until then the file is a *stub*, a sparse placeholder
that would read as zeros. The peer *fills* a stub by giving it its content.

The approach. Each process installs a seccomp filter (`grid.platform.open_filter`), which makes the
kernel pause such calls. The process sends the filter's *listener*, the descriptor from which paused
calls are read, to the fork server that has started it. This module runs in that server's event
loop. `OpenMonitor` receives the calls, and a `_Process` for each listener decides how they end.

A worker starts with the *narrow* filter, which mainly pauses opens that write without truncating.
Each is written to the process's log (`grid.platform.open_log`), and continues. With its first stub,
the worker changes to the *wide* filter, which pauses reads too.

For example, a task opens the stub data.csv. `handle` receives the call, and `_Process.answer`
returns the stub's path instead of answering. `_answer_or_ask_peer` puts the call into `_waiting`
and asks the peer. When the peer is done, `filled` examines the call afresh, finds a normal file,
and resumes it.

Two features save disk space, and account for most of `_Process`:

- Sharing. `watched.root` is the process's own, writable copy of the job's folder, and
  `watched.inputs` has one read-only copy of the inputs for all processes on the machine. Once a
  task has read more than a limit, its opens return those *shared* files, and its own stubs stay
  empty. If it then writes to such a file, its stub is filled and its descriptors are redirected.
- Overlays. `watched.root` may be an overlay mount, whose *lower* layer is `overlays.snapshot`, the
  job's initial files. Before a lower file is written, we *adopt* it: we copy it up into the
  process's own layer, and register the copy. Renames and links are examined too, and a call that
  the overlay would get wrong is refused (see `grid.platform.overlays`).

These rules hold:

- A stub is never read as zeros. If we can't find out which file an `open` means, the call fails.
- An interrupted call is noticed. A signal can withdraw a paused call, which then fails with an
  EINTR that no program expects. The kernel numbers each filter's calls, so the withdrawn one leaves
  a gap. The process asks about that later (see `_on_call`), so that its task can run again.
- Nothing here waits for the peer or for the job's code, because the fork server serves all of the
  job's processes on this machine.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
from collections.abc import Callable, Container, Iterator
from typing import Final, NoReturn

from grid.platform import open_filter, open_log, overlays, paused_call, processes, stubs
from grid.platform.features import O_PATH, read_kernel_file
from grid.platform.open_filter import CHECK_FLAGS, WIDE, Watched
from grid.platform.open_log import Entry
from grid.platform.paused_call import (
    EXECUTE,
    LINK,
    OPEN,
    PATH_BYTES_MAX,
    REMOVE,
    RENAME,
    TRUNCATE,
    PausedCall,
)

FILLS_PER_CALL_MAX: Final = 100
"""A call fails if its file is still a stub after this many answers from the peer. It
needs more than one only if the file is renamed or evicted in the meantime.
"""
LOGGED_MAX: Final = 100_000
"""The number of a log's entries that are remembered in order not to repeat them."""
MESSAGE_BYTES_MAX: Final = 32 * PATH_BYTES_MAX
COPYING_PROGRAMS: Final = ("cp", "mv", "install")
"""These programs refuse a file if `stat` and `fstat` report different inodes, so they never get a
shared file. They are about to make a copy of the same size anyway.
"""
_RENAME_NOREPLACE, _RENAME_EXCHANGE = 1, 2
_WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_BLIND: Final = os.O_TRUNC | os.O_EXCL | O_PATH
"""An open with one of these flags can't read a file's old content."""


class OpenMonitor:
    """Handles the paused calls of the fork server's children, whose ids are in `children`.

    `ask(number, path, keeps_inode)` asks the peer to fill the stub at `path`. When the peer has
    answered, the fork server calls `filled(number)`. `keeps_inode` forbids the peer to replace the
    stub with another file (see `COPYING_PROGRAMS`).

    `refuses(pid, name, access)` hears of each call of a child that keeps a file's content,
    with its access mode, such as O_RDONLY. It says whether the call must fail, because it could
    read a file that was not sent.
    """

    def __init__(
        self,
        poll: select.poll,
        children: Container[int],
        ask: Callable[[int, bytes, bool], None],
        refuses: Callable[[int, str, int], bool],
    ) -> None:
        self._refuses = refuses
        self._poll = poll
        self._children = children
        self._ask = ask
        self._listeners: dict[int, _Process] = {}
        """The process of each listener. A listener stays open while any program has its filter."""
        self._waiting: dict[int, tuple[PausedCall, _Process, int]] = {}
        """The calls that wait for the peer, at most one for each thread of the job.

        The key is the number of the request. The value has the call, its process, and the number of
        fills that were requested for it so far.
        """
        self._last_request_number = 0
        """The number of the latest request to the peer."""
        self.socket, theirs = socket.socketpair(type=socket.SOCK_DGRAM)
        self.connection = theirs.detach()
        """Each child inherits this descriptor, and sends its listener through it."""
        poll.register(self.socket, select.POLLIN)

    def handle(self, descriptor: int, events: int) -> bool:
        """Handle one event from the poll loop. Return False if it is not for this monitor."""
        if descriptor in self._listeners and events & select.POLLIN:
            # A signal can interrupt the call until it is received, so nothing may come before that.
            with contextlib.suppress(OSError):
                call = PausedCall(descriptor, paused_call.receive(descriptor))
                self._on_call(call, self._listeners[descriptor])
        elif descriptor in self._listeners:
            if events & select.POLLHUP:
                self._close(descriptor)
        elif descriptor == self.socket.fileno():
            message, descriptors, _, _ = socket.recv_fds(self.socket, MESSAGE_BYTES_MAX, 1)
            for received_descriptor in descriptors:
                self._on_message(*open_filter.parse(message), received_descriptor)
        else:
            return False
        return True

    def fork(self) -> int:
        """Do what `os.fork` does, but return only when the child has closed the listeners.

        The kernel refuses a process's wide filter while any copy of its narrow filter's listener
        is open. Closing that listener here must therefore close the last copy.
        """
        ours, theirs = socket.socketpair()
        with ours, theirs:
            pid = os.fork()
            if pid == 0:
                for listener in self._listeners:
                    os.close(listener)
            elif self._listeners:
                # Nothing is ever sent. `recv` returns when the child leaves the `with` block, which
                # closes the last copy of `theirs`.
                theirs.close()
                ours.recv(1)
        return pid

    def filled(self, number: int) -> None:
        """Look again at the call for which the peer was asked under this number."""
        self._answer_or_ask_peer(*self._waiting.pop(number))

    def _on_call(self, call: PausedCall, process: _Process) -> None:
        """Answer a call that has just been received, and note any gap in the calls' numbers.

        An `open` with `CHECK_FLAGS` is the query of `open_filter.was_interrupted`. Its answer is
        ECANCELED for yes and ENOENT for no. The query has a number too, so it also reveals whether
        the very last call before it was withdrawn.
        """
        process.was_interrupted |= process.next_id not in (None, call.id)
        process.next_id = call.id + 1
        if call.flags & CHECK_FLAGS != CHECK_FLAGS:
            self._answer_or_ask_peer(call, process, 0)
            return
        # A call that was withdrawn while it waited for the peer leaves no gap, so check those too.
        # `check` raises OSError for a withdrawn call.
        for waiting_call, owner, _ in self._waiting.values():
            with owner.noting_interruption():
                waiting_call.check()
        if call.flags & open_filter.EXCUSE_FLAG:
            process.was_interrupted = False
        call.fail(errno.ECANCELED if process.was_interrupted else errno.ENOENT)

    def _on_message(self, kind: str, watched: Watched, descriptor: int) -> None:
        """Handle a child's message, which comes with one descriptor.

        `watched` describes the child: its process id, its folders and its limits.

        With `NARROW` or `WIDE`, the descriptor is the listener of a new filter. Otherwise the child
        asks whether it may install the wide filter, and the descriptor is a socket for the answer.
        To agree, we close the narrow filter's listener and send a byte. To refuse, we just close
        the socket.

        - `AT_START` means that none of the user's code has run in the child, so we always agree.
        - With `LATER`, we refuse while a program that the child has started may be running, because
          that program would not get the new filter.
        """
        if kind not in (open_filter.AT_START, open_filter.LATER):
            self._listeners[descriptor] = _Process(watched, kind == WIDE, self._refuses)
            self._poll.register(descriptor, select.POLLIN)
            paused_call.tune(descriptor)
            return
        with contextlib.suppress(OSError), socket.socket(fileno=descriptor) as asker:
            if kind == open_filter.AT_START or not self._has_programs(watched.pid):
                for listener, process in list(self._listeners.items()):
                    if process.watched == watched:
                        self._close(listener)
                asker.send(b"1")

    def _has_programs(self, pid: int) -> bool:
        """Return True if a program that this process has started may still be running.

        The fork server inherits orphans. A child that it has not forked itself may therefore stem
        from this process.
        """
        threads = os.listdir(f"/proc/{pid}/task")
        return any(processes.children(int(thread)) for thread in threads) or any(
            orphan not in self._children for orphan in processes.children(os.getpid())
        )

    def _close(self, listener: int) -> None:
        self._poll.unregister(listener)
        del self._listeners[listener]
        os.close(listener)

    def _answer_or_ask_peer(self, call: PausedCall, process: _Process, fills: int) -> None:
        """Answer a call, or ask the peer to fill its stub. `fills` counts the earlier requests."""
        with process.noting_interruption():
            stub_path = process.answer(call)
            if stub_path and fills == FILLS_PER_CALL_MAX:
                call.fail(errno.EIO)
            elif stub_path:
                keeps_inode = call.program in COPYING_PROGRAMS
                self._last_request_number += 1
                self._waiting[self._last_request_number] = call, process, fills + 1
                self._ask(self._last_request_number, os.fsencode(stub_path), keeps_inode)


class _Process:
    """Answers the calls of one worker or of the script's process, and of the programs that it runs.

    `_logged`, `_read_bytes` and `_shared_inputs` describe the current log, which in a worker means
    the current task. `_log_once` resets them together.
    """

    def __init__(
        self, watched: Watched, is_wide: bool, refuses: Callable[[int, str, int], bool]
    ) -> None:
        self.watched = watched
        self._refuses = refuses
        self._table = stubs.Table(watched.stubs) if is_wide and watched.stubs else None
        """The table that says which files are stubs. Under the narrow filter there are none."""
        self._overlays = stubs.Table(watched.stubs).overlays if watched.is_overlay else None
        self._log = open_log.path_for(watched.root)
        self._logged: set[Entry] = set()
        """The entries that the log already has, so that they are not written again."""
        self._read_bytes = 0
        """The total size of the files that the log names as read."""
        self._shared_inputs: set[str] = set()
        """The paths of the shared files that readers have got in place of their own stubs."""
        self.next_id: int | None = None
        """The number that the next call will have unless one is interrupted."""
        self.was_interrupted = False
        """True if the task's result can't be trusted, so that it must run again. Either a signal
        has withdrawn a call, or `_refuse` has failed one. The process hears of both as an
        interruption.
        """

    @contextlib.contextmanager
    def noting_interruption(self) -> Iterator[None]:
        """Handle the OSError of a call that was received, but has been cancelled since.

        Before Linux 5.19, a signal may have cancelled it, which counts as an interruption. On newer
        kernels, its caller must have been killed, and so can't go on with a wrong result.
        """
        try:
            yield
        except OSError:
            self.was_interrupted |= not open_filter.WAITS_KILLABLY

    def answer(self, call: PausedCall) -> str:
        """Answer a call and return "", or leave it paused and return the path of a stub to fill."""
        is_overlay_move = self.watched.is_overlay and call.purpose in (LINK, RENAME)
        needs_content = self._table is not None and call.purpose in (OPEN, EXECUTE, TRUNCATE)
        try:
            if is_overlay_move:
                self._rename_or_link(call)
                return ""
            call.read_path()
            # `file` is a descriptor of the file. If that doesn't exist, it is one of the deepest
            # folder that does, and `missing_suffix` is the rest of the path.
            file, missing_suffix = call.find()
            try:
                path = os.readlink(f"/proc/self/fd/{file}")
                own_path = self._before_move(path)
                if f"{own_path}/".startswith(f"{self.watched.root}/"):
                    if not missing_suffix and self._is_refused(call, own_path):
                        call.fail(errno.EACCES)
                        return ""
                    self._log_call(call, file, own_path, missing_suffix)
                if needs_content and not missing_suffix:
                    return self._answer_open(call, file, path)
            finally:
                os.close(file)
        except (OSError, OverflowError) as error:
            # The call could not be examined. It is resumed only if that can do no harm. A call that
            # needs content might reach a stub and read zeros. If we have merely run out of
            # descriptors, an append would succeed unlogged, and later count as an overwrite.
            # ECANCELED comes from `_refuse`.
            error_number = getattr(error, "errno", None) or errno.EFAULT
            must_fail = error_number in (errno.EMFILE, errno.ENFILE, errno.ECANCELED)
            if needs_content or is_overlay_move or must_fail:
                call.fail(error_number)
                return ""
        call.resume()
        return ""

    def _is_refused(self, call: PausedCall, path: str) -> bool:
        """Return True if a call could reach the content of a file that was not sent."""
        is_open = call.purpose == OPEN and not call.flags & _BLIND
        if not (is_open or call.purpose in (EXECUTE, LINK)):
            return False
        access = call.flags & os.O_ACCMODE if is_open else os.O_RDONLY
        return self._refuses(self.watched.pid, self._name(path), access)

    def _before_move(self, path: str) -> str:
        """Return the path that a file had before its worker moved its folder, if it has done so.

        The worker of a resumable program leaves a link in the place of its folder.
        """
        root = self.watched.root
        if path.startswith(root) or not os.path.islink(root):
            return path
        moved_root = os.readlink(root)
        return root + path.removeprefix(moved_root) if path.startswith(moved_root) else path

    def _rename_or_link(self, call: PausedCall) -> None:
        """Answer a rename or a link in a worker whose folder is an overlay mount.

        The kernel refuses calls that cross the mount's boundary. It would allow them in a plain
        copy if the other path is below `overlays.work`, the parent of all processes' folders.
        """
        assert self._overlays is not None
        root = self.watched.root
        source, target = paths = [*call.both_paths()]
        overlay_paths = [path for path in paths if path.startswith(f"{root}/")]
        if not overlay_paths or not all(path.startswith(self._overlays.work) for path in paths):
            call.resume()
            return
        crosses_mount = len(overlay_paths) == 1
        if call.purpose == LINK:
            # A source that was opened with O_TMPFILE has no name yet, and no origin.
            if crosses_mount or (os.path.lexists(source) and self._overlays.has_origin(source)):
                self._refuse()
            # inotify reports a write under only one of a file's names, so after a link the worker
            # must scan its whole folder for changes.
            open_log.ask_for_scan(root)
            call.resume()
            return
        # `options` has the flags of renameat2. An exchange moves the target too.
        is_exchange = call.options & _RENAME_EXCHANGE
        if call.options & _RENAME_NOREPLACE and os.path.lexists(target):
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
        for path in overlay_paths:
            if (path == source or is_exchange) and os.path.lexists(path):
                self._adopt(path)
        if not crosses_mount:
            call.resume()
        elif is_exchange or overlays.has_hard_links(source) or self._is_in_use(source):
            self._refuse()
        else:
            self._overlays.cross(root, source, target)
            call.fail(0)  # Error number 0 reports success.

    def _adopt(self, path: str) -> None:
        """Adopt an existing file that is about to be written or renamed, or refuse that call."""
        if self._overlays and self._overlays.is_lower(path):
            if os.path.isdir(path) or self._is_in_use(path):
                self._refuse()
            self._overlays.adopt(path)

    def _refuse(self) -> NoReturn:
        """Have the task run again in a plain copy of the folder, and raise OSError for its call.

        The call must fail, because the task could do harm with a wrong view of its files before its
        worker exits. Most tasks also end sooner that way.
        """
        self.was_interrupted = True
        os.close(os.open(overlays.refused_path(self.watched.root), os.O_CREAT, 0o600))
        raise OSError(errno.ECANCELED, os.strerror(errno.ECANCELED))

    def _log_call(self, call: PausedCall, file: int, path: str, missing_suffix: str) -> None:
        """Log how a call uses a file in the process's folder, and adopt a lower file for a write.

        `file` is a descriptor of `path`. If the call's file doesn't exist, they belong to the
        deepest folder that does, and `missing_suffix` is the rest of the path.
        """
        name = os.path.normpath(os.path.join(self._name(path), missing_suffix))
        size = open_log.ABSENT if missing_suffix else os.fstat(file).st_size
        if call.purpose == LINK:
            open_log.ask_for_scan(self.watched.root)
        elif call.purpose == REMOVE and missing_suffix:
            self._log_once(Entry(open_log.REMOVED, name))
        elif (
            _only_reads(call) and not missing_suffix and self._log_once(Entry(open_log.READ, name))
        ):
            self._read_bytes += size
        # These entries say whether a write appends to the file or keeps its content.
        for kind in open_log.kinds_of_open(call.flags, size):
            self._log_once(Entry(kind, name, size))
        is_write = call.flags & _WRITING or call.purpose == TRUNCATE
        if is_write and os.path.isfile(path):
            self._adopt(path)

    def _name(self, path: str) -> str:
        """Return a path relative to the process's copy of the job's folder."""
        return path[len(self.watched.root) + 1 :]

    def _log_once(self, entry: Entry) -> bool:
        """Write an entry to the log, unless it is there already. Return True if it was new."""
        if not os.access(self._log, os.F_OK):
            # A worker deletes its log after each task, so a new task has begun.
            self._logged, self._shared_inputs, self._read_bytes = set(), set(), 0
        key = entry.key
        if key in self._logged:
            return False
        if len(self._logged) >= LOGGED_MAX:
            self._logged.clear()
        self._logged.add(key)
        open_log.add(self._log, entry)
        return True

    def _answer_open(self, call: PausedCall, file: int, path: str) -> str:
        """Answer a call that needs the content of the existing `file` at `path`, and return "".

        If the peer must fill a stub first, leave the call paused and return that stub's path.
        Apart from calls that the kernel will refuse anyway, there are four cases:

        1. The file is not a stub, and the caller gets it.
        2. It is a stub in the snapshot, which must not change. A copy of the stub is filled, and
           the caller reads that.
        3. It is the process's own stub, and `_should_share` holds. The caller reads the shared
           file.
        4. Otherwise the process's own stub is filled, or just emptied if the call truncates it.
        """
        assert self._table is not None
        inputs = self.watched.inputs
        fd_path = f"/proc/self/fd/{file}"
        is_shared = bool(inputs) and path.startswith(f"{inputs}/")
        is_exclusive = call.flags & os.O_EXCL and call.flags & os.O_CREAT
        content = self._table.content_of(file)
        if is_exclusive or (is_shared and call.flags & _WRITING):
            call.resume()  # The kernel will refuse the call.
            return ""
        if self._overlays and call.flags & os.O_NOFOLLOW and os.path.isdir(file):
            # This may be tar, which fails if a folder changes while it is being read. Filling a
            # stub would copy it up and so set the folder's change time, so the entries are copied
            # now.
            self._overlays.copy_entries_up(path)
        if content is None:  # Case 1: the file is not a stub.
            if is_shared and _only_reads(call):
                # The peer turns shared files back into stubs when it needs room. If the call just
                # continued, that could happen between our check and the kernel's own lookup of the
                # path. The caller therefore gets the very file that we checked.
                _answer_with_file(call, fd_path)
            else:
                # A write to a stub passes through this method twice, and this may be the second
                # time. `call.outdates` is then the shared file that earlier readers got in place of
                # the stub, if any (see case 4 below). Those readers would miss the write.
                if call.outdates:
                    self._redirect_readers(call, path)
                call.resume()
            return ""
        if path.startswith(self._table.overlays.snapshot):
            # Case 2: the stub belongs to the lower layer of the overlays.
            stand_in = f"{self._table.overlays.work}.stub-{os.fstat(file).st_ino}"
            with contextlib.suppress(FileExistsError):
                self._table.copy(path, stand_in)
            if not _only_reads(call):
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))
            return self._answer_with_shared(call, fd_path, stand_in)
        # Cases 3 and 4: the stub is in the process's own folder. Either the machine's shared copy
        # is read in its place, or the stub itself must be filled.
        name = os.path.relpath(path, self.watched.script_folder)
        shared_path = f"{inputs}/{name}"
        # `origin` is a checksum of the stub's original name. If the stub was renamed, it doesn't
        # match, and `shared_path` belongs to another file.
        if content.origin == stubs.origin_of(name) and self._should_share(call, file):
            return self._answer_with_shared(call, fd_path, shared_path)
        if shared_path in self._shared_inputs and not _only_reads(call):
            # Earlier readers got the shared copy, and must be redirected once the stub is filled.
            call.outdates = shared_path
        # In an overlay, the stub may still be the lower one, which all workers share and which must
        # not be filled. This is `overlays.adopt` for a descriptor, and does nothing elsewhere.
        self._table.adopt(file)
        if call.flags & os.O_TRUNC and not call.flags & O_PATH:
            # The old content is not needed.
            os.truncate(fd_path, 0)
            self._table.unmark(file)
            return self._answer_open(call, file, path)
        return path

    def _should_share(self, call: PausedCall, file: int) -> bool:
        """Return True if a call should get the shared copy of an input, and leave its stub empty.

        Sharing begins once the task has read more than a limit. It can break programs that inspect
        the descriptor. For example, gzip refuses a file with several links. Three rules help:

        - A file that the job has given a second name is never shared, since the two must match.
        - Programs that care about a file's identity, such as gzip, tar and SQLite, open it with
          O_NOFOLLOW. Such a call gets the higher limit, `copy_bytes_max`.
        - Programs other than Python seldom read many files in one task. They share only a file that
          is by itself more than twice as large as the limit.
        """
        watched = self.watched
        # `share_bytes` is the ordinary limit, and never exceeds `copy_bytes_max`.
        bytes_max = watched.copy_bytes_max if call.flags & os.O_NOFOLLOW else watched.share_bytes
        if not _only_reads(call) or self._read_bytes <= bytes_max:
            return False
        if (status := os.fstat(file)).st_nlink > 1:
            return False
        if call.program.startswith("python"):
            return True
        return status.st_size > 2 * bytes_max and call.program not in COPYING_PROGRAMS

    def _answer_with_shared(self, call: PausedCall, stub_path: str, shared_path: str) -> str:
        """Answer a call with the file at `shared_path`, or return that path if it is still a stub.

        `stub_path` leads to the stub that the call was about to open.
        """
        assert self._table is not None
        with open(shared_path, "rb", buffering=0) as file:
            if self._table.content_of(file.fileno()) is not None:
                return shared_path
            # If a task reads a file and then writes it, the write is merged as an edit, and not as
            # a replacement. The worker learns of reads from inotify, which doesn't watch the shared
            # file, so we cause a read event on the stub.
            with open(stub_path, "rb", buffering=0) as stub:
                stub.read(1)
            self._shared_inputs.add(shared_path)
            _answer_with_file(call, f"/proc/self/fd/{file.fileno()}")
        return ""

    def _redirect_readers(self, call: PausedCall, path: str) -> None:
        """Make the caller's descriptors of a shared input lead to its own file at `path`.

        Memory maps and the descriptors of another process can't be changed, and get a warning.
        """
        for number in _descriptors(call.pid, call.outdates):
            with open(f"/proc/{call.pid}/fdinfo/{number}", "rb") as fdinfo:
                # The text begins with "pos: OFFSET flags: OCTAL".
                _, offset, _, flags, *_ = fdinfo.read().split()
            with open(path, "rb", buffering=0) as file:
                file.seek(int(offset))
                call.replace(number, file.fileno(), int(flags, 8))
        if self._is_in_use(call.outdates):
            self._log_once(Entry(open_log.STALE, self._name(path)))

    def _is_in_use(self, path: str) -> bool:
        """Return True if the watched process or one of its programs holds anything at or below
        `path`, as a descriptor, a memory map or its working folder.
        """
        mentions = [os.fsencode(path + end) for end in ("/", "\n", " (deleted)\n")]
        for pid in filter(str.isdigit, os.listdir("/proc")):
            # The watched process has marked itself and its descendants with its id.
            if self.watched.pid in (int(pid), processes.mark_of(int(pid))):
                links = "".join(f"{target}\n" for target in _open_paths(int(pid)).values())
                # The kernel escapes a newline in a mapped file's name.
                maps = read_kernel_file(f"/proc/{pid}/maps").replace(b"\\012", b"\n")
                if any(each in os.fsencode(links) + maps for each in mentions):
                    return True
        return False


def _open_paths(pid: int) -> dict[str, str]:
    """Return the paths of a process's descriptors and working folder, under keys such as "fd/3"
    and "cwd". A process that has ended has none.
    """
    paths = {}
    with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        for link in ("cwd", *(f"fd/{number}" for number in os.listdir(f"/proc/{pid}/fd"))):
            with contextlib.suppress(OSError):
                paths[link] = os.readlink(f"/proc/{pid}/{link}")
    return paths


def _descriptors(pid: int, path: str) -> list[int]:
    """Return the descriptors by which a process has a regular file open."""
    return [
        int(link.removeprefix("fd/"))
        for link, target in _open_paths(pid).items()
        if target.removesuffix(" (deleted)") == path
    ]


def _only_reads(call: PausedCall) -> bool:
    return call.purpose == OPEN and not call.flags & (_WRITING | O_PATH)


def _answer_with_file(call: PausedCall, path: str) -> None:
    """Answer a call of `open` with a descriptor of the file at `path`."""
    descriptor = os.open(path, call.flags & ~os.O_NOFOLLOW)
    try:
        call.succeed(descriptor)
    finally:
        os.close(descriptor)
