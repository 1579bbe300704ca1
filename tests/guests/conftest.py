"""Boots a lab of three guests for each kernel. The first serves /nfs to the two workstations."""

from __future__ import annotations

import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.guests import images
from tests.guests.machines import Guest, Network

EXPORT = f"""
mkdir -p /srv/nfs/home /srv/nfs/v3 /srv/nfs/v4.2
install -d -o eve -g eve /srv/nfs/home/eve
chgrp lab /srv/nfs/v*; chmod 2775 /srv/nfs/v*
echo '/srv/nfs {images.NETWORK}.0/24(rw,root_squash,no_subtree_check)' > /etc/exports
printf '[nfsd]\\ngrace-time=10\\nlease-time=10\\n' > /etc/nfs.conf
systemctl start nfs-server
"""
MOUNT = """
for v in v3 v4.2 home; do
    mkdir -p /nfs/$v
    echo "g1:/srv/nfs/$v /nfs/$v nfs vers=$([ $v = v3 ] && echo 3 || echo 4.2) 0 0" >> /etc/fstab
done
systemctl daemon-reload
mount -a
# The guests lack udev, which does this on other machines.
modprobe fuse; chmod 666 /dev/fuse
"""


class Lab:
    """The guests, and the peers that a test has started on them."""

    def __init__(self, kernel: str, server: Guest, desk: Guest, bench: Guest) -> None:
        self.kernel, self.server, self.desk, self.bench = kernel, server, desk, bench
        self._peers: list[tuple[Guest, str]] = []

    def join(self, guest: Guest, user: str, options: str = "", how: str = "-d") -> None:
        """Start a peer, which joins the grid of the test's first peer."""
        invite = ""
        if self._peers:
            first, owner = self._peers[0]
            same = "--same-owner" if owner == user else ""
            invite = first.json(owner, f"grid invite --json {same}")["invite"]
        self._peers.append((guest, user))
        fixed = f"--no-discovery --listen {guest.address}:0 --slots 1 --tag {guest.name}"
        guest.run(user, f"grid join {how} {fixed} {options} {invite}")

    def reset(self) -> None:
        """End the peers, and delete their homes."""
        for guest, user in self._peers:
            units = "~/.config/systemd/user"
            guest.run("root", f"pkill -9 -u {user} -f '[c]li.* join' || true")
            guest.attempt(user, f"test ! -e {units} || systemctl --user disable --now peergrid")
        for guest, user in self._peers:
            guest.attempt(user, "chmod -R u+w ~/.local; rm -rf ~/.local ~/.config")
        self._peers.clear()


@pytest.fixture(scope="session", params=images.KERNELS)
def booted(request):
    if why := images.why_not():
        pytest.skip(why)
    if (kernel := images.kernel(request.param)) is None:
        pytest.skip(f"this mirror of Debian has no User-Mode Linux {request.param}")
    with ExitStack() as stack:
        # The paths of the guests' sockets must be short.
        folder = Path(tempfile.mkdtemp(prefix="guests-"))
        stack.callback(shutil.rmtree, folder)
        network = Network(folder)
        stack.callback(network.close)
        server, *workstations = guests = [Guest(network, number, kernel) for number in (1, 2, 3)]
        for guest in guests:
            stack.callback(guest.cut_power)
            guest.power_on()
        for guest in guests:
            guest.wait_until_up()
        server.run("root", EXPORT)
        for guest in workstations:
            guest.run("root", MOUNT)
        yield Lab(request.param, *guests)


@pytest.fixture
def lab(booted):
    yield booted
    booted.reset()
