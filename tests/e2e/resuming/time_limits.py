"""Lets a test choose the moment at which a command reaches its time limit.

A limit that is short enough to wait for may end a slow program before it is ready. The test
therefore submits a limit of an hour. While a certain file exists, the workers take each command to
be an hour older than it is.
"""

from pathlib import Path

from tests.e2e.grids import Grid
from tests.program import ROOT

LIMIT = "1h"

# A peer imports this as `sitecustomize`. Fork servers import none, so the peer has them run it as
# their script, which then runs the real one.
SITECUSTOMIZE = """
import os, subprocess, sys
from os import access

TIME_IS_UP = os.path.join(os.path.dirname(__file__), "time-is-up")

def patch_worker():
    from grid.api.commands.process import _Limit

    def apply(self, pid, age_s, original=_Limit.apply):
        original(self, pid, age_s + 3600 if access(TIME_IS_UP, os.F_OK) else age_s)

    _Limit.apply = apply

def start(self, args, *more, original=subprocess.Popen.__init__, **options):
    for at in [at for at, word in enumerate(args) if str(word).endswith("/bootstrap.py")]:
        args = [*args[:at], __file__, *args[at:]]
    original(self, args, *more, **options)

if __name__ == "__main__":
    os.register_at_fork(after_in_child=patch_worker)
    del sys.argv[0]
    exec(open(sys.argv[0]).read(), {"__name__": "__main__", "__file__": sys.argv[0]})
else:
    subprocess.Popen.__init__ = start
"""


def take_control(grid: Grid, folder: Path) -> Path:
    """Prepare the peers that `grid` creates from now on, and return the file that ends the time."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(SITECUSTOMIZE)
    grid.wrapper += ["env", f"PYTHONPATH={folder}:{ROOT}"]
    return folder / "time-is-up"
