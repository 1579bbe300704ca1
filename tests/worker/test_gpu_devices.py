"""Tests how `--gpus` is resolved into devices, with a stand-in for NVIDIA's library."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pynvml
import pytest

import grid
from cli.peer_process.service import unit_text
from grid.ipc import script_header
from grid.ipc.control_client import ControlError
from grid.ipc.errors import PackError
from grid.peer.home import Home
from grid.platform import nvidia
from grid.worker import gpu_devices
from grid.worker.gpu_devices import card_of, checks, parse_gpus, variables
from grid.worker.sharing.gpus import Gpus

pytestmark = pytest.mark.slow


Machine = Callable[..., None]
TWO = ["Slow", "Fast"]


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    """A function that sets the models of the GPUs (None for no driver) and the owner's variable."""

    def install(names: list[str] | None, visible: str | None = None) -> None:
        def init() -> None:
            if names is None:
                raise pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)

        def unsupported(*_: object) -> None:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)

        models = names or []
        for name in dir(pynvml):
            if name.startswith("nvmlDeviceGet"):
                monkeypatch.setattr(pynvml, name, unsupported)
        for name, function in {
            "nvmlInit": init,
            "nvmlShutdown": lambda: None,
            "nvmlDeviceGetCount": lambda: len(models),
            "nvmlDeviceGetHandleByIndex": lambda index: index,
            "nvmlDeviceGetName": lambda index: models[index],
            "nvmlDeviceGetUUID": lambda index: f"GPU-a{index}-ff",
            "nvmlDeviceGetMemoryInfo": lambda index: SimpleNamespace(
                total=(index + 1) << 30, used=0
            ),
        }.items():
            monkeypatch.setattr(pynvml, name, function)
        monkeypatch.delenv(nvidia.ORDER, raising=False)
        monkeypatch.delenv(nvidia.VISIBLE, raising=False)
        if visible is not None:
            monkeypatch.setenv(nvidia.VISIBLE, visible)
        monkeypatch.setattr(nvidia, "_latest", None)
        monkeypatch.setattr(gpu_devices, "_known_uuids", {})
        nvidia.read()

    return install


@pytest.mark.parametrize(
    ("names", "visible", "text", "devices"),
    [
        (TWO, None, "all", "0 1"),
        (TWO, None, "none", ""),
        (TWO, None, "GPU-a1, 0", "1 0"),
        (TWO, None, "MIG-1f", "MIG-1f"),
        (TWO, "GPU-a1-ff", "GPU-a1", "GPU-a1-ff"),
        (TWO, "1,5,0", "all", "1"),
        (None, None, "7,GPU-b", "7 GPU-b"),
        (None, "2,3", "all", "2 3"),
        (None, "2,3", "3", "3"),
        (None, "2,-1,3", "all", "2"),
    ],
)
def test_offer_is_resolved(
    machine: Machine, names: list[str] | None, visible: str | None, text: str, devices: str
) -> None:
    machine(names, visible)
    assert parse_gpus(text) == tuple(devices.split())


@pytest.mark.parametrize(
    ("names", "visible", "text", "reason"),
    [
        (TWO, None, "7", "can't offer GPU 7, because NVIDIA's driver finds 2"),
        (TWO, None, "GPU-a", "can't offer GPU GPU-a"),
        (TWO, None, "0,GPU-a0", "names a GPU twice"),
        (None, "2,3", "0", "CUDA_VISIBLE_DEVICES is '2,3'"),
        (TWO, "", "all", "finds no GPU"),
        ([], None, "all", "finds no GPU"),
        (None, None, "all", "driver doesn't answer"),
        (None, None, "0,", "not a list"),
        (None, None, "-1", "not a list"),
        (None, None, "1,01", "not a list"),
        (None, None, ",".join(map(str, range(65))), "the limit is 64"),
    ],
)
def test_wrong_offer_is_refused(
    machine: Machine, names: list[str] | None, visible: str | None, text: str, reason: str
) -> None:
    machine(names, visible)
    with pytest.raises(ControlError, match=reason):
        parse_gpus(text)


def test_numbers_mean_the_same_to_nvml_and_to_tasks(machine: Machine) -> None:
    machine(TWO)
    assert card_of("1")[:3] == ("GPU-a1-ff", "Fast", 2 << 30)
    assert variables(Gpus("01"), ("1",), sees_all=True) == {
        nvidia.VISIBLE: "1",
        nvidia.ORDER: "PCI_BUS_ID",
    }


def test_numbers_in_the_owners_variable_keep_their_meaning(machine: Machine) -> None:
    machine(TWO, "0")
    assert card_of("0") is None
    assert variables(Gpus("0"), ("0",), sees_all=True)[nvidia.ORDER] == "FASTEST_FIRST"
    assert variables(Gpus(), (), sees_all=True) == {nvidia.VISIBLE: "0"}
    machine(["Same", "Same"], "1")
    assert card_of("1")[:3] == ("GPU-a1-ff", "Same", 2 << 30)


def test_service_keeps_the_owners_variable(machine: Machine, tmp_path: Path) -> None:
    machine(None, "2,3")
    assert '\nEnvironment="CUDA_VISIBLE_DEVICES=2,3"\n' in unit_text(Home(tmp_path))


def test_doctor_says_that_a_saved_gpu_is_gone(machine: Machine) -> None:
    machine(TWO)
    (check,) = checks("0,2", ())
    assert check.ok is None
    assert "can't offer GPU 2" in check.text


def test_doctor_names_the_gpus(machine: Machine) -> None:
    machine(TWO)
    assert checks(None, ()) == []
    assert [(each.ok, each.text) for each in checks("1")] == [(True, "offers 1 (Fast)")]


def test_devices_are_created_only_while_they_are_missing(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    device, unwanted = tmp_path / "nvidia-uvm", tmp_path / "unwanted"
    creators = [[str(tmp_path / "absent")], ["false"], ["touch", device], ["touch", unwanted]]
    monkeypatch.setattr(nvidia, "DEVICE_FILES", [device])
    monkeypatch.setattr(nvidia, "CREATORS", creators)
    nvidia.create_devices()
    assert list(tmp_path.iterdir()) == [device]


@pytest.mark.parametrize("amount", ["1.5", "-1", "nan", "inf", "65"])
def test_impossible_amount_is_refused(amount: str) -> None:
    with pytest.raises(ValueError, match="a task can't have"):
        grid.options(gpus=float(amount))
    with pytest.raises(PackError, match="gpus: a task can't have"):
        script_header.read(Path("job.py"), f"# /// script\n# [tool.grid]\n# gpus = {amount}\n# ///")
