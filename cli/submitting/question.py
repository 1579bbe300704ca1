"""Asks the user to choose among numbered answers, if somebody is there to answer."""

from __future__ import annotations

import os
import termios
from collections.abc import Mapping
from contextlib import suppress
from typing import TypeVar

from cli.display.console import console

T = TypeVar("T")


def can_ask() -> bool:
    """Return True if stdin and stderr are a terminal, and this command isn't in its background.

    A file or a pipe on stdin belongs to the job, or to a loop such as `while read`.
    """
    # A terminal that doesn't control this process has no foreground for it.
    with suppress(OSError):
        if os.tcgetpgrp(0) != os.getpgrp():
            return False
    return os.isatty(0) and os.isatty(2)


def choose(problem: str, choices: Mapping[str, T], remark: str) -> T | None:
    """Return the value of the choice that the user takes, or None after Enter alone or Ctrl-C."""
    by_number = {str(number): text for number, text in enumerate(choices, 1)}
    # What was typed before the question was shown is no answer to it.
    with suppress(termios.error):
        termios.tcflush(0, termios.TCIFLUSH)
    with suppress(KeyboardInterrupt, OSError):
        console.live([])
        console.say(problem, "bold")
        for number, text in by_number.items():
            console.say_line([(f"  {number}  {text}", "")])
        console.note(remark)
        while True:
            console.raw_stderr(b"Type a number, or only Enter for none of these: ")
            typed = os.read(0, 1024).decode(errors="replace").strip().lower()
            if typed in by_number:
                return choices[by_number[typed]]
            if typed in ("", "n", "no", "q"):
                break
    return None
