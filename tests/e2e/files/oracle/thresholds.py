"""Makes a copy of the product in which files of a few KiB take the paths of large files.

The limits are rewritten in the copy's source, so the product needs no hook for tests. A peer that
runs from the copy also gives it to the processes of its jobs.
"""

from __future__ import annotations

import ast
import compileall
import shutil
from pathlib import Path

from tests.program import ROOT

LARGE_BYTES = 4 << 10
"""The size from which a single file counts as large."""
BUDGET_BYTES = 64 << 10
"""The total size of the files that are copied, or that are sent before they are needed."""
THRESHOLDS = {
    "grid.ipc.patterns:SMALL_INPUTS_BYTES_MAX": BUDGET_BYTES,
    "grid.ipc.patterns:PACK_BYTES": LARGE_BYTES,
    "grid.packing.inputs:MEMBER_BYTES": 8,
    "grid.storage.blobs.blob:SMALL_BYTES_MAX": 4 * LARGE_BYTES,
    "grid.worker.child.results:FILE_BYTES_MIN": LARGE_BYTES,
    "grid.worker.sandbox.overlay:COPIED_BYTES_MAX": LARGE_BYTES,
    "grid.api.folders.layers:EAGER_BYTES_MAX": BUDGET_BYTES,
    "grid.api.folders.changes:MAP_BYTES": LARGE_BYTES // 4,
    "grid.api.folders.large_files:COPY_BYTES_MAX": BUDGET_BYTES,
    "grid.api.folders.large_files:SCRIPT_COPY_BYTES_MAX": BUDGET_BYTES,
    "grid.api.folders.saved:CHUNK_BYTES": LARGE_BYTES,
    "grid.api.folders.saved:INLINE_BYTES_MAX": 256,
    "grid.scheduler.output.output_files:PACK_BYTES": 8 * LARGE_BYTES,
    "grid.scheduler.output.output_files:PACKED_BYTES_MAX": LARGE_BYTES,
    "cli.job_files:STAGED_BYTES_MIN": LARGE_BYTES,
}
SMALL_SIZES = (0, 1, 20, 45, 90)
"""Sizes that are so small that all such files of a job stay well within `BUDGET_BYTES`."""
LARGE_SIZES = (
    LARGE_BYTES // 2,
    LARGE_BYTES - 1,
    LARGE_BYTES,
    LARGE_BYTES + 1000,
    5 * LARGE_BYTES,
    BUDGET_BYTES + 1000,
    2 * BUDGET_BYTES + 1000,
)
"""Sizes on both sides of each limit."""


def install(folder: Path) -> Path:
    """Copy the product into `folder` with the limits of `THRESHOLDS`, and return `folder`.

    Raises LookupError or FileNotFoundError if the product lacks one of the names.
    """
    for package in ("grid", "cli"):
        shutil.copytree(ROOT / package, folder / package)
    for target, value in THRESHOLDS.items():
        module, _, name = target.partition(":")
        path = folder / f"{module.replace('.', '/')}.py"
        path.write_text(rewritten(path.read_text(), name, value, module))
    # A sandbox shows the copy read-only, so each job would otherwise compile it again.
    compileall.compile_dir(folder, quiet=1)
    return folder


def rewritten(source: str, name: str, value: int, module: str) -> str:
    """Return a module's source with another value for a constant. Raises LookupError."""
    for node in ast.parse(source).body:
        match node:
            case ast.Assign(targets=[ast.Name(found)]) | ast.AnnAssign(target=ast.Name(found)):
                if found == name:
                    lines = source.split("\n")
                    lines[node.lineno - 1 : node.end_lineno] = [f"{name} = {value}"]
                    return "\n".join(lines)
    raise LookupError(f"{module} doesn't assign {name}: update THRESHOLDS in {__file__}")
