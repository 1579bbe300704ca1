"""The file format of a journal, in which a member of a Raft group stores its log.

A journal is a sequence of numbered frames. `journal.py` writes each frame in one piece. It syncs
one frame before it begins the next. This module builds and parses frames, and does no I/O.

A frame has these parts, with their sizes in bytes:

    header:   _BEGIN (1), payload length (4), frame number (8), CRC-32 of these (4), _MAGIC (4)
    payload
    trailer:  running checksum (16), _END (1)

`_MAGIC` and the CRC make it possible to find a header even if an earlier frame is corrupt.

The hard part is to classify an invalid frame after a crash. If a power cut interrupted the write,
that frame was never acknowledged and can safely be dropped. This is called a torn write. But the
disk may instead have corrupted the frame later. Dropping that frame would make the member forget
acknowledged data, which Raft does not allow. The journal must then be reported as damaged
(Alagappan et al., "Protocol-Aware Recovery", FAST 2018). These rules separate the two cases, and
any doubt counts as damage:

- Each frame's checksum also covers all earlier frames, so a swapped, repeated or missing frame is
  detected.
- Frame n + 1 is written only after frame n was synced. An invalid frame that is followed by a later
  frame is therefore damage.
- After a torn write, each sector of the frame is either fully written or unwritten. An unwritten
  sector holds zeroes, or lies beyond the end of the file. If all sectors of a frame were written, a
  wrong checksum therefore means damage.
- A new journal is written under a temporary name, and is renamed only after frame 0 was synced. Any
  error in frame 0 is therefore damage.
- A small separate file, the mark, records how many bytes were synced. An invalid frame within those
  bytes is damage.

One case is misjudged. Suppose that the mark is lost, and that the last frame's payload contains a
whole sector of zeroes. That sector looks as if it was never written, so a flipped bit in the frame
is mistaken for a torn write.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final

from blake3 import blake3

SECTOR_BYTES: Final = 512
"""The smallest unit that a disk writes atomically. After a crash, a sector is entirely old or
new.
"""

# A frame's header starts with `_BEGIN`, the payload's length and the frame's number.
_FIELDS: Final = struct.Struct(">BIQ")
_CHECK: Final = struct.Struct(">I")
_BEGIN: Final = 0x4A
_MAGIC: Final = b"\xd7jfr"
_END: Final = b"\xa5"
"""The last byte of a frame.

A sector seems unwritten if the frame has only zeroes in it. Three bytes can each be the frame's
only non-zero byte in a sector:

- the frame's first byte, if it ends a sector;
- the frame's last byte, if it begins a sector;
- the header's last byte, if it begins a sector and the payload starts with zeroes.

If a flipped bit turned such a byte into zero, its sector would seem unwritten, and the damage would
look like a torn write. Each of these bytes therefore has at least two bits set, so that one flip
can't make it zero.
"""
CHAIN_BYTES: Final = 16
HEAD_BYTES: Final = _FIELDS.size + _CHECK.size + len(_MAGIC)
OVERHEAD_BYTES: Final = HEAD_BYTES + CHAIN_BYTES + len(_END)
_START: Final = blake3(b"grid/journal/2").digest(CHAIN_BYTES)
_MARK: Final = struct.Struct(">QQ")
MARK_BYTES: Final = _MARK.size + CHAIN_BYTES


class Chain:
    """The position of a reader or writer: the next frame's number and the running checksum."""

    def __init__(self) -> None:
        self.number = 0
        self._value = _START
        # The header checksums of later frames are salted with the first frame's checksum, so that
        # bytes inside a payload cannot be mistaken for a header.
        self._salt = 0

    def frame(self, payload: bytes) -> bytes:
        """Return the bytes of the next frame, which holds `payload`, and advance past it."""
        fields = _FIELDS.pack(_BEGIN, len(payload), self.number)
        head = fields + self._check(fields) + _MAGIC
        return b"".join((head, payload, self.link(head, payload), _END))

    def link(self, head: bytes | memoryview, payload: bytes | memoryview) -> bytes:
        """Advance past a frame, and return that frame's checksum."""
        hasher = blake3(self._value)
        hasher.update(head)
        hasher.update(payload)
        self._value = hasher.digest(CHAIN_BYTES)
        if self.number == 0:
            self._salt = int.from_bytes(self._value[:4], "big")
        self.number += 1
        return self._value

    def fields(self, head: bytes | memoryview) -> tuple[int, int] | None:
        """Return the payload's length and the frame's number, or None if the header is invalid."""
        if len(head) < HEAD_BYTES or head[-len(_MAGIC) :] != _MAGIC:
            return None
        if head[_FIELDS.size : -len(_MAGIC)] != self._check(head[: _FIELDS.size]):
            return None
        _, length, number = _FIELDS.unpack(head[: _FIELDS.size])
        return length, number

    def _check(self, fields: bytes | memoryview) -> bytes:
        return _CHECK.pack(zlib.crc32(fields, self._salt))


class Frames:
    """The valid frames at the start of a journal file.

    `payloads` holds their payloads, and `good_bytes` is the offset at which the last of them ends.
    """

    def __init__(self, data: bytes) -> None:
        self.payloads: list[memoryview] = []
        self.good_bytes = 0
        self._data = data
        self._chain = Chain()
        view = memoryview(data)
        while self._take(view[self.good_bytes :]):
            pass

    def _take(self, rest: memoryview) -> bool:
        """Read the frame at the start of `rest`, or return False if it is invalid."""
        fields = self._chain.fields(rest[:HEAD_BYTES])
        if fields is None:
            return False
        payload_bytes, number = fields
        if number != self._chain.number or len(rest) < OVERHEAD_BYTES + payload_bytes:
            return False
        end = HEAD_BYTES + payload_bytes
        payload = rest[HEAD_BYTES:end]
        if (
            rest[end : end + CHAIN_BYTES + len(_END)]
            != self._chain.link(rest[:HEAD_BYTES], payload) + _END
        ):
            # `link` has counted this frame, but `damage` needs the number that was expected.
            self._chain.number -= 1
            return False
        self.payloads.append(payload)
        self.good_bytes += OVERHEAD_BYTES + payload_bytes
        return True

    def damage(self, synced_bytes: int = 0) -> str:
        """Return a description of the damage, or "" if the file is intact or has only a torn write.

        `synced_bytes` is the length up to which the file is known to have been synced, or 0 if that
        is unknown.
        """
        if not self.payloads:
            return "the first frame is incomplete or corrupt"
        if self.good_bytes < synced_bytes:
            return "acknowledged records are missing at the end"
        rest = self._data[self.good_bytes :]
        if self._has_later_frame(rest):
            return "records are missing in the middle"
        if rest and not self._is_cut_short(rest):
            return "the last record is corrupt"
        return ""

    def _has_later_frame(self, rest: bytes) -> bool:
        """Return whether a later frame follows the invalid frame at the start of `rest`.

        A later frame proves that the invalid frame had been synced.
        """
        position = rest.find(_MAGIC)
        while position >= 0:
            start = position + len(_MAGIC) - HEAD_BYTES
            fields = self._chain.fields(rest[start : start + HEAD_BYTES]) if start >= 0 else None
            if fields is not None and fields[1] > self._chain.number:
                return True
            position = rest.find(_MAGIC, position + 1)
        return False

    def _is_cut_short(self, rest: bytes) -> bool:
        """Return whether the invalid frame at the start of `rest` looks like a torn write."""
        fields = self._chain.fields(rest[:HEAD_BYTES])
        # The tear must lie in the first `span` bytes: in an invalid header, or else in the frame.
        span = HEAD_BYTES
        if fields is not None:
            payload_bytes, number = fields
            # A torn write can't produce a valid header with the wrong frame number.
            if number != self._chain.number:
                return False
            span = OVERHEAD_BYTES + payload_bytes
        if len(rest.rstrip(b"\0")) < span:
            # The end of the frame is missing or consists of zeroes.
            return True
        start = 0
        # Look for a sector that was never written. Sectors are aligned within the file, in which
        # `rest` begins at `good_bytes`.
        while start < span:
            end = start + SECTOR_BYTES - (self.good_bytes + start) % SECTOR_BYTES
            if not any(rest[start:end]):
                return True
            start = end
        return False


def pack_mark(generation: int, synced_bytes: int) -> bytes:
    """Return a mark which records that the file was synced up to `synced_bytes`.

    `generation` identifies the file. It grows each time that the journal is rewritten.
    """
    body = _MARK.pack(generation, synced_bytes)
    return body + blake3(body).digest(CHAIN_BYTES)


def unpack_mark(data: bytes) -> tuple[int, int]:
    """Return a mark's generation and number of synced bytes, or (0, 0) if the mark is corrupt."""
    if len(data) != MARK_BYTES or data != pack_mark(*_MARK.unpack_from(data)):
        return 0, 0
    generation, synced_bytes = _MARK.unpack_from(data)
    return generation, synced_bytes
