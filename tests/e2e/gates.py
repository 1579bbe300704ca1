"""A gate makes a running job wait until the test lets it continue.

With a gate, a test can be sure that its job is still running, however slow the machine is.

    gate = Gate(tmp_path / "gate")
    job = peer.detached(GATE + "print('begun', flush=True); gate(); print('done')", *gate.options)
    ...  # whatever must happen while the job runs
    gate.open()

A script's tasks may wait at a gate too, and `seen` then reports on which peers they are waiting. A
script that waits more than once numbers its gates: `gate(2)` returns after `open(2)`.
"""

from __future__ import annotations

import os
from pathlib import Path

GATE = """
def gate(number=1):
    "Wait until the test has opened the gates up to this one; where there is no test, there is nothing to wait for."
    import os, time
    from pathlib import Path
    import grid
    if "GATE" in os.environ:
        path = Path(os.environ["GATE"])
        (path.parent / f"{path.name}.{grid.context().peer}").touch()
        while int(path.read_text()) < number:
            time.sleep(0.01)
"""
"""The source of the function `gate`. A script that waits at a gate must begin with this text."""
ALL = 1 << 60


class Gate:
    """A gate that starts closed. Its state is stored in the file at `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.open(0)

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that pass the gate to `python job.py`."""
        return {"GATE": str(self._path)}

    @property
    def options(self) -> tuple[str, str]:
        """The options that pass the gate to `grid submit`."""
        return "--env", f"GATE={self._path}"

    def seen(self, *peers: str) -> bool:
        """Return whether a script or task has reached a gate on each of these peers."""
        return all((self._path.parent / f"{self._path.name}.{peer}").exists() for peer in peers)

    def open(self, number: int = ALL) -> None:
        """Open all gates up to and including `number`."""
        new = self._path.with_name(self._path.name + ".new")
        new.write_text(str(number))
        os.replace(new, self._path)
