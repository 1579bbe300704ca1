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
- With `--cache`, the job also finds the downloads of earlier jobs there, and leaves its own to
  later ones (see `with_kept_downloads`).
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from grid.ipc import patterns
from grid.ipc.phrases import format_limit
from grid.protocol.errors import RefusedError
from grid.storage import trees
from grid.storage.job_blobs import JobData

COMMIT_BYTES: Final = 40
"""The size of a file in `refs/`, which holds a Git hash in hex."""
KEPT_MAX: Final = 1000
"""At most this many repositories pass between a job's cache and the kept one, in each direction."""
HUB: Final = "work/.models/hub"
KEPT_HUB: Final = "huggingface/hub"
"""The folders of the repositories, in a job's workspace and in `~/.cache`."""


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


@contextlib.contextmanager
def with_kept_downloads(workspace: Path, cache: Path) -> Iterator[None]:
    """Link the repositories of `cache`, a job's `~/.cache`, into its filled cache of models.

    The libraries know only one folder of repositories. It can't be the kept one, because two jobs
    may bring different commits of a model. The job's own downloads therefore move there after the
    block, when its processes must have ended. Jobs write to both folders, so no link is followed.
    A failure only costs another download.
    """
    (workspace / HUB).mkdir(parents=True, exist_ok=True)
    sent = os.listdir(workspace / HUB)
    with contextlib.suppress(OSError), trees.opened(cache, KEPT_HUB) as kept:
        for name in _names_in(kept).difference(sent):
            (workspace / HUB / name).symlink_to(cache / KEPT_HUB / name)
    yield
    with contextlib.suppress(OSError), trees.opened(workspace, HUB) as own:
        for parent, name in ("", "huggingface"), ("huggingface", "hub"):
            with trees.opened(cache, parent) as folder, contextlib.suppress(FileExistsError):
                os.mkdir(name, dir_fd=folder)
        with trees.opened(cache, KEPT_HUB) as kept:
            for name in _names_in(own).difference(sent):
                # This fails if another job has left the same repository in the meantime.
                with contextlib.suppress(OSError):
                    os.rename(name, name, src_dir_fd=own, dst_dir_fd=kept)


def _names_in(folder: int) -> set[str]:
    """Return the names of the real subfolders of an open folder."""
    with os.scandir(folder) as entries:
        folders = (entry.name for entry in entries if entry.is_dir(follow_symlinks=False))
        return {*islice(folders, KEPT_MAX)}


def variables(folder: Path, network: bool, *, keeps_downloads: bool) -> dict[str, str]:
    """Return the environment variables that make Hugging Face's libraries use the cache."""
    env = {"HF_HUB_CACHE": str(folder / "hub")}
    # By default, prepared data sets and all else that is no repository go into `~/.cache`.
    if not keeps_downloads:
        env["HF_HOME"] = str(folder)
    # Without the offline mode, the libraries would retry for each optional file that they look for.
    return env if network else env | {"HF_HUB_OFFLINE": "1"}
