"""Decides which of this machine's folders and GPUs a job's sandbox can access.

By default, a sandboxed job can't see the user's files or the GPUs. The machine's owner shares
folders with `grid join --share` or the environment variable `GRID_SHARE`, and shares the GPUs with
`--tag gpu`. This module validates those settings and builds the peer's `Sandbox` from them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

import platformdirs

from grid.peer.home import ConfigError, Home, JoinOptions
from grid.worker.sandbox.mounts import is_within
from grid.worker.sandbox.probe import Probe
from grid.worker.sandbox.sandbox import Sandbox
from grid.worker.sandbox.visible import GPU_TAG


def parse_shares(texts: Iterable[str]) -> tuple[str, ...]:
    """Return each "PATH" or "PATH:rw" with its path made absolute. Empty strings are skipped.

    Raises ConfigError if a path doesn't exist, or if sharing it would defeat the sandbox.
    """
    shares = []
    for text in filter(None, texts):
        path = os.path.abspath(os.path.expanduser(re.sub(":r[ow]$", "", text)))
        if not os.path.exists(path):
            raise ConfigError(
                "usage",
                f"can't share {path}: it doesn't exist",
                "name a folder: --share PATH, or PATH:rw",
            )
        real = os.path.realpath(path)
        if real in ("/", "/dev") or is_within(real, "/proc"):
            raise ConfigError(
                "usage",
                f"sharing {path} would defeat the sandbox",
                "name the folders that jobs need",
            )
        shares.append(path + ":rw" * text.endswith(":rw"))
    return tuple(shares)


def shares_in_environment() -> list[str]:
    """Split `GRID_SHARE` at its colons, keeping a suffix ":ro" or ":rw" with its path."""
    return [
        text for text in re.split(":(?!r[ow](?::|$))", os.environ.get("GRID_SHARE", "")) if text
    ]


def sandbox_of(probe: Probe, home: Home, options: JoinOptions) -> Sandbox | None:
    """Return this peer's sandbox configuration, or None if bubblewrap can't be used here.

    Raises ConfigError if a shared path is invalid or lies inside `home`, the peer's data folder.
    """
    if not probe.bwrap:
        return None
    shares = [*(options.shares or ()), *parse_shares(shares_in_environment())]
    for path in (share.removesuffix(":rw") for share in shares):
        if is_within(os.path.realpath(path), os.path.realpath(home.path)):
            raise ConfigError(
                "usage",
                f"{path} is in the peer's data folder, which no job may see",
                "share another folder",
            )
    # The default folder for peers' data is hidden too, even if `home` is elsewhere. Other machines
    # may share the default folder over NFS, and keep their peers' data in it.
    hidden = home.path, platformdirs.user_state_path("peergrid")
    return Sandbox(
        probe.bwrap,
        hidden=hidden,
        shares=shares,
        gpus=any(tag.startswith(GPU_TAG) for tag in options.tags or ()),
    )
