"""Draws the machines, jobs and faults of a simulated queue.

The first machine is a laptop without slots. It and the second one submit the jobs, and have
different owners.
"""

from __future__ import annotations

import math
import random
from typing import Final

from msgspec.structs import replace

from simulations.drawn import draw_faults
from simulations.faults import FREEZES
from simulations.queues import old_processor
from simulations.queues.watch import fits_size
from simulations.scenario import Fault, Job, Link, Scenario, Size

NAME: Final = "queues"
ABOUT: Final = "The seed chooses unequal machines, more jobs than they can hold, and the faults."
GIB: Final = 1 << 30
LAPTOP: Final = Size(slots=0)
START_S: Final = 8.0
"""A job's `--timeout` exceeds its own work by this much, which is less than many wait."""


def draw(seed: int) -> Scenario:
    """Return the small queue of one seed."""
    rng = random.Random(f"queue {seed}")
    machines = [_machine(rng) for _ in range(rng.choice((1, 1, 2, 2, 2, 2, 3)))]
    jobs = tuple(_job(rng, number, machines) for number in range(rng.randint(7, 9)))
    faults = (*_faults(rng), *_absence(rng, jobs, machines))
    # The first job keeps a machine busy for long enough that others fall asleep.
    jobs = (replace(jobs[0], tasks=1, cpus=3, mean_s=8.0, timeout_s=0.0), *jobs[1:])
    return Scenario(
        NAME,
        ABOUT,
        peers=1 + len(machines),
        machine=(LAPTOP, *old_processor.draw(machines, seed)),
        faults_s=rng.choice((15.0, 25.0)),
        settle_s=400.0,
        link=Link(latency_s=rng.choice((0.001, 0.005, 0.03))),
        job=jobs,
        fault=faults,
        plain_links=not any(fault.kind in (*FREEZES, "partition") for fault in faults),
    )


def _machine(rng: random.Random) -> Size:
    slots, memory_bytes = rng.choice((1, 1, 2, 3)), rng.choice((4, 8)) * GIB
    return Size(slots, memory_bytes, rng.choice((0, 1)), rng.choice(((), ("ssd",))))


def _plain_job(rng: random.Random, machine: Size) -> Job:
    """Return a command or a script that fits `machine`."""
    kind = rng.choice(("command", "command", "alone", "alone", "calls"))
    return Job(
        "alone" if kind == "alone" else "once",
        tasks=3 if kind == "calls" else 1,
        mean_s=rng.choice((1.0, 3.0)),
        submitter=rng.choice((0, 0, 1)),
        replicas=3,
        is_command=kind == "command",
        cpus=rng.choice((1, 1, 1, machine.slots)),
        memory_bytes=rng.choice((0, rng.randrange(machine.memory_bytes))),
        gpus=machine.gpus * rng.choice((0, 0, 0.5, 1)),
        tags=rng.choice(((), machine.tags)),
        priority=rng.choice((0, 0, 0, 0, 1, -1)),
    )


def _job(rng: random.Random, number: int, machines: list[Size]) -> Job:
    job = replace(
        _plain_job(rng, rng.choice(machines)),
        at_s=1.0 + 0.2 * number,
        replicas=rng.choice((2, 3, 5)),
        strict=rng.random() < 0.05,
        cancel_s=rng.uniform(0, 12) if rng.random() < 0.12 else math.inf,
    )
    if job.tasks == 1 and rng.random() < 0.3:
        job = replace(job, mean_s=10.0)
    if job.tasks == 1 and rng.random() < 0.25:
        job = replace(job, timeout_s=job.mean_s + START_S)
    if job.is_command and rng.random() < 0.15:
        job = replace(job, detaches=False)
    if number and rng.random() < 0.2:
        job = replace(job, after=(rng.randrange(number),))
    if rng.random() < 0.1:
        job = rng.choice((replace(job, tags=("none",)), replace(job, memory_bytes=99 * GIB)))
    return job


def _faults(rng: random.Random) -> list[Fault]:
    """Return the faults. The fewer a world has, the fewer second starts are excused in it."""
    loss = {"count": 1, "first": ["uniform", 3, 12], "back": ["exp", 20]}
    single = Fault(rng.choice(("kill", "preempt")), {**loss, "who": rng.choice((0, "any"))})
    # Without `is_racy`, there would be faults whose checks expect the first job to be running.
    mixed = draw_faults(rng, is_racy=True)
    return rng.choice(([], [single], mixed, mixed, mixed))


def _absence(rng: random.Random, jobs: tuple[Job, ...], machines: list[Size]) -> list[Fault]:
    """Return a reboot or a rest of a machine that is the only one to fit some job, or nothing."""
    fitting = [
        [number for number, size in enumerate(machines, 1) if fits_size(job, size)] for job in jobs
    ]
    sole = [numbers[0] for numbers in fitting if len(numbers) == 1]
    if not sole or rng.random() < 0.5:
        return []
    # The jobs are submitted between the first and the third second.
    when = {"count": 1, "who": rng.choice(sole), "first": ["uniform", 0.9, 6]}
    length = ["uniform", 5, 40]
    return [
        rng.choice(
            (Fault("kill", {**when, "back": length}), Fault("pause", {**when, "last": length}))
        )
    ]


def long_queue(jobs: int, machines: int, seed: int) -> Scenario:
    """Return a world of many short jobs, all of which can run."""
    rng = random.Random(f"long queue {seed}")
    sizes = [_machine(rng) for _ in range(machines - 1)]
    drawn = (_plain_job(rng, rng.choice(sizes)) for _ in range(jobs))
    return Scenario(
        "long-queue",
        "",
        peers=machines,
        machine=(LAPTOP, *sizes),
        settle_s=120.0 + 20.0 * jobs / machines,
        plain_links=True,
        is_lean=True,
        link=Link(jitter_s=0.0),
        job=tuple(replace(job, mean_s=1.0) for job in drawn),
    )
