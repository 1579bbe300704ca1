"""Compares what random scripts with modules of their own print on a grid and in a serial run.

The rule: A task sees the script's modules as a plain call at that point of the script would. Where
the grid can't provide that, it fails the call or the job, and names the variable. A task never
fails for a value that it doesn't use, and the grid loads nothing that the program would have left
unloaded.

A seed belongs to one of two generators (`seeds.py`):

- `generator.py` draws tables that share objects, from `tables.py`.
- `wide_generator.py` draws values of the standard library, numpy and pandas (`library_types.py`),
  hashed fields and weak references (`references.py`), and imports within functions. Each type that
  `census.py` finds in the standard library is drawn, or has a reason in `exclusions.py`.

`python_315.py` varies both with `frozendict`, `sentinel` and deferred annotations.

No result depends on another task's side effects. A program runs serially, as `python job.py`, and
as a job whose calls alternate between two peers (`runs.py`). Each run on a grid gets a verdict
(`comparison.py`):

| Verdict   | Meaning                                                                         |
| --------- | ------------------------------------------------------------------------------- |
| right     | The program printed the same as in the serial run, and the grid said nothing.   |
| warned    | It printed the same, but the grid said something. At most 3 % may be so.        |
| told      | For each result that differs, the call or the job fails, and names a variable.  |
| regressed | It was told, but an earlier release (`--earlier`) gets it right.                |
| wrong     | Anything else.                                                                  |

A result that differs in a job with status 0 is wrong, whatever the warnings say. The one exception
is a global random generator, which is each task's own by design, and needs only its notice.

Several programs share one job, and only the suspicious ones run again alone (`search.py`).

    uv run python -m tests.e2e.scripts.oracle --seeds 1..2000 --earlier OLD/.venv/bin
    uv run python -m tests.e2e.scripts.oracle --seeds 1..200 --mode python --bin OLD/.venv/bin
    uv run python -m tests.e2e.scripts.oracle --seeds 17 --shrink --save wrong
    uv run python -m tests.e2e.scripts.oracle --show 17

A seed gives the same program each time.
"""
