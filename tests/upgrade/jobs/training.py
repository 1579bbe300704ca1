"""Steers the resumable program `trainer.py` from a test. Its docstring explains the orders."""

import contextlib
import shutil
from collections.abc import Sequence
from pathlib import Path

from grid.ipc import progress
from tests.e2e.grids import Done, Peer
from tests.program import until
from tests.upgrade.jobs import trainer


class Training:
    """One run of the program, with all its attempts and retries."""

    def __init__(self, control: Path) -> None:
        """Create the folder `control`, which jobs must be able to write to."""
        self._control = control
        self.options = "--env", f"CONTROL={control}"
        """The options that `grid submit` and `grid retry` need."""
        control.mkdir()
        (control / "events").touch()

    def words(self, folder: Path) -> tuple[str, ...]:
        """Copy the program to `folder`, and return the words with which to submit it there."""
        return "--resumable", *self.options, Path(shutil.copy(trainer.__file__, folder)).name

    def order(self, name: str, text: str = "") -> None:
        (self._control / "new").write_text(text)
        (self._control / "new").replace(self._control / name)

    def withdraw(self, name: str) -> None:
        (self._control / name).unlink()

    @property
    def events(self) -> list[str]:
        return (self._control / "events").read_text().splitlines()

    def reaches(self, event: str) -> None:
        until(lambda: event in self.events, f"the program has noted {event!r}")

    def save(self, step: int, homes: Sequence[Path], job: str) -> None:
        """Have the program save up to `step`, and wait until one of the homes has that snapshot."""
        self.order("goal", str(step))
        until(
            lambda: any(_has_snapshot(home, job, step) for home in homes),
            f"a snapshot has step {step}",
        )

    def retry(self, machine: Peer, job: str) -> Done:
        """Retry an unsuccessful job, and return the result of the new one."""
        done = machine("retry", "-d", job, *self.options)
        assert done.status == 0, done.err
        return machine("result", done.out.strip())


def _has_snapshot(home: Path, job: str, step: int) -> bool:
    """Return whether a home has a record of the job whose newest snapshot has this step's model.

    No command tells which save a snapshot has, so this looks at the home's blobs.
    """
    model_blobs, named_blobs = set(), set()
    for path in home.glob("blobs/??/*"):
        with contextlib.suppress(ValueError, FileNotFoundError):
            data = path.read_bytes()
            if data[progress.SALT_BYTES :] == trainer.content("model", step):
                model_blobs.add(bytes.fromhex(path.parent.name + path.name))
            elif (record := progress.decode(data)).job == job and record.newest:
                named_blobs.update(record.newest.blobs)
    return bool(model_blobs & named_blobs)
