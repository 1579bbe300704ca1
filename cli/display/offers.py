"""Describes each machine's memory, GPUs and tags, for `grid status` and `grid top`.

A column is left out if no machine has anything in it. A machine that isn't reachable doesn't tell
what it offers. Its cells then hold a question mark.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence

from cli.display.text import Cells, clean, fit
from grid.ipc.answers.machines import Gpu, Machine
from grid.ipc.phrases import format_size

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
    withheld = sum(bool(each.withheld_because) for each in devices)
    busy = f"{round(peer.gpus_busy or 0, 2):g}/{len(devices)}"
    return " ".join(filter(None, [busy, f"({withheld} withheld)" if withheld else "", model_names]))


def _model(name: str) -> str:
    return name.removeprefix("NVIDIA ").removeprefix("GeForce ")


def _size(size: int) -> str:
    """Format memory as `--memory` accepts it, as in "512M" or "16G". Return "" for 0."""
    if size >= GIB:
        return f"{size / GIB:.0f}G" if size >= 10 * GIB else f"{round(size / GIB, 1):g}G"
    return f"{size >> 20}M" if size else ""


def device_cells(machines: Sequence[Machine]) -> list[Cells]:
    """Return a row for each GPU whose use is known. "owner" is all that is not the grid's."""
    return [
        {
            "gpu": clean(f"{machine.name}:{gpu.id}"),
            "model": clean(gpu.name),
            "memory": format_size(gpu.memory_bytes),
            "grid": _part(gpu.grid_utilization, gpu.grid_bytes),
            "owner": _part(gpu.owner_utilization, gpu.owner_bytes),
            "note": (clean(gpu.withheld_because.removeprefix("is ")), "yellow"),
        }
        for machine in machines
        for gpu in machine.gpus or ()
        if machine.state != "gone" and (gpu.grid_bytes is not None or gpu.withheld_because)
    ]


def device_facts(machine: Machine) -> dict[str, str]:
    """Return a description of each of a machine's GPUs whose use is known, by its title."""
    return {f"gpu {gpu.id} ": _description(gpu) for gpu in machine.gpus or ()}


def _description(gpu: Gpu) -> str:
    parts = []
    if gpu.grid_bytes is not None:
        grid = _part(gpu.grid_utilization, gpu.grid_bytes)
        owner = _part(gpu.owner_utilization, gpu.owner_bytes)
        parts.append(f"grid {grid}, owner {owner}, of {format_size(gpu.memory_bytes)}")
    if gpu.withheld_because:
        parts.append(f"it {gpu.withheld_because}")
    return "; ".join(parts)


def _part(utilization: float | None, size: int | None) -> str:
    """Return one party's use of a GPU, as in "93% 11.2 GiB"."""
    words = [] if utilization is None else [f"{utilization:.0%}"]
    return " ".join(words if size is None else [*words, format_size(size)])
