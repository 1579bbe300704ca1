"""The answer for `grid usage`, with the hours that each owner has given and used."""

from msgspec import Struct

from grid.ipc.answers.values import Named


class Hours(Struct):
    """An amount of work."""

    core_hours: float = 0.0
    """Its core-hours."""
    gpu_hours: float = 0.0
    """Its GPU-hours."""


class OwnerUsage(Struct):
    """The usage of one owner."""

    owner: str
    """The owner's id."""
    owner_name: str
    """The owner as `user@host`, or `""` if that is unknown."""
    machines: list[str]
    """The names of the owner's machines that answered, or whose hours are known."""
    given: Hours
    """The work that ran on the owner's machines."""
    used: Hours
    """The work that ran for the owner's jobs."""
    owner_label: str = ""
    """The owner, spelled as all commands show it, such as `ada`."""


class Uncounted(Named):
    """A machine that did not tell its hours."""

    reason: str
    """`silent`, or `outdated` for an incompatible release."""
    counted_until_s: float | None
    """The time up to which another machine's copy of its hours counts, or null if there is none."""


class Usage(Struct):
    """The answer to "usage"."""

    since_s: float
    """The start of the period, [rounded down](details.md#hours-in-grid-usage)."""
    owners: list[OwnerUsage]
    """The owners who have given or used anything, with the heaviest user first."""
    missing: list[Uncounted]
    """The machines that gave no answer."""
