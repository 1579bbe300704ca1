"""Carries a terminal's modes from the user's machine to a job's, as ssh does.

They travel by name, because the numbers of flags and of control characters differ between systems.
"""

from __future__ import annotations

import os
import termios
from collections.abc import Mapping
from typing import Final

_INPUT, _OUTPUT, _LOCAL, _CHARACTERS = 0, 1, 3, 6
"""These are positions in the list that `termios.tcgetattr` returns."""
_NAMES: Final = {
    _INPUT: "IGNPAR PARMRK INPCK ISTRIP INLCR IGNCR ICRNL IXON IXANY IXOFF IMAXBEL IUTF8",
    _OUTPUT: "OPOST ONLCR OCRNL ONOCR ONLRET",
    _LOCAL: "ISIG ICANON ECHO ECHOE ECHOK ECHONL ECHOCTL ECHOKE NOFLSH TOSTOP IEXTEN",
    _CHARACTERS: "VINTR VQUIT VERASE VKILL VEOF VEOL VEOL2 VSTART VSTOP VSUSP VREPRINT VWERASE "
    "VLNEXT VDISCARD",
}
# Python often lacks IUTF8, which has this number on both Linux and macOS.
_NUMBERS: Final = {"IUTF8": 0x4000} | vars(termios)
_MODES: Final = [
    (name, field, _NUMBERS[name]) for field, names in _NAMES.items() for name in names.split()
]
DISABLED: Final = -1
"""Stands for a control character that is turned off, which is 0 on Linux and 255 on macOS."""


def read(fd: int) -> dict[str, int]:
    """Return a terminal's flags as 0 or 1, and the codes of its control characters."""
    settings = termios.tcgetattr(fd)
    modes = {}
    for name, field, number in _MODES:
        if field == _CHARACTERS:
            code = ord(settings[field][number])
            modes[name] = DISABLED if code == os.fpathconf(fd, "PC_VDISABLE") else code
        else:
            modes[name] = int(bool(settings[field] & number))
    return modes


def apply(fd: int, modes: Mapping[str, int]) -> None:
    """Give a terminal the modes that `read` has returned. Any others stay as they are."""
    settings = termios.tcgetattr(fd)
    for name, field, number in _MODES:
        if (value := modes.get(name)) is None:
            continue
        if field == _CHARACTERS:
            code = os.fpathconf(fd, "PC_VDISABLE") if value == DISABLED else value
            settings[field][number] = code
        else:
            settings[field] = settings[field] | number if value else settings[field] & ~number
    termios.tcsetattr(fd, termios.TCSANOW, settings)
