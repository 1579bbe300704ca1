"""A word from the test that a running job waits for: so no test counts on a job's not being over
yet, however slow the machine.

    gate = Gate(tmp_path / "gate")
    job = peer.detached(GATE + "print('begun', flush=True); gate(); print('done')", *gate.options)
    ...  # whatever must happen while the job runs
    gate.open()

A script's tasks may wait, too: then `seen` tells on which peers. Where a script waits more than
once it numbers its gates: `gate(2)` passes after `open(2)`.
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
"""What a script begins with that waits."""
ALL = 1 << 60


class Gate:
    """Closed at first. `path`: where its file is to be."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.open(0)

    @property
    def environment(self) -> dict[str, str]:
        """For `python job.py`."""
        return {"GATE": str(self._path)}

    @property
    def options(self) -> tuple[str, str]:
        """For `grid submit`."""
        return "--env", f"GATE={self._path}"

    def seen(self, *peers: str) -> bool:
        """Whether scripts or tasks on all of these peers have come to a gate."""
        return all((self._path.parent / f"{self._path.name}.{peer}").exists() for peer in peers)

    def open(self, number: int = ALL) -> None:
        """Let pass who waits at the gates up to this one."""
        new = self._path.with_name(self._path.name + ".new")
        new.write_text(str(number))
        os.replace(new, self._path)
