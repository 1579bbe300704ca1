"""Builds the guests' kernels and disks from Debian's packages. This needs root.

Everything lies in `FOLDER`. The system's disk is kept for later runs, and is built anew when this
file changes. The disk with peergrid is made from the checkout for each run.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import subprocess
from pathlib import Path

from uv import find_uv_bin

from tests.program import ROOT

FOLDER = ROOT / ".uv" / "guests"
KERNELS = {"6.1": "bookworm", "5.10": "bullseye"}
"""The release of Debian from which each kernel comes."""
PROGRAMS = ("mmdebstrap", "mke2fs", "ssh", "ssh-keygen", "ip", "nsenter", "apt-get")
PACKAGES = (
    "systemd-sysv,dbus-user-session,libpam-systemd,openssh-server,nfs-kernel-server,autofs,"
    "python3-venv,make,iproute2,procps,kmod,e2fsprogs,xfsprogs,btrfs-progs,netbase"
)
NETWORK = "10.77.0"
SETUP = f"""
useradd -m -s /bin/bash -p '*' -u 1000 ann
useradd -m -s /bin/bash -p '*' -u 1001 bob
useradd -M -s /bin/bash -p '*' -u 1002 -d /nfs/home/eve eve
groupadd -g 2000 -U ann,bob,eve lab
mkdir -p /opt/grid /etc/systemd/system.conf.d
printf '/dev/ubda / ext4 defaults 0 0\\n/dev/ubdb /opt/grid ext4 ro 0 0\\n' > /etc/fstab
echo 'AuthorizedKeysFile /etc/ssh/key.pub' > /etc/ssh/sshd_config.d/keys.conf
printf '[Manager]\\nDefaultTimeoutStartSec=600\\n' > /etc/systemd/system.conf.d/slow.conf
ln -s /opt/grid/bin/grid /usr/local/bin/grid
: > /etc/machine-id
rm -f /etc/hostname /etc/resolv.conf /var/lib/dbus/machine-id
echo '127.0.0.1 localhost' > /etc/hosts
for n in 1 2 3 4 5 6 7 8 9; do echo "{NETWORK}.1$n g$n"; done >> /etc/hosts
cat > /etc/systemd/system/guest-network.service <<'END'
[Unit]
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'n=%H; ip addr add {NETWORK}.1$${{n#g}}/24 dev eth0; ip link set eth0 up'
[Install]
WantedBy=multi-user.target
END
systemctl enable guest-network
systemctl disable nfs-server autofs
systemctl mask apt-daily.timer apt-daily-upgrade.timer e2scrub_reap e2scrub_all.timer fstrim.timer \\
    dpkg-db-backup.timer getty.target nfs-blkmap ldconfig systemd-journal-catalog-update
# Without udev, systemd would wait forever for the device of a line in fstab.
sed -i '$d' /etc/fstab
cat > /etc/systemd/system/guest-grid.service <<'END'
[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mount -o ro /dev/ubdb /opt/grid
[Install]
WantedBy=sysinit.target
END
systemctl enable guest-grid
"""


def why_not() -> str:
    """Return the reason why guests can't run on this machine, or ""."""
    if os.geteuid() or platform.machine() != "x86_64" or not os.path.exists("/dev/net/tun"):
        return "guests need root on x86-64, and /dev/net/tun"
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        return f"guests need a Debian with {', '.join(missing)}: see CONTRIBUTING.md"
    return ""


def _run(*words: object, **options) -> str:
    return subprocess.check_output([*map(str, words)], text=True, **options)


def kernel(version: str) -> Path | None:
    """Return the program of a kernel, or None if this machine's mirror of Debian lacks it."""
    folder = FOLDER / f"kernel-{version}"
    if not (program := folder / "usr/bin/linux.uml").exists():
        (folder / "lists/partial").mkdir(parents=True, exist_ok=True)
        (folder / "sources.list").write_text(f"deb {_mirror()} {KERNELS[version]} main\n")
        settings = {
            "Dir::Etc::SourceList": folder / "sources.list",
            "Dir::Etc::SourceParts": "-",
            "Dir::State::Lists": folder / "lists",
            "Dir::Cache": folder,
            "APT::Sandbox::User": "root",
        }
        apt = ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in settings.items())]
        for command in (["update"], ["download", "user-mode-linux"]):
            if subprocess.call([*apt, *command], cwd=folder):
                return None
        _run("dpkg-deb", "-x", *folder.glob("*.deb"), folder)
    return program


def _mirror() -> str:
    sources = _run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)")
    return next(uri for uri in sources.split() if uri.endswith("/debian/"))


def system_disk() -> Path:
    """Return the disk with Debian 12, the modules of all kernels, and the users."""
    name = hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:8]
    if (disk := FOLDER / f"system-{name}.img").exists():
        return disk
    FOLDER.mkdir(parents=True, exist_ok=True)
    for old in (*FOLDER.glob("system-*"), *FOLDER.glob("key*")):
        old.unlink()
    shutil.rmtree(root := FOLDER / "root", ignore_errors=True)
    options = ["--quiet", "--variant=minbase", "--dpkgopt=force-unsafe-io"]
    _run("mmdebstrap", *options, f"--include={PACKAGES}", "bookworm", root, _mirror())
    _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", FOLDER / "key")
    shutil.copy(FOLDER / "key.pub", root / "etc/ssh/key.pub")
    _run("chroot", root, "sh", "-ec", SETUP, stderr=subprocess.DEVNULL)
    for program in filter(None, map(kernel, KERNELS)):
        modules = program.parents[1] / "lib/uml/modules"
        shutil.copytree(modules, root / "lib/modules", symlinks=True, dirs_exist_ok=True)
    _run("mke2fs", "-q", "-t", "ext4", "-d", root, FOLDER / "partial.img", "12G")
    return (FOLDER / "partial.img").rename(disk)


def grid_disk() -> Path:
    """Return a disk with a virtual environment that has this checkout's peergrid, and numpy."""
    root, uv = FOLDER / "root", find_uv_bin()
    venv, disk = root / "opt/grid", FOLDER / "grid.img"
    _run("chroot", root, "python3", "-m", "venv", "--without-pip", "/opt/grid")
    site = venv / "lib/python3.11/site-packages"
    wanted = ["--reinstall-package", "peergrid", "--python-version", "3.11", ROOT, "numpy"]
    _run(uv, "pip", "install", "--quiet", "--link-mode", "copy", "--target", site, *wanted)
    program = (site / "bin/grid").read_text().partition("\n")[2]
    (venv / "bin/grid").write_text(f"#!/opt/grid/bin/python\n{program}")
    (venv / "bin/grid").chmod(0o755)
    shutil.copy(site / "bin/uv", venv / "bin")
    _run("chroot", root, "/opt/grid/bin/python", "-m", "compileall", "-qq", "/opt/grid/lib")
    disk.unlink(missing_ok=True)
    _run("mke2fs", "-q", "-t", "ext4", "-d", venv, disk, "1G")
    return disk
