"""Tests the signs of use, with real terminals and with imitations of the other sources."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from grid.platform import activity

pytestmark = pytest.mark.slow


HOLD = (
    "import fcntl, os, sys, termios\n"
    "if sys.argv[2] == 'stranger' and os.fork(): sys.exit()\n"
    "os.setsid()\n"
    "fcntl.ioctl(os.open(sys.argv[1], os.O_RDWR), termios.TIOCSCTTY, 0)\n"
    "print(os.getpid(), flush=True)\n"
    "sys.stdin.read()\n"
)


@pytest.mark.parametrize("has_proc", [True, False])
@pytest.mark.parametrize("who", ["stranger", "task"])
def test_input_at_a_terminal_counts_unless_our_own_task_has_it(monkeypatch, who, has_proc):
    monkeypatch.setattr(activity, "HAS_PROC", has_proc and activity.HAS_PROC)
    # Each sandbox numbers its own terminals from 0, so another test's shell may have the same
    # device number as one of the first few here.
    descriptors = [each for _ in range(64) for each in os.openpty()]
    path = os.ttyname(descriptors[-1])
    command = [sys.executable, "-IS", "-c", HOLD, path, who]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if int(holder.stdout.readline()) != holder.pid:
            os.waitpid(holder.pid, 0)
        assert activity.was_typed_at([path], 300) == (who == "stranger")
        os.utime(path, (0, 0))
        assert not activity.was_typed_at([path], 300)
    for descriptor in descriptors:
        os.close(descriptor)


@pytest.mark.parametrize(
    ("session", "in_use"),
    [
        ("Type=wayland Class=user Active=yes IdleHint=no LockedHint=no", True),
        ("Type=x11 Class=user Active=yes IdleHint=yes LockedHint=no", False),
        ("Type=x11 Class=user Active=yes IdleHint=no LockedHint=yes", False),
        ("Type=wayland Class=greeter Active=yes IdleHint=no LockedHint=no", False),
    ],
)
def test_only_an_active_desktop_counts_among_the_sessions(monkeypatch, tmp_path, session, in_use):
    ssh = "Type=tty Class=user Active=yes IdleHint=no LockedHint=no"
    for name in ("2", "2.ref", "c1"):
        (tmp_path / name).touch()
    answers = {("loginctl", "show-session", "2", "c1"): f"{ssh}  {session} ".replace(" ", "\n")}
    monkeypatch.setattr(activity, "HAS_PROC", True)
    monkeypatch.setattr(activity, "SESSIONS", str(tmp_path))
    monkeypatch.setattr(activity, "_output", lambda *command: answers[command])
    assert activity.has_active_desktop(300) == in_use


@pytest.mark.skipif(not activity.HAS_PROC, reason="only Linux has these files")
@pytest.mark.parametrize(
    ("supplies", "on_battery"),
    [
        ({"BAT0/status": "Discharging", "AC/online": "0"}, True),
        ({"BAT0/status": "Discharging", "AC/online": "1"}, False),
        ({"hidpp_battery_0/status": "Discharging", "hidpp_battery_0/scope": "Device"}, False),
    ],
)
def test_only_the_machines_own_battery_counts(monkeypatch, tmp_path, supplies, on_battery):
    for name, text in supplies.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(activity, "SUPPLIES", str(tmp_path))
    assert activity.is_on_battery() == on_battery


def test_macos_is_asked_through_its_programs(monkeypatch):
    answers = {
        "ioreg": '  | "HIDIdleTime" = 9000000000',
        "pmset": "Now drawing from 'Battery Power'",
    }
    monkeypatch.setattr(activity, "HAS_PROC", False)
    monkeypatch.setattr(activity, "_output", lambda program, *_: answers[program])
    assert activity.has_active_desktop(10)
    assert not activity.has_active_desktop(8)
    assert activity.is_on_battery()
