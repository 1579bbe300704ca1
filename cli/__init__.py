"""The command `grid`, with a file for each group of commands. Start with `main.py`; only
`console.py` prints.
"""

import sys

if sys.platform == "win32":
    import grid.platform  # noqa: F401 - it ends the program with advice, before a command imports what Windows lacks
