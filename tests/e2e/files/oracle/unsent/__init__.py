"""Runs random programs in a project whose files were mostly not sent, at home and as a job.

The rule: The job gives the result at home, or it fails and names an unsent file whose content the
program has asked for. The result is the standard output and the user's folder after the download.

| The program, with an unsent file                              | The job                     |
| ------------------------------------------------------------- | --------------------------- |
| lists, tests, stats, overwrites, replaces, removes or appends | It must succeed.            |
| reads, copies, edits, renames, links, touches or changes mode | It may fail, and name that. |

A program is a few steps in Python, shell, C, Perl and R (`operations.py`). Like a careless real
program, it goes on after an error, so a file that is absent gives a wrong result with status 0. The
steps travel compressed, or the grid would send the files that they name. `generator.py` draws the
project, the steps and the kind of job, `runs.py` runs them, and `referee.py` gives a verdict:

| Verdict | Meaning                                                                |
| ------- | ---------------------------------------------------------------------- |
| exact   | The job succeeded, and printed and left the same as at home.           |
| stopped | The job failed, named a file that it may need, and passed no zeros on. |
| wrong   | Anything else.                                                         |

Such a failure ends the whole job, so each program has a job of its own.

    uv run python -m tests.e2e.files.oracle.unsent --setup sandbox --seeds 1..2000
    uv run python -m tests.e2e.files.oracle.unsent --seeds 1..40 --release OTHER_VENV/bin
    uv run python -m tests.e2e.files.oracle.unsent --seeds 1..200 --send-all
    uv run python -m tests.e2e.files.oracle.unsent --seeds 17 --show

`--send-all` checks the oracle itself: with every file sent, every program must be exact. The
programs need GNU's coreutils, find, grep, sed and tar. If gcc, Perl or R is missing, the shell
takes over its steps.
"""
