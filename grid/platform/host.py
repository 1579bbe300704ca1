"""Identifies this machine, and selects a clock and a signal that suit its system."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import time
from io import FileIO
from typing import Final

from grid.platform.features import HAS_PROC, c_function, optional, read_kernel_file

BOOT_CLOCK: Final[int] = optional(time, "CLOCK_BOOTTIME") or time.CLOCK_MONOTONIC
"""The id of a monotonic clock that includes time spent in suspend. On macOS, `CLOCK_MONOTONIC` is
such a clock.
"""
FATAL_SIGNAL: Final[int] = optional(signal, "SIGPOLL") or signal.SIGXCPU
"""A signal that hardly any program uses, and that ends a process without a core dump. On Linux it
is SIGIO, whose other name is SIGPOLL. macOS lacks that name, and ignores SIGIO by default.
"""


def machine_id() -> str:
    """Return 32 characters that identify this machine and stay the same after a reboot.

    The grid's default data folder is named after this id, so the id must never change. Elsewhere in
    the grid, the variable `GRID_FORCE_FALLBACKS` turns off Linux-only features. This function
    ignores that variable, because skipping Linux's id files would give a different id.
    """
    for name in ("/etc/machine-id", "/var/lib/dbus/machine-id"):
        with contextlib.suppress(OSError, UnicodeError), FileIO(name) as file:
            text = file.read(64).decode("ascii").strip()
            if len(text) == 32 and text.isalnum():
                return text
    import ctypes
    import hashlib
    import uuid

    # On macOS the host name changes with the network, so we use the hardware UUID.
    if get_uuid := c_function("gethostuuid"):
        uuid_buffer = ctypes.create_string_buffer(16)
        no_timeout = (ctypes.c_long * 2)()
        if get_uuid(uuid_buffer, no_timeout) == 0:
            return uuid_buffer.raw.hex()
    mac_address = uuid.getnode()
    # If `getnode` finds no network card, it returns a random address with the multicast bit set.
    # Such an address changes in each run, so it is left out.
    stable_address = "" if mac_address >> 40 & 1 else f"{mac_address:x}"
    return hashlib.blake2b(
        f"{socket.gethostname()}/{stable_address}".encode(), digest_size=16
    ).hexdigest()


def network_cards() -> list[str]:
    """Return the sorted MAC addresses of the physical network cards, or [] if /sys is unavailable.

    Virtual cards are left out, because they appear and disappear with containers.
    """
    cards: list[str] = []
    with contextlib.suppress(OSError):
        cards = (
            [f"/sys/class/net/{name}" for name in os.listdir("/sys/class/net")] if HAS_PROC else []
        )
    return sorted(
        read_kernel_file(f"{card}/address").decode().strip()
        for card in cards
        if os.path.exists(f"{card}/device")
    )


def is_macos() -> bool:
    """Return True on macOS, for the differences that no test for a facility reveals."""
    return sys.platform == "darwin"


def has_screen() -> bool:
    """Return whether this process can open a window."""
    return is_macos() or any(map(os.getenv, ("DISPLAY", "WAYLAND_DISPLAY")))
