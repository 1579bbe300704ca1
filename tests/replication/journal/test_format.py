"""Tests the journal's framing under truncation, flipped bits and reordered sector writes."""

from __future__ import annotations

import itertools

import pytest

from grid.replication.journal.format import (
    HEAD_BYTES,
    MARK_BYTES,
    SECTOR_BYTES,
    Chain,
    Frames,
    pack_mark,
    unpack_mark,
)

PAYLOADS = [b"a" * 30, b"bc" * 25, b"", b"d" * 620, b"e" * 18]


def written(payloads: list[bytes]) -> list[bytes]:
    chain = Chain()
    return [chain.frame(payload) for payload in payloads]


def read(data: bytes, synced_bytes: int = 0) -> tuple[list[bytes], int, str]:
    frames = Frames(data)
    return (
        [bytes(payload) for payload in frames.payloads],
        frames.good_bytes,
        frames.damage(synced_bytes),
    )


def test_what_was_written_is_read() -> None:
    data = b"".join(written(PAYLOADS))
    assert read(data, len(data)) == (PAYLOADS, len(data), "")


@pytest.mark.parametrize("rest", ["end of file", "zeroes"])
def test_every_cut_leaves_exactly_the_whole_frames(rest: str) -> None:
    parts = written(PAYLOADS)
    data = b"".join(parts)
    for length in range(len(data) + 1):
        torn = data[:length] + (bytes(len(data) - length) if rest == "zeroes" else b"")
        count = sum(end <= length for end in itertools.accumulate(map(len, parts)))
        found, good_bytes, damage = read(torn)
        assert found == PAYLOADS[:count]
        assert good_bytes == sum(map(len, parts[:count]))
        assert bool(damage) == (count == 0)


def test_a_cut_of_synced_bytes_is_damage() -> None:
    parts = written(PAYLOADS)
    data = b"".join(parts)
    ends = list(itertools.accumulate(map(len, parts)))
    for synced in ends:
        for length in range(len(data)):
            assert bool(read(data[:length], synced)[2]) == (length < max(synced, ends[0]))


@pytest.mark.slow
def test_every_flip_is_damage_even_in_the_last_frame() -> None:
    for count in range(1, len(PAYLOADS) + 1):
        data = b"".join(written(PAYLOADS[:count]))
        for bit in range(len(data) * 8):
            flipped = bytearray(data)
            flipped[bit // 8] ^= 1 << bit % 8
            found, _, damage = read(bytes(flipped))
            assert damage
            assert found == PAYLOADS[: len(found)]


@pytest.mark.parametrize(
    "start", [0, 1, 300, SECTOR_BYTES - HEAD_BYTES - 24, SECTOR_BYTES - 40, SECTOR_BYTES - 41]
)
def test_every_set_of_sectors_that_arrived_is_a_torn_tail(start: int) -> None:
    before, last = b"x" * start, b"y" * 1700
    first, second = written([before, last])
    edges = [
        len(first),
        *range((len(first) // SECTOR_BYTES + 1) * SECTOR_BYTES, len(first + second), SECTOR_BYTES),
    ]
    pieces = [(first + second)[a:b] for a, b in itertools.pairwise([*edges, len(first + second)])]
    for arrived in itertools.product((True, False), repeat=len(pieces)):
        data = first + b"".join(
            piece if there else bytes(len(piece))
            for piece, there in zip(pieces, arrived, strict=True)
        )
        found, _, damage = read(data)
        assert damage == "", arrived
        assert found == ([before, last] if all(arrived) else [before])


@pytest.mark.parametrize("hole", [1, 2, 3])
def test_zeroes_where_a_later_frame_follows_are_damage(hole: int) -> None:
    parts = written(PAYLOADS)
    parts[hole] = bytes(len(parts[hole]))
    found, good_bytes, damage = read(b"".join(parts))
    assert (found, good_bytes) == (PAYLOADS[:hole], sum(map(len, parts[:hole])))
    assert damage


def test_removed_swapped_repeated_and_replaced_frames_are_damage() -> None:
    a, b, c, d, e = written(PAYLOADS)
    other = written([PAYLOADS[0], b"cb" * 25, *PAYLOADS[2:]])
    for parts in (
        [a, c, d, e],
        [a, c, b, d, e],
        [a, b, b, c, d, e],
        [a, b, c, d, e, b],
        [a, other[1], c, d, e],
        [b, c],
        [e],
    ):
        assert read(b"".join(parts))[2]


def test_a_frame_of_another_file_is_damage() -> None:
    a, b, *_ = written(PAYLOADS)
    other, c, *_ = written([b"a" * 31, *PAYLOADS[1:]])
    for parts in ([a, c], [a, b, other], [a, b, c]):
        assert read(b"".join(parts))[2]


def test_a_payload_that_looks_like_a_later_frame_is_no_proof_of_one() -> None:
    """User data that resembles a frame must not make an incomplete last write look like damage."""
    forged = b"".join(written(PAYLOADS))
    first, second = written([b"a" * 8, bytes([1]) * SECTOR_BYTES * 2 + forged])
    cut = (len(first) // SECTOR_BYTES + 1) * SECTOR_BYTES
    data = (first + second)[:cut] + bytes(SECTOR_BYTES) + (first + second)[cut + SECTOR_BYTES :]
    assert read(data) == ([b"a" * 8], len(first), "")


def test_nothing_and_rubbish_are_damage() -> None:
    for data in (b"", b"\0" * 5000, b"rubbish" * 100):
        assert read(data)[2]


def test_a_mark_is_read_back_and_no_flip_passes() -> None:
    mark = pack_mark(2**63, 2**40)
    assert unpack_mark(mark) == (2**63, 2**40)
    assert unpack_mark(mark[:-1]) == unpack_mark(b"") == (0, 0)
    for bit in range(MARK_BYTES * 8):
        flipped = bytearray(mark)
        flipped[bit // 8] ^= 1 << bit % 8
        assert unpack_mark(bytes(flipped)) == (0, 0)
