"""Sends files from a sandbox's /tmp and home to the job's script, if tasks leave them there.

The problem. A job runs in one sandbox on each machine. The sandbox has its own /tmp, /var/tmp and
home, called its private folders, and they are deleted when the job ends. Scripts often write real
results there, so those files must be returned to the user, while scratch files should not be.
Unlike the job's folder, the private folders are shared by all workers of the sandbox, and inotify
doesn't say which process wrote a file.

The approach. After a task, the worker looks at the private files that have changed, and attaches
their new bytes to the task's result. The script's process reassembles the files (`leftovers.py`).
The workers of a sandbox coordinate through a shared journal file, which numbers the versions of
each file and counts the bytes that have been sent. A task "holds" a file when it opens the file for
writing or names it in a command line. A task also holds each folder that it creates
(`tmp_hooks.py`). A hold is a lock that other workers can see, and it lasts until the task's files
are collected.

The invariant. Each result accounts for all bytes that its task may have written. It therefore
includes every file that changed while the task ran, except files that another task holds, directly
or through a folder. A worker can't omit a file just because another task's result includes it,
since that result may be discarded.

An example. Tasks A and B run at the same time in one sandbox. A opens /tmp/a.csv from Python, so it
holds that file, and only A's result includes it. A C library in B writes /tmp/b.bin, which no task
holds. Both results may include b.bin, and the script sees from the version numbers that they
describe the same file.

This file has two parts. `Private` says which files can be returned at all. `Journal` says which of
their bytes go into one result. A worker calls `Journal.skip` before a task, `hold` and `removed`
during it, and `take` after it.

Further rules:

- The bytes that a sandbox sends are limited. A file over the limit is reported without its data, so
  that the script knows what is missing.
- A task reports the files that it has removed. An interrupted run of the same task may have left
  those files behind in another sandbox, and the script needs to know that they are obsolete.
- Libraries' own files are not returned. These are the well-known caches, installed packages, and
  hidden folders (names that start with a dot) that the job's own code has not mentioned in a path.
  That is a guess, so the job names what it leaves in the home, except for caches and histories.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import json
import os
import re
import stat
import time
import zlib
from collections.abc import Callable, Iterator
from os import listdir, lstat  # These are the functions without the grid's patches.
from typing import Final, NamedTuple

from grid.api.folders import changes, real_paths
from grid.api.folders.watcher import Watch
from grid.api.patches import exists
from grid.ipc import patterns, wire
from grid.platform import disk_use
from grid.platform.files import SHARED_MEMORY

SENT_BYTES_MAX: Final = 512 << 20
"""The total number of new bytes that one sandbox may send.

There is a limit because the files may be mere temporary data. A single file may use only a quarter
of the remaining allowance, so that smaller files still fit afterwards.
"""
SMALL_BYTES: Final = 4 << 10
"""The size up to which a file is always sent in full, without counting against any limit."""
REPEATED_BYTES_MAX: Final = 1 << 30
"""The total number of repeated bytes that one sandbox may send. A byte is repeated if an earlier
result has included it. Without a limit, a shared file would be sent once for each worker.
"""
HELD_MAX: Final = 1000
"""The maximum number of paths that one task can hold. The kernel keeps locks in a list, so locking
becomes slow when there are many.
"""
CACHES: Final = r"__pycache__|\.(cache|ccache|npm|nv|triton|cupy|(mypy|pytest|ruff)_cache)"
"""A pattern for the names of well-known caches, which are neither returned nor named."""
RUNTIME_FILES: Final = r"(hsperfdata|torchinductor)_.*|(ompi|pmix)\..*"
"""A pattern for the names under which libraries keep their working files in /tmp."""
INSTALLED: Final = ".git", "site-packages", "conda-meta", "pyvenv.cfg"
"""The parts of clones and environments that are never returned."""
DATASETS: Final = (
    r".*?/((scikit_learn|nltk|nilearn|mne|seaborn|gensim)[-_]data"
    r"|tensorflow_datasets|tfhub_modules)/"
)
"""A pattern for the start of a file's name in a folder to which a library downloads data sets.

Users keep results there too, so the files are returned. But downloads are often huge, so those that
don't fit are only named, and fail no job.
"""
DATASET_BYTES_MAX: Final = 128 << 20
"""The number of bytes that one sandbox returns from `DATASETS`. The rest is for other files."""
HISTORIES: Final = (
    r"\.((bash|z?sh|ash|yash|python|node_repl|psql|mysql|sqlite|gdb|pdb|duckdb)_history"
    r"|R?history|histfile|viminf[a-z]|lesshs[tQ])((-\d+)?\.tmp|\.new|\.LOCK)?"
)
"""A pattern for the files in which programs record what a user of `grid shell` has typed, and for
their temporary copies. They are neither returned nor named.
"""
EDITOR_SERVERS: Final = (
    r"\.((vscode|vscodium|openvscode|cursor|windsurf|positron|trae|kiro|antigravity|void)-server"
    r"(-insiders)?|vscode-remote|zed_server)"
)
"""A pattern for the folders in the home into which editors install their servers over ssh."""
EDITOR_FILES: Final = (
    rf"home/({EDITOR_SERVERS}|\.vscode/cli|\.(config|local/share)/(JetBrains|zed)"
    r"|\.java/\.userPrefs)(/|$)"
)
"""A pattern for the start of the names of editors' files, which are neither returned nor named."""
SETTINGS: Final = (
    r"home/\.(config/|local/share/)?(ipython|jupyter|matplotlib|keras/keras\.json)(/|$)"
)
"""A pattern for the start of the names of the settings that well-known tools write when they start.
They are not named as left behind, but a job whose own code names their folder gets them back.
"""
OMITTED_MAX: Final = 1000
"""The maximum number of paths that a process remembers in order to name them as left behind."""
CACHE_HINT_BYTES: Final = 200_000_000
"""A job that leaves more than this in its private ~/.cache is told of `--cache`."""
PAUSE_PER_MEASUREMENT: Final = 100
"""The pause between two measurements of ~/.cache is this multiple of the time that one takes."""


class Version(NamedTuple):
    """One version of a file in a private folder, as a worker saw it.

    This class is sent as JSON and pickled in checkpoints, so its name and fields must not change.
    """

    sandbox: str
    name: str
    number: int
    """The version number, which increases within a sandbox. It is the size that the journal had
    just before this version was first recorded.
    """
    base: int
    """The number of the last version that rewrote the file. All later versions only appended to the
    file. Two versions with the same `base` therefore share the bytes of the shorter one.
    """
    size: int = -1
    """The file's size in bytes, or -1 if the file was removed."""
    start: int = 0
    """The offset of the first new byte. In the journal, a byte is new if no worker has seen it. In
    a result, a byte is new if the result's worker hasn't reported it before.
    """
    checksum: int = -1
    """The CRC-32 of the contents, or -1 if the file is too large to send or can't be read."""
    mode: int = 0
    time_ns: int = -1
    """The modification time, or -1 if the file was modified during the clock tick in which the
    worker examined it. Such a file could change again without getting a new time.
    """
    changed_ns: int = 0
    """The modification time, even if `time_ns` is -1."""
    held: bool = False
    """True if a task held the file and has finished. The file is then not the scratch file of a
    running task.
    """


class Leftover(NamedTuple):
    """A task's change to a file in a private folder."""

    name: str
    version: Version | None = None
    """The file's new version, or None if the task has removed the file."""
    data: bytes = b""
    """The file's last bytes. They are all of them, unless the earlier ones were already sent, or
    the file is too large to send.
    """


class Private:
    """The private folders of this process's sandbox.

    Paths differ between machines, so each file also has a name that is the same everywhere, such as
    "tmp/a.csv" or "home/a.csv".
    """

    def __init__(self, setup: wire.Setup, sandbox: wire.SandboxInfo) -> None:
        self.setup = setup
        self.sandbox = sandbox
        # This maps each private folder's path to the first part of its files' portable names.
        temporary = {real_paths.real(path): path[1:] for path in ("/var/tmp", "/tmp")}
        self.roots = {path: temporary.get(path, "home") for path in sandbox.private}
        self._longest_first = sorted((*self.roots, *sandbox.mounted), key=len, reverse=True)
        self._claimed: set[str] = set()
        """The hidden names that this process has marked with `claim`. A claim is not a hold."""
        self.warn: Callable[[str], None] = lambda text: None
        self._cache_due_s = 0.0
        self._omitted: dict[str, bool] = {}
        """The paths that `files` has passed over, each with True once it has been named."""
        self._empty_trees: dict[str, dict[str, int]] = {}
        """Maps each omitted folder that holds no results to the ctimes of the folders in it."""

    def name(self, path: str) -> str:
        """Return the portable name for an absolute path, or "" if it isn't in a private folder."""
        # `mounted` has the paths that are mounted within a private folder, and so are not private
        # themselves. The longest folder that contains `path` decides.
        path = real_paths.real(path)
        for folder in self._longest_first:
            if f"{path}/".startswith(f"{folder}/"):
                return self.roots[folder] + path[len(folder) :] if folder in self.roots else ""
        return ""

    def files(self, path: str, enter: Callable[[str], object] = id) -> Iterator[str]:
        """Yield the paths of the regular files at or below `path`, except libraries' own files.

        `enter` is called with each folder before that folder is listed. The default has no effect.
        """
        for found, mode in walk(path, self._is_returned, enter):
            if stat.S_ISREG(mode):
                yield found
            # The sandbox itself puts links into the home, but those lead out of it.
            elif stat.S_ISLNK(mode) and self.name(os.path.realpath(found)):
                self._omit(found)

    def all_files(self, is_final: bool) -> dict[str, str]:
        """Return the path of each file that this sandbox returns, by the file's name.

        If the files of `DATASETS` exceed their limit, only the smallest are included. Unless the
        list `is_final`, none are, since a library would take a restored part for the whole.
        """
        paths = {self.name(path): path for root in self.roots for path in self.files(root)}
        datasets = [
            (state.size, name, folder[1])
            for name, path in paths.items()
            if (folder := re.match(DATASETS, name)) and (state := changes.state_of(path))
        ]
        are_too_large = sum(size for size, _, _ in datasets) > DATASET_BYTES_MAX
        room_bytes = -1 if are_too_large and not is_final else DATASET_BYTES_MAX
        for size, name, folder_name in sorted(datasets):
            room_bytes -= size
            if room_bytes < 0:
                del paths[name]
                self.warn(
                    f"the larger files in {folder_name}/ are not returned from the sandbox. "
                    "If you need them, write them to a relative path"
                )
        return paths

    def _omit(self, path: str) -> None:
        """Remember a path that is not returned, if it is in the home."""
        if self.name(path).startswith("home/") and len(self._omitted) < OMITTED_MAX:
            self._omitted.setdefault(path, False)

    def take_omitted(self) -> list[str]:
        """Return the names of the links and folders in the home that are left behind, each once.

        A folder counts only when it holds a file. It is not watched, so each call looks again.
        """
        names = []
        for path, is_named in list(self._omitted.items()):
            if is_named or not self._holds_results(path):
                continue
            # The job may have claimed the folder since it was passed over.
            if os.path.islink(path) or not self._is_returned(path):
                self._omitted[path] = True
                names.append(self.name(path))
        return names

    def _holds_results(self, path: str) -> bool:
        """Return True if a file at or below `path` may be a result.

        A worker asks after each task, so an empty tree is searched again only if it has changed.
        """
        with contextlib.suppress(KeyError, OSError):
            known = self._empty_trees[path]
            if all(lstat(folder).st_ctime_ns == known[folder] for folder in known):
                return False
        began_ns = changes.now_ns()
        times: dict[str, int] = {}

        def note(folder: str) -> None:
            times[folder] = lstat(folder).st_ctime_ns

        def accepts(each: str) -> bool:
            return self._may_hold_results(each) and not re.match(SETTINGS, self.name(each))

        if any(walk(path, accepts, note)):
            return True
        # A folder that has changed in this tick of the clock may change again without a new time.
        if times and max(times.values()) < began_ns:
            self._empty_trees[path] = times
        return False

    def has_files(self) -> bool:
        """Return True if the job has a file in a private folder, in `TMPDIR` or in shared memory.

        The files in ~/.cache count only if the job's own code has named that folder.
        """
        other_folders = [os.environ.get("TMPDIR", ""), SHARED_MEMORY]
        if exists(self._marker(".cache")):
            other_folders.append(real_paths.expanded("~/.cache"))
        paths = [*self.roots]
        for folder in other_folders:
            with contextlib.suppress(OSError):
                paths += [f"{folder}/{name}" for name in os.listdir(folder)]
        return any(any(self.files(path)) for path in paths)

    def check_cache(self) -> None:
        """Tell the user of `--cache` if the job has left much in a ~/.cache that ends with it."""
        began_s = time.monotonic()
        cache = os.path.expanduser("~/.cache")
        # With `--cache`, the folder is a link.
        if began_s < self._cache_due_s or os.path.islink(cache):
            return
        if self.name(cache) and disk_use.measure(cache).total > CACHE_HINT_BYTES:
            self.warn(
                "the job has left over 200 MB in ~/.cache, which ends with it. "
                "To keep that for your next jobs on that machine, add --cache (not with --verify)"
            )
        self._cache_due_s = began_s + PAUSE_PER_MEASUREMENT * (time.monotonic() - began_s)

    def _may_hold_results(self, path: str) -> bool:
        """Return False for a mount, a known cache, an editor's files or a history."""
        name = os.path.basename(path)
        if path in self.sandbox.mounted or re.fullmatch(CACHES, name):
            return False
        portable = self.name(path)
        if re.match(EDITOR_FILES, portable):
            return False
        if portable.startswith("home/"):
            return not re.fullmatch(HISTORIES, name) or os.path.isdir(path)
        return not re.fullmatch(RUNTIME_FILES, name)

    def _is_returned(self, path: str) -> bool:
        """Return False for a path without results, known credentials, installed packages, or a
        hidden folder that the job's own code has never named (see `claim`).
        """
        if path in self.roots:
            return True
        if not self._may_hold_results(path):
            return False
        # Programs keep logins in hidden places of the home, and members can read a job's output.
        portable = self.name(path)
        # Files that are only named like a history, such as .loss_history.csv, hold results.
        is_secret = patterns.SECRET_PATH.search(portable.replace("history", ""))
        if is_secret and portable.startswith(("home/.", "home/_")):
            self.warn(f"~{portable[4:]} is not returned, because such a name holds credentials")
            return False
        name = os.path.basename(path)
        is_unclaimed = (
            name.startswith(".") and os.path.isdir(path) and not exists(self._marker(name))
        )
        if is_unclaimed or name in INSTALLED:
            self._omit(path)
            return False
        return True

    def claim(self, path: str) -> Iterator[str]:
        """Mark the hidden names in `path` as the job's own, so that their files are returned.

        Yield the path of each name that this process hasn't claimed before.
        """
        while self.name(path) and path not in self.roots:
            name = os.path.basename(path)
            if name.startswith(".") and name not in self._claimed and len(self._claimed) < HELD_MAX:
                self._claimed.add(name)
                with contextlib.suppress(OSError):
                    os.close(os.open(self._marker(name), os.O_WRONLY | os.O_CREAT, 0o600))
                yield path
            path = os.path.dirname(path)

    def _marker(self, name: str) -> str:
        """Return the path of the empty file that marks `name` as claimed for the whole sandbox.

        Like the journal, it lies in the folder `setup.spool`, which the sandbox's processes share.
        """
        return os.path.join(
            self.setup.spool, f"claimed-{self.sandbox.id}-{zlib.crc32(os.fsencode(name))}"
        )


def walk(
    path: str, accepts: Callable[[str], bool], enter: Callable[[str], object] = id
) -> Iterator[tuple[str, int]]:
    """Yield the path and mode of everything but folders at or below `path`, following no links.

    A path that `accepts` rejects is skipped with its contents. `enter` is as in `Private.files`.
    """
    pending_paths = [path] if accepts(path) else []
    while pending_paths:
        with changes.skipping_unreadable():
            mode = lstat(path := pending_paths.pop()).st_mode
            if stat.S_ISDIR(mode):
                enter(path)
                pending_paths += filter(accepts, (f"{path}/{name}" for name in listdir(path)))
            else:
                yield path, mode


class Journal:
    """One worker's access to the journal that all workers of a sandbox share.

    Each line of the journal is a JSON list with a file's path, two byte counts, and the fields of
    the file's `Version`. The counts say how many new and how many repeated bytes were sent. A lock
    on byte 0 of the journal serializes access. A task holds a path by locking one byte of the
    journal. The path's hash determines that byte's offset.

    Several sets of paths decide whether a changed file goes into this worker's result. A file that
    another task holds is left out, unless this worker uses it too (`_held`, `_held_earlier` or
    `_reported`). If the hold is on a folder, it also doesn't count when the running task has a hold
    or an entry in `_used_folders` for that folder or one between it and the file.

    `_watch.elsewhere` has the private paths with inotify events, from any process in the sandbox.
    Its value is True if anything below the path may have changed too. `_watch.follow_outside`
    starts to watch one folder for such events.
    """

    def __init__(self, private: Private, watch: Watch) -> None:
        self._private = private
        self._watch = watch
        self._versions: dict[str, Version] = {}
        """The latest version of each path in the journal."""
        self._reported: dict[str, Version] = {}
        """The latest version of each path that this worker has included in a result."""
        self._held_earlier: set[str] = set()
        """The paths that this worker's earlier tasks held. The files may still be open."""
        self._held: set[str] = set()
        """The paths that the running task holds. A folder's path ends in "/"."""
        self._used_folders: set[str] = set()
        """The folders in which the running task may write, whoever holds them."""
        self._removed: set[str] = set()
        """The paths that the running task has removed with Python's functions."""
        self._pid = os.getpid()
        self._read_offset = 0
        """The number of bytes of the journal that this worker has read."""
        self._new_bytes_left = SENT_BYTES_MAX
        self._repeated_bytes_left = REPEATED_BYTES_MAX
        """These two counts are what remains of the sandbox's limits on new and repeated bytes."""
        # The walk is needed only for its side effect: it starts to watch each folder.
        for root in private.roots:
            list(private.files(root, watch.follow_outside))

    @functools.cached_property
    def _fd(self) -> int:
        path = os.path.join(self._private.setup.spool, f"left-{self._private.sandbox.id}")
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)

    def hold(self, path: str) -> None:
        """Mark `path` as held by the running task, so that other workers don't send it.

        The file may be a scratch file that the task removes before it ends. A path that ends in "/"
        marks a folder with its contents.
        """
        # A forked child never calls `take`, so it would not release its locks.
        if len(self._held) < HELD_MAX and os.getpid() == self._pid:
            self._held.add(path)
            self._try_lock(path, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def use_folder(self, path: str) -> None:
        """Record that the running task may write in this folder, even if another task holds it."""
        if len(self._used_folders) >= HELD_MAX:
            self._used_folders.clear()
        self._used_folders.add(path)

    def rescan(self, path: str) -> None:
        """Make the next `take` list this folder, which may not have been watched so far."""
        self._watch.elsewhere.setdefault(path, False)

    def removed(self, path: str) -> None:
        """Record that the running task has removed this file or folder."""
        if len(self._removed) < HELD_MAX:
            self._removed.add(path)

    def _try_lock(self, path: str, kind: int) -> bool:
        """Apply the `lockf` operation `kind` to the byte for `path`. Return True on success."""
        try:
            # All workers have the same hash seed, so they choose the same byte for a path.
            fcntl.lockf(self._fd, kind, 1, 1 + hash(path) % (1 << 62))
        except OSError:
            return False
        return True

    def skip(self) -> None:
        """Discard the file system events from this worker's idle time. Call this before a task
        starts.

        The script or other workers caused those events. An event is kept if this worker may also be
        writing the file.
        """
        for path, is_recursive in list(self._watch.elsewhere.items()):
            if not is_recursive and not self._is_used_here(path):
                # The path may be a new folder, which must be watched even if its event is dropped.
                list(self._private.files(path, self._watch.follow_outside))
                del self._watch.elsewhere[path]

    def take(self) -> list[Leftover]:
        """Return the changes to attach to the finished task's result, and release its holds."""
        # The pending events name the files that may belong in the result.
        touched = self._watch.elsewhere
        self._watch.elsewhere = {}
        if not touched and not self._held:
            return []
        # Lock byte 0, so that no other worker writes to the journal until we are done.
        fcntl.lockf(self._fd, fcntl.LOCK_EX, 1)
        try:
            self._catch_up()
            # `paths` is a dictionary only in order to be an ordered set.
            paths = {
                file: None
                for path in touched
                for file in self._private.files(path, self._watch.follow_outside)
            }
            # A walk can't find removed files, so add those that the journal knows.
            paths.update((path, None) for path in touched if path in self._versions)
            if folder_prefixes := tuple(
                f"{path}/" for path, is_recursive in touched.items() if is_recursive
            ):
                paths.update(
                    (path, None) for path in self._versions if path.startswith(folder_prefixes)
                )
            leftovers = [
                change
                for path in paths
                if self._may_have_written(path)
                for change in self._report(path)
            ]
            return leftovers + self._removals(touched)
        finally:
            self._held_earlier.update(path for path in self._held if exists(path))
            for task_paths in (self._held, self._used_folders, self._removed):
                task_paths.clear()
            # Unlocking the whole file releases byte 0 and all holds at once.
            fcntl.lockf(self._fd, fcntl.LOCK_UN)

    def _removals(self, touched: dict[str, bool]) -> list[Leftover]:
        """Return an entry for each path that the task has removed. `touched` has the events."""
        # `tmp_hooks.py` patches only Python's functions, and can't see a removal by a subprocess.
        # Every held path that had a file system event is therefore checked too (`&` binds before
        # `|`).
        paths = self._removed | {held.rstrip("/") for held in self._held} & touched.keys()
        return [Leftover(self._private.name(path)) for path in paths if not exists(path)]

    def _is_used_here(self, path: str) -> bool:
        """Return True if this worker may be writing `path`, even if another task holds it."""
        return path in self._held or path in self._held_earlier or path in self._reported

    def _may_have_written(self, path: str) -> bool:
        """Return True if this worker's task may have written `path`.

        The result is False only if another task holds the path or a parent folder, and nothing
        shows that this worker uses the path too.
        """
        if self._is_used_here(path):
            return True
        # Probe the file and then each parent: "/tmp/a/b.csv", "/tmp/a/". Holds are shared locks, so
        # an exclusive lock fails if another worker has one. The walk succeeds at the top, or at a
        # folder that this task uses or holds. It must stop before one of our own holds, because a
        # process has only one lock on a byte, and the probe's unlock would release it.
        lock_path = path
        for folder in patterns.upwards(os.path.dirname(path)):
            if not self._try_lock(lock_path, fcntl.LOCK_EX | fcntl.LOCK_NB):
                return False
            self._try_lock(lock_path, fcntl.LOCK_UN)
            lock_path = f"{folder}/"
            is_used = folder in self._used_folders or {folder, lock_path} & self._held
            if is_used or folder in self._private.roots:
                break
        return True

    def _catch_up(self) -> None:
        """Read the journal's new lines, and charge their byte counts to the sandbox's
        allowances.
        """
        data = os.pread(self._fd, os.fstat(self._fd).st_size - self._read_offset, self._read_offset)
        self._read_offset += len(data)
        for line in data.splitlines():
            path, new_bytes, repeated_bytes, *fields = json.loads(line)
            self._versions[path] = Version(*fields)
            self._new_bytes_left -= new_bytes
            self._repeated_bytes_left -= repeated_bytes

    def _report(self, path: str) -> Iterator[Leftover]:
        """Yield the change for `path`, if there is one to report, and record it in the journal.

        Three versions are involved. `reported` is the last that this worker sent, `recorded` is the
        last that any worker put into the journal, and `current` is on disk. For a file that only
        grows:

            0 ............. reported.size ............. recorded.size ......... current.size
              not sent again              repeated_bytes                new_bytes
        """
        recorded = self._versions.get(path)
        reported = self._reported.get(path)
        current, data = self._compare(path, recorded)
        # There is nothing to report in three cases:
        # - This worker has reported the version, and the task hasn't held the file since.
        # - The file is the unchanged work of another worker's finished task.
        # - The file was gone (size -1) before any worker recorded it.
        is_already_reported = (current == reported and path not in self._held) or (
            current is recorded and current.held and not self._is_used_here(path)
        )
        if is_already_reported or (recorded is None and current.size < 0):
            return
        # If the file has only grown since this worker reported it, the result needs just its end.
        start = (
            reported.size
            if reported is not None and reported.base == current.base and current.size > SMALL_BYTES
            else 0
        )
        # `data` has only the bytes that no result has included. Bytes that only other workers have
        # sent could be lost, because those workers' results may be discarded. We therefore add them
        # if the allowance permits.
        new_bytes = len(data)
        repeated_bytes = current.size - start - new_bytes
        if current.checksum >= 0 and 0 < repeated_bytes <= max(
            SMALL_BYTES, self._repeated_bytes_left // 4
        ):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                content = file.read(current.size)
                if zlib.crc32(content) == current.checksum:
                    data = content[start:]
        # The journal's line charges (new, repeated) bytes to the limits. A small file is free.
        charged_bytes = (
            (0, 0) if current.size <= SMALL_BYTES else (new_bytes, len(data) - new_bytes)
        )
        if current is not recorded or any(charged_bytes):
            os.write(self._fd, json.dumps([path, *charged_bytes, *current]).encode() + b"\n")
            self._catch_up()
        self._reported[path] = current
        yield Leftover(current.name, current._replace(start=start, held=path in self._held), data)

    def _compare(self, path: str, recorded: Version | None) -> tuple[Version, bytes]:
        """Return the file's current version and its new bytes.

        The new bytes are at the end of the file, and no result has included them yet.

        The version is `recorded` itself if the file hasn't changed. The bytes are empty if they
        exceed the allowance.
        """
        # Start from a version that means "removed", and add fields as they become known. Its number
        # and base are both the journal's size, so it counts as a rewrite until an append is proven.
        # A return before the checksum is set reports the file without its data.
        current = Version(
            self._private.sandbox.id, self._private.name(path), self._read_offset, self._read_offset
        )
        now_ns = changes.now_ns()
        state = changes.state_of(path)
        if state is None or not stat.S_ISREG(state.mode):
            return recorded if recorded is not None and recorded.size < 0 else current, b""
        current = current._replace(
            size=state.size,
            mode=state.mode,
            time_ns=state.changed_ns if state.changed_ns < now_ns else -1,
            changed_ns=state.changed_ns,
            held=path in self._held,
        )
        # Assume that a file which has grown was appended to. The checksum tests that below.
        start = (
            recorded.size
            if recorded is not None and recorded.checksum >= 0 and recorded.size < state.size
            else 0
        )
        # Trust an unchanged size and time for a large file. A small one is cheap to read again.
        if (
            recorded is not None
            and (recorded.size, recorded.time_ns) == (state.size, state.changed_ns)
            and state.size > SMALL_BYTES
        ):
            return recorded, b""
        # One file may take a quarter of the remaining allowance (see `SENT_BYTES_MAX`).
        allowance = self._new_bytes_left
        if re.match(DATASETS, current.name):
            allowance -= SENT_BYTES_MAX - DATASET_BYTES_MAX
        bytes_max = max(SMALL_BYTES, allowance // 4)
        if state.size - start > bytes_max:
            return current, b""
        try:
            with open(path, "rb") as file:
                data = file.read(state.size)
        except OSError:
            return current, b""
        checksum = zlib.crc32(data)
        # A file that had an event may still be unchanged.
        identity = checksum, state.changed_ns, state.mode
        if (
            recorded is not None
            and (recorded.checksum, recorded.changed_ns, recorded.mode) == identity
        ):
            return recorded, b""
        # If the old content is a prefix of the new, only the appended bytes are new.
        if (
            recorded is not None
            and SMALL_BYTES < start < len(data)
            and zlib.crc32(memoryview(data)[:start]) == recorded.checksum
        ):
            current = current._replace(base=recorded.base, start=start)
        # Test the limit again, because a file that was not appended to counts in full.
        if len(data) - current.start > bytes_max:
            return current, b""
        return current._replace(size=len(data), checksum=checksum), data[current.start :]
