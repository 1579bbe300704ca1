"""Tests the service's lines for an orderly stop, and what `grid doctor` says about a shutdown."""

from __future__ import annotations

import os
import re

import pytest

from cli.peer_process import service, shutdown
from grid.peer.home import Home
from grid.worker.sandbox import kernel

MANAGER = f"user@{os.getuid()}.service"
SYSTEMCTL = """#!/bin/sh
case "$*" in
"--user show "*) echo "$OF_USER" ;;
"show "*" user@"*) echo "$OF_MANAGER" ;;
"show "*) echo "$OF_SYSTEM" ;;
esac
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tmp_path / "systemctl").write_text(SYSTEMCTL)
    (tmp_path / "systemctl").chmod(0o755)
    (tmp_path / "systemd/user").mkdir(parents=True)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return Home.open(tmp_path / "home", create=True)


def earlier_unit(home, edits):
    """Write the unit as 0.12.0 did, with the user's further lines."""
    text = re.sub(r"(?m)^(# Only|KillMode|TimeoutStopSec).*\n", "", service.unit_text(home))
    service.unit_path(home).write_text(text.replace("\n[Install]", f"{edits}\n[Install]"))
    return service.unit_path(home)


@pytest.mark.parametrize("update", [service.adopt, service.write_unit])
@pytest.mark.parametrize(
    ("edits", "added"),
    [
        ("", ["KillMode=mixed", "TimeoutStopSec=15min"]),
        ("Nice=5\nEnvironment=A=1\n#KillMode=none\n", ["KillMode=mixed", "TimeoutStopSec=15min"]),
        ("KillMode = process\n", ["TimeoutStopSec=15min"]),
        ("TimeoutStopSec=7\n", ["KillMode=mixed"]),
        ("KillMode=process\nTimeoutSec=7\n", []),
    ],
)
def test_earlier_unit_gets_what_it_lacks_and_keeps_the_users_edits(home, update, edits, added):
    unit = earlier_unit(home, edits)
    before = unit.read_text().splitlines()
    for _ in range(2):
        update(home)
    after = [line for line in unit.read_text().splitlines() if not line.startswith("# Only")]
    assert sorted(after) == sorted(before + added)
    assert all(after.index("[Service]") < after.index(x) < after.index("[Install]") for x in added)


def test_repeated_installation_takes_the_new_shells_variables(home, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    service.write_unit(home)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:/new")
    service.write_unit(home)
    lines = service.unit_path(home).read_text().splitlines()
    assert sorted(lines) == sorted(service.unit_text(home).splitlines())


@pytest.mark.parametrize(
    ("own", "manager", "time", "fixes"),
    [
        ("15min", "TimeoutStopUSec=5s", "5 s", ["zz-peergrid.conf"]),
        ("TimeoutStopUSec=1min 30s", "2min", "90 s", []),
        ("infinity", "TimeoutStopUSec=infinity", "unlimited time", []),
        ("10s 500ms", "infinity", "10.5 s", ["--user edit"]),
        ("20s", "5000000", "5 s", ["zz-peergrid.conf", "--user edit"]),
        ("1h", "", "3600 s", []),
    ],
)
def test_service_has_the_shorter_of_two_limits(home, monkeypatch, own, manager, time, fixes):
    service.write_unit(home)
    monkeypatch.setenv("OF_USER", own)
    monkeypatch.setenv("OF_MANAGER", manager)
    (check,) = shutdown.checks(home, is_running=False)
    assert f"the peer {time} to stop" in check.text
    assert check.ok is (None if fixes else True)
    assert re.findall("zz-peergrid.conf|--user edit", check.hint) == fixes


@pytest.mark.parametrize(
    ("cgroups", "said"),
    [
        ("0::/user.slice/user-1.slice/session-3.scope", "the peer 90 s to stop (session-3.scope)"),
        ("2:cpu:/a.service\n1:name=systemd:/system.slice/cron.service", "90 s to stop (cron."),
        (f"0::/user.slice/{MANAGER}/app.slice/vte-1.scope", "the peer 3 s to stop (vte-1.scope)"),
        ("0::/", f"your services 5 s to stop ({MANAGER})"),
    ],
)
def test_detached_peer_has_the_limit_of_its_cgroup(home, monkeypatch, cgroups, said):
    (home.path / "lock").write_text("7")
    monkeypatch.setattr(kernel, "read_kernel_file", {"/proc/7/cgroup": cgroups.encode()}.get)
    for name, span in {"OF_USER": "3s", "OF_MANAGER": "5s", "OF_SYSTEM": "1min 30s"}.items():
        monkeypatch.setenv(name, span)
    (check,) = shutdown.checks(home, is_running=True)
    assert said in check.text


@pytest.mark.parametrize("program", ["", "#!/bin/sh\necho 5s; exit 1\n", "#!/bin/sh\n"])
def test_nothing_is_said_without_systemd(home, tmp_path, program):
    (tmp_path / "systemctl").write_text(program)
    assert not list(shutdown.checks(home, is_running=False))


@pytest.mark.slow
def test_short_limit_is_a_note_of_the_doctor_and_no_failure(home, grid, monkeypatch):
    monkeypatch.setenv("OF_MANAGER", "5s")
    assert re.search(r"(?m)^note +shutdown .* 5 s", grid("doctor").stdout)
