"""Gets the list of a job's output files, and their contents, from this machine's peer.

A `File` entry locates its content: `size` bytes at offset `start` of the blob `blob`, whose own
size is `whole`. If `size == whole`, the file has the blob to itself. Otherwise the blob is a *pack*
of several small files.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from cli.display.text import clean
from cli.errors import GRID_FAILED, Failure
from cli.staging import Staging
from grid.ipc.answers.following import File
from grid.ipc.control_client import Client
from grid.ipc.patterns import unfinished_folder
from grid.protocol import limits, listing

PACK_BYTES_MAX = 16 << 20
"""A pack is a blob with several small files. Packs up to this size are kept in memory. A correct
peer makes packs of at most half this size.
"""
CACHED_PACKS_MAX = 8
"""The number of packs in memory, and so in one batch of a download, which reads each twice."""
STAGED_BYTES_MIN = 1 << 20
"""A blob of at least this size goes through the staging folder."""
READ_BYTES = 1 << 20


class FileList:
    """The complete list of a job's output files, built from the peer's reply to `result`.

    If a job has many files, the reply contains placeholder entries that refer to compressed pages
    of the list (see `grid.protocol.listing`). The constructor downloads these pages. They stay
    compressed and are unpacked on each iteration, because a million entries would take half a
    gigabyte.

    The constructor raises Failure if the list is damaged, or is longer than a job may produce.
    """

    def __init__(self, client: Client, job: str, entries: Sequence[File]) -> None:
        self._named = [entry for entry in entries if entry.name != listing.PLACEHOLDER]
        """The files that the reply lists directly, outside any page."""
        self._unfinished = unfinished_folder(job)
        self._pages: list[bytes] = []
        self.names: list[str] = []
        self.size = self._name_chars = 0
        self._count(self._named)
        packs = Packs(client, job)
        for entry in entries:
            # For a page's placeholder, `start` is the page's number of files and `whole` is its
            # size in bytes. A placeholder whose `start` is 0 only keeps a blob of file contents
            # from being deleted. We skip it, because the pages list those files.
            if entry.name == listing.PLACEHOLDER and entry.start:
                if entry.whole > listing.PAGE_BYTES_MAX:
                    raise damaged(f"one of its pages is too large ({entry.whole} bytes)")
                self._pages.append(
                    b"".join(packs.bodies(replace(entry, start=0, size=entry.whole)))
                )
                try:
                    self._count(listing.unpack_page(self._pages[-1]))
                except ValueError as error:
                    raise damaged(error) from None

    def _count(self, files: Sequence[File]) -> None:
        self.names += [file.name for file in files]
        self.size += sum(file.size for file in files)
        names = (file.name.removeprefix(self._unfinished).lstrip("./") for file in files)
        self._name_chars += sum(map(len, names))
        if (
            len(self.names) > limits.OUTPUT_FILES_MAX
            or self._name_chars > limits.OUTPUT_NAME_CHARS_MAX
        ):
            raise damaged("it is longer than the limit for one job")

    def __iter__(self) -> Iterator[File]:
        yield from self._named
        for page in self._pages:
            yield from listing.unpack_page(page)


def damaged(why: object) -> Failure:
    """Return the error for a list of files that can't be read."""
    return Failure(
        "output",
        f"the job's list of files is damaged: {clean(str(why))}",
        "submit the job again. If that happens again, report it as a bug of peergrid",
        status=GRID_FAILED,
    )


def is_staged(file: File) -> bool:
    return bool(file.blob and file.size) and file.whole >= STAGED_BYTES_MIN


def read_range(path: str, start: int, size: int) -> Iterator[bytes]:
    """Yield a range of a file in chunks. Raises OSError, and ValueError if the file is short."""
    with open(path, "rb") as file:
        file.seek(start)
        while size:
            if not (data := file.read(min(size, READ_BYTES))):
                raise ValueError(f"a file reaches {size} bytes beyond the end of its blob")
            size -= len(data)
            yield data


class Packs:
    """Downloads the contents of a job's files.

    Small files are stored together in packs. The most recent packs are cached, so that consecutive
    files need only one download. A blob that is in `staging` is read from there.
    """

    def __init__(self, client: Client, job: str, staging: Staging | None = None) -> None:
        self._staging = staging
        self._client = client
        self._job = job
        self._cache: dict[str, bytes] = {}

    def bodies(self, file: File) -> Iterable[bytes]:
        """Return the file's content as an iterable of chunks."""
        if not file.size:
            return []
        end = file.start + file.size
        # Only an intact pack of a moderate size is cached. Otherwise, stream the file's range.
        if file.size == file.whole or not end <= file.whole <= PACK_BYTES_MAX:
            return self._chunks(file, file.start, file.size)
        if file.blob not in self._cache:
            self._cache[file.blob] = b"".join(self._chunks(file, 0, file.whole))
            if len(self._cache) > CACHED_PACKS_MAX:
                del self._cache[next(iter(self._cache))]
        return [self._cache[file.blob][file.start : end]]

    def _chunks(self, file: File, start: int, size: int) -> Iterator[bytes]:
        """Return a range of a file's blob, from the staging folder or else from the peer."""
        if self._staging and is_staged(file) and (path := self._staging.path(file.blob)):
            return read_range(path, start, size)
        return self._fetch(name=file.name, blob=file.blob, start=start, size=size, whole=file.whole)

    def _fetch(self, **where: Any) -> Iterator[bytes]:
        for _, _, body in self._client.stream("result_file", job=self._job, **where):
            yield body
