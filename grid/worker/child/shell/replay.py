"""Makes a terminal's old output safe to show again. It does no I/O.

Programs ask their terminal questions, such as where its cursor is, and the terminal types the
answer. The answer to an old question would land in whichever program is reading by then.
"""

from __future__ import annotations

import re
from typing import Final

_QUERY: Final = re.compile(
    rb"""
      \x05 | \x1bZ                           # the answerback message, and the identity
    | \x1b\[ (?:
          [>=]? [\d;]* c                     # device attributes
        | \?? [\d;]* (?: n | \$p )           # the cursor, the status, and a mode
        | > \d* q                            # the name and the version
        | \? [\d;]* [umgS]                   # kitty's keyboard, xterm's keys, and graphics
        | (?: 1[13-9] | 2[01] ) (?:;\d*)* t  # the window's place, size and title
        | [\d;]* (?: x | \$[uw] | &u | \*y | "v | ['\#]\| )  # DEC's other reports
        | \?1004h                            # reports of the focus, which begin with one
      )
    | \x1b (?:
          \] (?![01278];) [^\a\x1b]* [;=]\?  # colours and the like, but no title or link
        | \] (?: 52; | 1337;Re )             # the clipboard, and iTerm's reports
        | P [$+] [qQ]                        # settings and capabilities
        | _G                                 # kitty's images, which it confirms
      ) [^\a\x1b]* (?: \a | \x1b\\ )
    """,
    re.VERBOSE,
)
_SIZE_REPORTS_ON, _SIZE_REPORTS_OFF = b"\x1b[?2048h", b"\x1b[?2048l"


def without_queries(output: bytes) -> bytes:
    """Overwrite each query with NUL bytes, which terminals ignore. Offsets thus stay valid."""
    # Reports of the size begin with one too, but a program that still runs depends on them.
    past, off, rest = output.rpartition(_SIZE_REPORTS_OFF)
    past = past.replace(_SIZE_REPORTS_ON, bytes(len(_SIZE_REPORTS_ON)))
    return _QUERY.sub(lambda query: bytes(len(query[0])), past + off + rest)
