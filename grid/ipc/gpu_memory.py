"""Expresses amounts of GPU memory as tags, which all messages about tasks and machines carry.

A task that needs 8 GiB on each of its GPUs has the tag "machine:gpu-memory:8589934592". A machine
has such a tag for each of its GPUs, with the GPU's position as a suffix. `Resources.lacks` compares
the amounts.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

PREFIX: Final = "machine:gpu-memory:"
_TAG: Final = re.compile(PREFIX + r"([0-9]{1,19})(:[0-9]+)?")


def needed(size: int | None) -> tuple[str, ...]:
    """Return the tags of a task that needs this many bytes, or none if it doesn't say."""
    return (f"{PREFIX}{size}",) if size else ()


def offered(sizes: Iterable[int]) -> set[str]:
    """Return the tags of a machine whose GPUs have these sizes. Zero stands for an unknown size."""
    return {f"{PREFIX}{size}:{position}" for position, size in enumerate(sizes) if size > 0}


def sizes_in(tags: Iterable[str]) -> list[int]:
    """Return the amounts of memory that these tags express."""
    return [int(match[1]) for match in map(_TAG.fullmatch, tags) if match]


def need_in(tags: Iterable[str]) -> int:
    """Return the bytes that a task with these tags needs on each GPU, or 0."""
    return max(sizes_in(tags), default=0)


def other_tags(tags: Iterable[str]) -> list[str]:
    """Return the tags that express no GPU memory."""
    return [tag for tag in tags if not _TAG.fullmatch(tag)]
