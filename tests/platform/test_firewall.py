"""Tests that the advice for opening a port fits the machine's firewall."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from grid.platform import firewall


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The root folder of a machine that has no firewall. It is also the only folder in PATH."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(firewall, "ADMIN_PATH", str(tmp_path))
    (tmp_path / "etc/ufw").mkdir(parents=True)
    return tmp_path


def install_nft(root: Path, script: str) -> None:
    (root / "nft").write_text(f"#!/bin/sh\n{script}\n")
    (root / "nft").chmod(0o755)


def test_ufw_counts_only_while_it_is_enabled(root: Path) -> None:
    settings = root / "etc/ufw/ufw.conf"
    settings.write_text("# Set to yes to start on boot.\nENABLED=no\n")
    assert firewall.command_to_open(4744, root) == ""
    settings.write_text("ENABLED=yes\nLOGLEVEL=low\n")
    assert firewall.command_to_open(4744, root) == "sudo ufw allow 4744"


def test_firewalld_comes_before_the_nftables_that_it_manages(root: Path) -> None:
    install_nft(root, "exit 1")
    assert firewall.command_to_open(4744, root).startswith("sudo nft insert rule inet filter input")
    (root / "run/firewalld").mkdir(parents=True)
    assert "--add-port=4744/tcp --add-port=4744/udp" in firewall.command_to_open(4744, root)


def test_readable_nftables_rules_give_the_real_chain(root: Path) -> None:
    chains = [
        {"chain": {"family": "ip", "table": "mine", "name": hook, "hook": hook, "type": "filter"}}
        for hook in ("forward", "input")
    ]
    install_nft(root, f"echo '{json.dumps({'nftables': [{'metainfo': {}}, *chains]})}'")
    assert firewall.command_to_open(4744, root) == (
        "sudo nft insert rule ip mine input meta l4proto '{ tcp, udp }' th dport 4744 accept"
    )
