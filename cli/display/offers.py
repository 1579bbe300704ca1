"""Builds the columns of `grid status` about each machine's memory, GPUs and tags.

A column is left out if no machine has anything in it. A machine of an earlier release doesn't tell
what it offers, and neither does one that isn't reachable. Its cells then hold a question mark.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence

from cli.display.text import clean, fit
from grid.ipc.answers.machines import Machine

UNKNOWN = "?"
GIB = 1 << 30


def columns(peers: Sequence[Machine], *, models: bool, chars_max: int) -> dict[str, list[str]]:
    """Return each column's cells by its title, with one cell for each machine.

    With `models`, the GPUs are named as well as counted. No cell is wider than `chars_max`.
    """
    all_columns = {
        "memory": [_size(peer.memory_bytes or 0) for peer in peers],
        "gpus": [_gpus(peer, models) for peer in peers],
        "tags": [",".join(map(quoted_tag, peer.tags or ())) for peer in peers],
    }
    filled_columns = {}
    for title, cells in all_columns.items():
        if any(cells):
            filled_columns[title] = [
                UNKNOWN if _is_unknown(peer) else fit(clean(cell), chars_max)
                for peer, cell in zip(peers, cells, strict=True)
            ]
    return filled_columns


def quoted_tag(tag: str) -> str:
    """Return a tag, in quotes if it could be mistaken for several."""
    return json.dumps(tag, ensure_ascii=False) if re.search(r'[,\s"]', tag) else tag


def _is_unknown(peer: Machine) -> bool:
    return peer.tags is None and peer.state != "gone"


def _gpus(peer: Machine, models: bool) -> str:
    """Return the busy and the offered GPUs, as in "0.5/2" or "0.5/2 RTX 4090 24G"."""
    if not (devices := peer.gpus):
        return ""
    kinds = Counter(
        f"{_model(each.name)} {_size(each.memory_bytes)}".strip() for each in devices if models
    )
    model_names = " + ".join(filter(None, kinds))
    return f"{round(peer.gpus_busy or 0, 2):g}/{len(devices)} {model_names}".strip()


def _model(name: str) -> str:
    return name.removeprefix("NVIDIA ").removeprefix("GeForce ")


def _size(size: int) -> str:
    """Format memory as `--memory` accepts it, as in "512M" or "16G". Return "" for 0."""
    if size >= GIB:
        return f"{size / GIB:.0f}G" if size >= 10 * GIB else f"{round(size / GIB, 1):g}G"
    return f"{size >> 20}M" if size else ""
