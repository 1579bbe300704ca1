"""Simulates a task that saves a checkpoint after each step, and checks what it resumes from.

The state names the task that saved it and every machine that has contributed to it. A task must
never get the state of another task, even one with an equal argument. Every simulated machine has an
owner of its own, so under `--verify` it must never get another machine's state either.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, NamedTuple

from grid.ipc import wire
from simulations.doubles.session import Session
from simulations.doubles.sources import here
from simulations.programs import Function

STEPS = 10
BALLAST_BYTES = 3_000


class Step(NamedTuple):
    """A step that a task is about to run. `first` is the step at which its attempt began."""

    host: str
    task: int
    attempt: int
    first: int
    number: int


async def work(session: Session, step: Step, seconds: float) -> None:
    """Run one step. Tests replace this function in order to watch and direct the tasks."""
    await session.child.work(seconds)


async def run(session: Session, setup: wire.Setup, function: Function, argument: int) -> None:
    """Run the steps that the task's checkpoint doesn't cover."""
    child = session.child
    host: Any = here.get()
    stage, index, attempt = child.task
    state: dict[str, Any] = {"task": [stage, index, argument], "step": 0, "hosts": []}
    if path := await session.ask(lambda number: wire.ResumeTask(number, stage, index)):
        saved = json.loads(Path(path).read_bytes())  # noqa: ASYNC240 - the disk is simulated
        child.say(wire.Unlink(path))
        host.setting.count("resumed tasks")
        if saved["task"] != state["task"]:
            host.setting.violation(f"task {state['task']} resumes from task {saved['task']}")
        if setup.verify and saved["hosts"] != [host.name]:
            host.setting.violation(f"{host.name} checks a task from the state of {saved['hosts']}")
        state = saved
    state["hosts"] = sorted({*state["hosts"], host.name})
    first = state["step"]
    for number in range(first, STEPS):
        step = Step(host.name, index, attempt, first, number)
        await work(session, step, function.seconds(argument) / STEPS)
        state |= {"step": number + 1, "ballast": child.rng.randbytes(BALLAST_BYTES // 2).hex()}
        await session.ask(wire.SaveTask, json.dumps(state).encode())
