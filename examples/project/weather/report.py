"""Formats the weather report as text."""

from importlib import resources


def table(rows, unit):
    """Return the heading from head.txt, followed by one line for each station."""
    head = resources.files(__package__).joinpath("head.txt").read_text()
    return head.format(unit=unit) + "".join(
        f"{name:12}{low:8.1f}{high:8.1f}\n" for name, low, high in rows
    )
