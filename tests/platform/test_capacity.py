"""Tests that the core count respects cgroup quotas, as set by container runtimes and systemd."""

from __future__ import annotations

import pytest

from grid.peer.home import Home, JoinOptions
from grid.platform import capacity

CGROUP, MOUNTS, TOP = "/proc/self/cgroup", "/proc/self/mountinfo", "/sys/fs/cgroup"


@pytest.fixture
def kernel(monkeypatch):
    """Fake the /proc and /sys files of a machine with 64 cores."""
    files = {}
    monkeypatch.setattr(
        capacity,
        "read_kernel_file",
        lambda path: f"{files[path]}\n".encode() if path in files else b"",
    )
    monkeypatch.setattr(capacity, "allowed_cores", lambda: set(range(64)))
    return files


def version_1(folder, quota):
    return {f"{folder}/cpu.cfs_quota_us": quota, f"{folder}/cpu.cfs_period_us": 100000}


@pytest.mark.parametrize(
    ("content", "cores"),
    [
        ("max 100000", 64),
        ("200000 100000", 2),
        ("250000 100000", 3),
        ("10000 100000", 1),
        ("200000 50000", 4),
        ("9900000 100000", 64),
        ("100000 0", 64),
        ("", 64),
    ],
)
def test_quota_of_a_container(kernel, content, cores):
    kernel |= {CGROUP: "0::/", f"{TOP}/cpu.max": content}
    assert capacity.cpus() == cores


@pytest.mark.parametrize(
    ("outer", "inner", "cores"), [(300000, "max", 3), (300000, 800000, 3), (800000, 200000, 2)]
)
def test_lowest_quota_of_nested_cgroups_counts_and_a_siblings_does_not(kernel, outer, inner, cores):
    kernel[CGROUP] = "0::/user.slice/grid.service/peer"
    quotas = {
        "user.slice": outer,
        "user.slice/grid.service": inner,
        "user.slice/other.service": 100000,
    }
    kernel |= {f"{TOP}/{name}/cpu.max": f"{quota} 100000" for name, quota in quotas.items()}
    assert capacity.cpus() == cores


def test_version_1_beside_version_2(kernel):
    kernel[CGROUP] = "5:cpuset:/other\n4:cpu,cpuacct:/slurm/job:7\n0::/init.scope"
    kernel[MOUNTS] = (
        f"35 25 0:30 / {TOP}/cpu,cpuacct rw,nosuid shared:14 - cgroup cgroup rw,cpu,cpuacct"
    )
    kernel |= version_1(f"{TOP}/cpu,cpuacct", -1) | version_1(f"{TOP}/cpu,cpuacct/other", 100000)
    assert capacity.cpus() == 64
    kernel |= version_1(f"{TOP}/cpu,cpuacct/slurm/job:7", 450000)
    assert capacity.cpus() == 5


def test_mount_that_shows_only_the_containers_part_of_the_hierarchy(kernel):
    kernel[CGROUP] = "4:cpu:/docker/abc/inner"
    kernel[MOUNTS] = r"35 25 0:30 /docker/abc /my\040cgroups ro - cgroup cgroup rw,cpu"
    kernel |= version_1("/my cgroups", 600000)
    assert capacity.cpus() == 6
    kernel |= version_1("/my cgroups/inner", 200000)
    assert capacity.cpus() == 2


def test_peer_offers_a_slot_for_each_core_of_its_quota(kernel, tmp_path):
    kernel[f"{TOP}/cpu.max"] = "300000 100000"
    home = Home.open(tmp_path / "home")
    given = JoinOptions(), JoinOptions(cores=8), JoinOptions(slots=8)
    assert [home.settle(options, save=False).slots for options in given] == [3, 3, 8]


@pytest.mark.parametrize("name", ["memory.max", "memory/memory.limit_in_bytes"])
def test_memory_limit_of_a_container(kernel, name):
    for no_limit in ("max", 9223372036854771712):
        kernel[f"{TOP}/{name}"] = no_limit
        assert capacity.memory_bytes() == capacity.physical_bytes()
    kernel[f"{TOP}/{name}"] = 1 << 28
    assert capacity.memory_bytes() == 1 << 28
