"""Describes the settings that change without a restart: slots, memory, GPUs, tags and new shares.

`grid set` uses this module itself if no peer is running. `commands/settings.py` applies a change
to a running peer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from grid.ipc.answers.machines import Gpu, Machine, Offer, SlotUse
from grid.peer.home import ConfigError, JoinOptions

SLOTS_MAX: Final = 4096


class Change(msgspec.Struct, frozen=True):
    """The options of `grid set` that need no restart. None leaves a setting as it is."""

    slots: Annotated[int, msgspec.Meta(ge=0, le=SLOTS_MAX)] | None = None
    """Zero means `--no-work`, and any other number means `--work`."""
    memory_bytes: Annotated[int, msgspec.Meta(ge=0)] | None = None
    """Zero removes the limit."""
    gpus: str | None = None
    tags: tuple[str, ...] | None = None
    added_tags: tuple[str, ...] = ()
    dropped_tags: tuple[str, ...] = ()
    shares: tuple[str, ...] | None = None
    """All shares, which include the present ones. Only a restart takes a folder away from jobs."""

    def applied_to(self, options: JoinOptions) -> dict[str, Any]:
        """Return the fields of `options` that this change sets, with their new values.

        Raises ConfigError if a tag is dropped that the machine doesn't have.
        """
        fields: dict[str, Any] = {"memory_bytes": self.memory_bytes, "gpus": self.gpus}
        fields["shares"] = self.shares
        if self.slots is not None:
            fields |= {"slots": self.slots or None, "no_work": self.slots == 0}
        if self.tags is not None or self.added_tags or self.dropped_tags:
            base_tags = (options.tags or ()) if self.tags is None else self.tags
            tags = dict.fromkeys(filter(None, (*base_tags, *self.added_tags)))
            for tag in self.dropped_tags:
                if tag not in tags:
                    message = f"this machine has no tag {tag!r}"
                    raise ConfigError("usage", message, "to see its tags, type: grid set")
            fields["tags"] = tuple(tag for tag in tags if tag not in self.dropped_tags)
        return {name: value for name, value in fields.items() if value is not None}


def slots_of(options: JoinOptions) -> int:
    """Return the number of slots of a peer with these settled options."""
    return 0 if options.no_work else (options.slots or 1)


def worker_bytes_of(options: JoinOptions) -> int:
    """Return one slot's share of `--memory`, or 0 if that is not set."""
    return (options.memory_bytes or 0) // max(1, slots_of(options))


def describe(options: JoinOptions, devices: Sequence[str]) -> Offer:
    """Return the settings as `grid set --json` prints them. `devices` are the offered GPUs."""
    return Offer(
        slots_of(options),
        options.memory_bytes or None,
        list(devices),
        list(options.tags or ()),
        until_s=options.until_s,
    )


def local_machine(peer_count: int) -> Machine:
    """Return what each peer of a local grid with this many peers would offer."""
    from grid.platform import capacity
    from grid.platform.resources import machine_bytes
    from grid.worker.gpu_devices import available

    slots = SlotUse(max(1, capacity.cpus() // peer_count))
    gpus = [Gpu(device, "", 0) for device in available() or ()]
    return Machine("", "", slots=slots, memory_bytes=machine_bytes()[0], gpus=gpus)
