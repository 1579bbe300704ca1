"""`grid.context` and `grid.output`: where code of a script runs, and where it may write files."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from grid.api.session.current import current
from grid.api.session.seeds import stage_seed, task_seed


@dataclass(frozen=True)
class Context:
    """Where this code runs. In the script itself, `stage` and `task` are None."""

    job: str
    """The job's id, hex."""
    job_name: str
    stage: int | None
    task: int | None
    """The task's index in its stage."""
    attempt: int
    """0 at first, then one more each time the task runs again."""
    peer: str
    """The peer's id, hex."""
    peer_name: str
    seed: int
    """For your own random generators: 64 bits that follow from the job's seed, stage and task."""


def context() -> Context:
    """Return the Context of the calling code: its job, peer, task and random seed."""
    session = current()
    setup = session.setup
    stage, task, attempt = session.task
    seed = stage_seed(setup.seed, stage)
    if stage < 0:
        return Context(setup.job, setup.job_name, None, None, 0, setup.peer, setup.name, seed)
    return Context(
        setup.job,
        setup.job_name,
        stage,
        task,
        attempt,
        setup.peer,
        setup.name,
        task_seed(seed, task),
    )


def output(name: str | os.PathLike[str]) -> Path:
    """Return the path of an output file, under `output/` in the working folder; its folders are
    made.

    Raises ValueError for a name that leads out of it.
    """
    text = os.fspath(name)
    relative = Path(text)
    if (
        not text
        or "\0" in text
        or relative.is_absolute()
        or ".." in relative.parts
        or not relative.parts
    ):
        raise ValueError(
            f"{text!r} is no name for an output: give a path below output/, without '..'"
        )
    path = Path(os.getcwd(), "output", relative)
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.parent.resolve().is_relative_to(Path("output").resolve()):
        raise ValueError(f"{text!r} leads out of output/ through a link")
    return path
