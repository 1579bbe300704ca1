"""Formats lists, counts, sizes, durations and progress for the user.

Every message takes these phrases from here, so that they read alike on a terminal, in a notebook
and in the peer's log. `units.py` parses the amounts that users write.
"""

from __future__ import annotations

import os
import re
import shlex
import time
from collections.abc import Iterable, Sequence

FULL, EMPTY = "█", "░"
BAR_CHARS = 24


class WarningNote(str):
    """A note for the user that is highlighted, and is printed even with `--json`.

    msgspec can't encode a subclass of `str`, so pass it through `control_client.plain` to send it.
    """

    __slots__ = ()


TAIL_BYTES = 1 << 16
LINE_CHARS_MAX = 300
"""`last_line` searches the last `TAIL_BYTES` of the output, and cuts its line to this length."""


def warning_note(text: str) -> str:
    """Return a `WarningNote` that begins with "warning:"."""
    return WarningNote(f"warning: {text}")


def command(*words: object, operands: Sequence[str] = ()) -> str:
    """Return a command, or some of its options, for the user to paste into a shell.

    Every printed command comes from here. Each word reaches the program as it is, whatever a
    colleague has put into a name. `operands` are the names that end the command and are no option's
    value. They follow "--" if one of them would be read as an option.

    The result has no control characters and no two spaces in a row, so it stays the same when a
    message is cleaned, put on one line or shown in a browser.
    """
    if any(name.startswith("-") for name in operands):
        words += ("--",)
    return " ".join(_quoted(str(word)) for word in (*words, *operands))


def _quoted(word: str) -> str:
    if word.isprintable():
        return re.sub("(?<= ) ", "'' ", shlex.quote(word))
    # A shell that lacks $'...', such as dash, would end the word at a quote after a backslash and
    # run the rest. Quotes are therefore written as numbers.
    escaped = os.fsencode(word).decode("latin-1").encode("unicode_escape").decode()
    return "$'" + escaped.replace("'", r"\x27").replace("  ", r" \x20") + "'"


def series(words: Iterable[str], most: int | None = None, conjunction: str = "and") -> str:
    """Return the words as a phrase, such as "a", "a and b" or "a, b and c", or "" for no words.

    The words after the first `most` are only counted, as in "a, b and 7 more".
    """
    items = list(words)
    if most is not None and len(items) > most:
        items[most:] = [f"{len(items) - most} more"]
    if len(items) < 2:
        return "".join(items)
    return f"{', '.join(items[:-1])} {conjunction} {items[-1]}"


def first_few(words: Sequence[str], most: int) -> str:
    """Return at most `most` words with commas, as in "a, b" or "a, b and 7 more"."""
    return series(words, most) if len(words) > most else ", ".join(words)


def bar(part: float, whole: float, width: int = BAR_CHARS) -> str:
    """Return a progress bar for `part` out of `whole`.

    Partial progress is never rounded to a completely empty or completely full bar.
    """
    filled = round(part / whole * width) if whole > 0 else 0
    if 0 < part < whole:
        filled = min(max(filled, 1), width - 1)
    filled = min(max(filled, 0), width)
    return FULL * filled + EMPTY * (width - filled)


def plural(count: float, word: str) -> str:
    """Format a count with its noun, as in "1 task", "4,000 tasks" or "0.5 GPUs"."""
    number = f"{count:,}" if isinstance(count, int) else f"{count:g}"
    return f"{number} {word}" if count == 1 else f"{number} {word}s"


def format_size(size: float) -> str:
    """Format a number of bytes, as in "512 B", "4.0 KiB" or "1.5 GiB"."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def format_limit(size: float) -> str:
    """Format a size that was chosen and not measured, as in "128 MiB" or "1.5 GiB"."""
    return format_size(size).replace(".0 ", " ")


def format_duration(duration_s: float) -> str:
    """Format a duration, as in "0.4s", "12s", "3m 05s", "2h 07m" or "4d 3h".

    A duration below ten seconds has one decimal, unless it is given as an int.
    """
    if duration_s < 10 and not isinstance(duration_s, int):
        return f"{max(duration_s, 0):.1f}s"
    whole = int(duration_s)
    if whole < 60:
        return f"{whole}s"
    if whole < 3600:
        return f"{whole // 60}m {whole % 60:02}s"
    if whole < 86400:
        return f"{whole // 3600}h {whole % 3600 // 60:02}m"
    return f"{whole // 86400}d {whole % 86400 // 3600}h"


def format_moment(time_s: float) -> str:
    """Format a Unix time for a job's log, which people in any time zone may read."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_s))


def format_rate(per_s: float) -> str:
    """Format a rate without its unit, as in "0.4", "12" or "1,500"."""
    return f"{per_s:.1f}" if per_s < 10 else f"{per_s:,.0f}"


def progress_words(
    done: int, total: int | None, per_s: float = 0.0, left_s: float = 0.0
) -> list[str]:
    """Return the words beside a progress bar, such as "30/90", "12/s" and "5s left".

    A rate or a time of 0 is unknown, and is left out.
    """
    words = [f"{done:,}/{total:,}" if total is not None else f"{done:,}"]
    if per_s:
        words.append(f"{format_rate(per_s)}/s")
    if left_s:
        words.append(f"{format_duration(round(left_s))} left")
    return words


def last_line(stderr: bytes) -> str:
    """Return the start of the last line that a program itself has written to its stderr, or ""."""
    lines = bytes(stderr[-TAIL_BYTES:]).decode(errors="replace").splitlines()
    own_lines = [line for line in lines if line.strip() and not line.startswith("grid: ")]
    return own_lines[-1][:LINE_CHARS_MAX] if own_lines else ""
