"""Tells from a compiled program's first bytes which machines can execute it."""

from __future__ import annotations

import os
from typing import Final

ELF: Final = b"\x7fELF"
COMPILED: Final = (ELF, b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe")
"""The first bytes of compiled programs on Linux and macOS."""
PROCESSORS: Final = {62: "x86_64", 183: "aarch64"}
"""Maps the field `e_machine` of an ELF header to the name that `uname -m` prints."""
PLATFORM_MARK: Final = "compiled for "
"""In a list of the programs that a job requires, this prefix marks a kind of machine instead."""


def platform_of(header: bytes) -> str:
    """Return the requirement of a compiled program, such as "compiled for Linux x86_64".

    The processor is left out if it is unknown, and for macOS, which can emulate Intel's.
    """
    if not header.startswith(ELF):
        return f"{PLATFORM_MARK}Darwin"
    processor = PROCESSORS.get(int.from_bytes(header[18:20], "little"), "")
    return f"{PLATFORM_MARK}Linux {processor}".rstrip()


def why_foreign(requirement: str, what: str = "the program") -> str:
    """Return why this machine doesn't meet a requirement from `platform_of`, or "" if it does."""
    here = f"{os.uname().sysname} {os.uname().machine}"
    if here.startswith(requirement.removeprefix(PLATFORM_MARK)):
        return ""
    return f"{what} is {requirement}, and this machine is {here}: use a machine that matches"
