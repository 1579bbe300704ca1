"""What a checkpoint leaves of a job's record."""

from __future__ import annotations

from grid.protocol.job import Stored
from grid.protocol.signed import StageOptions
from grid.replication.state.events import (
    DIGEST_BYTES,
    Checkpointed,
    FilesAnswered,
    RangeDone,
    SegmentsCut,
    StageOpened,
)
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import decode_state, encode_state


def run_stage(state: JobState, index: int, parent: tuple[int, int] | None = None) -> None:
    state.apply(
        StageOpened(index, b"f", 1, "f", ordered=True, options=StageOptions(), parent=parent)
    )
    state.apply(SegmentsCut(index, 0, ((2, 3, bytes(DIGEST_BYTES)),), b"abc"))
    state.apply(RangeDone(index, 0, 2, 0, Stored(b"%d" % index, 9, 0, 9, ()), b"peer"))


def test_only_what_came_before_the_loop_stays_however_long_it_runs() -> None:
    state = JobState()
    run_stage(state, 0)
    state.apply(listing := FilesAnswered(-1, b"before", ("a",), change=False, answer=b""))
    run_stage(state, 1, parent=(0, 0))
    for index in range(2, 200, 2):
        run_stage(state, index)
        state.apply(FilesAnswered(0, b"within", ("a",), change=False, answer=b""))
        run_stage(state, index + 1, parent=(index, 0))
        state.apply(Checkpointed(0, ((0, 1),), (0, 0), b"%d" % index, ((b"state %d" % index, 9),)))
    for each in (state, decode_state(encode_state(state))):
        assert (list(each.stages), each.next_stage, each.inline_bytes, len(each.names.blobs)) == (
            [0, 1],
            200,
            6,
            2,
        )
        assert each.answers == [listing]
        assert sorted(stored.blob for stored in each.blobs()) == [b"0", b"1", b"state 198"]
        assert (each.checkpoints[0].state, each.tallies, each.dropped.done) == (
            b"198",
            {b"peer": 400},
            396,
        )
