"""Tests that machines work together on the networks that people have."""

from __future__ import annotations

import hashlib
import os

import pytest

from tests.e2e.grids import runs, until
from tests.e2e.networks.checks import all_read_from, all_working_for, join, link, work_together
from tests.e2e.networks.lab import NO_UDP, NOTHING_IN, Lab
from tests.e2e.survival.jobs import PART, printed, steady, submit

pytestmark = pytest.mark.slow

DIGEST = """
import hashlib
import grid

print(hashlib.sha256(grid.files("grid://big.bin")[0].read_bytes()).hexdigest())
"""
STALL = "meta length > 1000 quota over 2 mbytes counter drop"
"""A rule that lets a transfer begin and then stalls it. Pings are small, and still pass."""


@pytest.mark.clocks("failures")
def test_two_homes_and_a_vm_and_a_laptop_that_moves(lab: Lab) -> None:
    """Both homes use the same private address, and every machine has Docker's bridge."""
    subnets = {"vm": lab.public(), "desk": lab.home(), "laptop": lab.home()}
    machines = [lab.machine(name, subnet) for name, subnet in subnets.items()]
    for machine in machines:
        machine.switch("docker0", "172.17.0.")
    vm = machines[0].start()
    desk, laptop = join(vm, machines[1:])
    work_together([desk, laptop, vm])
    until(lambda: link(desk, laptop) == link(laptop, desk) == "direct", "the homes are direct")

    with all_working_for(desk, [desk, laptop, vm]):
        machines[2].plug(lab.home("10.0.0."))
    all_read_from(laptop, [desk])


@pytest.mark.clocks("failures")
def test_jobs_between_relayed_homes_outlive_a_relay_and_their_submitter(lab: Lab) -> None:
    """The routers pick a new port for each connection, so the homes stay relayed."""
    relays = [lab.machine(f"vm{i}", lab.public()) for i in range(2)]
    homes = [lab.machine(name, lab.home(random_ports=True)) for name in ("desk", "laptop")]
    desk = homes[0]
    # Only the desk stores files, so the laptop can't get them from a relay's own disk.
    first = relays[0].start("--storage", "0")
    desk.start(first.invite)
    _, laptop = join(first, [relays[1], homes[1]], "--storage", "0")
    content = os.urandom(8 << 20)
    (desk.peer.folder / "big.bin").write_bytes(content)
    assert desk.peer("put", "big.bin", "grid://").status == 0

    for relay in relays:
        relay.filter("output", STALL)
    reading = laptop.begin("submit", laptop.script(DIGEST))
    used = until(lambda: next((r for r in relays if r.counted("output")), None), "it stalls")
    assert reading.poll() is None
    used.peer.kill()
    for relay in relays:
        relay.filter("output", "")
    runs(reading.finish(), hashlib.sha256(content).hexdigest() + "\n")
    until(lambda: link(laptop, desk.peer) == "relayed", "the homes are relayed")

    peers = [peer for peer in lab.grid.peers if peer.running]
    job = submit(laptop, peers, steady(2 * PART))
    job.goes_on()
    until(lambda: not laptop.show(job.id).get("uncopied_bytes"), "its files are copied")
    homes[1].unplug()
    job.mute.append(laptop)
    job.ends(printed(2 * PART), 2 * PART)


def test_two_firewalled_workstations_on_a_lan(lab: Lab) -> None:
    lan = lab.home()
    server, *workstations = (lab.machine(name, lan) for name in ("server", "left", "right"))
    for workstation in workstations:
        workstation.filter("input", NOTHING_IN)
    work_together(join(server.start("--storage", "0"), workstations))


def test_a_machine_that_lets_in_neither_udp_nor_tcp(lab: Lab) -> None:
    """The newcomer must see the grid's files, and not start a `grid://` of its own."""
    vm = lab.machine("vm", lab.public()).start()
    all_read_from(vm, [])
    office = lab.machine("office", lab.public())
    office.filter("input", f"{NO_UDP}; {NOTHING_IN}")
    office.filter("output", NO_UDP)
    newcomer = office.start(vm.invite)
    (seen,), (stored,) = (peer("ls", "--json").json["files"] for peer in (newcomer, vm))
    assert (seen["path"], seen["blake3"]) == (stored["path"], stored["blake3"])
    # The newcomer gets a copy in the background, which would change the list between two looks.
    until(
        lambda: all(
            peer("ls", "--json").json["files"][0]["copies"] == 2 for peer in (newcomer, vm)
        ),
        "both know of the second copy",
    )
    assert newcomer("ls", "--json").json == vm("ls", "--json").json
    work_together([newcomer, vm])


def test_ipv6_only_machines_and_an_ipv4_only_one(lab: Lab) -> None:
    """The first machine has only IPv6. The one with IPv4 needs the VM, which has both."""
    six = lab.machine("six", lab.public(), versions=(6,)).start()
    both = lab.machine("both", lab.public(), versions=(4, 6)).start("--storage", "0", six.invite)
    four = lab.machine("four", lab.home()).start(both.invite)
    work_together([six, four])
    assert link(six, four) == "relayed"
