"""`grid.context` and `grid.output`, two functions for users' scripts and tasks.

`context` describes the job, the task and the machine of the calling code. `output` returns a path
for a file that should become part of the job's output.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from grid.api.session.current import current
from grid.api.session.seeds import stage_seed, task_seed


@dataclass(frozen=True)
class Context:
    """The job, task and machine in which code is running, as returned by `grid.context`."""

    job: str
    """The job's id in hexadecimal."""
    job_name: str
    """The name under which the job is listed."""
    stage: int | None
    """The number of the task's stage. Each `map` has its own, and so has each group of submitted
    calls. The number is None in the script.
    """
    task: int | None
    """The task's index in its stage. None in the script."""
    attempt: int
    """The number of earlier runs of this task, whether they failed or were lost or paused."""
    peer: str
    """The id of this machine's peer in hexadecimal."""
    peer_name: str
    """The name of this machine in the grid."""
    seed: int
    """A 64-bit seed for your own random generators. It depends only on the job's seed, the stage
    and the task.
    """


def context() -> Context:
    """Return the `Context` of the calling code, with its job, task, machine and random seed.

        def simulate(steps):
            generator = random.Random(grid.context().seed)
            return sum(generator.random() for _ in range(steps))

    It works in the script and in tasks. Raises `GridError` if the connection to the grid is lost.
    """
    session = current()
    setup = session.setup
    stage, task, attempt = session.task
    seed = stage_seed(setup.seed, session.seed_stage if session.seed_stage >= 0 else stage)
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
    """Return the path for the output file `name`, below `output/` in the current folder.

    `name` may include folders, which are created. The file itself is not created.

        grid.output("reports/summary.txt").write_text(summary)

    Raises `ValueError` if `name` is empty or absolute, has a part `..`, or leads out of `output/`
    through a linked folder.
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
            f"{text!r} is not a valid name for an output: give a path below output/, without '..'"
        )
    path = Path(os.getcwd(), "output", relative)
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.parent.resolve().is_relative_to(Path("output").resolve()):
        raise ValueError(f"{text!r} leads out of output/ through a link: choose another name")
    return path
