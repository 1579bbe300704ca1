"""A stand-in for NVIDIA's driver, whose GPUs and failures a test controls.

`driver.c` is compiled as both libnvidia-ml.so.1 and libcuda.so.1. A process that has the folder on
its library path loads it through the real pynvml, or through `cuda.py`.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import NamedTuple

from tests.compiler import compile_library

HERE = Path(__file__).parent
PROHIBITED, EXCLUSIVE = 2, 3


class Card(NamedTuple):
    gib: int = 24
    mode: int = 0
    partitions: int = 0
    is_lost: bool = False
    desktop_mib: int = 0
    """The memory of a desktop that only draws."""
    name: bytes = b"NVIDIA Stand-in"


class Driver:
    """The driver of one machine."""

    def __init__(self, folder: Path, *cards: Card) -> None:
        self.folder = folder
        source = (HERE / "driver.c").read_text()
        compile_library(folder / "libcuda.so.1", source, f'-DFOLDER="{folder}"')
        shutil.copy(folder / "libcuda.so.1", folder / "libnvidia-ml.so.1")
        (folder / "locks").touch()
        self.install(*cards)

    def install(self, *cards: Card) -> None:
        """Replace the machine's GPUs."""
        lines = [b"%d %d %d %d %d %s\n" % (card.gib << 10, *card[1:]) for card in cards]
        (self.folder / "new").write_bytes(b"".join(lines))
        (self.folder / "new").replace(self.folder / "cards")

    def switch(self, behaviour: str, *, is_on: bool = True) -> None:
        """Switch "hangs", "host-ids" (as in a container) or "no-samples" on or off."""
        if is_on:
            (self.folder / behaviour).touch()
        else:
            (self.folder / behaviour).unlink()

    @property
    def wrapper(self) -> list[str]:
        """The prefix of a command that uses this driver."""
        path = os.pathsep.join(filter(None, [str(self.folder), os.environ.get("LD_LIBRARY_PATH")]))
        return ["env", "-u", "CUDA_VISIBLE_DEVICES", f"LD_LIBRARY_PATH={path}"]
