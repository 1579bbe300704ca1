"""Finds the rows that a job has appended to a file, so that they can follow those of other jobs.

A download adds them to the user's file (`cli.comparison`). A job with `--after` gets them added to
its input (`grid.peer.steps.appends`). For example, the jobs A and B both start with the *base*
"lr\\n", and leave "lr\\n1\\n" and "lr\\n2\\n". B's rows are "2\\n", and go after all of A's file.

Jobs that begin a table each write its header, of which only the first is kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator


def rows_of(name: str, chunks: Iterable[bytes], base_bytes: int, present: bytes) -> Iterator[bytes]:
    """Yield the rows of the job's file `name`, whose content is `chunks`. All chunks are consumed.

    `present` is the first chunk of the content to which the rows will be added.
    """
    skipped_bytes = base_bytes
    for number, chunk in enumerate(chunks):
        if not (number or base_bytes) and present.startswith(header := _header(name, chunk)):
            skipped_bytes = len(header)
        yield chunk[skipped_bytes:]
        skipped_bytes = max(skipped_bytes - len(chunk), 0)


def _header(name: str, beginning: bytes) -> bytes:
    """Return a file's first line if it names the columns of a table with rows, and else b""."""
    # Imported here because it loads much of what runs in a job.
    from grid.api.folders.merging import kinds

    line, _, rows = beginning.partition(b"\n")
    is_table = name.lower().endswith(kinds.TABLE_SUFFIXES)
    return line + b"\n" if is_table and rows and not kinds.has_number(line) else b""
