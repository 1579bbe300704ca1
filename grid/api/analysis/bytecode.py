"""Reads the names in compiled code, for all analyses of the user's functions."""

from __future__ import annotations

import dis
import functools
import types
from collections.abc import Iterable
from typing import Any

from grid.api.pickling.definitions import nested


def mentioned(codes: Iterable[types.CodeType]) -> set[str]:
    """Return the globals, attributes and modules that the code and its nested code name."""
    return {name for code in codes for part in nested(code) for name in part.co_names}


@functools.lru_cache(1024)
def operands(code: types.CodeType, *operations: str) -> tuple[Any, ...]:
    """Return the operands of the instructions with these names, without those of nested code."""
    return tuple(step.argval for step in dis.get_instructions(code) if step.opname in operations)
