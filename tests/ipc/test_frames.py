"""The bounds that a reader of frames enforces."""

import pytest

from grid.ipc import frames, wire


@pytest.mark.parametrize(
    "lengths", [(frames.HEADER_BYTES_MAX + 1, 0), (1, frames.BODY_BYTES_MAX + 1)]
)
def test_reader_refuses_an_oversized_frame_before_buffering_it(lengths: tuple[int, int]) -> None:
    reader = frames.FrameReader(wire.from_child_decoder)
    with pytest.raises(frames.FrameError):
        list(reader.feed(frames.PREFIX.pack(*lengths)))
