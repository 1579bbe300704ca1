"""Turns a task's exception into the texts that the peer shows without unpickling anything."""

from __future__ import annotations

import sys
import traceback
from pathlib import Path
from types import TracebackType
from typing import Final

from grid.ipc.masking import masked

TEXT_MAX: Final = 64 << 10
"""The maximum number of characters in a traceback or an error message."""
STACKS_MAX: Final = 16
"""The number of formatted stacks that are kept. Formatting parses each line of source, and the
failures of a large map usually come from a few places.
"""
_OWN_CODE = str(Path(__file__).parents[2])
_stacks: dict[tuple[object, ...], list[str]] = {}


def message_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return f"<{type(error).__name__} whose str() fails>"


def format_traceback(error: BaseException, frames: TracebackType | None) -> str:
    """Format a traceback as Python does, starting at the first frame of the user's code."""
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(_OWN_CODE):
        frames = frames.tb_next
    try:
        text = masked("".join(_lines(error, frames)))
    except Exception:
        text = f"{type(error).__qualname__}: (its traceback can't be formatted)\n"
    if len(text) > TEXT_MAX:
        text = f"{text[: TEXT_MAX // 2]}\n[...]\n{text[-TEXT_MAX // 2 :]}"
    return text


def _lines(error: BaseException, frames: TracebackType | None) -> list[str]:
    """Do what `traceback.format_exception` does, with a cached stack for a simple exception."""
    is_chained = error.__cause__ is not None or error.__context__ is not None
    if is_chained or isinstance(error, BaseExceptionGroup) or not (stack := _stack(frames)):
        return traceback.format_exception(type(error), error, frames)
    ending = traceback.TracebackException(type(error), error, frames, limit=0)
    return ["Traceback (most recent call last):\n", *stack, *ending.format_exception_only()]


def _stack(frames: TracebackType | None) -> list[str]:
    """Format a traceback's frames, or reuse the text of one that passed the same instructions."""
    places = []
    entry = frames
    while entry is not None:
        code = entry.tb_frame.f_code
        places.append((code, code.co_filename, entry.tb_lasti, entry.tb_lineno))
        entry = entry.tb_next
    key = (getattr(sys, "tracebacklimit", None), *places)
    if key not in _stacks:
        if len(_stacks) >= STACKS_MAX:
            _stacks.clear()
        _stacks[key] = traceback.format_tb(frames)
    return _stacks[key]
