"""Finds out which firewall this machine has, so that advice can name the right command.

Only root may read a firewall's rules. These functions therefore go by what any user can see, and
never change anything.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

ADMIN_PATH: Final = "/usr/sbin:/sbin"
"""The folders of the firewalls' programs, which an ordinary user's PATH often lacks."""
LIST_S: Final = 2.0
USUAL_CHAIN: Final = "inet filter input"
"""The input chain of the nftables.conf that distributions ship."""


def command_to_open(port: int, root: Path = Path("/")) -> str:
    """Return the shell command that lets TCP and UDP in at `port`, or "" if no firewall is found.

    ufw and firewalld come first, because they manage nftables and would discard a foreign rule.
    Tests pass another folder as `root`.
    """
    with suppress(OSError):
        if b"ENABLED=yes" in (root / "etc/ufw/ufw.conf").read_bytes().split():
            return f"sudo ufw allow {port}"
    if os.path.exists(root / "run/firewalld"):
        ports = f"--add-port={port}/tcp --add-port={port}/udp"
        return f"sudo firewall-cmd --permanent {ports} && sudo firewall-cmd --reload"
    nft = shutil.which("nft") or shutil.which("nft", path=ADMIN_PATH)
    rule = f"meta l4proto '{{ tcp, udp }}' th dport {port} accept"
    chains = _input_chains(nft) if nft else []
    return " && ".join(f"sudo nft insert rule {chain} {rule}" for chain in chains)


def _input_chains(nft: str) -> list[str]:
    """Return the chains that filter incoming packets. A packet must pass all of them."""
    try:
        listed = subprocess.run(
            [nft, "--json", "list", "chains"], capture_output=True, timeout=LIST_S, check=True
        )
        chains = [each.get("chain", {}) for each in json.loads(listed.stdout)["nftables"]]
    except (OSError, subprocess.SubprocessError, ValueError, KeyError):
        return [USUAL_CHAIN]
    return [
        f"{chain['family']} {chain['table']} {chain['name']}"
        for chain in chains
        if (chain.get("hook"), chain.get("type")) == ("input", "filter")
    ]
