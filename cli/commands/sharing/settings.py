"""Implements `grid set`, which shows and changes the settings of `grid join`.

A command changes either all of its settings or none. `_apply` takes one of three routes:

    example                         what happens
    grid set --slots 4              The running peer applies it. Slots, memory, GPUs, tags and added
                                    shares are such *live* settings, and are sent as a `Change`.
    grid set --slots 4 --keep 7d    `keep` is one of `SETTINGS`, so the peer restarts with both.
    either, with no peer running    The values are only saved, for the next `grid join`.

Three options aren't handled like settings, and need a running peer: `--until` (the time at which
the peer leaves), `--via` (another address of the grid) and `--trust` (whose jobs need no sandbox).

Three values of `JoinOptions` recur below. In each, None means that a setting has no value.

- `before` has the settings that were saved when the command began, or their defaults.
- `given` has only this command's changes. Its `reset` lists the saved fields to delete.
- `after` is `before` with `given` applied.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from cli.display.console import console
from cli.display.offers import quoted_tag
from cli.display.ready import remark
from cli.display.text import clean
from cli.errors import UsageError
from cli.options import JSON, call_peer, saved_options
from cli.parameters import Repeated, option
from cli.peer_process import service
from cli.peer_process.join_options import check_ports, checked_gpus
from cli.peer_process.migrating import open_migrated
from cli.peer_process.restart import relaunch, restart, until_of
from cli.peer_process.setting_flags import SettingFlags, rare
from grid.ipc import shares
from grid.ipc.answers.machines import Offer
from grid.ipc.control_client import Client, ControlError, NoPeer, plain, typed
from grid.ipc.phrases import format_size, plural
from grid.peer.home import Home, JoinOptions, parse_address
from grid.peer.metrics_option import OFF
from grid.peer.offered import Change, describe, slots_of
from grid.peer.rest.times import in_words
from grid.storage.disk import folder_lock


class Setting(NamedTuple):
    """A saved setting that a running peer can't change, and the way in which it is shown."""

    field: str
    """The setting's name in `JoinOptions`."""
    default: str
    """The text that is shown if no value is saved."""
    text: Callable[[Any], str] = str

    def show(self, value: object) -> str:
        """Return the text for a value, which is `default` for None or an empty value."""
        return (value is not None and self.text(value)) or self.default


def _yes(value: bool) -> str:
    return "yes" if value else "no"


def _as_typed(duration_s: float) -> str:
    """Return a duration as `--keep` takes it, such as "30d" or "36h"."""
    units = {86400: "d", 3600: "h", 60: "m", 1: "s"}
    unit_s = next((each for each in units if duration_s % each == 0), 1)
    return f"{duration_s / unit_s:.12g}{units[unit_s]}"


SETTINGS = {
    "name": Setting("name", ""),
    "when-idle": Setting("when_idle", "no", _yes),
    "yield-gpus": Setting("yields_gpus", "yes", _yes),
    "hours": Setting("hours", "off"),
    "grace": Setting("grace_s", "30s", _as_typed),
    "share": Setting("shares", "none", " ".join),
    "allow-network": Setting("allow_network", "no", _yes),
    "cores": Setting("cores", "all"),
    "cache-size": Setting("cache_bytes", "50G", format_size),
    "scratch": Setting("scratch_bytes", "90% of the free space", format_size),
    "storage": Setting("storage_bytes", "40% of the free space", format_size),
    "keep": Setting("keep_s", "30d, and until the files are downloaded", _as_typed),
    "listen": Setting("listen", ""),
    "advertise": Setting("advertised", "none", " ".join),
    "discovery": Setting("discovery", "yes", _yes),
    "relay": Setting("relay", "yes", _yes),
    "relay-rate": Setting(
        "relay_bytes_per_s", "no limit", lambda rate: f"{format_size(rate)}/s" if rate else ""
    ),
    "processes": Setting("processes", "4096, plus 128 per core"),
    "metrics": Setting("metrics", "off"),
}
FIELDS = {"slots": "slots", "memory": "memory_bytes", "gpus": "gpus", "tags": "tags"} | {
    name: setting.field for name, setting in SETTINGS.items()
}
"""The field of `JoinOptions` for each name that `--reset` takes."""
LIVE_DEFAULTS: dict[str, Any] = {"memory_bytes": 0, "gpus": "none", "tags": ()}
"""The default of each live setting that has a fixed one. `--reset` assigns this value, which a
running peer can do without a restart.
"""


class SetFlags(SettingFlags, frozen=True):
    """The command line of `grid set`."""

    add_tag: Repeated = option(metavar="T", help="Add a tag. Repeatable.")
    drop_tag: Repeated = option(metavar="T", help="Remove a tag. Repeatable.")
    reset: Repeated = option(
        metavar="SETTING", help="Return to a setting's default, e.g. cores. Repeatable."
    )
    restart: bool = rare(help="Start the peer anew from this installation, as after an upgrade.")
    force: bool = rare(help="Restart even if that ends the job of a grid.connect().")
    json: bool = JSON


def set_(flags: SetFlags) -> None:
    """Show or change this machine's settings, which are those of grid join.

    Slots, memory, GPUs, tags, trust and added shares apply at once. --slots 0 means --no-work.

    For other settings, and for --reset slots, the peer restarts. Its jobs continue, but its running
    tasks start again.
    """
    home = Home.open()
    # Commands take turns, or a second one could replace the change with which the peer is about to
    # restart. The lock is on the folder itself, which a machine that never joined lacks.
    with folder_lock(home.path):
        before = saved_options(home)
        offer = _apply(home, flags, before)
        _show(offer, before, after := saved_options(home))
    for warning in shares.surprises(before.shares or (), after.shares or ()):
        console.warn(warning)


def _apply(home: Home, flags: SetFlags, before: JoinOptions) -> Offer:
    """Make the changes in `flags`, and return what the machine then offers. Raises ControlError."""
    given = flags.checked(is_service=service.unit_path(home).exists(), is_change=True)
    reset = _fields(flags.reset or [])
    # Where possible, turn a reset into an ordinary change, which needs no restart. For example,
    # `--reset gpus` becomes `--gpus none`.
    for field in reset & LIVE_DEFAULTS.keys():
        if getattr(given, field) is None:
            given = replace(given, **{field: LIVE_DEFAULTS[field]})
    # Turning work back on (`no_work` is False, not None) without a number of slots restores the
    # saved number.
    slots = before.slots if given.no_work is False and not given.slots else given.slots
    only_adds_shares = given.shares is not None and {*given.shares} >= {*(before.shares or ())}
    # The part that a running peer can apply without a restart.
    change = Change(
        0 if given.no_work else slots,
        given.memory_bytes,
        given.gpus,
        given.tags,
        tuple(flags.add_tag or ()),
        tuple(flags.drop_tag or ()),
        given.shares if only_adds_shares else None,
    )
    # `given` must include that part too, in case the peer restarts or is not running. `applied_to`
    # turns `--add-tag` and `--drop-tag` into the complete list of tags.
    given = replace(given, reset=tuple(reset - LIVE_DEFAULTS.keys()), **change.applied_to(before))
    try:
        # This only tests whether a peer is running.
        Client.open(home.path).close()
    except NoPeer:
        # These options act on a running peer, and are not settings that could be saved for later.
        if flags.restart or flags.until or flags.trust or flags.via:
            raise
        return _without_peer(home, given)
    live = replace(before, shares=change.shares or before.shares)
    is_restarted = _restart_if_needed(home, flags, given, live)
    # A restarted peer has the change already, so an empty one only asks for its values.
    offer = typed(Offer, call_peer("set", change=plain(Change() if is_restarted else change)))
    offer.restarted = is_restarted
    return offer


def _fields(names: list[str]) -> set[str]:
    """Return the fields of `JoinOptions` for the values of `--reset`. Raises UsageError."""
    for name in names:
        if name not in FIELDS:
            raise UsageError(f"there is no setting {name!r}", f"choose from: {', '.join(FIELDS)}")
    # `--slots 0` is saved as `--no-work`.
    return {FIELDS[name] for name in names} | ({"no_work"} if "slots" in names else set())


def _restart_if_needed(
    home: Home, flags: SetFlags, given: JoinOptions, before: JoinOptions
) -> bool:
    """Restart the peer if `given` changes one of `SETTINGS`, and return whether it has.

    `given` holds the options of this command, and `before` the saved ones. `--restart`, `--via` and
    a new `--until` also cause a restart. Raises ControlError if the peer doesn't come back with the
    new settings.
    """
    # `settle` fills in the saved settings for all that `given` leaves open.
    after = home.settle(given, save=False)
    # `fields` lists the settings to compare. It omits those that show their default both before and
    # after. For example, `--hours off` differs from no saved value, but is not worth a restart.
    fields = [
        setting.field
        for setting in SETTINGS.values()
        if {setting.show(getattr(options, setting.field)) for options in (before, after)}
        != {setting.default}
    ] + list(given.reset)
    is_changed = any(getattr(after, name) != getattr(before, name) for name in fields)
    is_changed |= bool(flags.via or (flags.until and given.until_s != until_of(home)))
    if not (is_changed or flags.restart):
        if flags.trust:
            call_peer("trust", peers=flags.trust)
        return False
    # This raises for unusable GPUs, while the peer still runs.
    checked_gpus(given.gpus)
    # Test new ports before stopping the peer. Those that it holds itself would appear busy, and are
    # skipped. If one of them fails later, the peer returns to its earlier settings.
    peer_ports = {home.last_port, _port(before.listen), _port(before.metrics)}
    listen, metrics = (
        None if _port(address) in peer_ports else address
        for address in (given.listen, given.metrics)
    )
    check_ports(home, JoinOptions(listen=listen, metrics=metrics))
    # `relaunch` changes the peer's installation and keeps its settings, whereas `restart` changes
    # its settings. A command may need both. `--until` is never saved, so it must be passed again.
    if flags.restart:
        ready = relaunch(home, force=flags.force)
    if is_changed or given != JoinOptions():
        until_s = given.until_s if flags.until else until_of(home)
        ready = restart(home, replace(given, until_s=until_s), force=flags.force)
    # If the peer is killed before it has saved the change, systemd starts it with the old settings.
    saved = saved_options(home)
    if any(getattr(after, name) != getattr(saved, name) for name in fields):
        message = "the peer died while it was restarting, and runs with its earlier settings"
        raise ControlError("peer-failed", message, "run this again")
    # Print the notes and warnings of the peer that has just started.
    remark(ready)
    return True


def _port(address: str | None) -> int | None:
    return parse_address(address)[1] if address and address != OFF else None


def _without_peer(home: Home, given: JoinOptions) -> Offer:
    """Save the given options, and return the values with which the next peer will start."""
    from grid.worker.gpu_devices import still_offered

    if given != JoinOptions():
        checked_gpus(given.gpus)
        if given.listen or given.metrics:
            check_ports(home, given)
        with open_migrated(home.path).lock():
            home.settle(given)
    options = saved_options(home)
    devices: tuple[str, ...] = ()
    # A peer starts without GPUs if the saved ones are gone.
    with suppress(ControlError):
        devices = still_offered(options.gpus or "none")
    return describe(options, devices)


def _comparable(options: JoinOptions) -> dict[str, object]:
    """Return the saved settings by name, normalized so that an unset value equals its default."""
    live = {"memory": options.memory_bytes or 0, "gpus": options.gpus or "none"}
    shown = {name: each.show(getattr(options, each.field)) for name, each in SETTINGS.items()}
    return {"slots": slots_of(options), **live, "tags": options.tags, **shown}


def _show(offer: Offer, before: JoinOptions, options: JoinOptions) -> None:
    """Print the settings that have changed, or else all. `options` are the ones saved by now."""
    offer.settings = {name: getattr(options, each.field) for name, each in SETTINGS.items()}
    if console.json:
        console.record(offer)
        return
    values = {
        "slots": str(offer.slots or "0 (this machine runs no tasks)"),
        "memory": format_size(offer.memory_bytes) if offer.memory_bytes else "all",
        "gpus": ",".join(offer.gpus) or "none",
        "tags": " ".join(map(quoted_tag, offer.tags)) or "none",
        "until": in_words(offer.until_s, time.time()) if offer.until_s else "off",
    }
    values |= {name: SETTINGS[name].show(value) for name, value in offer.settings.items()}
    old = _comparable(before)
    new = _comparable(options)
    changed = [name for name in new if new[name] != old[name]]
    shown = {name: text for name, text in values.items() if name in changed} or values
    console.lines([[(f"{name:15}", "dim"), (clean(text), "")] for name, text in shown.items()])
    if changed:
        console.say(f"Changed: {', '.join(changed)}", "green")
    if not offer.running:
        console.say("No peer is running here. These values apply at the next grid join")
    elif offer.busy > offer.slots:
        console.say(f"Running tasks keep {plural(offer.busy, 'slot')} until they end")
