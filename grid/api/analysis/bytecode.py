"""Reads the names in compiled code, for all analyses of the user's functions."""

from __future__ import annotations

import dis
import functools
import types
from typing import Any

from grid.api.pickling.definitions import mentioned as mentioned


@functools.lru_cache(4096)
def operands(code: types.CodeType, *operations: str) -> tuple[Any, ...]:
    """Return the operands of the instructions with these names, without those of nested code."""
    # Disassembling is slow, and most code has none of the operations. Every other byte is one.
    if set(code.co_code[::2]).isdisjoint(map(dis.opmap.get, operations)):
        return ()
    return tuple(step.argval for step in dis.get_instructions(code) if step.opname in operations)
