"""How a home becomes a member of a grid, and what it keeps of that. `members/` has the running
peer's part.

- Joining changes nothing in the home before it has succeeded. A damaged file, or one of another
  grid, is an error that says what to do; it is never replaced silently.
- The root key signs the founder's certificate and is thrown away: no machine holds a key that can't
  be revoked.
"""

from __future__ import annotations

import shutil
import time
from contextlib import suppress

from dht.core.identity import Identity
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
from grid.transport.join import join

# ---- joining and founding ----


async def enrol(
    home: Home, invite_text: str | None, identity: Identity, network: Network, name: str = ""
) -> tuple[Membership, list[Address]]:
    """Return the membership that is saved, or that of a grid joined or founded now, and addresses
    of other members.

    Raises ControlError when the invite can't be used, ConfigError when the home can't.
    """
    saved = load(home, identity)
    invite = _invite(invite_text) if invite_text else None
    if saved is not None:
        membership, known = saved
        if invite is not None and invite.grid != membership.grid:
            raise ControlError(
                "other-grid",
                f"this home belongs to grid {membership.grid.hex()[:8]}, the invite to grid {invite.grid.hex()[:8]}",
                "join it from another home: grid join --home DIR; or leave the old grid: grid leave --forget",
            )
        return membership, [
            *(parse_address(text) for text in (invite.addresses if invite else ())),
            *known,
        ]
    if invite is not None:
        try:
            membership, known = await join(
                network,
                invite,
                identity,
                time.time(),
                name=name,
                keep=lambda roster: write_file(home.roster, roster.dump()),
            )
        except JoinError as error:
            raise ControlError(error.code, str(error)) from None
    else:
        root, now_s = Identity.generate(), time.time()
        membership, known = Membership.found(identity, root, now_s), []
        write_file(
            home.roster,
            codec.encode([self_admitted(membership.chain, identity, name, root, now_s)]),
        )
    save(home, membership, known)
    return membership, known


def identity_of(home: Home) -> Identity:
    """Return the home's key, which is made at the first use. Raises ConfigError when it is damaged."""
    try:
        return Identity.from_seed(home.identity.read_bytes())
    except FileNotFoundError:
        identity = Identity.generate()
        write_file(home.identity, identity.seed)
        return identity
    except ValueError as error:
        hint = "restore that file from a backup, or join from a new home"
        raise ConfigError("home-damaged", f"{home.identity} is damaged: {error}", hint) from None


def take_new_identity(home: Home, *, invited: bool) -> None:
    """Make this home another member than it was; nobody may run it. Raises ControlError.

    For a copied disk: the other machine keeps the identity. One that may invite admits itself;
    invited: it is about to join with an invite instead. Its copies of jobs' logs are the other
    machine's: they are set aside.
    """
    old, fresh = identity_of(home), Identity.generate()
    if not invited and (saved := load(home, old)) is not None:
        membership, known = saved
        try:
            chain = membership.admit(
                fresh.public, membership.roles, bytes(membership.owner), time.time()
            )
        except MembershipError as error:
            hint = "on another machine type: grid invite. Then here: grid join --new-identity - <<<INVITE"
            raise ControlError(
                "refused", f"this machine needs an invite for that: {error}", hint
            ) from None
        save(home, Membership(membership.grid, fresh, chain), known)
    else:
        home.membership.unlink(missing_ok=True)
    write_file(home.identity, fresh.seed)
    for job in sorted({journal.parent for journal in home.jobs.glob("*/raft-*")}):
        aside.set_aside(job, reason="")


def load(home: Home, identity: Identity) -> tuple[Membership, list[Address]] | None:
    """Return the saved membership and other members' addresses, if any. Raises ConfigError."""
    saved = read(home, identity)
    if saved is not None:
        check_still_member(home, saved[0])
    return saved


def read(home: Home, identity: Identity) -> tuple[Membership, list[Address]] | None:
    """Do what `load` does, without checking that the membership is still valid. Writes nothing."""
    try:
        grid_id, chain, known = codec.decode(
            home.membership.read_bytes(), tuple[bytes, Chain, tuple[Address, ...]]
        )
        membership = Membership(grid_id, identity, chain)
    except FileNotFoundError:
        return None
    except (CodecError, MembershipError) as error:
        hint = "restore that file from a backup, or move it elsewhere and join with an invite: grid join - <<<INVITE"
        raise ConfigError("home-damaged", f"{home.membership} is damaged: {error}", hint) from None
    load_roster(home, membership)
    return membership, list(known)


def load_roster(home: Home, membership: Membership) -> Roster:
    """Return the saved roster, which from now on amends `membership`. Raises ConfigError."""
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
    """Raise ConfigError if this machine is out, and leave the reason where commands find it."""
    known = membership.amendments
    try:
        membership.check(membership.chain, time.time())
    except MembershipError as error:
        why = str(error)
        if membership.identity.public in known.revoked:
            why = "an admin has revoked it"
        elif any(certificate.signature in known.void for certificate in membership.chain):
            why = "the invite that let it in was used by another machine, too, or it or its maker was revoked"
        elif known.is_revoked(membership.chain):
            why = "the machine that let it in was revoked"
        message = f"this machine is no longer a member of its grid: {why}"
        with suppress(OSError):
            write_file(home.out, message.encode())
        raise ConfigError("not-a-member", message, OUT_HINT) from None
    home.out.unlink(missing_ok=True)  # the clock was wrong


def forget_grid(home: Home) -> None:
    """Remove what ties a home to its grid."""
    for path in (
        home.membership,
        home.contacts,
        home.roster,
        home.invites,
        home.machines,
        home.out,
        home.path / "root",
    ):
        path.unlink(missing_ok=True)
    shutil.rmtree(home.files, ignore_errors=True)


def forget_if_out(home: Home) -> None:
    """If this home, which nobody may run, is out of its grid, make it a newcomer with a new key."""
    try:
        load(home, identity_of(home))
    except ConfigError as error:
        if error.code != "not-a-member":
            raise
        if home.files.exists():  # it may hold the only copy of something
            aside.move(home.path, home.files, reason="")
        take_new_identity(home, invited=True)
        forget_grid(home)


def role_despite(home: Home, invite_text: str) -> str:
    """Return the role that this home keeps, if it is in the invite's grid but didn't join with it;
    else "".
    """
    invite, identity = _invite(invite_text), identity_of(home)
    saved = load(home, identity)
    if saved is None or saved[0].grid != invite.grid:
        return ""
    if any(
        each.claim.key == identity.public
        for each in load_roster(home, saved[0]).uses(invite.key.public, invite.terms)
    ):
        return ""
    return next((name for name, roles in ROLES.items() if roles == saved[0].roles), "member")


def save(home: Home, membership: Membership, known: list[Address]) -> None:
    """Write the membership to disk durably. Raises OSError."""
    write_file(home.membership, codec.encode((membership.grid, membership.chain, tuple(known))))


def _invite(text: str) -> Invite:
    try:
        invite = Invite.decode(text)
        invite.check(time.time())
    except InviteError as error:
        raise ControlError("invite", str(error)) from None
    return invite
