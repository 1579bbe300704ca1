"""Tests the advice for a machine on which the sandbox doesn't start."""

from __future__ import annotations

from pathlib import Path

import pytest

from grid.worker.sandbox import probe


def test_advice_for_ubuntu_installs_and_loads_the_profile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    profile = tmp_path / "profile"
    monkeypatch.setattr(probe, "_setting", {probe.APPARMOR_SWITCH: "1"}.get)
    monkeypatch.setattr(probe, "PROFILE", str(profile))
    load = f"sudo apparmor_parser -r {profile}"
    copy = f"sudo cp {probe.OPTIONAL_PROFILE} {profile}"
    assert f"sudo apt install bubblewrap apparmor-profiles && {copy} && {load}" in probe._hint()
    profile.touch()
    assert f"sudo apt install bubblewrap && {load}" in probe._hint()


def test_advice_for_a_kernel_setting_outlasts_a_reboot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe, "_setting", {"user.max_user_namespaces": "0"}.get)
    assert "echo user.max_user_namespaces=10000 | sudo tee -a /etc/sysctl.d/" in probe._hint()


def test_systems_bubblewrap_is_tried_although_another_is_on_the_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = str(tmp_path / "bwrap"), str(tmp_path / "system")
    for program in programs:
        Path(program).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(probe, "SYSTEM_BWRAP", programs[1])
    assert probe.candidates()[:2] == programs
