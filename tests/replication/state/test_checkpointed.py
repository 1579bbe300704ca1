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
    two_tasks = 2, len(b"abc"), bytes(DIGEST_BYTES)
    state.apply(SegmentsCut(index, first=0, pieces=(two_tasks,), arguments=b"abc"))
    result = Stored(b"%d" % index, blob_size=9, offset=0, size=9)
    state.apply(RangeDone(index, lo=0, hi=2, first=0, result=result, peer=b"peer"))


def test_only_what_came_before_the_loop_stays_however_long_it_runs() -> None:
    state = JobState()
    run_stage(state, 0)
    state.apply(listing := FilesAnswered(-1, b"before", ("a",), change=False, answer=b""))
    run_stage(state, 1, parent=(0, 0))
    for index in range(2, 200, 2):
        run_stage(state, index)
        state.apply(FilesAnswered(0, b"within", ("a",), change=False, answer=b""))
        run_stage(state, index + 1, parent=(index, 0))
        first_stage, blob = (0, 1), (b"state %d" % index, 9)
        state.apply(
            Checkpointed(
                loop=0, stages=(first_stage,), lengths=(0, 0), state=b"%d" % index, blobs=(blob,)
            )
        )
    for each in (state, decode_state(encode_state(state))):
        assert list(each.stages) == [0, 1]
        assert each.next_stage == 200
        assert each.inline_bytes == 2 * len(b"abc")
        assert len(each.names.blobs) == 2
        assert each.answers == [listing]
        assert sorted(stored.blob for stored in each.blobs()) == [b"0", b"1", b"state 198"]
        assert each.checkpoints[0].state == b"198"
        assert each.tallies == {b"peer": 400}
        assert each.dropped.done == 396
