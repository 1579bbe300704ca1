"""Implements `grid invite`, `grid revoke` and `grid leave`, which change the grid's membership.

An invite is a secret token with which a new machine can join the grid. The commands send their
requests to this machine's peer.
"""

from __future__ import annotations

import contextlib
import enum
import sys
import time

from msgspec import UNSET, UnsetType

from cli.display.console import console, is_terminal
from cli.display.ready import offer_invite
from cli.display.text import clean, listed, short, table
from cli.errors import DETACHED, Exit, UsageError
from cli.options import JSON, call_peer, connect, job_rows, listed_jobs, show_notes, unless_json
from cli.parameters import Repeated, argument, option
from cli.records import CodeStep, InviteTerms, Left
from grid.ipc.answers.jobs import Description
from grid.ipc.answers.members import (
    Joined,
    Member,
    NewInvite,
    OpenInvites,
    Revoked,
    RevokedInvite,
    ShortCode,
)
from grid.ipc.control_client import Client, ControlError, NoPeer, plain, typed
from grid.ipc.phrases import command, format_duration, plural
from grid.peer.home import Home, parse_duration

HAS_LEFT = "this machine had already left the grid. To come back, type: grid join -d"


EXPIRES = "24h"
"""The default of `--expires`."""
NAMED_MAX = 100
"""The most machines that one message lists. The output of `--json` lists all of them."""


RESULTS_S_MAX = 30.0
"""After a revocation, results are checked for this long, beginning with the newest."""


class RoleName(enum.StrEnum):
    """The roles that an invite can grant to a machine."""

    member = "member"
    worker = "worker"
    submitter = "submitter"
    admin = "admin"


def invite(
    uses: int = option(
        default=1,
        min=1,
        max=10_000,
        help="How many machines may join. More than 256 counts as 256.",
    ),
    expires: str = option(
        default=EXPIRES, metavar="TIME", help="How long the invite is valid (at most 30d)."
    ),
    role: RoleName = option(default=RoleName.member, help="The role of the machines that join."),
    same_owner: bool = option(help="Treat the machines that join, and their jobs, as your own."),
    short_: bool = option(
        "--short",
        help="Print a code of a few words to type, and wait for one machine (at most 10m).",
    ),
    list_: bool = option("--list", help="List this machine's invites that can still be used."),
    revoke: str | None = option(
        metavar="ID",
        help="Revoke the invite with this id. Use - to read the invite itself from stdin.",
    ),
    json: bool = JSON,
) -> None:
    """Print an invite for a colleague's machine, or with --same-owner for one of your own.

    On that machine, type: grid join -d - <<<INVITE
    """
    if list_ and revoke is not None:
        raise UsageError("--list and --revoke can't be used together", "choose one of them")
    if short_ and (list_ or revoke is not None):
        raise UsageError("--short can't be used with --list or --revoke", "choose one of them")
    if short_:
        _invite_short(uses, expires, role, same_owner)
    elif list_:
        _list_invites()
    elif revoke is not None:
        _revoke_invite((sys.stdin.readline() if revoke == "-" else revoke).strip().lower())
    else:
        _make_invite(uses, expires, role, same_owner)


def _make_invite(uses: int, expires: str, role: RoleName, same_owner: bool) -> None:
    from dht.core.invite import INVITE_LIFETIME_S_MAX, USES_MAX

    asked_s = parse_duration(expires)
    expires_s = float(min(max(int(asked_s), 1), INVITE_LIFETIME_S_MAX))
    terms = InviteTerms(min(uses, USES_MAX), expires_s, role.value)
    new_invite = typed(NewInvite, call_peer("invite", **plain(terms), same_owner=same_owner))
    if uses > USES_MAX:
        console.say(
            f"This invite admits {USES_MAX} machines, not {uses:,}: that is the limit. "
            "Run grid invite again for more."
        )
    if asked_s > INVITE_LIFETIME_S_MAX:
        days = INVITE_LIFETIME_S_MAX // 86_400
        console.say(
            f"This invite lasts {days} days, not {clean(expires)}: that is the limit. "
            "Run grid invite again when it has expired."
        )
    # `record` prints the fields of its arguments as one JSON object. `data` prints a line to
    # stdout, whereas `say` and `note` write to stderr.
    if console.json:
        console.record(new_invite, terms)
    elif is_terminal(sys.stdout):
        offer_invite(new_invite.invite, same_owner=same_owner)
    else:
        console.data(new_invite.invite)


def _invite_short(uses: int, expires: str, role: RoleName, same_owner: bool) -> None:
    """Print a short code, and return once a machine has joined with it. Raises ControlError.

    The peer keeps the code open for as long as this command stays connected, so Ctrl-C ends it.
    """
    from grid.transport.codes.code import CODE_LIFETIME_S

    if uses > 1:
        raise UsageError(
            "a short code admits one machine, so --short can't be used with --uses",
            "run grid invite --short once for each machine",
        )
    asked_s = parse_duration(expires)
    # The default exceeds a code's limit too, but the user has not asked for it.
    if asked_s > CODE_LIFETIME_S and expires != EXPIRES:
        console.say(
            f"This code lasts {CODE_LIFETIME_S / 60:.0f} minutes, not {clean(expires)}: "
            "that is the limit."
        )
    expires_s = min(asked_s, CODE_LIFETIME_S)
    with connect() as client:
        # The peer sends the event "code" at once, and the result when a machine has joined.
        stream = client.stream(
            "invite_short", role=role.value, same_owner=same_owner, expires_s=expires_s
        )
        for name, data, _body in stream:
            if name == "code" and console.json:
                # This key only serves the advice in `_show_code`. It is not part of the JSON.
                data.pop("public_address", "")
                console.record(CodeStep("code", role.value), data)
            elif name == "code":
                _show_code(typed(ShortCode, data))
    if console.json:
        console.record(CodeStep("joined"), stream.result)
    else:
        joined = typed(Joined, stream.result)
        console.say(f"{clean(joined.name)} ({short(joined.peer)}) has joined the grid")


def _show_code(offer: ShortCode) -> None:
    via = command("--via", offer.address)
    if is_terminal(sys.stdout):
        console.note("On the other machine, type:")
        console.data(f"grid join -d {offer.code}" + ("" if offer.announced else f" {via}"))
    else:
        console.data(offer.code)
    public_via = command("--via", offer.public_address or "PUBLIC_ADDRESS")
    advice = (
        f"From another network, add {public_via}, if this "
        "machine can be dialled from outside. If it can't, use an ordinary invite: grid invite "
        "here, and grid join -d --wait there."
    )
    if not offer.announced:
        advice = (
            f"This peer is not announced on the local network, so grid join needs {via}.\n{advice}"
        )
    console.note(
        f"{advice}\nWaiting. The code admits one machine. It ends after "
        f"{format_duration(offer.expires_s)}, after one wrong guess, or on Ctrl-C."
    )


def _list_invites() -> None:
    # With `--json`, `unless_json` prints the peer's answer and ends the command. Otherwise it
    # returns the answer as the given type.
    rows = [
        [
            short(open_invite.id),
            f"{open_invite.role}, same owner" if open_invite.same_owner else open_invite.role,
            f"{len(open_invite.used_by)}/{open_invite.uses}",
            format_duration(max(0, int(open_invite.expires_at_s - time.time()))),
            ", ".join(open_invite.used_by),
        ]
        for open_invite in unless_json(OpenInvites, call_peer("invites")).invites
    ]
    if rows:
        console.lines(table(["id", "role", "used", "expires in", "used by"], rows))
        console.note("To revoke an invite: grid invite --revoke ID")
    else:
        console.say("This machine has no invite that can still be used")


def _revoke_invite(text: str) -> None:
    from dht.core.invite import Invite, InviteError

    params = {"id": text}
    # The text is not an id, but the invite itself or the whole line `grid join -d - <<<INVITE`.
    if text.startswith("grid"):
        try:
            decoded_invite = Invite.decode(text.rpartition("<<<")[2])
        except InviteError as error:
            raise UsageError(*error.args) from None
        params = {
            "id": decoded_invite.key.id.hex(),
            "key": decoded_invite.key.public.hex(),
            "terms": decoded_invite.terms.hex(),
        }
    answer = unless_json(RevokedInvite, call_peer("revoke_invite", **params))
    console.say(f"Invite {short(answer.id)} is revoked. {_confirmations(answer.told)}")
    if answer.used_by:
        console.say(
            "These machines have already joined with the invite: "
            f"{clean(listed(answer.used_by, NAMED_MAX))}. To remove a machine: "
            "grid revoke NAME"
        )


def revoke(
    peer: str = argument(metavar="PEER", help="A machine's name, or its id."),
    with_invited: bool = option(help="Also revoke all machines that joined through PEER."),
    keep: Repeated = option(
        metavar="PEER",
        help="Keep the named machine, although it joined through a revoked one. Repeatable.",
    ),
    json: bool = JSON,
) -> None:
    """Permanently remove a machine from the grid. This needs the admin role.

    Its jobs are cancelled and its invites become invalid. The machines that it invited stay. It can
    rejoin only with a new invite.
    """
    params = {"peer": peer, "with_invited": with_invited, "keep": keep or []}
    answer = unless_json(
        Revoked, call_peer("revoke", **params, ask=not json and sys.stdin.isatty())
    )
    # With `ask`, the peer may answer with a mere preview, which lacks `told` (the number of
    # machines that have confirmed). Nothing has been revoked then, and the user must agree first.
    # `revoked` lists the named machine, and then those that are revoked with it.
    if answer.told is UNSET:
        console.say(
            "These machines joined through the machine being revoked, and would be revoked too "
            "(use --keep PEER to keep one): "
            f"{_machines(answer.revoked[1:])}"
        )
        _confirm("Revoke them all?")
        answer = typed(Revoked, call_peer("revoke", **params))
    console.say(f"Revoked {_machines(answer.revoked)}. {_confirmations(answer.told)}")
    if answer.kept:
        console.say(
            "These machines joined through a revoked machine and remain members: "
            f"{_machines(answer.kept)}. "
            "Revoke any that you don't know."
        )
    _list_lost_results()


def _list_lost_results() -> None:
    """Name the ended jobs with files that no remaining machine is known to have."""
    lost = []
    until_s = time.monotonic() + RESULTS_S_MAX
    with connect() as client:
        for job in job_rows(listed_jobs(client)):
            if not job.files or job.ended_s is None or job.removed_s:
                continue
            if time.monotonic() > until_s:
                console.note("The results of older jobs were not checked. See: grid status JOB")
                break
            console.busy("Checking that the results of ended jobs have other copies")
            with contextlib.suppress(ControlError):
                if not client.ask(Description, "show", job=job.id, reach=True).unreachable_files:
                    continue
            lost.append(f"{clean(job.name)} ({short(job.id)})")
    if lost:
        console.warn(
            f"no other copy is known of some files of {', '.join(lost)}. A machine that is "
            "switched off may still have them. To get the rest, type: grid result JOB -o DIR"
        )


def _machines(machines: list[Member]) -> str:
    names = []
    for each in machines:
        admin = ", admin" if each.admin else ""
        names.append(f"{clean(each.name)} ({short(each.id)}{admin})")
    return listed(names, NAMED_MAX)


def _confirmations(count: int | UnsetType) -> str:
    """Return a sentence that says that `count` other machines have confirmed a revocation."""
    if not count:
        return "Other machines will learn of the revocation when they connect to this machine."
    return (
        f"Confirmed by {plural(count, 'other machine')}; "
        "any others will learn of the revocation when they come online."
    )


def leave(
    forget: bool = option(
        help="Also give up the membership, so that rejoining needs a new invite."
    ),
    force: bool = option(
        help="With --forget, leave even if jobs or files that only this machine keeps are lost."
    ),
    json: bool = JSON,
) -> None:
    """Take this machine out of the grid, and hand its jobs to others.

    Results that only this machine has are first copied to the others. A job that no other machine
    keeps stays on this disk, and goes on when the machine joins again.

    --forget is refused if it would lose such a job, or output files that no other machine takes.
    """
    from cli.peer_process import service
    from cli.peer_process.restart import wait_until_free

    home = Home.open()
    try:
        client = Client.open(home.path, any_release=True)
    except NoPeer:
        # Without a peer, only two things can be done: forget a membership that has already ended
        # (which the file `home.out` marks), or remove a stopped service. Otherwise NoPeer is
        # raised.
        if forget and home.out.exists():
            from grid.peer.members.membership import forget_if_out

            with home.lock():
                forget_if_out(home)
            # The membership was still valid, so nothing was forgotten. Leaving needs the peer.
            if home.joined:
                raise
            service.remove(home)
            _report_left(forgotten=True, back="To come back, ask for an invite")
            return
        # `remove` returns whether there was a service.
        if forget or not service.remove(home):
            raise
        text = "The peer was not running. Its service has been removed"
        console.report(Left(left=True, forgotten=False), text)
        return
    try:
        with client:
            show_notes(client.stream("leave", forget=forget, **({"force": True} if force else {})))
    except KeyboardInterrupt:
        console.alert(_state_after_interruption(home))
        raise
    try:
        # Wait until the peer has stopped and unlocked its folder, so that `grid join` can follow.
        wait_until_free(home)
    except KeyboardInterrupt:
        console.alert(HAS_LEFT)
        raise
    finally:
        had_service = service.remove(home)
    if forget:
        back = "To come back, ask for an invite"
    elif had_service:
        back = "To come back: grid join --service"
    else:
        back = "To come back: grid join -d"
    _report_left(forget, back)


def _state_after_interruption(home: Home) -> str:
    """Say whether the machine has left. The peer stays if the command goes before its answer."""
    try:
        with Client.open(home.path) as client:
            client.peer_version()
    except ControlError:
        return HAS_LEFT
    return (
        "this machine has not left the grid. Programs that were stopped for that start again, here "
        "or on another machine. To leave, type: grid leave"
    )


def _report_left(forgotten: bool, back: str) -> None:
    console.report(Left(left=True, forgotten=forgotten), f"This machine has left the grid. {back}")


def _confirm(question: str) -> None:
    """Ask a question, and end the command unless the user answers yes."""
    from typer import Abort, confirm

    try:
        confirm(question, abort=True, err=True)
    except Abort:
        raise Exit(DETACHED) from None
