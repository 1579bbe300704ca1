"""Copies a job's input files into packs in a staging folder, from which the peer renames them.

A pack is the unit that machines download. It holds either one large file of any size, or several
small files that total at most `PACK_BYTES`. Small files are packed in the order of their names,
because neighbouring files tend to be read together. `grid.storage.blobs.manifest` describes the
manifest, which says where each file is.

- A file is read once. The copy is what gets hashed, so a pack always matches its name. Where the
  file system can, the copy shares its disk blocks with the user's file. It is never a hard link.
- The files of a pack are not read at all if they are unchanged (see `hash_cache.py`), and the peer
  still has the pack.
- Adding, changing or removing a file leaves the other packs as they were (see `borders.py`).
- A pack holds only content that its files really had. A file that is rewritten while it is being
  copied causes an error, but one that merely grows, such as a log, does not.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

from grid.ipc.answers.machines import Members
from grid.ipc.errors import PackError
from grid.ipc.patterns import MODELS, PACK_BYTES
from grid.ipc.phrases import format_size
from grid.packing import borders, databases
from grid.packing.hash_cache import FileState, HashCache
from grid.packing.submission import Submission
from grid.packing.tarball import refuse_key
from grid.packing.terms import InputPaths, JobOptions, PeersIndex, Show
from grid.packing.versions import Version
from grid.platform.files import copy_some
from grid.storage.blobs.blob import BLOB_ID_BYTES
from grid.storage.blobs.manifest import DIGEST_BYTES, names_in

PACK_FILES_MAX: Final = 1000
"""The maximum number of files in one pack. Extracting this many takes about 80 ms."""
COPY_BYTES: Final = 1 << 20
"""The size of one step of a copy. It is small enough to be hashed from the processor's cache."""
DIGESTS_MAX: Final = 1 << 20
"""A manifest with more files than this has no room for their digests."""
THREADS: Final = 4
"""The number of packs that are written at once."""
PROGRESS_S: Final = 0.5


@dataclass(frozen=True)
class Recipient:
    """The callbacks through which packing talks to the user and to this machine's peer."""

    show: Show = lambda text: None
    stock: Callable[[Path, int], bytes] = lambda hashes, size: b""
    """Asks the peer which packs it already has (see `Submissions.stock`). It takes a file of hashes
    and the total size of the job's packs, and returns the hashes that the peer has, concatenated.
    """
    peers_index: PeersIndex = None
    """Returns the fingerprint of the peer's default package index. Only the packing of packages
    uses it.
    """
    members: Callable[[JobOptions], Members] = lambda options: Members([], shows_all=True)
    """Returns what the grid's members show to a job with these options."""
    home: str = ""
    """The peer's home folder, or "" if the job stays on this machine."""


NOBODY: Final = Recipient()
"""Shows no progress, and has all files copied, because there is no peer to ask."""


class _File(NamedTuple):
    name: str
    path: str
    state: FileState


@dataclass(slots=True)
class _Pack:
    files: list[_File]
    hashes: bytes = b""
    """The pack's hash, followed by the digest of each file if it has several. This is b"" until
    the pack has been found in the hash cache, or copied.
    """
    began_ns: int = 0
    """The time at which the copying of the files began. The hash cache omits a pack with a file
    that changed just before then, because a further change might not alter that file's ctime.
    """
    copied: int = 0
    """The number of bytes that have been copied so far."""

    @property
    def blob(self) -> bytes:
        """The pack's hash alone, which is its name as a blob, or b"" if that is not known yet."""
        return self.hashes[:BLOB_ID_BYTES]

    @property
    def states(self) -> tuple[FileState, ...]:
        return tuple(file.state for file in self.files)

    @property
    def size(self) -> int:
        return sum(file.state.size for file in self.files)


def stage(
    submission: Submission, input_paths: InputPaths, staging: Path, recipient: Recipient
) -> None:
    """Write the manifest and the packs that the peer lacks, and enter them into `submission`.

    `input_paths` maps the name of each input file in the manifest to its path. Raises PackError,
    and whatever `recipient.stock` raises.
    """
    folder = staging / "packs"
    hash_list = folder / "index"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        packs = [*map(_Pack, _group(input_paths, f"{staging}/"))]
        # Look up the hashes of the packs whose files are unchanged, and ask the peer which of them
        # it still has. The file `hash_list` carries the question, and `names_in` splits the answer
        # into hashes. Any other pack counts as missing, and gets its hash while it is copied.
        with closing(HashCache()) as cache:
            for pack in packs:
                pack.hashes = cache.get(pack.states) or b""
            hash_list.write_bytes(b"".join(dict.fromkeys(pack.blob for pack in packs)))
            stored_blobs = {*names_in(recipient.stock(hash_list, _total(packs)))}
            missing = [pack for pack in packs if pack.blob not in stored_blobs]
            _Copier(folder).run(missing, recipient.show)
            for pack in missing:
                cache.put(pack.states, pack.hashes, pack.began_ns)
        # The first list had only the cached hashes. Now every pack has its hash.
        hash_list.write_bytes(b"".join(dict.fromkeys(pack.blob for pack in packs)))
        _write_manifest(staging / "manifest.json", packs, f"{staging}/")
    except OSError as error:
        raise PackError(
            f"the job's input files can't be packed: {error.filename or folder}: {error.strerror}",
            "check that the file is readable, and that the disk has free space",
        ) from None
    for pack in packs:
        # A file that is alone in its pack has the pack's hash.
        digests = names_in(pack.hashes[BLOB_ID_BYTES:] or pack.blob, DIGEST_BYTES)
        for file, digest in zip(pack.files, digests, strict=False):
            submission.versions[file.path] = Version(file.state.size, digest)
    submission.manifest = str(staging / "manifest.json")
    submission.packs = str(hash_list)


def _total(packs: list[_Pack]) -> int:
    """Return the size of the packs. A file that has several names counts once."""
    return sum({pack.blob or pack.states: pack.size for pack in packs}.values())


def _is_user_file(file: _File, staging_prefix: str) -> bool:
    """Return whether a file is the user's own, and not a model's or one below `staging_prefix`.

    The copy of a database counts as the user's, because it has the original's mode and time.
    """
    if file.path.startswith(staging_prefix):
        return file.path.startswith(f"{staging_prefix}{databases.FOLDER}/")
    return not file.name.startswith(MODELS)


def _group(input_paths: InputPaths, staging_prefix: str) -> Iterator[list[_File]]:
    """Yield the files of each pack.

    A model's file is always alone, so that its blob is the same in every job. So is a file that was
    generated for this job, because its pack would otherwise never count as unchanged.
    """
    small_files: list[_File] = []
    for name in sorted(input_paths):
        file = _File(name, input_paths[name], FileState.of(os.stat(input_paths[name])))
        if file.state.size < PACK_BYTES and _is_user_file(file, staging_prefix):
            small_files.append(file)
        else:
            yield [file]
    # The minimum weight limits a pack to about `PACK_FILES_MAX` files.
    weights = (max(file.state.size, PACK_BYTES // PACK_FILES_MAX) for file in small_files)
    for pack_slice in borders.split((file.name for file in small_files), weights, PACK_BYTES):
        yield small_files[pack_slice]


def _write_manifest(path: Path, packs: list[_Pack], staging_prefix: str) -> None:
    """Write the manifest, a JSON list with one row for each file, sorted by name.

    A row has the file's name and size, its pack's hash, and its offset in the pack. The pair (mode,
    modification time) and the file's digest may follow.
    """
    rows: dict[str, str] = {}
    has_digests = sum(len(pack.files) for pack in packs) <= DIGESTS_MAX
    for pack in packs:
        blob = pack.blob.hex()
        offset = 0
        digests = names_in(pack.hashes[BLOB_ID_BYTES:], DIGEST_BYTES) if has_digests else []
        for index, (name, _, state) in enumerate(pack.files):
            row: list[object] = [name, state.size, blob, offset]
            # The time of a generated file would make the manifest differ in every run.
            if _is_user_file(pack.files[index], staging_prefix):
                row.append((state.mode & 0o777, max(0, state.mtime_ns) / 10**9))
            # The slice is empty if the file has no digest.
            rows[name] = _json(row + [digest.hex() for digest in digests[index : index + 1]])
            offset += state.size
    # Cut the JSON text into one piece for each name: "[row", ",row", ",row]". An empty manifest is
    # the single piece "[]".
    names = sorted(rows)
    texts = [f"{',' if index else '['}{rows.pop(name)}" for index, name in enumerate(names)]
    texts = texts or ["["]
    texts[-1] += "]"
    # Padding between the pieces lets a machine download only the chunks that have changed.
    borders.write_aligned(path, names or [""], texts)


def _json(row: list[object]) -> str:
    # msgspec is ten times as fast, but refuses a name that is not valid Unicode.
    if str(row[0]).isascii():
        return msgspec.json.encode(row).decode()
    return json.dumps(row, separators=(",", ":"))


class _Stopped(Exception):
    """A thread gives up, because another has failed or the user has typed Ctrl-C."""


class _Copier:
    """Writes packs into `folder`, each under its hash in hex."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._is_stopped = False

    def run(self, packs: list[_Pack], show: Show) -> None:
        """Write the packs, and set their `hashes`. Raises PackError or OSError."""
        total = _total(packs)
        free = shutil.disk_usage(self._folder).free
        if total > free:
            raise PackError(
                f"the job's new input files take {format_size(total)}, but the disk of "
                f"{self._folder} has {format_size(free)} free",
                "free some space, or set GRID_HOME to a folder on a larger disk",
            )
        # Importing the pool of threads would take longer than copying so little.
        if total <= COPY_BYTES:
            self._write_all(iter(packs))
            return
        from concurrent import futures

        # The threads share one iterator, so each pack is taken once. After an error or Ctrl-C,
        # `_is_stopped` makes them give up at their next step.
        waiting = iter(packs)
        with futures.ThreadPoolExecutor(THREADS) as pool:
            try:
                threads = [pool.submit(self._write_all, waiting) for _ in range(THREADS)]
                while futures.wait(threads, PROGRESS_S).not_done:
                    done = format_size(sum(pack.copied for pack in packs))
                    show(f"Reading the input files: {done} of {format_size(total)}")
            finally:
                self._is_stopped = True
        for thread in threads:
            thread.result()

    def _write_all(self, waiting: Iterator[_Pack]) -> None:
        try:
            for pack in waiting:
                self._write(pack)
        except _Stopped:
            pass
        except BaseException:
            self._is_stopped = True
            raise

    def _write(self, pack: _Pack) -> None:
        pack.began_ns = time.time_ns()
        path = self._folder / f"{id(pack)}.new"
        pack_hasher = blake3()
        digests = []
        with path.open("w+b", buffering=0) as target:
            for index, file in enumerate(pack.files):
                # A file that is alone in its pack needs no digest of its own.
                file_hashers = [blake3()] if len(pack.files) > 1 else []
                state = self._append(pack, file.path, target.fileno(), [pack_hasher, *file_hashers])
                pack.files[index] = file._replace(state=state)
                digests += [hasher.digest(DIGEST_BYTES) for hasher in file_hashers]
        pack.hashes = b"".join([pack_hasher.digest(), *digests])
        path.replace(self._folder / pack.blob.hex())

    def _append(self, pack: _Pack, path: str, target: int, hashers: list[blake3]) -> FileState:
        """Copy a file to the end of `target`, and return the state in which it was copied.

        `target` is the descriptor of the pack, and `start` below is the file's offset in it. The
        copied bytes are read back from the pack, and passed to each of the `hashers`.
        """
        start = pack.copied
        with open(path, "rb", buffering=0) as file:
            # Every member can read a job's files, so the grid's recovery key must not be one.
            refuse_key(source := file.fileno(), path)
            state = FileState.of(os.fstat(source))
            # Files such as those in /proc claim to be empty, so read them up to the largest size
            # that may share a pack.
            end = start + (state.size or PACK_BYTES - 1)
            while (length := min(COPY_BYTES, end - pack.copied)) and (
                count := copy_some(source, target, pack.copied - start, length)
            ):
                if self._is_stopped:
                    raise _Stopped
                data = os.pread(target, count, pack.copied)
                for hasher in hashers:
                    hasher.update(data)
                pack.copied += count
            size = pack.copied - start
            has_changed = FileState.of(os.fstat(source)) != state
            # Two changes are errors. A file in a shared pack has grown to `PACK_BYTES`, although
            # readers take such a file to be alone in its pack. Or the file no longer begins with
            # the bytes that we copied, so it was rewritten and not just appended to.
            if (size >= PACK_BYTES and len(pack.files) > 1) or (
                has_changed and not _begins_with(source, target, start, max(size, state.size))
            ):
                raise PackError(
                    f"the input {path} changed while it was being read",
                    "submit the job again when nothing writes to that file",
                )
        return state._replace(size=size)


def _begins_with(source: int, target: int, start: int, size: int) -> bool:
    """Return whether `source` begins with the `size` bytes at `start` in `target`."""
    for offset in range(0, size, COPY_BYTES):
        length = min(COPY_BYTES, size - offset)
        data = os.pread(source, length, offset)
        if len(data) < length or data != os.pread(target, length, start + offset):
            return False
    return True
