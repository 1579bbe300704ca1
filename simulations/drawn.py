"""Draws a whole scenario from a seed: its machines, its jobs, and which faults occur how often.

A scenario that is written by hand has the few faults that its author had in mind, and bugs hide in
the other combinations. But if every world had all faults, each would mask the others. Each world
therefore gets a random subset, with random rates ("swarm testing", Groce and others, 2012).
"""

from __future__ import annotations

import random
from typing import Any, Final

from msgspec.structs import replace

from simulations.scenario import Disk, Fault, Job, Link, Scenario

PLAIN: Final = ("sums", "chain", "threads", "nested", "mixed", "refs", "rounds", "long", "files")
"""The programs whose output is the same in every history."""
RACY: Final = ("arrivals", "pipeline", "tickets")
"""The programs whose output depends on timing. No branch of theirs may show it after a wait."""
NEVER_S: Final = 600.0
"""A value of `alone_after_s` that no world reaches."""
SLOWED_MEANS: Final = 5 * 20
"""A task takes up to five times the mean, and twenty times as long if it begins on a slow host. It
stays that slow after the faults have ended.
"""
LOSSES: Final = ("leave", "forget machine", "return borrowed", "lose")
ENDINGS: Final = ("", "rot", "forget", "expire")
"""The steps after the jobs' ends (see `aftermath.py`). A world has some losses and one ending."""


def draw(template: Scenario, seed: int) -> Scenario:
    """Return the scenario of one seed. Only its name and description come from `template`."""
    rng = random.Random(f"drawn {seed}")
    peers, is_racy = rng.choice((2, 2, 3, 3, 3, 4, 5)), rng.random() < 0.2
    jobs = tuple(_job(rng, is_racy, number) for number in range(rng.choice((1, 1, 1, 2))))
    # The first job starts on its submitter, at which some faults aim. A pair hands its job over.
    if min(peers, jobs[0].replicas) > 2:
        jobs = (replace(jobs[0], script_on="here"), *jobs[1:])
    after = (*rng.choices(LOSSES, k=rng.randint(0, min(3, peers - 1))), rng.choice(ENDINGS))
    faults = draw_faults(rng, is_racy)
    if after[-1] in ("forget", "expire") and rng.random() < 0.7:
        faults.append(Fault("away", {"first": ["uniform", 0, 6]}))
    elif peers > 3 and all(job.replicas > 3 for job in jobs) and rng.random() < 0.3:
        faults.append(Fault("kill", {"count": 1, "power": 1.0, "damage": 1.0, "back": 1.0}))
    drawn = Scenario(
        template.name,
        template.about,
        peers=peers,
        slots=rng.choice((1, 2)),
        faults_s=rng.choice((15.0, 30.0, 60.0)),
        settle_s=240.0,
        followers=1,
        small_batches=rng.random() < 0.2,
        small_volumes=rng.random() < 0.2,
        is_drawn=True,
        borrowed=tuple(number for number in range(1, peers) if rng.random() < 0.3),
        link=Link(latency_s=rng.choice((0.001, 0.005, 0.03)), jitter_s=rng.choice((0.001, 0.02))),
        disk=Disk(latency_s=rng.choice((0.0005, 0.01))),
        job=jobs,
        fault=tuple(faults),
        after=after,
    )
    # A long world of many machines takes ten times as long to run as an average one.
    if rng.random() < (0.15 if peers == 2 else 0.02):
        drawn = _prolonged(drawn)
    if any(fault.kind == "slow" for fault in faults):
        longest_s = SLOWED_MEANS * max(job.mean_s for job in drawn.job)
        drawn = replace(drawn, settle_s=drawn.settle_s + longest_s)
    return drawn


def _prolonged(drawn: Scenario) -> Scenario:
    """Give a world slow tasks and much time for faults, so that its jobs outlast many outages.

    Between two outages, the replicas get the time to become one group again.
    """
    jobs = tuple(replace(job, mean_s=20.0) for job in drawn.job)
    for fault in drawn.fault:
        if fault.kind == "outage":
            fault.options.update(every=["uniform", 1, 3], regroups=True)
    return replace(drawn, job=jobs, faults_s=260.0, settle_s=900.0)


def _job(rng: random.Random, is_racy: bool, number: int) -> Job:
    program = rng.choice(RACY if is_racy else (*PLAIN, "mixed", "files"))
    is_heavy = program in ("files", "long")
    return Job(
        program,
        tasks=rng.randint(8, 12) if is_heavy else rng.randint(12, 24),
        mean_s=rng.choice((2.0, 5.0)) if is_heavy else rng.choice((1.0, 2.0, 4.0)),
        at_s=1.0 + number,
        submitter=0 if number == 0 else -1,
        replicas=rng.choice((2, 3, 5, 5)),
        strict=rng.random() < 0.1,
        alone_after_s=NEVER_S if is_racy else rng.choice((1.0, 5.0, 5.0, 15.0, 40.0)),
        detaches=not is_racy and rng.random() < 0.6,
    )


def draw_faults(rng: random.Random, is_racy: bool) -> list[Fault]:
    """Return a random subset of the kinds of fault, with random rates."""

    def often() -> dict[str, Any]:
        return {"every": ["exp", rng.choice((5, 12, 30))], "who": rng.choice(("any", "leader"))}

    def time(*means_s: float) -> list[Any]:
        return ["exp", rng.choice(means_s)]

    kinds: dict[str, dict[str, Any]] = {
        "kill": {**often(), "back": time(1, 5, 15), "power": rng.random()},
        "partition": {
            **often(),
            "shape": rng.choice(("halves", "one", "link")),
            "one_way": rng.choice((0.0, 0.5)),
            "last": time(3, 10, 20),
        },
        "suspend": {**often(), "last": time(3, 15), "offline": rng.choice((0.0, time(10)))},
        "preempt": {**often(), "notice": ["uniform", 0, 3], "back": time(3, 10)},
        "rolling": {"rude": rng.random()},
        "poweroff": {},
        "flap": {},
        "point": {"count": 2},
        "disk": {**often(), "last": time(5), "stall": 0.2, "stall_s": 2.0, "failure": 0.02},
        "full": {**often(), "last": time(8), "broken": 0.3},
        "busy": {**often(), "last": time(8)},
        "stall": {"every": time(10)},
        "slow": {**often(), "last": time(8)},
        "clock": {"every": time(10)},
        "children": {"every": time(5)},
        "unable": {**often(), "last": time(10)},
        "rot": {"first": ["uniform", 2, 15]},
    }
    rate = rng.choice((0.05, 0.12, 0.3))
    chosen = [kind for kind in kinds if rng.random() < rate]
    faults = [Fault(kind, {"first": ["uniform", 1.5, 6], **kinds[kind]}) for kind in chosen]
    if not is_racy and rng.random() < 0.5:
        fails = rng.random() < 0.6
        options = {"fails": fails, "last": time(3, 15) if fails else 0.5, "every": time(1, 5)}
        faults.append(Fault("outage", {**options, "who": rng.choice(("any", "leader", 0))}))
    if not is_racy and rng.random() < 0.1:
        faults.append(Fault("cancel", {"first": ["uniform", 1, 25]}))
    return faults
