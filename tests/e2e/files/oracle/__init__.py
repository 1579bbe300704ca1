"""Compares what random programs of file operations do on a real grid and in a plain folder.

The rule: A job reads the same files, and leaves the same files in the user's folder, as if its
tasks had run there one after another. Where the grid can't provide that, the job fails
and names the file. A warning is enough only for a race between tasks, and for another program's use
of a file that the grid can't see.

Sibling tasks don't see each other's changes, so `generator.py` makes programs whose result doesn't
depend on that. The grid must run those exactly, and without a warning. A few programs also get one
hazard (`hazards.py`), which is a use of files that the grid may be unable to reproduce. Each
program then has one of three verdicts (`comparison.py`):

| Verdict | Meaning                                                                         |
| ------- | ------------------------------------------------------------------------------- |
| exact   | The program saw and left the same as in a serial run.                           |
| told    | The grid named the hazard's file, lost no data, and failed or kept to the rule. |
| wrong   | Anything else.                                                                  |

In four of the fourteen styles of job, some steps run while signals arrive (`signals.py`). A signal
must never change what a program sees or leaves. The seeds 1..160 have those styles.

The jobs' folders are large enough for workers to get overlays. A third of the programs also test a
file's identity, by hard links, open folders and mapped files. Only their tasks may have to run
again in a plain copy.

Many programs share one job, each in its own folder (`runs.py`, `search.py`). The peers run in one
of eight set-ups (`setups.py`), from a copy of the product with low size limits (`thresholds.py`).

    uv run python -m tests.e2e.files.oracle --setup all --seeds 1..2000
    uv run python -m tests.e2e.files.oracle --setup sandbox --seeds 1..160 --busy
    uv run python -m tests.e2e.files.oracle --setup sandbox --seeds 17 --shrink

`unsent/` has a second oracle, for projects whose files were mostly not sent.

A seed gives the same program each time in one set-up. The programs need GNU's coreutils and find,
dash and Perl.
"""
