"""Decides which machines count as one owner when `--verify` compares their results.

An owner stands for one person's machines. Verification needs agreement among different owners, but
a member that may invite others can invent any number of owners. Such a member therefore counts as
one owner together with everyone that it has invited, directly or indirectly.

This rule does not apply to the inviters that the job has to trust anyway: admins, the job's owner,
and the owner of the leader.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Container

from dht.core.membership import Chain, Role


class Owners:
    """Maps the machines of one job to owners. A member is not merged with its inviter if that
    inviter is in `trusted`.
    """

    def __init__(self, trusted: Container[bytes]) -> None:
        self._trusted = trusted
        self._counted: dict[bytes, bytes] = {}
        """Maps each owner to the owner that it counts as. The method `of` decides this for the
        first machine that it sees of each owner, and reuses the answer for that owner's other
        machines. Those machines thus count as one owner even if different members invited them.
        """

    def of(self, chain: Chain) -> bytes:
        """Return the owner that a machine counts as.

        `chain` is the machine's verified certificate chain, which ends with its own certificate.
        """
        # Walk up the chain of inviters, and stop below the first admin or trusted one.
        top_certificate = chain[-1]
        if top_certificate.owner not in self._trusted:
            for certificate in reversed(chain[:-1]):
                if certificate.roles & Role.ADMIN or certificate.owner in self._trusted:
                    break
                top_certificate = certificate
        return self._counted.setdefault(
            chain[-1].owner, self._counted.setdefault(top_certificate.owner, top_certificate.owner)
        )
