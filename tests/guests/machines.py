"""Boots guests, and runs commands on them through real logins."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.guests import images
from tests.program import until

PATIENCE_S = 900.0
"""The timeout of every wait for a guest. It exists only to end a hang."""
SSH = (
    "IdentitiesOnly=yes StrictHostKeyChecking=no UserKnownHostsFile=/dev/null LogLevel=ERROR "
    "BatchMode=yes KexAlgorithms=curve25519-sha256 ConnectTimeout=60 "
    "ControlMaster=auto ControlPersist=yes"
)


class Done(NamedTuple):
    status: int
    out: str
    err: str


class Network:
    """A namespace with a bridge, to which the guests are connected."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.name = folder, f"guests-{os.getpid()}"
        self.disks = images.system_disk(), images.grid_disk()
        self.enter = ["nsenter", f"--net=/run/netns/{self.name}"]
        subprocess.run(["ip", "netns", "add", self.name], check=True)
        self.ip("link set lo up")
        self.ip("link add br0 type bridge mcast_snooping 0")
        self.ip(f"addr add {images.NETWORK}.1/24 dev br0")
        self.ip("link set br0 up")

    def ip(self, words: str) -> None:
        subprocess.run(["ip", "-n", self.name, *words.split()], check=True)

    def close(self) -> None:
        subprocess.run(["ip", "netns", "del", self.name], check=True)


class Guest:
    """A machine with one core. Its disk outlasts `cut_power`."""

    def __init__(self, network: Network, number: int, kernel: Path) -> None:
        self.name, self.address = f"g{number}", f"{images.NETWORK}.1{number}"
        self._network, self._number, self._kernel = network, number, kernel
        self._folder = network.folder / self.name
        self._folder.mkdir()
        self._process: subprocess.Popen | None = None
        subprocess.run(["cp", "--sparse=always", network.disks[0], self._folder / "disk"])
        network.ip(f"tuntap add tap{number} mode tap")
        network.ip(f"link set tap{number} master br0 up")

    def power_on(self, *options: str) -> None:
        """Start the machine with further options of the kernel, without waiting for it."""
        folder, number = self._folder, self._number
        words = [
            *("mem=1200M", f"uml_dir={folder}", f"systemd.hostname={self.name}"),
            *(f"ubd0={folder}/disk", f"ubd1r={self._network.disks[1]}", "root=/dev/ubda", "rw"),
            f"eth0=tuntap,tap{number},52:54:00:77:00:0{number}",
            *("con=null", "con0=null,fd:1", "quiet", "selinux=0", *options),
        ]
        # Each system call passes between two processes, which is much faster on one core.
        cores = sorted(os.sched_getaffinity(0))
        pinned = ["taskset", "--cpu-list", str(cores[number % len(cores)])]
        with (folder / "console").open("ab") as console:
            self._process = subprocess.Popen(
                [*pinned, *self._network.enter, self._kernel, *words],
                env={"TMPDIR": "/dev/shm", "HOME": str(folder), "PATH": os.environ["PATH"]},
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

    def wait_until_up(self) -> None:
        def is_up() -> bool:
            assert self._process.poll() is None, (self._folder / "console").read_text()
            return self.attempt("root", "test ! -e /run/nologin").status == 0

        until(is_up, f"{self.name} is up", PATIENCE_S)

    def cut_power(self) -> None:
        """Stop the machine at once. It loses whatever it has not written to its disk."""
        for socket in self._folder.glob("ssh-*"):
            subprocess.run(["ssh", "-qS", socket, "-O", "exit", self.address], check=False)
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def restart(self, *options: str) -> None:
        """Shut the machine down in good order, and boot it again."""
        self.attempt("root", "systemctl poweroff --no-block")
        self._process.wait(PATIENCE_S)
        self.cut_power()
        self.power_on(*options)
        self.wait_until_up()

    def attempt(self, user: str, script: str) -> Done:
        """Run a shell script, which stops at its first failure."""
        settings = [*SSH.split(), f"ControlPath={self._folder}/ssh-{user}"]
        ssh = ["ssh", "-F", os.devnull, "-i", images.FOLDER / "key", *(f"-o{s}" for s in settings)]
        script = f"set -e; umask 002; PATH=/opt/grid/bin:$PATH\n{script}"
        done = subprocess.run(
            [*self._network.enter, *ssh, f"{user}@{self.address}", script],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        return Done(done.returncode, done.stdout, done.stderr)

    def run(self, user: str, script: str) -> str:
        """Run a shell script that must succeed, and return its output."""
        done = self.attempt(user, script)
        assert done.status == 0, f"{user}@{self.name}: {script}\n{done.out}{done.err}"
        return done.out.strip()

    def json(self, user: str, script: str):
        return json.loads(self.attempt(user, script).out.splitlines()[-1])

    def write(self, user: str, path: str, text: str) -> None:
        self.run(user, f"mkdir -p $(dirname {path}); cat > {path} <<'END'\n{text}\nEND")

    def wait_for(self, user: str, condition: str) -> None:
        self.run(user, f"until {condition}; do sleep 1; done")
