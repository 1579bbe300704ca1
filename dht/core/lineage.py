"""Works out which member invited which, and therefore which members a revocation also removes.

Revoking a key breaks every certificate chain that contains it. Everyone who was invited by the
key's holder would thus lose their membership too. A revocation therefore lists the members to keep.
`machines` builds the graph of invitations, and `plan` computes that list when an admin revokes a
member.

A member that may invite can sign a certificate for any key, without the consent of the key's
holder. A certificate alone therefore does not prove who invited a machine. Only evidence from the
machine itself counts: the join request that it signed, or the chain that it presented in a
handshake. Without this rule, a hostile member could certify the keys of innocent machines, and
revoking that member would remove those machines too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from dht.core.membership import Chain, Role, Subject
from dht.core.roster import Roster
from dht.core.statements import Admitted, Claim


@dataclass
class Machine:
    """The known facts about the machine that holds one key."""

    name: str
    chains: list[Chain] = field(default_factory=list)
    """The machine's own certificate chains."""
    sponsors: list[Chain] = field(default_factory=list)
    """The chains that authorised the machine's admissions, in the order of the roster: the
    inviter's for a join, and the machine's previous one for a renewal. `chains` need not contain
    the inviter, because another member may have signed the certificate in its place.
    """
    invited: bool = False
    """True if a recorded admission shows that the machine used an invite."""

    @property
    def is_admin(self) -> bool:
        return any(chain[-1].roles & Role.ADMIN for chain in self.chains)


@dataclass
class RevocationEffect:
    """The effect of a revocation on members other than its target."""

    going: list[bytes]
    """The keys of the members that are removed together with the target."""
    staying: list[bytes]
    """The keys of the members that joined through the target and remain members."""
    kept: list[Subject]
    """The certificates that the revocation must list as kept, so that they stay valid."""


def machines(roster: Roster, met: Iterable[tuple[str, Chain]]) -> dict[bytes, Machine]:
    """Return all known machines by public key.

    `met` gives each peer's name and chain, as presented in a handshake.
    """
    by_key: dict[bytes, Machine] = {}
    seen_claims: set[Claim] = set()
    for admitted in roster.all(Admitted):
        machine = by_key.setdefault(admitted.claim.key, Machine(admitted.claim.name))
        machine.chains.append(admitted.chain)
        machine.invited |= admitted.grant is not None
        # A claim is the join request that the machine signed. If it appears a second time, another
        # member has replayed it, which does not prove that this member invited the machine.
        if admitted.claim not in seen_claims:
            seen_claims.add(admitted.claim)
            machine.sponsors.append(admitted.sponsor)
    for name, chain in met:
        machine = by_key.setdefault(chain[-1].key, Machine(name, sponsors=[chain]))
        machine.name = name
        machine.chains.append(chain)
    return by_key


def plan(
    roster: Roster,
    known: Mapping[bytes, Machine],
    target: bytes,
    spared: Collection[bytes],
    with_invited: bool,
) -> RevocationEffect:
    """Return the effect of revoking the key `target`. The keys in `spared` always stay.

    If `with_invited` is true, all machines that joined through `target` are removed too. Otherwise
    only the machines that `target` certified without an invite are removed, with their descendants.

    Without `with_invited`, we rely on the recorded admissions to tell which machines used an
    invite. If `target` created the grid or joined before admissions were recorded, the records may
    be incomplete. An invited machine could then be mistaken for one without an invite, so no
    machine other than `target` is removed.

    For example, T invited A, and also certified the key R without an invite, as is done for a
    recovery key. T signed the certificate of B too, but somebody else had invited B. Revoking T
    removes R, and keeps A and B. With `with_invited`, it removes R and A, and keeps B.
    """
    sponsors = {key: machine.sponsors for key, machine in known.items()}
    valid_chains = {
        key: [c for c in machine.chains if not roster.amendments.is_revoked(c)]
        for key, machine in known.items()
    }
    # 1. Find the machines that joined through the target (A and R in the example).
    descendants = _descendants([target], sponsors)
    # 2. Choose those that go. Each root is removed with all that joined through it.
    removal_roots = [target]
    if not with_invited:
        invited_keys = {key for key in descendants if known[key].invited}
        # These got their certificates without an invite, and not through an invited descendant.
        # `sponsors[key][0]` is the chain that first authorised the machine.
        removal_roots = [
            key
            for key in sorted(descendants - invited_keys - set(spared))
            if known[target].invited
            and invited_keys.isdisjoint(each.key for each in sponsors[key][0])
        ]
    removed_keys = {*removal_roots, *_descendants(removal_roots, sponsors)} - {target, *spared}
    # 3. List the certificates to keep. A machine would also lose its membership if a removed member
    # merely signed its certificate (B), so this search follows signers as well as sponsors.
    affected_keys = _descendants(
        [target, *sorted(removed_keys)],
        {key: each.sponsors + each.chains for key, each in known.items()},
    )
    kept_subjects = [
        chain[-1].subject
        for key in (*spared, *sorted(affected_keys - removed_keys))
        for chain in valid_chains[key]
    ]
    # A machine without a valid chain was revoked earlier, so it is neither going nor staying.
    return RevocationEffect(
        [key for key in sorted(removed_keys) if valid_chains[key]],
        [key for key in sorted(descendants - removed_keys) if valid_chains[key]],
        list(dict.fromkeys(kept_subjects)),
    )


def _descendants(keys: list[bytes], chains_by_key: Mapping[bytes, list[Chain]]) -> set[bytes]:
    """Return the keys that depend on `keys`, directly or indirectly.

    `chains_by_key` maps each key to certificate chains. A key depends on every key in its chains.
    """
    children = defaultdict(list)
    for key, chains in chains_by_key.items():
        for chain in chains:
            for certificate in chain:
                children[certificate.key].append(key)
    descendants = set()
    unvisited = list(keys)
    while unvisited:
        child_keys = children.pop(unvisited.pop(), [])
        descendants.update(child_keys)
        unvisited += child_keys
    return descendants.difference(keys)
