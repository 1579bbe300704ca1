"""The random seed of each task. It follows from the job's seed, the stage and the index alone, so
that results don't depend on which machine runs a task, nor on what ran before it there.
"""

from __future__ import annotations

import hashlib

GENERATORS = {"random": ("getstate", "setstate"), "numpy.random": ("get_state", "set_state")}
_MASK = (1 << 64) - 1


def stage_seed(job_seed: int, stage: int) -> int:
    """64 bits from which the seeds of a stage's tasks are derived."""
    return int.from_bytes(
        hashlib.blake2b(f"{job_seed}/{stage}".encode(), digest_size=8).digest(), "big"
    )


def task_seed(stage_seed: int, index: int) -> int:
    """64 bits for one task: a step of SplitMix64 (Steele, Lea, Flood 2014) from the stage's."""
    z = (stage_seed + (index + 1) * 0x9E3779B97F4A7C15) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)
