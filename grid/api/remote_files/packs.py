"""Writes packs, the blobs in which `grid://` stores many small files, and reads their indexes.

A pack is the contents of its files, followed by an index of their sizes and hashes, and by the
length of that index. The catalogue knows each file's offset and size, so reading a file doesn't
need the index. The hashes are kept here because they don't compress. In the catalogue, they would
take several times as much memory as everything else.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import IO, Any, Final, TypeAlias

import msgspec

LENGTH_BYTES: Final = 4

Source: TypeAlias = tuple[Any, str]
"""The local path of a file, and the path that it gets in `grid://`."""


def write(
    pack: str, files: Iterable[Source], digest: Callable[[bytes], bytes]
) -> dict[str, tuple[int, int]]:
    """Create the file `pack` from pairs of a local path and a path in `grid://`.

    `digest` computes a BLAKE3 hash. The caller supplies it, because a job's processes lack that
    package. Return the offset and the size for each path in `grid://`. Raises OSError.
    """
    parts = {}
    index = []
    with open(pack, "xb") as out:
        for source, path in files:
            with open(source, "rb", buffering=0) as file:
                data = file.read()
            parts[path] = out.tell(), len(data)
            index.append((*parts[path], digest(data)))
            out.write(data)
        # The inner call writes the index and returns its length, which the outer call appends.
        out.write(out.write(msgspec.msgpack.encode(index)).to_bytes(LENGTH_BYTES))
    return parts


def read_hashes(pack: IO[bytes]) -> dict[tuple[int, int], str]:
    """Return the hashes of a pack's files in hex, by offset and size. Raises OSError."""
    end = pack.seek(-LENGTH_BYTES, os.SEEK_END)
    pack.seek(end - (length := int.from_bytes(pack.read())))
    index = msgspec.msgpack.decode(pack.read(length), type=list[tuple[int, int, bytes]])
    return {(offset, size): digest.hex() for offset, size, digest in index}
