"""Reads the stacks that a job's process has written, and keeps what is of use to the job's author.

`child/stacks.py` explains how the process writes them. The process is untrusted. Its text therefore
has a size limit and loses its control characters, and the file names in it open nothing but the
job's own files.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from grid.ipc import patterns, wire
from grid.platform import resources
from grid.platform.memory import anonymous_file
from grid.protocol.reports.stacks import MAIN, Frame, Process, Thread
from grid.storage import trees
from grid.worker.child.stacks import END

FILE_BYTES: Final = 256 << 10
"""The size of a stack file, which is enough for about 2,000 frames."""
TEXT_CHARS_MAX: Final = 200
"""The length to which a name or a line of source code is cut."""
SOURCES_MAX: Final = 20
SOURCE_BYTES_MAX: Final = 1 << 20
"""The number and size of the source files that are read for one process, in the peer's thread."""

_OWN_CODE: Final = sys.modules["grid"].__path__[0] + os.sep
# These match the parts of a dump in the format of `faulthandler` (see `_parse`).
_THREAD: Final = re.compile(r"(?:Current t|T)hread 0x\w+(?: \[(.*)\])? \(most recent call first\):")
_FRAME: Final = re.compile(r'  File "(.{1,4096})", line (\d{1,9}|\S+) in (.*)')
_ESCAPE: Final = re.compile(r"\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5})")
# A finished dump ends with `END`, or with the dots by which `faulthandler` cuts it short.
_ENDINGS: Final = (END, "\n  ...\n", "\n...\n")
_LAST_FRAME: Final = re.compile(r'/child/bootstrap\.py", line \d+ in <module>\n\Z')
# These match the files of packages and of the standard library, and capture a short name.
_PACKAGE: Final = re.compile(r"/((?:site|dist)-packages/.*)")
_STANDARD: Final = re.compile(r"/(python3\.\d+t?/(?!(?:site|dist)-packages/).*)|^(<frozen .*)")
_MOVED_FOLDER: Final = re.compile(rf"^.*?/{patterns.command_folder(0)}(?=/)")
"""Matches the path of the job's folder in a single resumable program."""
_STARTERS: Final = re.compile(
    r".*/threading\.py (_bootstrap|_bootstrap_inner|run)|<frozen runpy> .*"
)
"""The frames with which every thread or every `python -m` begins, as "FILE FUNCTION"."""
_WAIT: Final = (f"{_OWN_CODE}api/channel/reading.py", "wait")
"""The function in which every thread waits for the grid."""
_WAITS: Final = {
    "api/stages/map_stage.py": "the results of grid.map",
    "api/stages/submit_stage.py": "the results of submitted calls",
}
"""The things that a thread may wait for, by the file of ours through which it has come to wait."""


class StackFile:
    """The peer's end of one process's stack file. The two ends share the file's position."""

    def __init__(self, setup: wire.Setup, code: str) -> None:
        """`setup` is the process's own, and `code` is the folder of the job's original files."""
        self.fd = anonymous_file("stack", fixed_size=FILE_BYTES)
        self._setup = setup
        self._code = code
        self._last = ""
        """The text that the file had when it was closed."""

    def clear(self) -> None:
        """Discard what the process has written so far."""
        if self.fd >= 0:
            os.lseek(self.fd, 0, os.SEEK_SET)

    def close(self) -> None:
        """Close the file, but keep its text for `threads`. A second call does nothing."""
        if self.fd >= 0:
            self._last = self._text()
            os.close(self.fd)
            self.fd = -1

    @property
    def is_complete(self) -> bool:
        """True if the process has finished a dump."""
        # `faulthandler` marks no end, but its last line is the main thread's oldest frame.
        text = self._text()
        return len(text) == FILE_BYTES or text.endswith(_ENDINGS) or bool(_LAST_FRAME.search(text))

    def threads(self) -> list[Thread]:
        """Return the user's threads in the dump, with the main thread first."""
        sources: dict[str, list[bytes]] = {}
        # Threads with identical stacks become one entry with a count, except the main thread.
        distinct: dict[object, Thread] = {}
        for thread in filter(_hide_own_frames, _parse(self._text())):
            first = distinct.setdefault((thread.name == MAIN, thread.frames), thread)
            first.count += first is not thread
        for thread in distinct.values():
            thread.frames = tuple(self._for_display(frame, sources) for frame in thread.frames)
        return sorted(distinct.values(), key=lambda thread: thread.name != MAIN)

    def processes(self, pid: int) -> list[Process] | None:
        """Return `Stack.processes`, given the id of this file's process."""
        if self._setup.kind is not wire.JobKind.COMMANDS or not pid:
            return None
        found = resources.descendants(pid)
        return [Process(each, _printable(name), state) for each, name, state in found]

    def _text(self) -> str:
        if self.fd < 0:
            return self._last
        size = min(os.lseek(self.fd, 0, os.SEEK_CUR), FILE_BYTES)
        return os.pread(self.fd, size, 0).decode("ascii", "replace")

    def _for_display(self, frame: Frame, sources: dict[str, list[bytes]]) -> Frame:
        """Return a frame with a short file name, and with its source if the file is the job's."""
        file = os.path.normpath(frame.file)
        source = ""
        setup = self._setup
        # A resumable program works in its worker's folder under another path.
        if setup.is_resumable:
            file = _MOVED_FOLDER.sub(lambda _: setup.code, file)
        # `setup.code` is the process's own copy of the job's files. With `python job.py` it is "",
        # and the process uses the script's folder. Source lines come from the originals in `_code`,
        # if there are any.
        root = setup.code or os.path.dirname(setup.script)
        if root and file.startswith(root + os.sep):
            if file not in sources and len(sources) < SOURCES_MAX:
                sources[file] = _source_lines(self._code or root, file.removeprefix(root))
            line = b"".join(sources.get(file, [])[frame.line - 1 : frame.line])
            source = line.strip()[: 4 * TEXT_CHARS_MAX].decode(errors="replace")
            file = os.path.relpath(file, setup.workdir) if setup.code else file
        elif found := _PACKAGE.search(file) or _STANDARD.search(file):
            file = found[1] or found[2]
        return Frame(
            _printable(file[-TEXT_CHARS_MAX:]), frame.line, frame.function, _printable(source)
        )


def _parse(text: str) -> list[Thread]:
    """Return the threads of the first dump in `text`, with all their frames, the oldest first.

    A thread looks like this in the dump. Its name is optional, and "  ..." stands for more frames:

        Thread 0x7f3a [MainThread] (most recent call first):
          File "/work/job.py", line 7 in fit
    """
    threads: list[Thread] = []
    frames_by_thread: list[list[Frame]] = []
    lines = text.partition(END)[0].split("\n")
    for line in lines:
        if header := _THREAD.fullmatch(line):
            threads.append(Thread(_printable(_unescaped(header[1] or "")), ()))
            frames_by_thread.append([])
        elif threads and (call := _FRAME.fullmatch(line)):
            line_number = int(call[2]) if call[2].isdigit() and len(call[2]) < 10 else 0
            function = _printable(_unescaped(call[3]))
            frames_by_thread[-1].append(Frame(_unescaped(call[1]), line_number, function, ""))
        elif threads and line == "  ...":
            threads[-1].is_cut = True
    for thread, frames in zip(threads, frames_by_thread, strict=True):
        thread.frames = tuple(reversed(frames))
    # `faulthandler` puts the main thread last, or writes "..." if there are too many threads.
    if threads and threads[0].name != MAIN and "..." not in lines:
        threads[-1].name = MAIN
    return threads


def _hide_own_frames(thread: Thread) -> bool:
    """Remove peergrid's frames from a thread. Return False if the thread itself is peergrid's."""
    frames = thread.frames
    peergrid_files = [
        frame.file.removeprefix(_OWN_CODE) for frame in frames if _is_peergrid_frame(frame)
    ]
    calls = [(frame.file, frame.function) for frame in frames]
    # Of a thread that waits for the grid, show the calls up to the wait, and what it waits for.
    if _WAIT in calls:
        frames = frames[: calls.index(_WAIT)]
        thread.waits_for = next(
            (_WAITS[file] for file in peergrid_files if file in _WAITS), "the grid"
        )
    thread.frames = tuple(
        frame
        for frame in frames
        if not _is_peergrid_frame(frame)
        and not _STARTERS.fullmatch(f"{frame.file} {frame.function}")
    )
    has_user_code = any(not _STANDARD.search(frame.file) for frame in thread.frames)
    return thread.name == MAIN or has_user_code or not peergrid_files


def _is_peergrid_frame(frame: Frame) -> bool:
    return frame.file.startswith(_OWN_CODE)


def _source_lines(folder: str, name: str) -> list[bytes]:
    """Return the lines of a file below `folder`, without following links. Errors give []."""
    parent, base = os.path.split(name)
    with (
        suppress(OSError, ValueError),
        # With `needed=0`, the permissions of the folders on the way are left unchanged.
        trees.opened(Path(folder), parent, needed=0) as inside,
        trees.open_file(inside, base) as file,
    ):
        return file.read(SOURCE_BYTES_MAX).splitlines()
    return []


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda found: chr(int(found[0][2:], 16)), text)


def _printable(text: str) -> str:
    return "".join(c if c.isprintable() else "�" for c in text[:TEXT_CHARS_MAX].expandtabs(1))
