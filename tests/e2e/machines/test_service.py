"""Tests a peer that runs as a service and starts at boot. Two small programs imitate systemd."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.grids import Grid, until

pytestmark = [pytest.mark.real]

SYSTEMCTL = f"""#!{sys.executable}
import os, shlex, subprocess, sys
from pathlib import Path
with open(os.environ["JOURNAL"], "ab") as journal:
    if sys.argv[2:4] == ["enable", "--now"]:
        unit = Path(os.environ["XDG_CONFIG_HOME"], "systemd/user", sys.argv[4]).read_text()
        command = next(line.partition("=")[2] for line in unit.splitlines() if line.startswith("ExecStart="))
        words = shlex.split(command.replace("$$", "$").replace("%%", "%"))
        subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=journal, stderr=journal, start_new_session=True)
"""


@pytest.mark.long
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
    }
    first, home = grid.found(), grid.home("with $pace %h")
    invite = first.invite
    done = home(
        "join", "--service", "--listen", "127.0.0.1:0", "--slots", "1", invite, **environment
    )
    pid = int((home.home / "lock").read_text())
    try:
        assert done.status == 0, done.err
        assert done.out.startswith("grid join - <<<grid1")
        assert "sudo loginctl enable-linger" in done.err
        (unit,) = (tmp_path / "config/systemd/user").iterdir()
        until(lambda: len(first.status()["peers"]) == 2, "it has joined")
        # The service creates no new invite, because the invite would appear in systemd's journal.
        grid.home().start(done.out.partition("<<<")[2].strip())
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
        until(lambda: not Path(f"/proc/{pid}").exists(), "the peer is gone")
    finally:
        if Path(f"/proc/{pid}").exists():
            os.killpg(pid, 9)


def test_machine_without_systemd(grid: Grid, tmp_path: Path) -> None:
    home = grid.home()
    done = home("join", "--service", "--listen", "127.0.0.1:0", PATH=str(tmp_path))
    assert done.status == 1
    assert "grid join -d" in done.error
    assert not (home.home / "membership").exists()
