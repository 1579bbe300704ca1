"""The answers of the requests that invite, admit and revoke machines."""

from msgspec import UNSET, Struct

from grid.ipc.answers.values import Later, Named


class NewInvite(Struct):
    """The answer to "invite"."""

    invite: str
    """The invite. It is a secret."""


class OpenInvite(Struct):
    """An invite that can still be used."""

    id: str
    """The invite's id, for `grid invite --revoke`."""
    role: str
    """The role of the machines that join with it."""
    same_owner: bool
    """True if those machines get this machine's owner."""
    uses: int
    """The number of machines that it admits in all."""
    used_by: list[str]
    """The names of the machines that have joined with it."""
    expires_at_s: int
    """The time at which it expires."""


class OpenInvites(Struct):
    """The answer to "invites"."""

    invites: list[OpenInvite]
    """This machine's invites that can still be used."""


class RevokedInvite(Struct):
    """The answer to "revoke_invite"."""

    id: str
    """The invite's id."""
    used_by: list[str]
    """The names of the machines that joined with it. They stay members."""
    told: int
    """The number of other machines that have confirmed the revocation."""


class ShownCode(Struct):
    """The keys of a short code that `--json` prints."""

    code: str
    """First object: the short code. It is a secret."""
    expires_s: float
    """First object: the number of seconds for which it is valid."""
    announced: bool
    """First object: true if the code's number is announced on the local network."""
    address: str
    """First object: this peer's likeliest `HOST:PORT`, for `grid join --via`."""


class ShortCode(ShownCode):
    """The event "code" of the request "invite_short"."""

    public_address: str = ""
    """A `HOST:PORT` of this peer that may work from another network, or ""."""


class Joined(Struct):
    """The answer to "invite_short"."""

    peer: str
    """Second object: the new machine's id."""
    name: str
    """Second object: its name."""


class Newcomer(Named):
    """The answer to "admit"."""

    id: str
    """The admitted machine's id."""
    address: str
    """The `HOST:PORT` at which it was dialled."""
    joined: bool
    """False if it was a member already, and has only been connected."""


class Member(Named):
    """A machine that a revocation concerns."""

    admin: bool
    """True if it is or was an admin."""


class Revoked(Struct):
    """The answer to "revoke". It lacks `told` if it is only a plan for the user to confirm."""

    revoked: list[Member]
    """The named machine, and then those that were revoked with it."""
    kept: list[Member]
    """The machines that joined through it and stay."""
    told: int | Later = UNSET
    """The number of other machines that have confirmed the revocation. If it is 0, leave this
    machine on.
    """


class RecoveryKey(Struct):
    """The answer to "export_key"."""

    id: str
    """The recovery key's id."""
    key: str
    """The recovery key, which is a secret. It is present only if `FILE` is `-`."""
    told: int
    """The number of other machines that have confirmed the key."""
