"""Removes the states of progress bars that a later one has overwritten."""

from __future__ import annotations


def collapsed(output: bytes) -> bytes:
    """Return `output` without the text that a terminal would have drawn over.

    The carriage returns around a line's last state stay. The result can thus be joined to the
    output before or after it, and be collapsed again.
    """
    if b"\r" not in output:
        return output
    lines = []
    for line in output.split(b"\n"):
        text = line.rstrip(b"\r")
        lines.append(line[max(text.rfind(b"\r"), 0) : len(text) + 1])
    return b"\n".join(lines)
