"""Tests which port a peer takes, and which addresses it offers to others."""

from __future__ import annotations

import errno
import json
from pathlib import Path
from typing import Any, cast

import pytest

from cli.errors import UsageError
from cli.main import main
from cli.peer_process.join_options import as_arguments, checked_advertised, checked_relay_rate
from dht.address import Address
from grid.peer.home import ConfigError, Home, JoinOptions, parse_remote
from grid.peer.members.profile import Profile
from grid.peer.members.short_codes import public_address
from grid.peer.network.listening import NEXT_PORTS_MAX, free_address, open_port, port_note
from simulations.doubles.network import MemoryNetwork

ANY_PORT = 50_000
"""The port that the pretended system picks for port 0."""


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home.open(tmp_path / "home", create=True)


async def port_of(home: Home, *taken: int, listen: str | None = None) -> int:
    async def bind(address: Address) -> Address:
        if address[1] in taken:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        return address[0], address[1] or ANY_PORT

    # `grid join` settles the options, and the peer then settles the result again.
    options = home.settle(home.settle(JoinOptions(listen=listen), save=False), save=False)
    return (await open_port(home, options, bind))[1]


async def test_the_next_free_port_is_taken_and_kept(home: Home) -> None:
    assert await port_of(home) == 4743
    assert await port_of(home, 4743, 4744) == 4745
    assert await port_of(home) == 4745
    assert await port_of(home, 4745) == 4743


async def test_a_port_that_the_user_named_is_not_replaced(home: Home) -> None:
    home.remember_port(4744)
    with pytest.raises(ConfigError, match=r"can't serve at \[::\]:4743: Address already in use"):
        await port_of(home, 4743, listen=":4743")


async def test_port_0_prefers_the_last_port(home: Home) -> None:
    home.remember_port(40_000)
    assert await port_of(home, listen="127.0.0.1:0") == 40_000
    assert await port_of(home, 40_000, listen="127.0.0.1:0") == ANY_PORT == home.last_port


async def test_the_search_for_a_port_ends(home: Home) -> None:
    with pytest.raises(ConfigError, match="any port from 4743 to 4842"):
        await port_of(home, *range(4743, 4743 + NEXT_PORTS_MAX))


async def test_a_check_of_the_port_leaves_no_trace(home: Home) -> None:
    host = MemoryNetwork().host("shared")
    await host.listen_stream(("::", 4743))
    await host.open_datagram(("::", 4744))
    options = home.settle(JoinOptions(), save=False)
    assert [await free_address(home, options, host) for _ in range(2)] == [("::", 4745)] * 2
    assert home.last_port == 0


def test_only_an_unexpected_port_is_explained(home: Home) -> None:
    default = home.settle(JoinOptions(), save=False)
    assert "uses port 4744, because 4743 was taken" in port_note(default, 4744)
    assert port_note(default, 4743) == ""
    assert port_note(home.settle(JoinOptions(listen=":5000"), save=False), 5000) == ""


# ---- the addresses that a peer offers ----


def offered(listening: Address, *advertised: str) -> tuple[str, ...]:
    unused = cast(Any, None)
    profile = Profile(JoinOptions(advertised=advertised), unused, unused, unused, 0.0, unused)
    profile.listening = listening
    profile.hosts = lambda: ["10.0.0.5", "2001:db8::5"]
    profile.seen_hosts = lambda: ["203.0.113.9"]
    return profile.addresses()


def test_advertised_addresses_come_first_and_a_bare_host_gets_the_real_port() -> None:
    assert offered(("::", 4744), "example.org", "[2001:db8::9]:80") == (
        "example.org:4744",
        "[2001:db8::9]:80",
        "10.0.0.5:4744",
        "203.0.113.9:4744",
        "[2001:db8::5]:4744",
    )


@pytest.mark.parametrize("text", [":5000", "0.0.0.0:5000", "[::]:5000"])
def test_an_advertised_port_without_a_host_gets_the_host_that_members_see(text: str) -> None:
    assert offered(("::", 4743), text)[0] == "203.0.113.9:5000"


def test_a_peer_that_listens_on_ipv4_offers_no_ipv6_address() -> None:
    assert offered(("0.0.0.0", 4743)) == ("10.0.0.5:4743", "203.0.113.9:4743")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("example.org:0", "has port 0"),
        ("http://example.org", "is not an address"),
        ("bücher.example", "is not an address"),
        ("a" * 65, "has a host name of more than 64 characters"),
    ],
)
def test_an_address_that_nobody_could_dial_is_not_advertised(text: str, problem: str) -> None:
    with pytest.raises(ConfigError, match=f"--advertise '.*' {problem}"):
        checked_advertised(["example.org", text])


def test_advertised_addresses_leave_room_for_the_machines_own() -> None:
    with pytest.raises(UsageError, match="given 5 addresses, and the limit is 4"):
        checked_advertised(list("abcde"))


def test_advertised_addresses_are_remembered_until_they_are_cleared(home: Home) -> None:
    home.settle(JoinOptions(advertised=checked_advertised(["a", "b:80", "a"])))
    assert list(home.settle(JoinOptions()).advertised or ()) == ["a", "b:80"]
    home.settle(JoinOptions(advertised=checked_advertised([""])))
    assert not home.settle(JoinOptions()).advertised


@pytest.mark.parametrize(
    ("single", "advertised"),
    [("a:80", ["a:80"]), ("a", ["a:4743"]), (":5000", ["0.0.0.0:5000"]), ("a:0", []), (None, [])],
)
def test_the_single_address_of_an_earlier_release_is_read(
    home: Home, single: str | None, advertised: list[str]
) -> None:
    home.settings.write_text(json.dumps({"advertise": single, "slots": 3}))
    for _ in ("as that release saved it", "as this release saved it"):
        options = home.settle(JoinOptions(name="box"))
        assert (list(options.advertised or ()), options.slots) == (advertised, 3)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (
            ["--advertise", "a", "--advertise", "b:80", "--no-relay", "--relay-rate", "2M"],
            (("a", "b:80"), False, 2 << 20),
        ),
        (["--advertise", "", "--relay", "--relay-rate", "0"], ((), True, 0)),
        ([], (None, None, None)),
    ],
)
def test_network_options_reach_the_background_peer(
    home: Home, monkeypatch: pytest.MonkeyPatch, words: list[str], expected: tuple[object, ...]
) -> None:
    got: list[JoinOptions] = []
    monkeypatch.setattr(
        "cli.peer_process.foreground.run_peer", lambda home, options, **_: got.append(options)
    )
    assert main(["join", "--home", str(home.path), *words]) == 0
    assert main(["join", "--home", str(home.path), *as_arguments(got[0])]) == 0
    assert [(o.advertised, o.relay, o.relay_bytes_per_s) for o in got] == [expected, expected]


def test_relay_rate_may_be_written_per_second() -> None:
    assert [checked_relay_rate(text) for text in ("2MB/s", "64K", "0")] == [2 << 20, 64 << 10, 0]


@pytest.mark.parametrize("text", ["5", "63K", "fast", "/s"])
def test_unusable_relay_rate_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--relay-rate"):
        checked_relay_rate(text)


@pytest.mark.parametrize("text", ["203.0.113.777", "203.0.113:4743", "[2001:db8:::5]"])
def test_malformed_ip_address_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="is not an address"):
        parse_remote(text)


def test_short_code_offers_other_networks_no_private_address() -> None:
    private = ["192.168.1.2:4743", "127.0.0.1:4743", "[fd00::2]:4743"]
    assert public_address(private) == ""
    for public in ("203.0.113.7:4743", "home.example.org:5000"):
        assert public_address([*private, public]) == public
