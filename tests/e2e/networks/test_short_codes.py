"""Tests joining with a short code across namespaces, with real multicast DNS and firewalls."""

from __future__ import annotations

import pytest

from tests.e2e.machines.test_short_codes import offer
from tests.e2e.networks.lab import ANSWERS, Lab

pytestmark = pytest.mark.slow

MULTICAST_DNS = (
    "ip daddr 224.0.0.251 udp dport 5353 accept; ip6 daddr ff02::fb udp dport 5353 accept"
)
UFW = f"iif lo accept; {ANSWERS}; {MULTICAST_DNS}; tcp dport 4743 accept; drop"
"""The input rules after `ufw allow 4743/tcp`."""


@pytest.mark.parametrize("version", [4, 6])
def test_the_words_alone_find_a_machine_with_one_open_port(lab: Lab, version: int) -> None:
    lan = lab.public()
    desk, oldpc = (lab.machine(name, lan, (version,)) for name in ("desk", "oldpc"))
    for machine in (desk, oldpc):
        machine.filter("input", UFW)
    desk.start()
    (other, _), (command, code) = offer(desk.peer), offer(desk.peer)
    oldpc.start(*code.split("-"))
    assert "oldpc" in command.finish().err
    assert oldpc.peer.ready["grid"] == desk.peer.ready["grid"]
    assert other.poll() is None


def test_the_address_that_served_the_code_serves_the_join(lab: Lab) -> None:
    """A cloud VM knows only its private address, so its invite alone leads nowhere."""
    vm = lab.machine("vm", cloud := lab.home("10.0.0."))
    cloud.router.filter("prerouting", "iifname eth0 tcp dport 4743 dnat ip to 10.0.0.2", kind="nat")
    cloud.router.filter("forward", "accept")
    laptop = lab.machine("laptop", lab.home())
    command, code = offer(vm.start())
    laptop.start(code, "--via", "198.18.1.2")
    assert "laptop" in command.finish().err
