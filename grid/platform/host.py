"""The identity of this machine, and its clock."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from io import FileIO
from typing import Final

from grid.platform.features import HAS_PROC, c_function, optional, read_kernel_file

BOOT_CLOCK: Final[int] = optional(time, "CLOCK_BOOTTIME") or time.CLOCK_MONOTONIC
"""The clock that goes on while the machine sleeps. On macOS, CLOCK_MONOTONIC does."""


def machine_id() -> str:
    """Return 32 characters that name this machine and outlive a reboot.

    The default home is named after them, so forcing the fallbacks does not hide Linux's id.
    """
    for name in ("/etc/machine-id", "/var/lib/dbus/machine-id"):
        with contextlib.suppress(OSError, UnicodeError), FileIO(name) as file:
            text = file.read(64).decode("ascii").strip()
            if len(text) == 32 and text.isalnum():
                return text
    import ctypes
    import hashlib
    import uuid

    if get_uuid := c_function("gethostuuid"):  # macOS, where the host name changes with the network
        found, no_timeout = ctypes.create_string_buffer(16), (ctypes.c_long * 2)()
        if get_uuid(found, no_timeout) == 0:
            return found.raw.hex()
    card = uuid.getnode()
    # the multicast bit says that getnode made it up
    stable_card = "" if card >> 40 & 1 else f"{card:x}"
    return hashlib.blake2b(
        f"{socket.gethostname()}/{stable_card}".encode(), digest_size=16
    ).hexdigest()


def network_cards() -> list[str]:
    """Return the sorted addresses of the physical network cards, or [] if /sys doesn't tell.

    Virtual cards are left out, because those of containers come and go.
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
