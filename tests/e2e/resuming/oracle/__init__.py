"""Interrupts random resumable programs at random moments, and checks that no save is lost.

The property: Once a snapshot that holds a complete save has been reported safe, no later attempt
continues from an older save, and the job ends with the exact result. After a failure that has
nothing to do with the checkpoint, that may take a `grid retry`. The numbers of stored versions and
of starts stay bounded too. Each seed gets one of three verdicts:

| Verdict | Meaning                                                                         |
| ------- | ------------------------------------------------------------------------------- |
| exact   | The property held.                                                              |
| excused | The job failed on a torn save, but no complete save had been reported safe yet. |
| wrong   | Anything else.                                                                  |

- `program.py` is the program. It reports what its folder holds, so the oracle never has to guess.
- `draws.py` draws the program's style and the faults. It also names the cases that it leaves out.
- `referee.py` says when each fault is due, and judges what follows.
- `mock_clock.py` runs the product's attempts in this process, and `mock_leader.py` keeps their
  records. A seed gives the same run each time.
- `real_peers.py` runs the same draws on three peers, with shorter times.

    uv run python -m tests.e2e.resuming.oracle --seeds 1..2000
    uv run python -m tests.e2e.resuming.oracle --seeds 1..30 --peers --jobs 4
    uv run python -m tests.e2e.resuming.oracle --seeds 17 --show --release OTHER_VENV/bin
"""
