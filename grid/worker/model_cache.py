"""Presents the models that travel with a job as a Hugging Face cache.

`grid.packing.models` lists a model's files among the job's input files, under the names that they
have in such a cache:

    models--ORG--NAME/refs/main                      holds the hash of a commit
    models--ORG--NAME/snapshots/COMMIT/config.json   is one of the model's files

- Unlike other input files, a model's files are not extracted. Each is a whole blob, which is
  hard-linked into the job's workspace. A job therefore starts without copying gigabytes, and all
  jobs on a machine share one copy of the weights in the page cache.
- The cache itself is writable, because libraries keep locks and notes in it, and a job with the
  network may add other models. It lies outside the job's working folder, so it is not output.
- The cache is filled before any of the job's code runs here, so it holds no links that the job
  could have planted.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

import trio

from grid.ipc import patterns
from grid.ipc.phrases import format_limit
from grid.protocol.errors import RefusedError
from grid.storage.job_blobs import JobData

COMMIT_BYTES: Final = 40
"""The size of a file in `refs/`, which holds a Git hash in hex."""


def folder_in(workspace: Path) -> Path:
    """Return the folder for Hugging Face's files in a job's workspace.

    Links are resolved, because the library resolves them in the paths that it returns. Those paths
    must begin with this folder (see `grid.api.pickling.paths.set_models`).
    """
    return workspace.resolve() / "work" / ".models"


async def fill(folder: Path, data: JobData, machine: str) -> None:
    """Download the job's models, and create their cache in `folder`.

    Raises RefusedError, before any download, if the models exceed the room for the job's input
    files. Also raises PeerError if a file can't be downloaded, and OSError if the disk fails.
    """
    if (inputs := data.inputs) is None:
        return
    packs = inputs.manifest.packs
    files = [
        file for name, file in inputs.manifest.files.items() if name.startswith(patterns.MODELS)
    ]
    size = sum({file.pack: packs[file.pack].size for file in files}.values())
    if size > inputs.room_bytes:
        raise RefusedError(
            f"the job's models take {format_limit(size)}, but {machine} has room for "
            f"{format_limit(inputs.room_bytes)}: send fewer files with hf://ORG/MODEL/PATTERN, "
            "or give that machine more free disk space or a larger grid set --scratch"
        )
    inputs.room_bytes -= size
    for file in files:
        pack = packs[file.pack]
        source = await data.expose(await data.path(pack.blob, pack.size))
        place = folder / "hub" / file.name.removeprefix(patterns.MODELS)
        await trio.to_thread.run_sync(_put, source, place)


def _put(source: Path, place: Path) -> None:
    place.parent.mkdir(parents=True, exist_ok=True)
    # A reference must be a writable copy, because the library rewrites it if the hub has a newer
    # commit. Copying any other file of that size does no harm.
    if source.stat().st_size == COMMIT_BYTES:
        shutil.copyfile(source, place)
    else:
        place.symlink_to(source)


def variables(folder: Path, network: bool) -> dict[str, str]:
    """Return the environment variables that make Hugging Face's libraries use the cache."""
    env = {"HF_HOME": str(folder), "HF_HUB_CACHE": str(folder / "hub")}
    # Without the offline mode, the libraries would retry for each optional file that they look for.
    return env if network else env | {"HF_HUB_OFFLINE": "1"}
