"""Tests which of a machine's addresses are listed, in which order, and how often they are read."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import ifaddr
import pytest

from dht import interfaces


def adapter(name: str, *hosts: str) -> ifaddr.Adapter:
    ips = [ifaddr.IP((h, 0, 0), 64, name) if ":" in h else ifaddr.IP(h, 24, name) for h in hosts]
    return ifaddr.Adapter(name, name, ips)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """A pretended machine, whose `adapters` and clock `now_s` the test sets."""
    made = SimpleNamespace(adapters=[], now_s=0.0)
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: made.adapters)
    monkeypatch.setattr(interfaces, "time", SimpleNamespace(monotonic=lambda: made.now_s))
    monkeypatch.setattr(interfaces, "_default_hosts", lambda period: ("192.168.1.7",))
    interfaces._read.cache_clear()
    yield made
    interfaces._read.cache_clear()


def test_the_default_route_comes_first_and_bridges_last(machine: SimpleNamespace) -> None:
    machine.adapters = [
        adapter("lo", "127.0.0.1"),
        adapter("docker0", "172.17.0.1"),
        adapter("tun0", "10.8.0.2", "169.254.3.3"),
        adapter("wlan0", "fe80::7", "192.168.1.7"),
    ]
    assert interfaces.own_hosts() == ["192.168.1.7", "10.8.0.2", "172.17.0.1"]
    assert [*filter(interfaces.is_bridge, interfaces.own_hosts())] == ["172.17.0.1"]
    assert interfaces.is_near("fe80::8%3")
    assert not interfaces.is_near("192.168.2.7")


def test_an_ipv6_address_that_cannot_be_bound_is_not_offered(machine: SimpleNamespace) -> None:
    machine.adapters = [adapter("eth0", "192.168.1.7", "2001:db8::7")]
    assert interfaces.own_hosts() == ["192.168.1.7"]


def test_one_reading_is_reused_for_a_short_time(machine: SimpleNamespace) -> None:
    machine.adapters = [adapter("wlan0", "192.168.1.7")]
    assert interfaces.own_hosts() == ["192.168.1.7"]
    machine.adapters = [adapter("wlan0", "10.0.0.7")]
    assert interfaces.own_hosts() == ["192.168.1.7"]
    machine.now_s += interfaces.FRESH_S
    assert interfaces.own_hosts() == ["10.0.0.7"]
