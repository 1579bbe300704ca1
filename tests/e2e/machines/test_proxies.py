"""Tests that a job with the network has the proxies and certificates of the machine it runs on."""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import pytest

from grid.api.pickling import paths
from grid.worker.sandbox import network
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, runs
from tests.e2e.survival import jobs
from tests.homes import files_with

CERTIFICATE = "-----BEGIN CERTIFICATE-----\n"
KEY = "-----BEGIN PRIVATE KEY-----\n"
SCRIPT = """
import json, os, subprocess, grid
os.environ["NO_PROXY"] += ",added"
CAPTURED = os.environ["https_proxy"]

def look():
    names = "https_proxy", "NO_PROXY", "all_proxy", "ALL_PROXY"
    # Upper case keeps the values recognizable, but hides them from the search for passwords.
    return [
        *(os.environ.get(name, "").upper() for name in names),
        CAPTURED.upper(),
        "CERTIFICATE" in open(os.environ["SSL_CERT_FILE"]).read(),
        subprocess.getoutput('ls "$SSL_CERT_DIR"').split(),
    ]

print(json.dumps([look(), grid.options(tags=["far"]).submit(look).result()]))
"""


@pytest.mark.slow
def test_job_has_the_proxies_and_certificates_of_each_machine(grid: Grid, tmp_path: Path) -> None:
    if probe().why:
        pytest.skip(f"no sandbox here: {probe().why}")
    near, far = grid.home("near"), grid.home("far")
    for peer in (near, far):
        name = peer.home.name
        (folder := tmp_path / f"{name}-ssl/private").mkdir(parents=True)
        (folder.parent / "public.pem").write_text(CERTIFICATE)
        (folder.parent / "both.pem").write_text(CERTIFICATE + KEY)
        (tmp_path / f"{name}.pem").write_text(CERTIFICATE)
        peer.wrapper += [
            "env",
            "GRID_SHARE=",
            f"https_proxy=http://me:decoy-{name}@{name}.invalid",
            f"all_proxy={name}.invalid",
            f"NO_PROXY={name}",
            f"SSL_CERT_FILE={tmp_path / name}.pem",
            f"SSL_CERT_DIR={folder.parent}",
        ]
    near.start("--allow-network")
    far.start(near.invite, "--allow-network", "--tag", "far")
    jobs.see_each_other([near, far])
    options = "--network", "--env", "ALL_PROXY=given"
    done = near("submit", *options, near.script(SCRIPT), NO_PROXY="shell")
    assert done.status == 0, done.err
    assert "sandbox" not in done.err
    assert "add --env" not in done.err
    own, other = "HTTP://ME:DECOY-NEAR@NEAR.INVALID", "HTTP://FAR.INVALID"
    assert json.loads(done.out) == [
        [own, "NEAR,ADDED", "", "GIVEN", own, True, ["both.pem", "public.pem"]],
        [other, "FAR,ADDED", "", "GIVEN", other, True, ["public.pem"]],
    ]
    runs(near.job("import os\nprint('https_proxy' in os.environ)"), "False\n")
    stored = near.home / "jobs", far.home / "jobs"
    assert files_with(b".", *stored)
    assert files_with(b"decoy-", *stored) == []


@pytest.mark.parametrize("value", ["me:p@ss/word@proxy:1", "socks5h://me:word@proxy:1"])
def test_untrusted_job_gets_no_password(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ALL_PROXY", value)
    assert network.variables(trusted=False, given=())["ALL_PROXY"] in (
        "proxy:1",
        "socks5h://proxy:1",
    )


def test_captured_proxy_loses_its_password_on_a_machine_without_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("FTP_PROXY", raising=False)
    paths.set_proxies({"FTP_PROXY": "http://me:decoy@proxy"})
    try:
        data = paths.relocatable(pickle.dumps(["--proxy http://me:decoy@proxy -s"] * 2))
    finally:
        paths.set_proxies({})
    assert b"decoy" not in data
    assert pickle.loads(data) == ["--proxy http://proxy -s"] * 2
