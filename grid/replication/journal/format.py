"""The bytes of a journal: numbered frames, each written at once and synced before the next is
begun.

Rules:
- a frame's checksum covers everything before it (a chain), so a swapped, repeated or missing frame
  in the middle is noticed;
- frame n + 1 is written only after frame n was synced: it proves that frame n was acknowledged;
- a bad frame is either a *torn tail* (the last frame, never surely synced: it is left out) or
  *damage*. A write that a power loss cut short leaves sectors that hold either what was written or
  what was there before: zeroes, or the end of the file. Bytes that are all there and wrong were
  changed later: damage. In doubt it is damage, because a journal must never forget what was
  acknowledged (Alagappan et al., "Protocol-Aware Recovery", FAST 2018);
- frame 0 was synced before the file got its name, so a flaw in it is always damage.

One case remains: a flipped bit in the last frame passes for a torn write if the payload contains a
whole sector of zeroes and the mark of synced bytes was lost, too. No I/O.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final

from blake3 import blake3

SECTOR_BYTES: Final = 512
"""The least that disks write at once: a sector is old or new, never a mixture."""

_FIELDS: Final = struct.Struct(">BIQ")  # _BEGIN, bytes of payload, number of the frame
_CHECK: Final = struct.Struct(">I")
_BEGIN: Final = 0x4A
_MAGIC: Final = b"\xd7jfr"
_END: Final = b"\xa5"
"""A frame, and its head, begin and end with bytes of two set bits or more. So one flipped bit never
turns a sector's part of them into zeroes, which would look like a write cut short."""
CHAIN_BYTES: Final = 16
HEAD_BYTES: Final = _FIELDS.size + _CHECK.size + len(_MAGIC)
OVERHEAD_BYTES: Final = HEAD_BYTES + CHAIN_BYTES + len(_END)
_START: Final = blake3(b"grid/journal/2").digest(CHAIN_BYTES)
_MARK: Final = struct.Struct(">QQ")
MARK_BYTES: Final = _MARK.size + CHAIN_BYTES


class Chain:
    """Where a writer or a reader of a journal stands: the next frame's number, and the checksum so
    far.
    """

    def __init__(self) -> None:
        self.number = 0
        self._value = _START
        # from the first frame's checksum: no payload can pass for the frames after it
        self._salt = 0

    def frame(self, payload: bytes) -> bytes:
        """Return the next frame."""
        fields = _FIELDS.pack(_BEGIN, len(payload), self.number)
        head = fields + self._check(fields) + _MAGIC
        return b"".join((head, payload, self.link(head, payload), _END))

    def link(self, head: bytes | memoryview, payload: bytes | memoryview) -> bytes:
        """Move on to the next frame; return the checksum of this one."""
        hasher = blake3(self._value)
        hasher.update(head)
        hasher.update(payload)
        self._value = hasher.digest(CHAIN_BYTES)
        if self.number == 0:
            self._salt = int.from_bytes(self._value[:4], "big")
        self.number += 1
        return self._value

    def fields(self, head: bytes | memoryview) -> tuple[int, int] | None:
        """Return the payload's length and the frame's number, or None if this is not a frame's
        head.
        """
        if len(head) < HEAD_BYTES or head[-len(_MAGIC) :] != _MAGIC:
            return None
        if head[_FIELDS.size : -len(_MAGIC)] != self._check(head[: _FIELDS.size]):
            return None
        _, length, number = _FIELDS.unpack(head[: _FIELDS.size])
        return length, number

    def _check(self, fields: bytes | memoryview) -> bytes:
        return _CHECK.pack(zlib.crc32(fields, self._salt))


class Frames:
    """The whole frames of a file. payloads: theirs. good_bytes: where the last of them ends."""

    def __init__(self, data: bytes) -> None:
        self.payloads: list[memoryview] = []
        self.good_bytes = 0
        self._data = data
        self._chain = Chain()
        view = memoryview(data)
        while self._take(view[self.good_bytes :]):
            pass

    def _take(self, rest: memoryview) -> bool:
        fields = self._chain.fields(rest[:HEAD_BYTES])
        if (
            fields is None
            or fields[1] != self._chain.number
            or len(rest) < OVERHEAD_BYTES + fields[0]
        ):
            return False
        end = HEAD_BYTES + fields[0]
        payload = rest[HEAD_BYTES:end]
        if (
            rest[end : end + CHAIN_BYTES + len(_END)]
            != self._chain.link(rest[:HEAD_BYTES], payload) + _END
        ):
            self._chain.number -= 1
            return False
        self.payloads.append(payload)
        self.good_bytes += OVERHEAD_BYTES + fields[0]
        return True

    def damage(self, synced_bytes: int = 0) -> str:
        """Return what is wrong with the file, or "" if at most a torn tail is missing.

        synced_bytes: how long the file surely was on the disk once, 0 if that is not known.
        """
        if not self.payloads:
            return "its beginning is incomplete"
        if self.good_bytes < synced_bytes:
            return "acknowledged records are missing at the end"
        rest = self._data[self.good_bytes :]
        if self._is_followed(rest):
            return "records are missing in the middle"
        if rest and not self._is_cut_short(rest):
            return "the last record is bad"
        return ""

    def _is_followed(self, rest: bytes) -> bool:
        """Whether a later frame stands anywhere after the bad one, which was synced then."""
        position = rest.find(_MAGIC)
        while position >= 0:
            start = position + len(_MAGIC) - HEAD_BYTES
            fields = self._chain.fields(rest[start : start + HEAD_BYTES]) if start >= 0 else None
            if fields is not None and fields[1] > self._chain.number:
                return True
            position = rest.find(_MAGIC, position + 1)
        return False

    def _is_cut_short(self, rest: bytes) -> bool:
        """Whether the bad frame, which `rest` begins with, looks like a write of which only some
        sectors arrived.
        """
        fields = self._chain.fields(rest[:HEAD_BYTES])
        if fields is not None and fields[1] != self._chain.number:
            return False
        span = HEAD_BYTES if fields is None else OVERHEAD_BYTES + fields[0]
        if len(rest.rstrip(b"\0")) < span:
            # it reaches beyond the end of the file, or beyond its last byte that is not zero
            return True
        start = 0
        while start < span:
            end = start + SECTOR_BYTES - (self.good_bytes + start) % SECTOR_BYTES
            if not any(rest[start:end]):
                return True
            start = end
        return False


def pack_mark(generation: int, synced_bytes: int) -> bytes:
    """Return the mark that says: the file of this generation is on the disk up to there."""
    body = _MARK.pack(generation, synced_bytes)
    return body + blake3(body).digest(CHAIN_BYTES)


def unpack_mark(data: bytes) -> tuple[int, int]:
    """Return a mark's generation and number of synced bytes; (0, 0) if any bit of it is wrong."""
    if len(data) != MARK_BYTES or data != pack_mark(*_MARK.unpack_from(data)):
        return 0, 0
    generation, synced_bytes = _MARK.unpack_from(data)
    return generation, synced_bytes
