"""Edits files at home and in jobs, with transfers in between, and checks that no content is lost.

The property: No content that a person has written disappears without a copy, unless a person who
had it has replaced it. The oracle checks these rules too:

- A file that only one side has changed takes that change, and no copy is made.
- A shell's version never displaces an edit at home, and `--file` always delivers.
- While the user is attached, a shell gets each edit and removal, and keeps its own edits.
- Rows that jobs have appended are there exactly once, or the download has failed.
- `--now` replaces and removes no file of the user's.
- A sent file that a successful job has removed leaves its place, unless the user has changed it.
- All that holds if a transfer is cut at any step, also with edits before the next one. Without such
  edits, the files end exactly as if nothing had been cut.

The files:

- `draws.py` draws the steps.
- `cuts.py` interrupts a transfer by a signal or a full disk.
- `program.py` makes the edits, and is the job's program on real peers.
- `referee.py` takes the steps through a driver, and judges each transfer.
- `one_process.py` is the driver that runs the product's transfers against a simulated peer. A seed
  gives the same run each time.
- `real_peers.py` is the driver that types the commands, on a laptop and a workstation.

    uv run python -m tests.e2e.transfers.oracle --seeds 1..2000
    uv run python -m tests.e2e.transfers.oracle --seeds 1..24 --peers --jobs 4
    uv run python -m tests.e2e.transfers.oracle --seeds 17 --show --release OTHER_VENV/bin
"""
