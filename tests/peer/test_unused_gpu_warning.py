"""Tests the warning for a job that holds a GPU without using it."""

import pytest

from grid.peer.gpus import holders


@pytest.mark.parametrize(
    ("installed", "names_cuda"),
    [
        ("nvidia_cuda_runtime-13.0.96", True),
        ("nvidia_cuda_runtime_cu12-12.8.90", False),
        ("numpy-2.3.0", False),
    ],
)
def test_the_drivers_cuda_is_named_if_the_packages_need_a_newer_one(
    tmp_path, monkeypatch, installed, names_cuda
):
    monkeypatch.setattr(holders, "lacks_devices", lambda: False)
    monkeypatch.setattr(holders.nvidia, "newest_cuda", lambda: (12, 4))
    (tmp_path / f"{installed}.dist-info").mkdir()
    warning = holders.unused_warning(is_program=True, sites=[str(tmp_path)])
    assert (
        "built for CUDA 13, but the driver there supports only up to 12.4" in warning
    ) == names_cuda
    assert (warning == holders.PROGRAM_UNUSED) != names_cuda
