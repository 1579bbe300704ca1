"""Joins or founds a grid, and stores the resulting membership in the peer's home folder.

These functions run before a peer starts, or while it starts. `members.py` takes over once it is
running. A membership consists of the grid's id and a chain of certificates from the grid's root key
to this machine's key. The home also stores the roster, the list of signed admissions and
revocations that all members share.

- Joining stores a membership only after it has succeeded.
- A file that is damaged, or that belongs to another grid, is never replaced silently. It causes an
  error that says what to do.
- When a grid is founded, its root key signs the founder's certificate and is then discarded. A
  thief therefore can't take the root key from the founder's machine.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from dht.core.identity import Identity, short_id
from dht.core.invite import Invite, InviteError
from dht.core.membership import ROLES, Chain, Membership, MembershipError
from dht.core.roster import Roster
from dht.core.statements import self_admitted
from dht.network import Address, Network
from grid.ipc.control_client import OUT_HINT, ControlError
from grid.peer.home import ConfigError, Home, parse_address
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.replication import aside
from grid.storage.disk import write_file
from grid.transport.errors import JoinError
from grid.transport.join.applicant import Applicant, Joined
from grid.transport.join.failures import UNANSWERED

ROLE_NAMES: Final = {int(roles): name for name, roles in ROLES.items()}
"""The name that `grid invite --role` accepts for each combination of roles."""
KNOWN_MAX: Final = 32
"""The number of members' addresses that are saved with the membership. The newest are kept."""
COMPANY_S: Final = 20.0
"""With `--wait`, a starting peer waits this long for a connection to another member."""
ALONE_NOTE: Final = (
    "No other member has connected yet. On a member that can dial this machine, type: "
    "grid admit HOST[:PORT]"
)
UNANSWERED_HINT: Final = (
    "if you know another address of a member, type: grid join -d --via HOST[:PORT] - <<<INVITE. "
    "If the inviting machine can dial this one instead, type here: "
    "grid join -d --wait - <<<INVITE, and there the line that it prints: grid admit HOST[:PORT]"
)


async def enrol(
    home: Home,
    invite_text: str | None,
    identity: Identity,
    network: Network,
    name: str = "",
    via: Sequence[Address] = (),
    ask: Callable[[Applicant], Awaitable[Joined]] = Applicant.dial,
) -> tuple[Membership, list[Address]]:
    """Return this machine's membership, and the addresses of other members.

    A saved membership is used if there is one. Otherwise the machine joins with the invite, or
    founds a new grid if there is no invite. The addresses in `via` are tried first, and are saved
    for later starts. `ask` obtains the admission, and raises JoinError if it can't.

    Raises ControlError if the invite can't be used, and ConfigError if the home is unusable.
    """
    saved = load(home, identity)
    invite = _parse_invite(invite_text) if invite_text else None
    if saved is not None:
        membership, addresses = saved
        if invite is not None and invite.grid != membership.grid:
            raise ControlError(
                "other-grid",
                f"this home belongs to grid {short_id(membership.grid)}, but the invite is for "
                "grid "
                f"{short_id(invite.grid)}",
                "join from another home: grid join --home DIR; or leave the old grid: grid "
                "leave --forget",
            )
        if via:
            addresses = _newest(*via, *addresses)
            save(home, membership, addresses)
        invite_addresses = map(parse_address, invite.addresses if invite else ())
        return membership, list(dict.fromkeys([*invite_addresses, *addresses]))
    if invite is not None:
        try:
            applicant = Applicant(network, invite, identity, time.time(), name=name, via=via)
            membership, addresses, roster = await ask(applicant)
        except JoinError as error:
            hint = UNANSWERED_HINT if error.code in UNANSWERED else ""
            raise ControlError(error.code, error.text, hint) from None
        addresses = _newest(*addresses, *via)
        write_file(home.roster, roster.dump())
    else:
        # Found a new grid. Its roster begins with one admission, which records the founder's name.
        root_key = Identity.generate()
        now_s = time.time()
        membership = Membership.found(identity, root_key, now_s)
        addresses = []
        write_file(
            home.roster,
            codec.encode([self_admitted(membership.chain, identity, name, root_key, now_s)]),
        )
    save(home, membership, addresses)
    return membership, addresses


def _newest(*addresses: Address) -> list[Address]:
    return list(dict.fromkeys(addresses))[:KNOWN_MAX]


def identity_of(home: Home) -> Identity:
    """Return this machine's key pair, creating it at the first use.

    Raises ConfigError if the key file is damaged.
    """
    try:
        return Identity.from_seed(home.identity.read_bytes())
    except FileNotFoundError:
        identity = Identity.generate()
        write_file(home.identity, identity.seed)
        return identity
    except ValueError as error:
        hint = "restore that file from a backup, or join from a new home: grid join --home DIR"
        raise ConfigError("home-damaged", f"{home.identity} is damaged: {error}", hint) from None


def take_new_identity(home: Home, *, invited: bool) -> None:
    """Give the home a new key, which makes it a different member. The caller must ensure that no
    peer is running in the home.

    A machine needs a new key if its disk was copied from another machine, because the original
    keeps the old identity. If `invited` is true, the old membership is deleted, since the machine
    is about to join with an invite. Otherwise the old key signs a certificate for the new key.
    ControlError is raised if the old key is not allowed to admit members.

    This home's replicas of job logs belong to the old identity. They are moved to the folder
    `aside/`, which preserves data that the peer can't use.
    """
    old_identity = identity_of(home)
    new_identity = Identity.generate()
    if not invited and (saved := load(home, old_identity)) is not None:
        membership, addresses = saved
        try:
            chain = membership.admit(
                new_identity.public, membership.roles, bytes(membership.owner), time.time()
            )
        except MembershipError as error:
            hint = (
                "on another machine type: grid invite. Then here: grid join -d --new-identity - "
                "<<<INVITE"
            )
            raise ControlError(
                "refused", f"this machine needs an invite to get a new identity: {error}", hint
            ) from None
        save(home, Membership(membership.grid, new_identity, chain), addresses)
    else:
        home.membership.unlink(missing_ok=True)
    write_file(home.identity, new_identity.seed)
    # A job's folder holds a replica if it has a Raft journal. An empty `reason` says that the data
    # is intact and merely unused, so it is not reported as a problem.
    for job_folder in sorted({journal.parent for journal in home.jobs.glob("*/raft-*")}):
        aside.set_aside(job_folder, reason="")


def load(home: Home, identity: Identity) -> tuple[Membership, list[Address]] | None:
    """Return the saved membership and other members' addresses, or None if there is no membership.

    Raises ConfigError if the files are damaged, or if the membership has been revoked or has
    expired.
    """
    saved = read(home, identity)
    if saved is not None:
        check_still_member(home, saved[0])
    return saved


def read(home: Home, identity: Identity) -> tuple[Membership, list[Address]] | None:
    """Return the same result as `load`, but don't write any file or check whether the membership
    has been revoked or has expired.
    """
    try:
        grid_id, chain, addresses = codec.decode(
            home.membership.read_bytes(), tuple[bytes, Chain, tuple[Address, ...]]
        )
        membership = Membership(grid_id, identity, chain)
    except FileNotFoundError:
        return None
    except (CodecError, MembershipError) as error:
        hint = (
            "restore that file from a backup, or move it elsewhere and join with an invite: grid "
            "join -d - <<<INVITE"
        )
        raise ConfigError("home-damaged", f"{home.membership} is damaged: {error}", hint) from None
    load_roster(home, membership)  # This fills `membership.amendments`.
    return membership, list(addresses)


def load_roster(home: Home, membership: Membership) -> Roster:
    """Return the saved roster. Raises ConfigError if it is damaged.

    Loading also adds the roster's revocations and certificate extensions to
    `membership.amendments`, so that `membership.check` takes them into account.
    """
    roster = Roster(membership.grid, membership.identity.public, membership.amendments)
    try:
        with suppress(FileNotFoundError):
            roster.restore(home.roster.read_bytes())
    except ValueError as error:
        raise ConfigError(
            "home-damaged",
            f"{home.roster} is damaged: {error}",
            "copy that file from another member",
        ) from None
    return roster


def check_still_member(home: Home, membership: Membership) -> None:
    """Raise ConfigError if this machine has lost its membership.

    The reason is also saved in the file `home.out`, so that later `grid` commands can show it.
    """
    # `revoked` has the revoked keys, and `void` the signatures of certificates that should not have
    # been issued. `is_revoked` is true if either kind breaks the chain, as opposed to an expiry.
    amendments = membership.amendments
    try:
        membership.check(membership.chain, time.time())
    except MembershipError as error:
        why = str(error)
        if membership.identity.public in amendments.revoked:
            why = "an admin has revoked it"
        elif any(certificate.signature in amendments.void for certificate in membership.chain):
            why = (
                "its invite was also used by another machine, or the invite or "
                "the inviting machine was revoked"
            )
        elif amendments.is_revoked(membership.chain):
            why = "the machine that let it in was revoked"
        if amendments.is_revoked(membership.chain):
            why += ", so the jobs that it submitted are cancelled"
        message = f"this machine is no longer a member of its grid: {why}"
        with suppress(OSError):
            write_file(home.out, message.encode())
        raise ConfigError("not-a-member", message, OUT_HINT) from None
    # The membership is valid. Any saved reason for its loss was a mistake, for example due to a
    # wrong clock, so delete it.
    home.out.unlink(missing_ok=True)


def forget_grid(home: Home) -> None:
    """Delete the home's membership, and everything that the home stores about the other members.

    The home's part of the grid's shared file system (grid://) is deleted too.
    """
    for path in (
        home.membership,
        home.contacts,
        home.roster,
        home.invites,
        home.machines,
        home.capacities,
        home.admitted,
        home.owners,
        home.out,
        home.path / "root",  # Earlier releases kept the grid's root key here.
    ):
        path.unlink(missing_ok=True)
    shutil.rmtree(home.files, ignore_errors=True)


def forget_if_out(home: Home) -> None:
    """If the home has lost its membership, reset it with a new key so that it can join again.

    The caller must ensure that no peer is running in the home.
    """
    try:
        load(home, identity_of(home))
    except ConfigError as error:
        if error.code != "not-a-member":
            raise
        # The folder of grid:// may hold the only copy of a file, so it is moved and not deleted.
        if home.files.exists():
            aside.move(home.path, home.files, reason="")
        take_new_identity(home, invited=True)
        forget_grid(home)


def role_despite(home: Home, invite_text: str) -> str:
    """Return this machine's current role if the invite would be ignored, and "" otherwise.

    An invite is ignored if the machine is already a member of the invite's grid. As an exception,
    the result is "" if this is the invite with which the machine joined.
    """
    invite = _parse_invite(invite_text)
    identity = identity_of(home)
    saved = load(home, identity)
    # `saved[0]` is the membership.
    if saved is None or saved[0].grid != invite.grid:
        return ""
    # `uses` returns the admission of each machine that has joined with this invite, and `claim.key`
    # is that machine's public key.
    if any(
        admission.claim.key == identity.public
        for admission in load_roster(home, saved[0]).uses(invite.key.public, invite.terms)
    ):
        return ""
    return ROLE_NAMES.get(saved[0].roles, "member")


def save(home: Home, membership: Membership, addresses: list[Address]) -> None:
    """Durably write the membership and other members' addresses. Raises OSError."""
    write_file(home.membership, codec.encode((membership.grid, membership.chain, tuple(addresses))))


def _parse_invite(text: str) -> Invite:
    try:
        invite = Invite.decode(text)
        invite.check(time.time())
    except InviteError as error:
        raise ControlError("invite", str(error)) from None
    return invite
