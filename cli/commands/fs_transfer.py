"""Implements `grid put`, `grid get` and `grid cat`, which copy files to and from grid://.

grid:// is the file system that the grid's machines share and replicate. `put` and `get` interpret
their arguments as `cp -r` does.

A stored file is normally one blob. When `put` stores many files, it combines the small ones into
*packs*, which are blobs that hold several files. `get` opens each pack once for all of its files.
"""

from __future__ import annotations

import errno
import os
import posixpath
import shutil
import sys
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import IO

from blake3 import blake3
from msgspec import UNSET, UnsetType

from cli.commands.fs import NO_CLOBBER, URLS, is_folder, matches, name_unreachable, remote
from cli.destination import written_whole
from cli.display.console import console
from cli.errors import UsageError
from cli.local_names import LocalNames
from cli.options import JSON
from cli.parameters import argument
from cli.records import Transferred
from grid.api.remote_files import fs, fs_link
from grid.ipc import file_requests
from grid.ipc.phrases import bar, command, format_size, plural
from grid.packing.hash_cache import FileState, HashCache
from grid.peer.home import Home
from grid.storage.blobs.blob import BLOB_ID_BYTES, blob_id

COPIES = 3
"""The number of copies that a file gets if enough machines are within reach."""
READ_BYTES = 4 << 20
DRAW_S = 0.1
"""The shortest time between two updates of the progress bar."""
GETS_AT_ONCE = 4
"""The number of parallel downloads. Running several at once hides the latency of small files."""
PACKED_FROM = 1_000
"""The number of files from which `put` stores the small ones in packs. Fewer files remain blobs of
their own, whose space is freed as soon as each is removed.
"""

_Download = tuple[str, fs.Info]
"""A local path, and the file to save there."""


class _Progress:
    """Counts the files and bytes of a transfer, and draws its progress bar."""

    def __init__(self, files: int, size: int) -> None:
        self._all_files = files
        self._all_bytes = size
        self.files = self.bytes = 0
        self._drawn_s = -DRAW_S
        self.add(0, 0)

    def add(self, files: int, size: int) -> None:
        self.files += files
        self.bytes += size
        if time.monotonic() < self._drawn_s + DRAW_S:
            return
        self._drawn_s = time.monotonic()
        text = (
            f"{self.files:,} of {plural(self._all_files, 'file')}, "
            f"{format_size(self.bytes)} of {format_size(self._all_bytes)}"
        )
        console.live([[(f"{bar(self.bytes, self._all_bytes or 1, 20)} {text}", "")]])

    def end(self, where: str, copies: int | UnsetType = UNSET) -> None:
        console.live([])
        console.report(
            Transferred(self.files, self.bytes, copies),
            f"{plural(self.files, 'file')} ({format_size(self.bytes)}) {where}",
        )


def put(
    paths: list[str] = argument(
        metavar="PATH... grid://DIR/",
        help="Local files or folders (- for stdin), followed by the destination.",
    ),
    no_clobber: bool = NO_CLOBBER,
    json: bool = JSON,
) -> None:
    """Store files on the grid.

    The command returns once up to three machines have them on disk, and says how many.

    If the destination ends with /, the files go into that folder.

    For example, grid put sales grid://data/ creates grid://data/sales.

    Otherwise a single file or folder is stored under the destination's name. If a folder has that
    name, a single file goes into it.

    Putting a folder again sends only the files that have changed.
    """
    *sources, url = paths
    if not sources or not fs.is_url(url):
        raise UsageError(
            "give the files to store and a grid:// destination",
            "for example: grid put sales grid://data/",
        )
    # Uploads pass through the peer's data folder. We must not write to that folder if a newer
    # release has upgraded it. `Home.open` raises an error in that case.
    Home.open()
    target = fs.normal(url)
    if sources == ["-"]:
        if url.endswith("/"):
            line = command("grid", "put", "-", f"{url}NAME")
            raise UsageError("stdin has no name", f"give the file a name: {line}")
        _warn_of_absent(target)
        with fs.Upload(target, not no_clobber) as file:
            shutil.copyfileobj(sys.stdin.buffer, file, READ_BYTES)
            progress = _Progress(1, file.tell())
            progress.add(1, file.tell())
        copies = fs.stat(target).copies
        stored_path = target
    else:
        is_into_folder = (
            url.endswith("/")
            or len(sources) > 1
            or (not os.path.isdir(sources[0]) and is_folder(target))
        )
        # `grid_roots` has the path in grid:// of each source. Unlike with `cp -r`, a single folder
        # is not nested into an existing target, so a repeated `put sales grid://sales` updates it.
        grid_roots = [
            fs.normal(f"{target}/{_name(source)}") if is_into_folder else target
            for source in sources
        ]
        files = _files_to_store(sources, grid_roots)
        progress = _Progress(len(files), sum(map(os.path.getsize, files.values())))
        folders = [
            grid_root
            for source, grid_root in zip(sources, grid_roots, strict=True)
            if os.path.isdir(source)
        ]
        _warn_of_absent(next(iter(files)))
        copies = _store(files, folders, progress, not no_clobber)
        stored_path = grid_roots[0] if len(grid_roots) == 1 else target
    progress.end(f"stored at grid://{stored_path}, on {plural(copies, 'machine')}", copies=copies)
    if copies == 1:
        console.alert(
            "Only one machine has a copy. Other machines get a copy when they join or come back: "
            "see grid fsck"
        )
    if copies < COPIES:
        name_unreachable()


def _files_to_store(sources: list[str], grid_roots: list[str]) -> dict[str, str]:
    """Map the path in grid:// of each file to its local path. Raises UsageError."""
    files: dict[str, str] = {}
    for source, grid_root in zip(sources, grid_roots, strict=True):
        for local, grid_path in _walk(source, grid_root, ()):
            if files.setdefault(grid_path, local) != local:
                raise UsageError(
                    f"{files[grid_path]} and {local} would both be stored at grid://{grid_path}",
                    "put them into different folders",
                )
    if not files:
        raise UsageError(
            f"there is no file in {sources[0]}",
            "store a file instead: in grid://, a folder exists only while it contains files",
        )
    return files


def _warn_of_absent(path: str) -> None:
    """Warn the user if too few machines answer to tell what the grid has at `path`."""
    with suppress(FileNotFoundError):
        # The answer is (rows, cursor, whether the rows may be out of date).
        is_stale = fs_link.ask(file_requests.List(path, 1, ""), path)[2]
        if is_stale:
            console.alert(
                "Most machines don't answer, so grid:// may have files that can't be seen from "
                "here. They are merged in when those machines return: see grid fsck"
            )


def _store(files: dict[str, str], folders: list[str], progress: _Progress, overwrite: bool) -> int:
    """Store the files that the grid doesn't have yet, and return the lowest number of copies.

    `files` maps paths in grid:// to local paths. `folders` has the paths in grid:// of those
    sources that are folders. A file below one of them is skipped if the grid has the same content
    there. Nothing is skipped without `overwrite`, because an existing file must then be an error.
    """
    # `fs.put` makes packs only if it is given a hash function for them.
    pack_with = blob_id if len(files) >= PACKED_FROM else None
    # These are the files that the grid has. A stale listing can't prove that, and is ignored.
    stored: dict[str, fs.Info] = {}
    for folder in folders if overwrite else ():
        with suppress(FileNotFoundError):
            listing = fs.ls(folder, recursive=True)
            stored.update((info.path, info) for info in listing if not listing.stale)
    # This collects the numbers of copies of both the skipped and the uploaded files.
    copies = set()

    def changed(hashes: HashCache) -> Iterator[tuple[str, str]]:
        for grid_path, local in files.items():
            # A new file is hashed too, so that the next put needn't read it.
            digest = _digest(local, hashes) if folders else ""
            info = stored.get(grid_path)
            # `info.copies` counts only reachable machines. A file without any is uploaded again.
            if info is not None and info.copies and _stored_digest(info) == digest:
                copies.add(info.copies)
                progress.add(1, info.size)
            else:
                yield local, grid_path

    with closing(HashCache()) as hashes:
        copies.add(fs.put(changed(hashes), overwrite, progress.add, pack_with=pack_with))
    # `fs.put` returns 0 if it had nothing to upload.
    return min(copies - {0})


def _digest(local: str, hashes: HashCache) -> str:
    """Return a local file's hash in hex. The file is read only if it may have changed."""
    # The cache is keyed by the file's inode, size and times. It needs `began_ns` to reject a file
    # that changed so recently that a further change might leave those times the same.
    began_ns = time.time_ns()
    # A key is a list of files' states, which here has only one.
    states = [FileState.of(os.stat(local))]
    if (digest := hashes.get(states)) is None:
        with open(local, "rb", buffering=0) as file:
            hasher = blake3()
            while data := file.read(min(READ_BYTES, states[0].size + 1)):
                hasher.update(data)
        hashes.put(states, digest := hasher.digest(), began_ns)
    return digest[:BLOB_ID_BYTES].hex()


def _stored_digest(info: fs.Info) -> str:
    """Return a stored file's hash, or "" if its pack can't be read. It is then sent again."""
    with suppress(OSError):
        return info.digest()
    return ""


def _name(source: str) -> str:
    """Return the name that `source` gets in a folder. The content of ".." goes directly into it."""
    name = os.path.basename(source.rstrip("/"))
    return "." if name == ".." else name


def _walk(local: str, grid_path: str, ancestors: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the local path and the grid path of each file at or below `local`.

    `local` is stored at `grid_path`. Symbolic links are followed, and `ancestors` holds the
    enclosing folders so that loops are detected. Raises OSError for a loop or a special file.
    """
    if os.path.isdir(local):
        if (real := os.path.realpath(local)) in ancestors:
            raise OSError(
                errno.ELOOP,
                "this link leads to a folder that contains the link itself. "
                "Remove the link, or name the other files instead",
                local,
            )
        for entry in sorted(os.scandir(local), key=lambda entry: entry.name):
            # The listing has each entry's type, which spares two system calls for each file.
            if entry.is_file(follow_symlinks=False):
                yield entry.path, fs.normal(f"{grid_path}/{entry.name}")
            else:
                yield from _walk(entry.path, f"{grid_path}/{entry.name}", (*ancestors, real))
    elif os.path.isfile(local):
        yield local, fs.normal(grid_path)
    else:
        # A missing file or a dangling link raises its own, more exact error here.
        os.stat(local)
        raise OSError(
            errno.EINVAL,
            "this is neither a file nor a folder. "
            "Leave it out, or pipe its content into: grid put - grid://NAME",
            local,
        )


def get(
    paths: list[str] = argument(
        metavar="grid://PATH... [DEST]",
        help="Paths or patterns on the grid, followed by the local destination.",
    ),
    json: bool = JSON,
) -> None:
    """Download files from the grid.

    The files go into the folder DEST (default: the current one). With a single path, DEST may also
    be a new name.
    """
    if fs.is_url(paths[-1]) or len(paths) == 1:
        urls = paths
        dest = "."
    else:
        urls = paths[:-1]
        dest = paths[-1]
    # 1. Choose a local path for each file. The matches of a wildcard always go into a folder.
    # The keys are relative to `dest`. They are plain strings, because there may be millions.
    files: dict[str, fs.Info] = {}
    for url in urls:
        for matched_path, matched_files in matches(url).items():
            is_into_folder = (
                dest.endswith("/")
                or os.path.isdir(dest)
                or len(urls) > 1
                or matched_path != remote(url)
            )
            # If the match is `data/sales`, the file `data/sales/a.csv` goes into a folder as
            # `DEST/sales/a.csv`. Otherwise `dest` is the match's new name, giving `DEST/a.csv`.
            prefix = posixpath.dirname(matched_path) if is_into_folder else matched_path
            for info in matched_files:
                name = fs.normal(info.path[len(prefix) :])
                if files.setdefault(name, info) != info:
                    raise UsageError(
                        f"{files[name].url} and {info.url} would both be saved as "
                        f"{Path(dest, name)}",
                        "download a folder that contains both files",
                    )
    # 2. Replace the names that this disk refuses or can't tell apart. `root` is the folder that
    # receives the files, which is the parent of `dest` if that is a single file's new name.
    root = Path(dest)
    if "" in files:
        files = {str(Path(root.name, name)): info for name, info in files.items()}
        root = root.parent
    names = LocalNames(root)
    safe_names = names.choose(list(files))
    for folder in map(root.joinpath, dict.fromkeys(map(os.path.dirname, safe_names))):
        # Any member of the grid can choose file names, so a name must not lead through a local
        # symbolic link to a place outside the destination.
        if not Path(real := os.path.realpath(folder)).is_relative_to(os.path.realpath(root)):
            raise UsageError(
                f"a link leads from {folder} to a place outside {dest}",
                f"to write to {real}, give that path as the destination",
            )
    progress = _Progress(len(files), sum(info.size for info in files.values()))
    # 3. Download in parallel, with one call of `_fetch` for each blob.
    by_blob: dict[str, list[_Download]] = {}
    root_prefix = os.path.join(root, "").removeprefix("./")
    for name, info in zip(safe_names, files.values(), strict=True):
        by_blob.setdefault(info.blob, []).append((root_prefix + name, info))
    pool = ThreadPoolExecutor(GETS_AT_ONCE)
    # This flag stops the running threads after an error or Ctrl-C, since `shutdown` waits for them.
    stopped: list[bool] = []
    try:
        for count_and_size in pool.map(lambda each: _fetch(each, stopped), by_blob.values()):
            progress.add(*count_and_size)
    finally:
        stopped.append(True)
        pool.shutdown(cancel_futures=True)
        # Note on disk which names were replaced, and warn the user of them.
        names.finish()
    progress.end(f"fetched to {root / os.path.commonpath(safe_names or [''])}")


def _fetch(files: list[_Download], stopped: list[bool]) -> tuple[int, int]:
    """Download files of one blob, each atomically. Return their number and their total size.

    The download is abandoned as soon as the list `stopped` is not empty.
    """
    first = files[0][1]
    # Open the whole blob, as if it were one file. A pack holds each file at its `offset`. For a
    # file that is a blob of its own, `pack_size` and `offset` are 0.
    with fs.Info(first.path, first.pack_size or first.size, first.blob).open() as source:
        for folder in dict.fromkeys(os.path.dirname(local) for local, _ in files):
            Path(folder).mkdir(parents=True, exist_ok=True)
        for local, info in files:
            source.seek(info.offset)
            with written_whole(local) as file:
                while not stopped and (data := _read(source, info, info.offset)):
                    file.write(data)
                if stopped:
                    raise CancelledError
    return len(files), sum(info.size for _, info in files)


def _read(source: IO[bytes], info: fs.Info, start: int = 0) -> bytes:
    """Return the next piece of the file `info`, which begins at `start` in `source`."""
    try:
        return source.read(min(READ_BYTES, start + info.size - source.tell()))
    except OSError as error:
        raise OSError(error.errno, error.strerror, info.url) from None


def cat(urls: list[str] = URLS) -> None:
    """Print the contents of files on the grid."""
    for url in urls:
        for matched_path, (info, *_) in matches(url).items():
            # If the first file lies below the match, the match is a folder.
            if info.path != matched_path:
                raise fs.error(errno.EISDIR, matched_path)
            with info.open() as source:
                while data := _read(source, info):
                    console.raw(data)
