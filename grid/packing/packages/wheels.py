"""Makes the wheels that are sent with a job.

uv can download from private indexes, clone Git repositories and build folders, with all of the
user's credentials. It can't save a wheel, however, and keeps only unpacked wheels in its cache. We
therefore have uv install the packages into a temporary folder as symbolic links. The links lead to
the unpacked wheels, which we zip again.

The same files always give the same wheel, byte for byte. Machines thus keep reusing the
environment that they have built for an earlier job.
"""

from __future__ import annotations

import contextlib
import email
import os
import shutil
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from blake3 import blake3

from dht.atomic import replacing
from grid.ipc.errors import PackError
from grid.ipc.phrases import bar, format_size, series
from grid.packing import tarball
from grid.packing.hash_cache import HashCache
from grid.packing.packages import pinned
from grid.packing.packages.pinned import Package
from grid.packing.packages.resolver import Resolver, cache_key, without_build_artifacts
from grid.packing.terms import NamedFiles, Show, canonicalize_name

FETCH_S_MAX: Final = 3600.0
"""The time limit for downloading and building. It allows for gigabytes on a slow connection."""
KEPT_S: Final = 7 * 24 * 3600.0
"""A zipped wheel is removed from the cache if no job has used it for this long."""
READ_BYTES: Final = 1 << 20


def unpacked(resolver: Resolver, packages: Collection[Package], *options: str) -> dict[str, Path]:
    """Download or build packages, and return the folder of each unpacked wheel by its name.

    A package is left out if its marker excludes this platform. `options` are passed to
    `uv pip install`. Raises PackError.
    """
    if not packages:
        return {}
    names = series(sorted(pinned.names_in(packages)))
    resolver.show(f"Downloading or building {names}")
    with resolver.scratch_project() as folder:
        words = ["pip", "install", "--no-deps", "--no-compile-bytecode", "--link-mode", "symlink"]
        words += ["--python", resolver.interpreter, "--python-version", resolver.python, *options]
        words += ["--target", f"{folder}/links", "-r", str(pinned.write(packages, folder))]
        for package in packages:
            # uv would build a folder again only if its pyproject.toml had changed.
            if package.folder is not None:
                words += ["--reinstall-package", package.name]
        try:
            with without_build_artifacts([each.folder for each in packages if each.folder]):
                _install(resolver, words, folder)
        except PackError as error:
            raise PackError(
                f"{names} can't be fetched or built: {error.message}",
                error.hint or "check that pip install can fetch and build each on this machine",
            ) from None
        return {
            canonicalize_name(link.parent.name.partition("-")[0]): link.resolve().parents[1]
            for link in folder.glob("links/*.dist-info/WHEEL")
        }


def _install(resolver: Resolver, words: list[str], folder: Path) -> None:
    """Run uv with the arguments `words`, and retry once if it fails. Raises PackError."""
    run = partial(resolver.run, words, folder, timeout_s=FETCH_S_MAX)
    variables = resolver.index_variables
    try:
        run(variables)
    except PackError as error:
        # The message is uv's, which has no code for this error.
        if "--no-cache" in error.message:
            # The user has switched uv's cache off, but the links need one to point to.
            run(variables | {"UV_NO_CACHE": "0", "UV_CACHE_DIR": str(resolver.temporary / "uv")})
            return
        # If the index can't be reached, uv's cache may still have the files.
        try:
            run(variables | {"UV_OFFLINE": "1"})
        except PackError:
            raise error from None


def files_in(folder: Path) -> NamedFiles:
    """Return the files of an unpacked wheel by their names in the wheel."""
    return {
        path.relative_to(folder).as_posix(): path for path in folder.rglob("*") if path.is_file()
    }


def zipped(files: NamedFiles, resolver: Resolver) -> Path:
    """Return a wheel with these files, from the cache if it is there. Raises PackError."""
    cache = resolver.cache.with_name("wheels")
    with contextlib.suppress(OSError):
        cache.mkdir(parents=True, exist_ok=True)
    if not os.access(cache, os.W_OK):
        cache = resolver.temporary / "wheels"
    try:
        # The cache's key changes whenever one of the files does.
        stamps = [
            (name, str(path), path.stat().st_size, path.stat().st_mtime_ns)
            for name, path in sorted(files.items())
        ]
        folder = cache / cache_key(stamps)
        wheel = folder / _file_name(files)
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.utime(folder)
        if not wheel.exists():
            total = sum(size for _, _, size, _ in stamps)
            with replacing(wheel) as file:
                _write(file, files, _Bar(wheel, total, resolver.show).add)
    except OSError as error:
        raise PackError(
            f"{error.filename or cache} can't be packed: {error.strerror}",
            "check that the file is readable, and that the disk has free space",
        ) from None
    with contextlib.suppress(OSError):
        for other in cache.iterdir():
            if time.time() - other.stat().st_mtime > KEPT_S:
                shutil.rmtree(other)
    return wheel


def remember(key: str, wheel: Path) -> None:
    """Record a result of `zipped` for `recall`."""
    with contextlib.closing(HashCache()) as cache:
        cache.store(key.encode(), b"", _digest(wheel) + bytes(wheel))


def recall(key: str) -> Path | None:
    """Return the wheel that was remembered under a key, unless it is gone or damaged."""
    with contextlib.closing(HashCache()) as cache, contextlib.suppress(OSError):
        if record := cache.lookup(key.encode(), b""):
            wheel = Path(os.fsdecode(record[blake3.digest_size :]))
            if record.startswith(_digest(wheel)):
                os.utime(wheel.parent)
                return wheel
            wheel.unlink()
    return None


def _digest(file: Path) -> bytes:
    return blake3(max_threads=blake3.AUTO).update_mmap(file).digest()


def tags_in(text: str) -> list[str]:
    """Return the tags in the text of a wheel's file `WHEEL`, such as "py3-none-any"."""
    return sorted(tag.strip() for tag in email.message_from_string(text).get_all("Tag", []))


def _file_name(files: NamedFiles) -> str:
    """Return the standard name of the wheel that has these files."""
    metadata_name = next(
        name for name in files if name.split("/")[1:] == ["WHEEL"] and ".dist-info" in name
    )
    name, _, version = metadata_name.partition(".dist-info")[0].rpartition("-")
    tags = [
        tag.split("-")
        for tag in tags_in(files[metadata_name].read_text("utf-8")) or ["py3-none-any"]
    ]
    # A tag is PYTHON-ABI-PLATFORM. The name joins the values of each part, as in py2.py3-none-any.
    parts = (".".join(sorted(set(column))) for column in zip(*tags, strict=True))
    return "-".join((canonicalize_name(name).replace("-", "_"), version, *parts)) + ".whl"


@dataclass
class _Bar:
    """Shows how much of a wheel's `total` bytes have been compressed."""

    wheel: Path
    total: int
    show: Show
    done: int = 0

    def add(self, size: int) -> None:
        self.done += size
        amount = f"{format_size(self.done)} of {format_size(self.total)}"
        name = self.wheel.name.partition("-")[0]
        self.show(f"Packing {name}  {bar(self.done, self.total)}  {amount}")


def _write(out: BinaryIO, files: NamedFiles, count: Callable[[int], None]) -> None:
    """Zip the files reproducibly, and call `count` with the size of each piece written."""
    import zipfile

    with zipfile.ZipFile(out, "w") as wheel:
        for name, source in sorted(files.items()):
            with source.open("rb") as file:
                tarball.refuse_key(file.fileno(), source)
                status = os.fstat(file.fileno())
                info = zipfile.ZipInfo(name)
                info.compress_type, info.file_size = zipfile.ZIP_DEFLATED, status.st_size
                info.external_attr = (0o100755 if status.st_mode & 0o100 else 0o100644) << 16
                with wheel.open(info, "w") as target:
                    while data := file.read(READ_BYTES):
                        count(target.write(data))
