"""Checks the values of the options of `grid join` and `grid set`, and turns options back into a
command line.

Each `checked_` function raises an error for the user if the value is invalid.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime

from cli.display.console import console
from cli.errors import UsageError
from dht.address import DEFAULT_PORT, format_address
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import command, format_size
from grid.ipc.units import too_little_memory
from grid.peer.home import (
    ALWAYS,
    ConfigError,
    Home,
    JoinOptions,
    parse_address,
    parse_advertised,
    parse_duration,
    parse_size,
)
from grid.peer.metrics_option import OFF, open_listener, parse_metrics
from grid.peer.rest.times import parse_end, parse_hours
from grid.platform.capacity import physical_bytes
from grid.transport.codes.code import MistypedCode, ShortCode, resembles_code

RELAY_BYTES_PER_S_MIN = 64 << 10
"""The lowest limit on relayed traffic. A lower one cuts the relayed machines off."""
ADVERTISED_MAX = 4
"""The limit on advertised addresses. It leaves room for the machine's own in the list that a peer
offers to others.
"""


def checked_invite(text: str | None) -> str | None:
    if text is None:
        return None
    from dht.core.invite import Invite, InviteError

    try:
        invite = Invite.decode(text)
    except InviteError as error:
        raise UsageError(*error.args) from None
    try:
        invite.check(time.time())
    except InviteError as error:
        raise ControlError("invite-expired", *error.args) from None
    return text


def checked_code(text: str | None) -> ShortCode | None:
    """Return the short code in `text`, or None if the text is not meant as one."""
    if text is None or not resembles_code(text):
        return None
    try:
        return ShortCode.parse(text)
    except MistypedCode as error:
        raise UsageError(str(error), "the code is still valid, so type it again") from None


def checked_address(text: str | None) -> str | None:
    if text is not None:
        parse_address(text)
    return text


def checked_metrics(text: str | None) -> str | None:
    if text is None:
        return None
    if text.strip().lower() in ("", OFF):
        return OFF
    parse_metrics(text)
    return text.strip()


def check_ports(home: Home, options: JoinOptions) -> None:
    """Raise ConfigError if the `listen` or the `metrics` of `options` can't be served.

    The caller thus finds a taken port before it spends an invite or stops a peer.
    """
    import trio

    from dht.network import RealNetwork
    from grid.peer.network.listening import free_address

    async def open_and_close() -> None:
        if options.listen:
            await free_address(home, options, RealNetwork())
        if options.metrics and options.metrics != OFF:
            await (await open_listener(options.metrics, RealNetwork())).aclose()

    trio.run(open_and_close)


def checked_advertised(texts: list[str]) -> tuple[str, ...]:
    """Return the addresses of `--advertise`. An empty text stands for no address."""
    addresses = tuple(dict.fromkeys(text.strip() for text in texts if text.strip()))
    for text in addresses:
        parse_advertised(text, DEFAULT_PORT)
    if len(addresses) > ADVERTISED_MAX:
        raise UsageError(
            f"--advertise was given {len(addresses)} addresses, and the limit is {ADVERTISED_MAX}",
            "leave out this machine's own addresses, which it offers anyway",
        )
    return addresses


def checked_size_or_zero(text: str | None) -> int | None:
    if text == "0":
        return 0
    return parse_size(text) if text else None


def checked_memory(text: str, *, refuses: bool) -> int:
    """Parse `--memory`, and warn if the size is more than the machine has.

    A size that is too small for any task is an error if `refuses` is true, and otherwise a warning.
    The word "all" gives 0, which is no limit.
    """
    if text == "all":
        return 0
    size = parse_size(text)
    if problem := too_little_memory(size, f"--memory {text}"):
        if refuses:
            raise UsageError(problem)
        console.warn(problem)
    elif size > (total := physical_bytes()):
        problem = (
            f"--memory {text} is more than the {format_size(total)} that this machine has, so "
            "tasks may run out of memory. To offer only what it has: grid set --memory all"
        )
        console.warn(problem)
    return size


def checked_relay_rate(text: str | None) -> int | None:
    """Parse `--relay-rate`, such as "2M" or "2MB/s", into bytes per second. 0 is no limit."""
    if text is None:
        return None
    hint = "give a size with a unit, such as --relay-rate 2M, or 0 for no limit"
    try:
        rate = checked_size_or_zero(text.strip().removesuffix("/s"))
    except ConfigError:
        rate = None
    if rate is None:
        raise UsageError(f"--relay-rate {text!r} is not a number of bytes per second", hint)
    if 0 < rate < RELAY_BYTES_PER_S_MIN:
        raise UsageError(
            f"--relay-rate {text} is {rate} B/s, and less than {RELAY_BYTES_PER_S_MIN >> 10} KiB/s "
            "would cut the relayed machines off",
            f"{hint}. To relay for nobody, use --no-relay",
        )
    return rate


def checked_shares(texts: list[str]) -> tuple[str, ...]:
    from grid.peer.policy.shares import parse_shares
    from grid.worker.sandbox.shares import resolved, unseen_mounts

    shares = parse_shares(texts)
    for warning, hint in unseen_mounts(resolved(shares)):
        console.warn(f"{warning}: {hint}")
    return shares


def checked_gpus(text: str | None) -> str | None:
    if text is not None:
        from grid.worker.gpu_devices import parse_gpus

        parse_gpus(text)
    return text


def checked_keep(text: str) -> float:
    """Parse `--keep` into seconds, and require a unit.

    Other options read a bare number as seconds. If `--keep` did so too, a user who typed 30 and
    meant days would lose results after 30 seconds.
    """
    keep_s = parse_duration(text)
    if text.strip()[-1].isdigit():
        raise UsageError(
            f"--keep {text} has no unit", f"for days, write: --keep {command(text.strip())}d"
        )
    return keep_s


def checked_hours(text: str | None) -> str | None:
    return None if text is None else str(parse_hours(text) or "off")


def checked_until(text: str | None, service: bool) -> float | None:
    if text is None or text == OFF:
        return None
    if service:
        raise UsageError(
            "--until can't be used with --service, which would start the peer again",
            "use -d in place of --service, or leave out --until",
        )
    return parse_end(text, time.time(), "--until")


def checked_name(text: str | None) -> str | None:
    if text is not None and (not text.isprintable() or not 0 < len(text) <= 64):
        raise UsageError(
            "a machine's name must have 1 to 64 printable characters", "give --name another one"
        )
    return text


def as_arguments(options: JoinOptions) -> list[str]:
    """Convert `options` back into command-line arguments for the background process.

    The invite is replaced by "-" and must be sent on stdin, because other users can see arguments
    with `ps`.
    """
    values = {
        "--listen": options.listen,
        "--metrics": options.metrics,
        "--slots": options.slots,
        "--gpus": options.gpus,
        "--name": options.name,
        "--scratch": options.scratch_bytes,
        "--cache-size": options.cache_bytes,
        "--processes": options.processes,
        "--cores": options.cores,
        "--memory": "all" if options.memory_bytes == 0 else options.memory_bytes,
        "--storage": options.storage_bytes,
        "--relay-rate": options.relay_bytes_per_s,
        "--hours": options.hours,
        "--grace": options.grace_s,
        "--invites": None if options.invites == ALWAYS else options.invites,
        "--until": options.until_s and datetime.fromtimestamp(options.until_s, UTC).isoformat(),
        "--keep": None if options.keep_s is None else f"{options.keep_s:f}s",
    }
    lists = {
        "--trust": options.trust,
        "--via": tuple(map(format_address, options.via)),
        # An empty text clears the list that the home has saved.
        "--tag": ("",) if options.tags == () else options.tags,
        "--share": ("",) if options.shares == () else options.shares,
        "--advertise": ("",) if options.advertised == () else options.advertised,
    }
    switches = {
        ("--no-work", "--work"): options.no_work,
        ("--discovery", "--no-discovery"): options.discovery,
        ("--allow-network", "--no-network"): options.allow_network,
        ("--when-idle", "--no-when-idle"): options.when_idle,
        ("--yield-gpus", "--no-yield-gpus"): options.yields_gpus,
        ("--relay", "--no-relay"): options.relay,
    }
    words: list[str] = []
    for option, value in values.items():
        if value is not None:
            words += option, str(value)
    for option, texts in lists.items():
        for text in texts or ():
            words += option, text
    words += [on if value else off for (on, off), value in switches.items() if value is not None]
    if options.wait:
        words.append("--wait")
    return [*words, "-"] if options.invite else words
