"""Whose machines count as one when results are compared.

A member that may invite can make up any number of owners. So it counts as one with all whom it has
let in, directly or not, unless it is an admin, the job's owner or the leader's. No I/O.
"""

from __future__ import annotations

from collections.abc import Container

from dht.core.membership import Chain, Role


class Owners:
    """One job's. trusted: the owners whose guests count by themselves."""

    def __init__(self, trusted: Container[bytes]) -> None:
        self._trusted = trusted
        # so that one owner's machines are one, whoever let them in
        self._counted: dict[bytes, bytes] = {}

    def of(self, chain: Chain) -> bytes:
        """Return the owner that the machine with this verified chain counts as."""
        first = chain[-1]
        if first.owner not in self._trusted:
            for certificate in reversed(chain[:-1]):
                if certificate.roles & Role.ADMIN or certificate.owner in self._trusted:
                    break
                first = certificate
        return self._counted.setdefault(
            chain[-1].owner, self._counted.setdefault(first.owner, first.owner)
        )
