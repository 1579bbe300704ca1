"""Tests `grid add` with OpenSSH's real client and server, and users without root.

Each host has its own network, host name, machine id and accounts, and no package index. Three of
the five share a home folder, as over NFS, and have a program that imitates systemd. The other two
have tcsh and zsh as login shells, if those are installed.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from uv import find_uv_bin

from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Done, runs
from tests.e2e.networks.lab import Lab
from tests.program import ROOT, until
from tests.upgrade.releases import COMMITS, PREVIOUS, in_history

pytestmark = [pytest.mark.full, pytest.mark.clocks("failures")]

PYTHON, SSHD = "/usr/bin/python3", "/usr/sbin/sshd"
USERS = {"ada": (61001, "bash"), "bob": (61002, "tcsh"), "eve": (61003, "zsh")}
HOSTS = {"ws1": "ada", "ws2": "ada", "ws3": "ada", "ws4": "bob", "ws5": "eve"}
BOOT = """
hostname {name}
mount -t overlay overlay -o lowerdir={folder}/etc:/etc /etc
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/sshd
{damage}
exec {sshd} -D -e -f /dev/null -h {root}/host_key -o AuthorizedKeysFile={root}/key.pub \
    -o StrictModes=no -o PidFile=none
"""
NO_PYTHON = "for each in $(find /usr/bin /usr/local/bin -name 'python3*' -xtype f); do mount --bind /dev/null $each; done"
SYSTEMCTL = f"""#!{PYTHON}
import os, shlex, subprocess, sys
from pathlib import Path
if sys.argv[2] in ("enable", "restart"):
    unit = Path.home().joinpath(".config/systemd/user", sys.argv[-1]).read_text()
    command = next(line[10:] for line in unit.splitlines() if line.startswith("ExecStart="))
    log = Path.home().joinpath(f"journal.{{os.uname().nodename}}").open("ab")
    subprocess.Popen(shlex.split(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
"""
JOB = f"""{GATE}
import grid

def square(number):
    gate()
    return number * number

print(sum(grid.map(square, range(200))))
"""
OUT = f"{sum(number * number for number in range(200))}\n"


class Site:
    """The peer `desk`, and hosts that it reaches with `ssh`. Their files are in `root`."""

    def __init__(self, lab: Lab, root: Path, cleanup: contextlib.ExitStack) -> None:
        self.root, self._lab, self._cleanup, self._lan = root, lab, cleanup, lab.public()
        self._machine = lab.machine("desk", self._lan)
        for folder in ("bin", "shared"):
            (root / folder).mkdir()
        (root / "shared").chmod(0o777)
        self.gate = Gate(root / "shared/gate")
        self.share = "--share", f"{root}/shared:rw"
        self.desk = self._machine.start(*self.share)
        for key in ("key", "host_key"):
            subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", root / key], check=True)
        (root / "known").write_text(f"* {(root / 'host_key.pub').read_text()}")
        (root / "config").write_text(f"IdentityFile {root}/key\nUserKnownHostsFile {root}/known\n")
        ssh = f'{" ".join(self._machine.wrapper)} {shutil.which("ssh")} -F {root}/config "$@"'
        write_program(root / "bin/ssh", f"#!/bin/sh\nexec {ssh}\n")
        for user in USERS:
            (root / user).mkdir()
            for name in (".profile", ".bashrc", ".cshrc", ".zshenv"):
                (root / user / name).write_text("echo Welcome to the lab\n")
        write_program(root / "ada/bin/systemctl", SYSTEMCTL)
        write_program(root / "ada/bin/loginctl", "#!/bin/sh\necho Linger=yes\n")
        (root / "ada/.profile").write_text("echo Hello; PATH=~/bin:$PATH\n")
        self.hand_over_homes()
        for name, user in HOSTS.items():
            self.host(name, user)

    def hand_over_homes(self) -> None:
        for user, (uid, _) in USERS.items():
            subprocess.run(["chown", "-hR", f"{uid}:{uid}", self.root / user], check=True)

    def host(self, name: str, user: str, damage: str = "") -> None:
        """Start a host with an SSH server. `damage` is a command that runs there before."""
        host, folder = self._lab.machine(name, self._lan), self.root / name
        uid, shell = USERS[user]
        (folder / "etc").mkdir(parents=True)
        (folder / "etc/machine-id").write_text(f"{os.urandom(16).hex()}\n")
        (folder / "etc/passwd").write_text(
            "root:*:0:0::/:/bin/sh\nsshd:*:99:99::/run/sshd:/bin/false\n"
            f"{user}:*:{uid}:{uid}::{self.root / user}:{shutil.which(shell) or '/bin/sh'}\n"
        )
        address = json.loads(host.run("ip", "-j", "-4", "addr", "show", "eth0"))[0]["addr_info"][0]
        with (self.root / "config").open("a") as config:
            config.write(f"Host {name}\n  HostName {address['local']}\n  User {user}\n")
        boot = BOOT.format(name=name, folder=folder, root=self.root, sshd=SSHD, damage=damage)
        with (folder / "log").open("wb") as log:
            words = [*host.wrapper, "unshare", "--mount", "--uts", "sh", "-ec", boot]
            server = subprocess.Popen(words, stderr=log)
        self._cleanup.callback(server.wait)
        self._cleanup.callback(end_processes, host.namespace)
        until(lambda: "listening" in (folder / "log").read_text(), f"the server of {name} starts")

    def add(self, *hosts: str) -> Done:
        path = f"{self.root}/bin:{os.environ['PATH']}"
        return self.desk("add", "--slots", "1", *self.share, *hosts, PATH=path, within_s=500)

    def type(self, host: str, command: str, stdin: str = "") -> str:
        """Run a command on a host, and return the last line of its output."""
        words = [self.root / "bin/ssh", host, command]
        done = subprocess.run(
            words, input=stdin, capture_output=True, text=True, timeout=PATIENCE_S
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.rstrip().rpartition("\n")[2]

    def begin_job_on_all(self) -> str:
        job = self.desk.detached(JOB, *self.gate.options)
        peers = until(lambda: len(ids := self.alive()) == 1 + len(HOSTS) and ids, "all are alive")
        until(lambda: self.gate.seen(*peers), "each machine runs a task")
        return job

    def alive(self) -> list[str]:
        return sorted(row["id"] for row in self.desk.status()["peers"] if row["state"] == "alive")

    def pythons(self) -> dict[int, str]:
        """Return the interpreter of each host's peer, by its process id."""
        locks = self.root.glob("*/.local/state/peergrid/*/lock")
        pids = [int(lock.read_text()) for lock in locks]
        return {pid: Path(f"/proc/{pid}/cmdline").read_text().partition("\0")[0] for pid in pids}


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def end_processes(namespace: str) -> None:
    for pid in subprocess.check_output(["ip", "netns", "pids", namespace]).split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


@pytest.fixture
def site(lab: Lab) -> Iterator[Site]:
    if not (os.path.exists(SSHD) and os.path.exists(PYTHON)):
        pytest.skip("apt install openssh-server python3")
    with contextlib.ExitStack() as cleanup:
        # Other users can't enter the folders of pytest.
        root = Path(cleanup.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        root.chmod(0o755)
        yield Site(lab, root, cleanup)


def test_one_command_enrols_five_machines_and_names_two_that_fail(site: Site) -> None:
    site.host("bare", "ada", NO_PYTHON)
    site.host("off", "ada", "ip link set eth0 down")
    site.host("walled", "eve", "nft 'table inet t { chain c { type filter hook output priority 0; tcp dport 4743 reject; }; }'")  # fmt: skip
    done = site.add("off", "bare", *HOSTS, "walled")
    off, bare, walled = (line for line in done.err.splitlines() if line.startswith("error: "))
    assert done.status == 1
    assert off.startswith("error: off: ssh: connect to host")
    assert bare.startswith("error: bare: it has no Python 3.11 to 3.15. Install one")
    assert walled.startswith("error: walled: no peer of the grid answers")
    assert all(f"\n{host}: joined the grid\n" in done.err for host in HOSTS), done.err
    job = site.begin_job_on_all()
    site.gate.open()
    runs(site.desk("result", job), OUT)
    assert len(list(site.root.glob("ada/.config/systemd/user/*.service"))) == 3
    assert len(list(site.root.glob("ada/.local/share/peergrid/releases/*"))) == 1
    selves = [site.type(host, "$SHELL -l", "grid status --json\n") for host in HOSTS]
    assert {json.loads(each)["self"] for each in selves} == {*site.alive()} - {site.desk.id}


def test_same_command_upgrades_five_machines_while_a_job_runs(site: Site) -> None:
    if not in_history(PREVIOUS):
        pytest.skip(f"git's history has no release {PREVIOUS}. Try: git fetch --unshallow")
    (clone := site.root / "clone").mkdir()
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", COMMITS[PREVIOUS]])
    subprocess.run(["tar", "-x", "-C", clone], input=archive, check=True)
    for user in USERS:
        local = site.root / user / ".local"
        folders = {"UV_TOOL_DIR": f"{local}/share/uv/tools", "UV_TOOL_BIN_DIR": f"{local}/bin"}
        words = [find_uv_bin(), "tool", "install", "-qp", PYTHON, "--link-mode", "copy", "."]
        subprocess.run(words, cwd=clone, env=os.environ | folders, check=True)
    site.hand_over_homes()
    for host in HOSTS:
        invite = site.desk("invite", "--same-owner", "--json").json["invite"]
        how = "--service" if host == "ws1" else "-d"
        join = f"~/.local/bin/grid join {how} --slots 1 {' '.join(site.share)} -"
        site.type(host, f"sh -c 'PATH=~/bin:$PATH {join}'", invite)
    members = until(lambda: len(ids := site.alive()) == 1 + len(HOSTS) and ids, "all are alive")
    # A job of today's release would not run on the hosts, so one of them submits it.
    submit = f"~/.local/bin/grid submit -d {' '.join(site.gate.options)} job.py"
    job = site.type("ws4", f"sh -c 'mkdir work && cd work && cat >job.py && {submit}'", JOB)
    until(lambda: site.gate.seen(*{*members} - {site.desk.id}), "each host runs a task")
    assert all("/uv/tools/" in each for each in site.pythons().values())

    done = site.add(*HOSTS)
    assert (done.status, done.err.count(": upgraded\n")) == (0, len(HOSTS)), done.err
    upgraded = site.pythons()
    assert all("/peergrid/releases/" in each for each in upgraded.values())
    assert (site.alive(), site.desk.show(job)["state"]) == (members, "running")
    site.gate.open()
    runs(site.desk("result", job), OUT)
    for host in HOSTS:
        assert site.type(host, "~/.local/bin/grid add --identify")[:16] in upgraded[min(upgraded)]

    done = site.add(*HOSTS)
    assert (done.status, done.err.count(": up to date\n")) == (0, len(HOSTS)), done.err
    assert site.pythons() == upgraded
