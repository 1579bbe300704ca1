"""The peer's side of `grid set`, which changes its slots, memory, GPUs and tags, or adds shares.

A change never ends a running task. After a reduction, no task starts until enough others have
ended, and waiting tasks that this machine can't run any more return to their leaders. The memory
limits of processes that are already running are raised, but not lowered.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import msgspec
import trio

from grid.ipc.answers.machines import Offer
from grid.ipc.secrets import tags as own_tags
from grid.peer.home import Home, JoinOptions
from grid.peer.offered import Change, describe, slots_of, worker_bytes_of
from grid.peer.policy.shares import sandbox_of
from grid.platform import capacity, descriptors
from grid.worker.gpu_devices import parse_gpus
from grid.worker.sandbox.shares import Share, resolved

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.gpus.monitor import GpuMonitor
    from grid.peer.members.profile import Profile
    from grid.peer.wiring import Wiring
    from grid.worker.sandbox.probe import Probe
    from grid.worker.stealing.helper import Helper
    from grid.worker.workspace import Services

log = logging.getLogger(__name__)


@dataclass
class Settings:
    """Applies changed settings to the parts of a running peer."""

    home: Home
    profile: Profile
    services: Services
    helper: Helper
    monitor: GpuMonitor
    tell_others: Callable[[], None]
    """A function that tells the connected peers if this machine has stopped taking tasks."""
    probe: Callable[[], Probe]
    _changing: trio.Lock = field(default_factory=trio.Lock)

    def declare(self, wiring: Wiring) -> None:
        """Handle `grid set`, and the notice that `grid secrets` sends."""
        wiring.methods(self.set, self.secrets_changed)

    async def secrets_changed(self, call: Call | None = None) -> None:
        """Recompute this machine's tags after the user has added or removed a secret.

        Tasks select machines by tags. A machine has the tags that the user gave it. It also has
        tags for its own identity and name, and for the secrets that it stores.
        """
        slots = self.services.slots
        automatic = own_tags(self.home.path, self.services.me.hex())
        slots.tags = slots.given_tags | automatic | {f"machine:{self.services.name}"}

    async def set(self, call: Call) -> Offer:
        """Save and apply the request's `change`, and return the values that are then in force.

        Raises ControlError if the change is invalid or can't be saved. Nothing changes then.
        """
        change = msgspec.convert(call.params["change"], Change)
        slots = self.services.slots
        async with self._changing:
            devices = slots.gpus.devices
            if change.gpus is not None:
                # The peer's CUDA_VISIBLE_DEVICES decides, and may differ from the command's.
                devices = await trio.to_thread.run_sync(parse_gpus, change.gpus)
                await self.monitor.read(devices)
            if change != Change():
                await self._apply(change, devices, await self._with_shares(change.shares or ()))
            offer = describe(self.profile.options, devices)
            return msgspec.structs.replace(offer, running=True, busy=slots.busy)

    async def _with_shares(self, texts: tuple[str, ...]) -> tuple[Share, ...]:
        """Return the present shares, and those of `texts` that are new."""
        shares = self.services.shares
        new_texts = [text for text in texts if all(text != share.text for share in shares)]
        return shares + await trio.to_thread.run_sync(resolved, new_texts)

    async def _apply(
        self, change: Change, devices: tuple[str, ...], shares: tuple[Share, ...]
    ) -> None:
        services = self.services
        slots = services.slots
        new_values = change.applied_to(self.profile.options)
        # Running jobs keep their sandboxes, and only later ones see a new share.
        sandbox = services.sandbox
        if shares != services.shares:
            sandbox = await trio.to_thread.run_sync(sandbox_of, self.probe(), self.home, shares)
        self.home.settle(JoinOptions(**new_values))
        services.shares, services.sandbox = shares, sandbox
        options = self.profile.options = msgspec.structs.replace(self.profile.options, **new_values)
        services.limits = replace(services.limits, memory_bytes=options.memory_bytes or None)
        services.worker_bytes_max = worker_bytes_of(options)
        slot_count = slots_of(options)
        memory_bytes = options.memory_bytes or 0
        slots.pool.reconfigure(memory_bytes, services.worker_bytes_max, keeps_spares=slot_count > 0)
        slots.given_tags = frozenset(options.tags or ())
        slots.gpus.devices = devices
        self.monitor.wake()
        await self.secrets_changed()
        slot_count = descriptors.fit_slots(slot_count, log.warning)
        slots.resize(slot_count, memory_bytes or capacity.memory_bytes())
        self.tell_others()
        self.helper.offer_changed()
