"""Who came in through whom, and so who else a revocation concerns.

Anybody who may invite can sign a certificate for any key. So a machine goes out with another one
only on its own word: by the claim that it signed, or the chain that it showed in a handshake.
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
    """What is known of one key."""

    name: str
    chains: list[Chain] = field(default_factory=list)
    """Its own."""
    sponsors: list[Chain] = field(default_factory=list)
    """Those that it came in through."""
    invited: bool = False
    """It is on record as having used an invite."""

    @property
    def is_admin(self) -> bool:
        return any(chain[-1].roles & Role.ADMIN for chain in self.chains)


@dataclass
class Plan:
    """The keys of members that go out with the revoked one, of those that it let in and that stay,
    and all that the revocation must keep."""

    going: list[bytes]
    staying: list[bytes]
    kept: list[Subject]


def machines(roster: Roster, met: Iterable[tuple[str, Chain]]) -> dict[bytes, Machine]:
    """Return all known machines by key. met: names and chains from handshakes."""
    found: dict[bytes, Machine] = {}
    claims: set[Claim] = set()
    for admitted in roster.all(Admitted):
        machine = found.setdefault(admitted.claim.key, Machine(admitted.claim.name))
        machine.chains.append(admitted.chain)
        machine.invited |= admitted.grant is not None
        if admitted.claim not in claims:  # else somebody has replayed it
            claims.add(admitted.claim)
            machine.sponsors.append(admitted.sponsor)
    for name, chain in met:
        machine = found.setdefault(chain[-1].key, Machine(name, sponsors=[chain]))
        machine.name = name
        machine.chains.append(chain)
    return found


def plan(
    roster: Roster,
    known: Mapping[bytes, Machine],
    target: bytes,
    spared: Collection[bytes],
    with_invited: bool,
) -> Plan:
    """Return what revoking `target` is to mean. with_invited: all that it let in go, but for
    `spared`.

    Otherwise only those go that got their certificates without an invite. That can't be told below
    the founder, nor below a machine that joined before admissions were recorded.
    """
    sponsors = {key: machine.sponsors for key, machine in known.items()}
    valid = {
        key: [c for c in machine.chains if not roster.amendments.is_revoked(c)]
        for key, machine in known.items()
    }
    below = _below([target], sponsors)
    first = [target]
    if not with_invited:
        invited = {key for key in below if known[key].invited}
        first = [
            key
            for key in sorted(below - invited - set(spared))
            if known[target].invited and invited.isdisjoint(each.key for each in sponsors[key][0])
        ]
    going = {*first, *_below(first, sponsors)} - {target, *spared}
    concerned = _below(
        [target, *sorted(going)], {key: each.sponsors + each.chains for key, each in known.items()}
    )
    kept = [
        chain[-1].subject for key in (*spared, *sorted(concerned - going)) for chain in valid[key]
    ]
    return Plan(
        [key for key in sorted(going) if valid[key]],
        [key for key in sorted(below - going) if valid[key]],
        list(dict.fromkeys(kept)),
    )


def _below(keys: list[bytes], above: Mapping[bytes, list[Chain]]) -> set[bytes]:
    """Return the keys that depend on these, however indirectly."""
    children = defaultdict(list)
    for key, chains in above.items():
        for chain in chains:
            for certificate in chain:
                children[certificate.key].append(key)
    found, left = set(), list(keys)
    while left:
        more = children.pop(left.pop(), [])
        found.update(more)
        left += more
    return found.difference(keys)
