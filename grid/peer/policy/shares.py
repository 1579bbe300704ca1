"""Decides which of this machine's folders and GPUs a job's sandbox can access.

By default, a sandboxed job can't see the user's files or the GPUs. The machine's owner shares
folders with `grid set --share` or the environment variable `GRID_SHARE`, and shares the GPUs with
`--gpus` or `--tag gpu`. This module validates those settings and builds the peer's `Sandbox`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

import platformdirs

from grid.ipc.answers.machines import Check
from grid.ipc.shares import limited, split
from grid.peer.home import ConfigError, Home, JoinOptions
from grid.worker.sandbox.mount_guard import is_within
from grid.worker.sandbox.probe import Probe
from grid.worker.sandbox.sandbox import Sandbox
from grid.worker.sandbox.shares import Share, resolved, unanswered, unseen_mounts


def parse_shares(texts: Iterable[str]) -> tuple[str, ...]:
    """Return each value of `--share` with its path made absolute. Empty strings are skipped.

    Raises ConfigError if a path doesn't exist, or if sharing it would defeat the sandbox.
    """
    shares = []
    for text, owner in map(split, filter(None, texts)):
        path = os.path.abspath(os.path.expanduser(re.sub(":r[ow]$", "", text)))
        if not os.path.exists(path):
            raise ConfigError(
                "usage",
                f"can't share {path}: it doesn't exist",
                "name a folder: --share PATH, or PATH:rw. For one owner's jobs, write PATH:ro@ID "
                "or PATH:rw@ID, with the id that grid status --json shows as a machine's owner",
            )
        real = os.path.realpath(path)
        if real in ("/", "/dev") or is_within(real, "/proc"):
            raise ConfigError(
                "usage",
                f"sharing {path} would defeat the sandbox",
                "name the folders that jobs need",
            )
        plain = f"{path}:rw" if text.endswith(":rw") else path
        shares.append(limited(plain, owner) if owner else plain)
    return tuple(shares)


def shares_in_environment() -> list[str]:
    """Split `GRID_SHARE` at its colons, keeping a suffix such as ":rw" with its path."""
    return [*filter(None, re.split(":(?!r[ow](?:[:@]|$))", os.environ.get("GRID_SHARE", "")))]


def shares_of(options: JoinOptions) -> tuple[Share, ...]:
    """Return the shares in the settings and in the environment. Raises ConfigError."""
    return resolved([*(options.shares or ()), *parse_shares(shares_in_environment())])


def sandbox_of(probe: Probe, home: Home, shares: tuple[Share, ...]) -> Sandbox | None:
    """Return this peer's sandbox configuration, or None if bubblewrap can't be used here.

    Raises ConfigError if a shared path lies inside `home`, the peer's data folder.
    """
    if not probe.bwrap:
        return None
    for path in (share.path for share in shares):
        if is_within(path, os.path.realpath(home.path)):
            raise ConfigError(
                "usage",
                f"{path} is in the peer's data folder, which no job may see",
                "share another folder",
            )
    # The default folder for peers' data is hidden too, even if `home` is elsewhere. Other machines
    # may share the default folder over NFS, and keep their peers' data in it.
    hidden = home.path, home.workspaces.parent, platformdirs.user_state_path("peergrid")
    return Sandbox(probe.bwrap, hidden=hidden, shares=shares)


def checks(shares: tuple[Share, ...]) -> list[Check]:
    """Return the lines of `grid doctor` about shares that jobs can't fully use. This blocks."""
    unresponsive = [
        Check(
            "share",
            ok=False,
            text=f"{path} doesn't answer, so jobs that use it wait",
            hint="check its server",
        )
        for path in unanswered(shares)
    ]
    return unresponsive + [Check("share", None, *each) for each in unseen_mounts(shares)]
