"""Lets a joining machine wait for a member to dial it, as `grid join --wait` does.

The machine listens on the port that its peer will use, and runs its usual side of the handshake on
each connection that arrives. It also keeps dialling the invite's addresses, since the user may open
a firewall or start the inviter instead of typing `grid admit`.

Anyone may connect to the port. Connections are therefore served side by side and have deadlines,
and only a machine that has proven its membership can end the wait.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio
from trio.abc import HalfCloseableStream

from dht.core.rates import source_of
from dht.network import Address, Listener
from grid.transport.channel import Path, Way
from grid.transport.errors import HandshakeError, Incompatible, JoinError, Refused, VersionMismatch
from grid.transport.hello import Code
from grid.transport.join.applicant import Applicant, Joined
from grid.transport.join.failures import UNANSWERED
from grid.transport.reception import ACCEPT_PAUSE_S, cut_greediest

PASSING_CODES: Final = (*UNANSWERED, "unknown", Code.FULL)
"""The wait goes on after these failures, because the inviter might still admit this machine."""
REDIAL_S: Final = 5.0
"""The pause between two rounds of dialling the invite's addresses."""
CALLERS_MAX: Final = 64
"""The maximum number of connections that are served at once. At the limit, the host with the most
connections loses its oldest.
"""


async def wait(
    applicant: Applicant,
    listener: Listener,
    patience_s: float,
    stalled: Callable[[JoinError], None],
) -> Joined:
    """Return once a member has admitted `applicant`, whichever of the two has dialled.

    `stalled` is called with the reason if the first round of dialling fails. Raises JoinError if a
    member refuses for good, if the invite expires, or `patience_s` after that call.
    """
    applicant.listening = listener.address
    failures: list[JoinError] = []
    # Maps each connection's scope to the host or IPv6 prefix that it comes from, oldest first.
    callers: dict[trio.CancelScope, str] = {}

    async def serve(stream: HalfCloseableStream, remote: Address, scope: trio.CancelScope) -> None:
        try:
            with scope:
                await applicant.ask(stream, Path(Way.ACCEPTED, remote))
                nursery.cancel_scope.cancel()
        except VersionMismatch:
            pass  # Any stranger can send another version, and must not end the wait by that.
        except Incompatible as error:
            failures.append(JoinError("version", f"can't join the machine at {remote[0]}: {error}"))
            nursery.cancel_scope.cancel()
        except HandshakeError as error:
            if isinstance(error, Refused) and error.code not in PASSING_CODES:
                failures.append(JoinError(error.code, error.text))
                nursery.cancel_scope.cancel()
        finally:
            callers.pop(scope, None)

    async def accept() -> None:
        while True:
            try:
                stream, remote = await listener.accept()
            except OSError:
                await trio.sleep(ACCEPT_PAUSE_S)
                continue
            if len(callers) >= CALLERS_MAX:
                cut_greediest(callers)
            scope = trio.CancelScope()
            callers[scope] = source_of(remote[0])
            nursery.start_soon(serve, stream, remote, scope)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        while True:
            try:
                await applicant.dial()
                break
            except JoinError as error:
                # Only the latest failure is kept, to be raised if the wait ends without an
                # admission.
                is_first_failure = not failures
                failures[:] = [error]
                if error.code not in PASSING_CODES:
                    break
                if is_first_failure:
                    nursery.cancel_scope.deadline = trio.current_time() + patience_s
                    stalled(error)
            await trio.sleep(REDIAL_S)
        nursery.cancel_scope.cancel()
    if applicant.joined is None:
        raise failures[-1]
    return applicant.joined
