"""Finds the entries of a folder whose paths occur in a text, such as a job's output.

A name may have spaces, and nothing says where a printed path ends. Each occurrence therefore stands
for the longest of the folder's names that follows, and that doesn't end within a word. For example,
"saved in /tmp/my run.2/a.pt" mentions the entry "my run.2", and not "my" or "my run".
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator
from typing import Final

from grid.ipc.wire import Buffer

NAME_BYTES_MAX: Final = 255
MENTION_BYTES_MAX: Final = 8 << 10
"""A folder's path and a name are shorter than this. The pieces of a text must overlap by it."""


def mentioned(text: Buffer, folders: Iterable[bytes], names: Container[bytes]) -> Iterator[bytes]:
    """Yield those `names` that follow one of the spellings of their folder in `text`."""
    for folder in folders:
        pattern = re.escape(folder) + rb"/+([^/\n]{1,%d})" % NAME_BYTES_MAX
        for tail in dict.fromkeys(re.findall(pattern, text)):
            ends = [*(gap.start() for gap in re.finditer(rb"\W", tail)), len(tail)]
            if name := next((tail[:end] for end in reversed(ends) if tail[:end] in names), b""):
                yield name
