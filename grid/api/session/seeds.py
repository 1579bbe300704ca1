"""Derives the random seed of each task.

A worker seeds the global random generators before each task. The seed depends only on the job's
seed, the number of the task's stage, and the task's index in that stage. Results therefore don't
depend on which machine runs a task, or on which tasks ran there before.
"""

from __future__ import annotations

import hashlib

GENERATORS = {"random": ("getstate", "setstate"), "numpy.random": ("get_state", "set_state")}
"""The modules that have a global random generator, with the names of the functions that get and set
its state.
"""
_MASK = (1 << 64) - 1


def stage_seed(job_seed: int, stage: int) -> int:
    """Return the 64-bit seed from which the seeds of a stage's tasks are derived."""
    return int.from_bytes(
        hashlib.blake2b(f"{job_seed}/{stage}".encode(), digest_size=8).digest(), "big"
    )


def task_seed(stage_seed: int, index: int) -> int:
    """Return the 64-bit seed of one task, using SplitMix64 (Steele, Lea and Flood, 2014)."""
    z = (stage_seed + (index + 1) * 0x9E3779B97F4A7C15) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)
