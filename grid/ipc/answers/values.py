"""The types that several answers share. Their limits are checked when an answer is read."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct, UnsetType

NAME_CHARS_MAX: Final = 255
"""The maximum length of the name of a job or its owner. It equals the usual limit for a file name.
A limit is needed because one long name would widen a whole printed table.
"""
Name = Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
Count = Annotated[int, Meta(ge=0, le=1 << 62)]
Time = Annotated[float, Meta(ge=0, le=1 << 36)]
"""A Unix time that is small enough to be displayed as a date."""
Hex = Annotated[str, Meta(pattern=r"^([0-9a-f]{2})*\Z", max_length=128)]
Hash = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Later: TypeAlias = UnsetType
"""Marks a key that some messages lack, but that is filled in before a command prints it. Unlike
`UnsetType` itself, it doesn't make the key optional in the manual.
"""
Unprinted: TypeAlias = UnsetType
"""Marks an optional key that no command prints. The manual leaves it out."""


class Named(Struct):
    """A machine or a job in a list."""

    id: str
    """Its id."""
    name: str
    """Its name."""
