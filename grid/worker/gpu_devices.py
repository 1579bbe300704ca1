"""Finds the GPUs that this machine's owner offers, and tells each process which ones it may use.

A device is named by a string, as CUDA_VISIBLE_DEVICES names it: a number, or a UUID. Numbers are
those of the whole machine. If the peer has the variable itself, the variable limits what can be
offered, but it doesn't renumber anything. With CUDA_VISIBLE_DEVICES=2,3, `--gpus 3` is therefore
valid and `--gpus 1` is an error. A saved list thus never comes to mean other devices.

CUDA numbers the fastest GPU 0 by default, whereas NVML and nvidia-smi go by PCI address. Numbers in
the owner's variable must keep the meaning that they have for the owner's programs. Without that
variable, we use the numbers of nvidia-smi, and tell tasks to do so too (see `_order`).

CUDA's numbers also skip a GPU that is lost, and one that has MIG partitions. On a machine with such
a GPU, the offer keeps the numbers of nvidia-smi, and tasks get UUIDs (see `cuda_name`).
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from typing import TYPE_CHECKING, Final

from grid.ipc.control_client import ControlError
from grid.platform import nvidia
from grid.protocol.resources import GPUS_MAX
from grid.worker.sharing.gpus import LOST, Gpus

if TYPE_CHECKING:
    from grid.ipc.answers.machines import Check

DEVICE: Final = re.compile(r"0|[1-9][0-9]{0,3}|(GPU|MIG)-[0-9A-Za-z/-]{1,80}")
"""Matches a number, the UUID of a GPU or its beginning, or the UUID of a MIG partition."""

_known_uuids: dict[str, str] = {}
"""The GPU that each number has meant. CUDA's numbers shift if a GPU is lost later."""


def parse_gpus(text: str) -> tuple[str, ...]:
    """Return the devices that a value of `--gpus` offers: "all", "none", or a list with commas.

    A list is believed unless NVML or this process's CUDA_VISIBLE_DEVICES contradicts it. Raises
    ControlError if it does, if `text` is malformed, or if "all" finds no GPU. This function may
    block for seconds (see `nvidia.read`).
    """
    if text == "none":
        return ()
    words = [word.strip() for word in text.split(",")]
    if text != "all" and not all(map(DEVICE.fullmatch, words)):
        raise ControlError(
            "usage",
            f"--gpus {text!r} is not a list of GPUs",
            "give their numbers or UUIDs, such as --gpus 0,1, or all or none",
        )
    nvidia.read()
    if text == "all":
        if not (devices := _available()):
            raise ControlError("usage", f"--gpus all finds no GPU, because {_known()}", _hint())
    else:
        devices = tuple(map(_resolve, words))
    if len(set(map(cuda_name, devices))) < len(devices):
        raise ControlError("usage", f"--gpus {text} names a GPU twice", "name each GPU once")
    if len(devices) > GPUS_MAX:
        raise ControlError(
            "usage", f"--gpus names {len(devices)} GPUs, and the limit is {GPUS_MAX}", "name fewer"
        )
    return devices


def still_offered(text: str) -> tuple[str, ...]:
    """Do what `parse_gpus` does for a saved value, but leave out the GPUs that are lost."""
    try:
        return parse_gpus(text)
    except ControlError:
        if not any(card.is_lost for card in nvidia.cards() or ()):
            raise
        devices: list[str] = []
        for word in text.split(","):
            with contextlib.suppress(ControlError):
                devices.append(_resolve(word.strip()))
        if not devices:
            raise
        return tuple(devices)


def available() -> tuple[str, ...] | None:
    """Return the devices that this process may use, or None if there is no way to know.

    This function may block for seconds.
    """
    nvidia.read()
    return _available()


def _available() -> tuple[str, ...] | None:
    if (visible_devices := os.environ.get(nvidia.VISIBLE)) is not None:
        # CUDA ignores an invalid entry, such as -1, and all entries after it.
        words = (word.strip() for word in visible_devices.split(","))
        return tuple(dict.fromkeys(itertools.takewhile(_may_exist, words)))
    if (cards := nvidia.cards()) is None:
        return None
    devices = []
    for number, card in enumerate(cards):
        if not card.is_lost:
            devices += [partition.uuid for partition in card.partitions] or [str(number)]
    return tuple(devices)


def card_of(device: str) -> nvidia.Card | None:
    """Return the last reading of a device, or None if NVML can't tell which GPU it is.

    A GPU that has partitions stands for the first of them, which is what CUDA gives a process.
    """
    cards = nvidia.cards() or ()
    may_skip = nvidia.VISIBLE in os.environ and _has_gaps(cards)
    if may_skip:
        device = _known_uuids.get(device, device)
    if device.isdecimal():
        # GPUs of one model are equally fast, so CUDA leaves them in the order of their addresses.
        is_nvml_order = _order() == nvidia.BY_BUS or len({card.name for card in cards}) == 1
        matching = [*cards[int(device) :][:1]] if is_nvml_order and not may_skip else []
        if matching and matching[0].uuid:
            _known_uuids[device] = matching[0].uuid
    else:
        candidates = (each for card in cards for each in (card, *card.partitions))
        matching = [card for card in candidates if card.uuid.startswith(device)]
    if len(matching) != 1:
        return None
    return (matching[0].partitions or matching)[0]


def cuda_name(device: str) -> str:
    """Return the name by which CUDA knows an offered device."""
    card = card_of(device)
    return card.uuid if card and card.uuid and _has_gaps(nvidia.cards() or ()) else device


def _has_gaps(cards: tuple[nvidia.Card, ...]) -> bool:
    return any(card.is_lost or card.partitions for card in cards)


def variables(gpus: Gpus, leased: tuple[str, ...], sees_all: bool) -> dict[str, str]:
    """Return the environment variables that tell a job's process which GPUs it may use.

    `gpus.devices` are the devices that the machine offers, and `leased` those that are reserved for
    this process. Without a lease, a process gets all offered devices if `sees_all` is true, as when
    it has asked for a GPU by a machine's tag instead of by a count. Any other process gets none. If
    the machine offers no devices, every process gets the owner's own variables.
    """
    if not (leased or gpus.devices):
        return owner_variables()
    devices = leased or (gpus.devices if sees_all else ())
    return {nvidia.VISIBLE: ",".join(map(cuda_name, devices)), nvidia.ORDER: _order()}


def owner_variables() -> dict[str, str]:
    """Return the variables with which the machine's owner has selected GPUs for this process."""
    return {name: os.environ[name] for name in (nvidia.VISIBLE, nvidia.ORDER) if name in os.environ}


def checks(text: str | None, offered: tuple[str, ...] | None = None) -> list[Check]:
    """Return the line of `grid doctor` about the GPUs, or no line if the owner offers none.

    `text` is the saved value of `--gpus`. `offered` are the devices that the running peer offers,
    or None if no peer runs. This function asks the driver again, so it may block for seconds.
    """
    # Imported here because `python job.py` loads this module, but makes no checks.
    from grid.ipc.answers.machines import Check

    # An `ok` of None makes the line a note, which neither passes nor fails.
    def line(ok: bool | None, text: str, hint: str = "") -> list[Check]:
        return [Check("gpus", ok, text, hint)]

    try:
        devices = offered or still_offered(text or "none")
    except ControlError as error:
        return line(None, error.message, error.hint)
    if not devices:
        return []
    if offered == ():
        return line(None, "no GPU is offered yet, because the peer's last search has found none")
    if (cards := nvidia.read()) is None:
        return line(
            None,
            f"--gpus offers {','.join(devices)}, but NVIDIA's driver doesn't answer, "
            "so these GPUs may be missing",
            "nvidia-smi",
        )
    lines = line(ok=True, text=f"offers {', '.join(map(label, devices))}")
    for number, card in enumerate(cards):
        if card.is_lost:
            lines += line(None, f"GPU {number} {LOST}", "nvidia-smi")
    if unknown := [device for device in devices if card_of(device) is None]:
        lines += line(
            None,
            f"the driver doesn't say which GPU {unknown[0]} is, so the grid can't see who uses it",
            f"start the peer without {nvidia.VISIBLE}, and choose GPUs with --gpus",
        )
    return lines


def label(device: str) -> str:
    """Return a device's id with what is known of it, as in "0 (NVIDIA A2, exclusive mode)"."""
    card = card_of(device) or nvidia.Card("")
    facts = [card.name] if card.name else []
    if card.uuid.startswith("MIG-") and not device.startswith("MIG-"):
        facts.append("only its first MIG partition")
    if card.is_exclusive:
        facts.append("exclusive mode")
    return f"{device} ({', '.join(facts)})" if facts else device


def _order() -> str:
    """Return the CUDA_DEVICE_ORDER in which this process's numbers of devices are meant."""
    default = nvidia.BY_SPEED if nvidia.VISIBLE in os.environ else nvidia.BY_BUS
    return os.environ.get(nvidia.ORDER) or default


def _may_exist(device: str) -> bool:
    if not DEVICE.fullmatch(device):
        return False
    cards = nvidia.cards()
    if cards is None or device.startswith("MIG-"):
        return True
    return int(device) < len(cards) if device.isdecimal() else card_of(device) is not None


def _resolve(word: str) -> str:
    """Return the name that `available` has for the device, so that no GPU gets two names."""
    devices = _available()
    card = card_of(word)
    # The number of a GPU with partitions stays valid, and so does a partition that NVML hides.
    is_partition = (card.uuid if card else word).startswith("MIG-")
    if devices is None or word in devices or (is_partition and nvidia.VISIBLE not in os.environ):
        return word
    for device in devices:
        if card and (other := card_of(device)) and other.uuid == card.uuid:
            return device
    raise ControlError("usage", f"--gpus can't offer GPU {word}, because {_known()}", _hint())


def _known() -> str:
    """Say what is known about this machine's GPUs, as the end of an error message."""
    cards = nvidia.cards()
    facts = [] if cards is None else [f"NVIDIA's driver finds {len(cards)} on this machine"]
    facts += [f"GPU {number} {LOST}" for number, card in enumerate(cards or ()) if card.is_lost]
    if (listed := os.environ.get(nvidia.VISIBLE)) is not None:
        facts.append(f"{nvidia.VISIBLE} is {listed!r}")
    return " and ".join(facts) or "NVIDIA's driver doesn't answer"


def _hint() -> str:
    if devices := _available():
        return f"choose from --gpus {','.join(devices)}"
    if devices is None:
        return "check nvidia-smi, or list the GPUs yourself: --gpus 0,1"
    return "leave out --gpus"
