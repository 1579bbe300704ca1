"""Simulates a machine on which every task dies of SIGILL, as if its processor were too old.

No job may fail of that if another machine could have run it.
"""

from __future__ import annotations

import random
import signal
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from msgspec.structs import replace

from grid.ipc import wire
from simulations.doubles.processes import Died
from simulations.doubles.session import IllegalInstructionError, TaskFailedError

if TYPE_CHECKING:
    from simulations.doubles.processes import SimChild
    from simulations.doubles.session import IllegalInstructionError, Session
    from simulations.host import Host
    from simulations.scenario import Size

SHARE: Final = 0.3
"""The share of the seeds that have such a machine."""


def draw(machines: list[Size], seed: int) -> list[Size]:
    """Return the machines, of which one may be too old. Nothing else about a seed depends on it."""
    rng = random.Random(f"old processor {seed}")
    old = rng.randrange(len(machines)) if rng.random() < SHARE else None
    return [replace(size, is_too_old=number == old) for number, size in enumerate(machines)]


async def crash(child: SimChild, session: Session, is_command: bool) -> NoReturn:
    """End the running task as SIGILL does: a worker dies, and a command asks what follows."""
    if not is_command:
        raise Died(-signal.SIGILL)
    stage, index = child.running()
    with suppress(TaskFailedError):
        await session.ask(lambda n: wire.MayRetry(n, stage=stage, index=index, is_sigill=True))
    raise IllegalInstructionError("killed by signal 4 (Illegal instruction)")


def may_fail(ran_on: list[Host], fitting: Iterable[Host], troubled: Collection[Host]) -> bool:
    """Return True if a job may have failed of SIGILL.

    `ran_on` has the machines that ran its script or its tasks. One of them was its leader, which
    can't be expected to know the other machines while it is `troubled` by a fault.
    """
    if not any(host.size.is_too_old for host in ran_on):
        return False
    has_other = any(not host.size.is_too_old and host not in troubled for host in fitting)
    return not has_other or any(host in troubled for host in ran_on)
