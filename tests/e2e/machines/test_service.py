"""Tests a peer that runs as a service and starts at boot. Two small programs imitate systemd."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cli.peer_process import service
from grid.peer.home import Home
from tests.e2e.grids import Grid, until

pytestmark = pytest.mark.slow

SYSTEMCTL = f"""#!{sys.executable}
import os, shlex, subprocess, sys
from pathlib import Path
with open(os.environ["JOURNAL"], "ab") as journal:
    if sys.argv[2] in ("enable", "restart"):
        unit = Path(os.environ["XDG_CONFIG_HOME"], "systemd/user", sys.argv[-1]).read_text()
        command = next(line.partition("=")[2] for line in unit.splitlines() if line.startswith("ExecStart="))
        words = shlex.split(command.replace("$$", "$").replace("%%", "%"))
        subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=journal, stderr=journal, start_new_session=True)
"""


@pytest.mark.clocks("failures")
def test_service_is_installed_and_removed(grid: Grid, tmp_path: Path) -> None:
    programs, journal = tmp_path / "programs", tmp_path / "journal"
    programs.mkdir()
    for name, text in (("systemctl", SYSTEMCTL), ("loginctl", "#!/bin/sh\nexit 1\n")):
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    environment = {
        "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
        "XDG_CONFIG_HOME": str(tmp_path / "config"),
        "JOURNAL": str(journal),
        "UV_INDEX_CORP_PASSWORD": "a decoy",
    }
    first, home = grid.found(), grid.home("with $pace %h")
    invite = first.invite
    done = home(
        "join", "--service", "--listen", "127.0.0.1:0", "--slots", "1", invite, **environment
    )
    pid = int((home.home / "lock").read_text())
    try:
        assert done.status == 0, done.err
        assert (done.out, done.err.count("Joined grid")) == ("", 1)
        assert "sudo loginctl enable-linger" in done.err
        (unit,) = (tmp_path / "config/systemd/user").iterdir()
        assert "a decoy" in (home.home / service.SETTINGS_FILE).read_text()
        until(lambda: len(first.status()["peers"]) == 2, "it has joined")
        unit.write_text(unit.read_text().replace(sys.executable, "/an/earlier/python"))
        assert home("set", "--restart", "--json", **environment).json["restarted"]
        before, pid = pid, int((home.home / "lock").read_text())
        assert pid != before
        assert "a decoy" in (home.home / service.SETTINGS_FILE).read_text()
        assert "--service" in home("set", "--until", "2h", **environment).error
        assert "grid1" not in unit.read_text() + journal.read_text()
        if shutil.which("systemd-analyze"):
            subprocess.run(
                ["systemd-analyze", "verify", unit],
                check=True,
                env=os.environ | {"SYSTEMD_LOG_LEVEL": "err"},
            )
        done = home("leave", **environment)
        assert done.status == 0, done.err
        assert "grid join --service" in done.err
        assert not unit.exists()
        assert not (home.home / service.SETTINGS_FILE).exists()
        until(lambda: not Path(f"/proc/{pid}").exists(), "the peer is gone")
    finally:
        if Path(f"/proc/{pid}").exists():
            os.killpg(pid, 9)


def test_service_keeps_the_shells_settings_and_hides_their_passwords(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    kept = {
        "https_proxy": "http://me:a decoy@proxy.invalid:3128",
        "NO_PROXY": "",
        "UV_INDEX_CORP_PASSWORD": "a decoy \"'`id` $HOME %h \\\n# é\\",
        "PIP_INDEX_URL": "https://index.invalid/simple",
    }
    others = {"UV_PUBLISH_TOKEN": "x", "AWS_SECRET_ACCESS_KEY": "x", "PIP_LOG": "\udcff"}
    shell = {"PATH": "/opt/my tools/5%:.:/a\nb", "SSL_CERT_FILE": "ca.pem"}
    monkeypatch.chdir(tmp_path)
    home = Home.open(tmp_path / "home [5%]", create=True)
    file = home.path / service.SETTINGS_FILE
    file.write_text('UV_OF_AN_EARLIER_INSTALLATION="1"')
    file.chmod(0o644)
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", kept | others | shell)
        service.save_settings(home)
        unit = service.unit_text(home)
    assert '\nEnvironment="PATH=/opt/my tools/5%%:/a\\x0ab"\n' in unit
    assert f"\nEnvironmentFile=-{tmp_path}/home \\[5%%\\]/service.env\n" in unit
    assert file.stat().st_mode & 0o777 == 0o600
    said = capfd.readouterr().err
    assert "won't have PIP_LOG" in said
    assert "decoy" not in unit + said
    # systemd treats the file's double quotes as a shell does.
    command = ["/bin/sh", "-ac", '. "$0"; unset PWD SHLVL; env -0', file]
    pairs = subprocess.check_output(command, env={}, encoding="utf-8").split("\0")
    found = dict(
        pair.split("=", 1) for pair in pairs if pair and not pair.startswith(("_=", "SHL"))
    )
    assert found == kept | {"SSL_CERT_FILE": f"{tmp_path}/ca.pem"}


def test_machines_that_share_a_home_directory_get_a_unit_each(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "systemd/user").mkdir(parents=True)
    # The second data folder is on a local disk, and has the same path on both machines.
    homes = [(id_, Home(tmp_path / name)) for id_ in ("a" * 32, "b" * 32) for name in (id_, "disk")]
    for _ in range(2):
        for id_, home in homes:
            monkeypatch.setattr(service, "machine_id", lambda id_=id_: id_)
            service.unit_path(home).write_text(service.unit_text(home))
    assert len(list(tmp_path.rglob("*.service"))) == 4
    assert (
        f"\nConditionHost={'a' * 32}\n" in (tmp_path / "systemd/user/peergrid.service").read_text()
    )


def test_machine_without_systemd(grid: Grid, tmp_path: Path) -> None:
    home = grid.home()
    done = home("join", "--service", "--listen", "127.0.0.1:0", PATH=str(tmp_path))
    assert done.status == 1
    assert "grid join -d" in done.error
    assert not (home.home / "membership").exists()
