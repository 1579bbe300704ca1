"""What a machine's owner lets into its sandboxes: folders (`--share`, GRID_SHARE) and GPUs (`--tag
gpu`).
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
    """Return each "PATH[:rw]" with an absolute path; "" stands for none. Raises ConfigError."""
    shares = []
    for text in filter(None, texts):
        path = os.path.abspath(os.path.expanduser(re.sub(":r[ow]$", "", text)))
        if not os.path.exists(path):
            raise ConfigError(
                "usage", f"there is no {path} to share", "name a folder: --share PATH, or PATH:rw"
            )
        real = os.path.realpath(path)
        if real in ("/", "/dev") or is_within(real, "/proc"):
            raise ConfigError(
                "usage", f"sharing {path} would undo the sandbox", "name the folders that jobs need"
            )
        shares.append(path + ":rw" * text.endswith(":rw"))
    return tuple(shares)


def shares_in_environment() -> list[str]:
    """Return each "PATH[:rw]" of GRID_SHARE, as it is written."""
    return [
        text for text in re.split(":(?!r[ow](?::|$))", os.environ.get("GRID_SHARE", "")) if text
    ]


def sandbox_of(probe: Probe, home: Home, options: JoinOptions) -> Sandbox | None:
    """Return how a peer makes sandboxes, if it can. Raises ConfigError."""
    if not probe.bwrap:
        return None
    shares = [*(options.shares or ()), *parse_shares(shares_in_environment())]
    for path in (share.removesuffix(":rw") for share in shares):
        if is_within(os.path.realpath(path), os.path.realpath(home.path)):
            raise ConfigError(
                "usage", f"{path} is the peer's own, which no job may see", "share another folder"
            )
    # over NFS, other machines' homes lie there
    hidden = home.path, platformdirs.user_state_path("peergrid")
    return Sandbox(
        probe.bwrap,
        hidden=hidden,
        shares=shares,
        gpus=any(tag.startswith(GPU_TAG) for tag in options.tags or ()),
    )
