"""Everything that the grid asks of the operating system beyond POSIX.

Each function here uses a facility of Linux where this machine and this Python offer it, and a POSIX
fallback where they don't. The choice is made by looking for the facility, never by the name of the
system, because Pythons for Linux differ too: conda-forge's has no `os.memfd_create`. Only the
sandbox (`grid/worker/sandbox`) makes Linux calls of its own, and it is absent without them.

Start with `features.py`, which also has the switch that forces every fallback. Users' processes
import this package, so it needs only the standard library. The exception is `resources.py`, which
uses psutil and is for the peer and the command line.
"""

import os
import sys

# This runs before any module of ours imports `fcntl` or `resource`, which Windows lacks.
if sys.platform == "win32":
    raise SystemExit(
        "grid does not run on Windows itself: install WSL2 with `wsl --install` and use grid there"
    )

ENVIRONMENT_AT_IMPORT = dict(os.environb)
"""See `processes.initial_environment`. Other modules here are imported only when they are
needed.
"""
