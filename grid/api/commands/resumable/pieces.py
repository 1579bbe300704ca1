"""Stores files as lists of pieces, so that no unchanged part of a file is stored or sent again.

A piece is identified by its content. A renamed file, a second copy of a checkpoint and the
untouched pages of a database therefore cost nothing. A file that has grown keeps the borders of its
earlier pieces, so only its new part is a new piece.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Container
from functools import partial
from typing import BinaryIO, Final

from grid.api.channel import requests
from grid.api.errors import GridError
from grid.ipc import wire
from grid.ipc.progress import SALT_BYTES, Piece
from grid.platform.files import is_hole

PIECE_BYTES_MAX: Final = 8 << 20
INLINE_BYTES_MAX: Final = 16 << 10
"""A piece up to this size needs no blob, which would cost two fsyncs on each machine."""
SHORT_PIECES_MAX: Final = 32
"""Once a file ends in this many short pieces, they are joined. A log would otherwise have one for
every snapshot.
"""
BLOCK_BYTES: Final = 4096
"""A sparse file is restored with a hole for each block of this size that has only zeros."""


def hand_over(parts: list[bytes], is_piece: bool) -> wire.Reply:
    """Give the peer a piece or a record, and return its reply. Raises GridError."""
    path = requests.current().spool(parts)
    try:
        return requests.current().ask(partial(wire.SaveTask, path=path, is_piece=is_piece))
    except GridError:
        requests.current().unlink(path)
        raise


class Pieces:
    """Stores and reads the pieces of one program. The methods raise GridError or OSError."""

    def __init__(self, salt: bytes) -> None:
        self.salt = salt
        self._blobs: dict[bytes, bytes] = {}
        """The name of each blob that is known to be stored, by the digest of its piece."""
        self._zeros: dict[int, Piece] = {}
        """The pieces that stand for the holes in the file that is being stored, by size."""

    def store(self, data: bytes, inline_bytes_max: int = INLINE_BYTES_MAX) -> Piece:
        """Return the piece with these bytes, and store it unless it is stored already."""
        if len(data) <= inline_bytes_max:
            return Piece(len(data), data)
        # SHA-256 takes three times as long on processors without instructions for it.
        digest = hashlib.blake2b(data, digest_size=32).digest()
        if digest not in self._blobs:
            reply = hand_over([self.salt, data], is_piece=True)
            self._blobs[digest] = bytes.fromhex(reply.text)
        return Piece(len(data), self._blobs[digest], digest)

    def store_file(
        self, path: str, size: int, earlier: list[Piece], *, only_grows: bool = False
    ) -> list[Piece]:
        """Return the pieces of a file's first `size` bytes, given those of an `earlier` version.

        With `only_grows`, the earlier pieces are taken for granted, and are not read again.
        """
        kept = _kept_borders(earlier, size)
        offset = sum(piece.size for piece in kept)
        starts = range(offset, size, PIECE_BYTES_MAX)
        self._zeros.clear()
        with open(path, "rb") as file:
            if not only_grows:
                kept = [self._store_next(file, piece.size) for piece in kept]
            file.seek(offset)
            return kept + [self._store_next(file, min(PIECE_BYTES_MAX, size - at)) for at in starts]

    def _store_next(self, file: BinaryIO, size: int) -> Piece:
        """Store the next bytes of a file. A hole is not read, because it may have a terabyte."""
        if size <= INLINE_BYTES_MAX or not is_hole(file, size):
            return self.store(file.read(size))
        file.seek(size, os.SEEK_CUR)
        if size not in self._zeros:
            self._zeros[size] = self.store(bytes(size))
        return self._zeros[size]

    def read(self, piece: Piece) -> bytes:
        """Return the bytes of a piece, which are downloaded if necessary."""
        if not piece.digest:
            return piece.data
        path = requests.current().fetch(piece.data.hex(), SALT_BYTES + piece.size)
        self._blobs[piece.digest] = piece.data
        with open(path, "rb") as file:
            file.seek(SALT_BYTES)
            return file.read()

    def write_file(self, path: str, pieces: list[Piece]) -> None:
        """Write a file that consists of these pieces."""
        with open(path, "wb") as file:
            file.writelines(map(self.read, pieces))

    def write_sparse_file(self, path: str, pieces: list[Piece]) -> None:
        """Do what `write_file` does, but leave holes in place of zeros."""
        empty_piece = None
        with open(path, "wb") as file:
            offset = 0
            for piece in pieces:
                data = b"" if piece == empty_piece else self.read(piece)
                if data.count(0) == len(data):
                    empty_piece, data = piece, b""
                for start in range(0, len(data), BLOCK_BYTES):
                    block = data[start : start + BLOCK_BYTES]
                    if block.count(0) < len(block):
                        file.seek(offset + start)
                        file.write(block)
                offset += piece.size
            file.truncate(offset)

    def are_stored(self, pieces: list[Piece]) -> bool:
        """Return True if none of these pieces has been forgotten."""
        return all(piece.digest in self._blobs for piece in pieces if piece.digest)

    def forget_all_but(self, blobs: Container[bytes]) -> None:
        """Forget the pieces in other blobs, which the job's leader is about to delete."""
        self._blobs = {digest: blob for digest, blob in self._blobs.items() if blob in blobs}


def _kept_borders(earlier: list[Piece], size: int) -> list[Piece]:
    """Return the pieces of a file's earlier version whose borders a version of `size` keeps."""
    rest = size - sum(piece.size for piece in earlier)
    if rest < 0:
        return []
    kept = [*earlier]
    last = earlier[-SHORT_PIECES_MAX:]
    if len(last) == SHORT_PIECES_MAX and all(piece.size < PIECE_BYTES_MAX for piece in last):
        # A piece is sent again only together with at least as many later bytes. Each byte of a log
        # therefore travels only a few times, however long the log gets.
        while kept and kept[-1].size <= rest < PIECE_BYTES_MAX:
            rest += kept.pop().size
    return kept
