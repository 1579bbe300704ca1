"""Finds the GPUs that this machine's owner offers, and tells each process which ones it may use.

A device is named by a string, as CUDA_VISIBLE_DEVICES names it: a number, or a UUID. Numbers are
those of the whole machine. If the peer has the variable itself, the variable limits what can be
offered, but it doesn't renumber anything. With CUDA_VISIBLE_DEVICES=2,3, `--gpus 3` is therefore
valid and `--gpus 1` is an error. A saved list thus never comes to mean other devices.

CUDA numbers the fastest GPU 0 by default, whereas NVML and nvidia-smi go by PCI address. Numbers in
the owner's variable must keep the meaning that they have for the owner's programs. Without that
variable, we use the numbers of nvidia-smi, and tell tasks to do so too (see `_order`).
"""

from __future__ import annotations

import itertools
import os
import re
from typing import TYPE_CHECKING, Final

from grid.ipc.control_client import ControlError
from grid.platform import nvidia
from grid.protocol.resources import GPUS_MAX
from grid.worker.sharing.gpus import Gpus

if TYPE_CHECKING:
    from grid.ipc.answers.machines import Check

DEVICE: Final = re.compile(r"0|[1-9][0-9]{0,3}|(GPU|MIG)-[0-9A-Za-z/-]{1,80}")
"""Matches a number, the UUID of a GPU or its beginning, or the UUID of a MIG partition."""


def parse_gpus(text: str) -> tuple[str, ...]:
    """Return the devices that a value of `--gpus` offers: "all", "none", or a list with commas.

    A list is believed unless NVML or this process's CUDA_VISIBLE_DEVICES contradicts it. Raises
    ControlError if it does, if `text` is malformed, or if "all" finds no GPU. This function may
    block for seconds (see `nvidia.cards`).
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
    if text == "all":
        if not (devices := available()):
            raise ControlError("usage", f"--gpus all finds no GPU, because {_known()}", _hint())
    else:
        devices = tuple(map(_resolve, words))
    if len(set(devices)) < len(devices):
        raise ControlError("usage", f"--gpus {text} names a GPU twice", "name each GPU once")
    if len(devices) > GPUS_MAX:
        raise ControlError(
            "usage", f"--gpus names {len(devices)} GPUs, and the limit is {GPUS_MAX}", "name fewer"
        )
    return devices


def available() -> tuple[str, ...] | None:
    """Return the devices that this process may use, or None if there is no way to know."""
    if (visible_devices := os.environ.get(nvidia.VISIBLE)) is not None:
        # CUDA ignores an invalid entry, such as -1, and all entries after it.
        words = (word.strip() for word in visible_devices.split(","))
        return tuple(dict.fromkeys(itertools.takewhile(_may_exist, words)))
    cards = nvidia.cards()
    return None if cards is None else tuple(map(str, range(len(cards))))


def card_of(device: str) -> nvidia.Card | None:
    """Return the name and memory of a device, or None if NVML can't tell which GPU it is."""
    cards = nvidia.cards() or ()
    if not device.isdecimal():
        matching_cards = [card for card in cards if card.uuid.startswith(device)]
        return matching_cards[0] if len(matching_cards) == 1 else None
    # GPUs of one model are equally fast, so CUDA leaves them in the order of their addresses.
    is_nvml_order = _order() == nvidia.BY_BUS or len({card.name for card in cards}) == 1
    return cards[int(device)] if is_nvml_order and int(device) < len(cards) else None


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
    return {nvidia.VISIBLE: ",".join(devices), nvidia.ORDER: _order()}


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

    nvidia.cards.cache_clear()
    try:
        devices = parse_gpus(",".join(offered or ()) or text or "none")
    except ControlError as error:
        return line(None, error.message, error.hint)
    if not devices:
        return []
    if offered == ():
        hint = "grid set --restart"
        return line(None, "no GPU is offered, because none was found when the peer started", hint)
    if nvidia.cards() is None:
        return line(
            None,
            f"--gpus offers {','.join(devices)}, but NVIDIA's driver doesn't answer, "
            "so these GPUs may be missing",
            "nvidia-smi",
        )
    labels = []
    for device in devices:
        card = card_of(device)
        labels.append(f"{device} ({card.name})" if card else device)
    return line(ok=True, text=f"offers {', '.join(labels)}")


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
    devices = available()
    is_unlisted_partition = word.startswith("MIG-") and nvidia.VISIBLE not in os.environ
    if devices is None or word in devices or is_unlisted_partition:
        return word
    if card := card_of(word):
        for device in devices:
            if card_of(device) == card:
                return device
    raise ControlError("usage", f"--gpus can't offer GPU {word}, because {_known()}", _hint())


def _known() -> str:
    """Say what is known about this machine's GPUs, as the end of an error message."""
    cards = nvidia.cards()
    facts = [] if cards is None else [f"NVIDIA's driver finds {len(cards)} on this machine"]
    if (listed := os.environ.get(nvidia.VISIBLE)) is not None:
        facts.append(f"{nvidia.VISIBLE} is {listed!r}")
    return " and ".join(facts) or "NVIDIA's driver doesn't answer"


def _hint() -> str:
    if devices := available():
        return f"choose from --gpus {','.join(devices)}"
    if devices is None:
        return "check nvidia-smi, or list the GPUs yourself: --gpus 0,1"
    return "leave out --gpus"
